"""Starts Python programs as forks of one process that has already imported torch.

That process only imports modules, and none of the user's: a fork hangs if its parent has used
OpenMP, and cannot use its CUDA or ZeroMQ context. The modules are frozen for the garbage collector,
which would copy their pages into every fork. A fork ends by a real shutdown of Python, since the
script needs its exit handlers, and the callers' ``finally`` blocks belong to the parent.
"""
