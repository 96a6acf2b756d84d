"""``offbeat calibrate``: measures a fleet with short real runs, so that simulations predict it.

``experiments`` builds the runs, ``measure`` and ``links`` take the measurements, ``fit`` finds the
costs with which the simulator repeats them, and ``calibrate`` writes the fleet.
"""
