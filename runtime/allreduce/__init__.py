"""The rounds of ``async-allreduce`` and DiLoCo without I/O, for scripts and ``offbeat.run``."""
