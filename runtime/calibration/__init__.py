"""``offbeat calibrate``: measures a fleet with short real runs, so that simulations predict it.

``experiments`` builds the runs, ``measure`` and ``links`` take the measurements, ``fit`` finds the
costs with which the simulator repeats them, and ``calibrate`` writes the fleet.

With ``--script``, ``deploy/remote/measuring.py`` takes the measurements on the hosts, and
``script_fleet`` turns them into a fleet.

For an experiment, the keys of the fleet are measured as follows:

* ``speeds``: each worker's seconds per gradient and their log-normal spread, without its first two
  jobs. In a larger fleet the workers repeat.
* ``fixed_cost``: timed in the calibrating process, so it is left out if only workers have a GPU.
* ``links``: the highest latency and the lowest bandwidth of up to eight pairs. A server has one
  such link, with ``sharing = "tcp"``.
* ``costs.methods.NAME``: the method's own time in the median pass, and how much longer its
  gradients take than the others'.
* ``costs.spread``: the range of a method's time per job over the passes, divided by the median; the
  median over the methods. Above 20% there is a warning.
* ``rates``: for a model of a million parameters or more, the host's rates, as processor time in the
  calibrating process, divided among the workers that share a core. A GPU's are not measured.
* ``costs.evaluation_s``, ``costs.parameters``: one evaluation on a server, and the model's size.

Compression, messages and a server's step are timed directly. The recorded jobs are then simulated,
and the missing time is added to ``step_s`` in gossip, ``message_s`` with a server, and ``byte_s``
in an all-reduce. If the simulation is already too slow, the timed costs shrink. A note warns if no
costs fit, or if slow transfers may hide them.
"""
