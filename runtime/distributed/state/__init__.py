"""The state of a training run: state dicts, and what a returning machine copies from a peer.

``state_dicts.py``, ``gathering.py`` and ``run_position.py`` serve ``optimizer.state_dict()``. The
other files serve ``offbeat launch``, which copies and saves a script's whole state; begin with
``script_state.py``. *Registered objects* are those that the script has passed to
``optimizer.register_state()``, such as a scheduler or a moving average of the weights.
"""
