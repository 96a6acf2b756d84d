"""All-reduce protocols, and the rounds of ``async-allreduce`` and DiLoCo, without I/O."""
