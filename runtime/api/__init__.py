"""The Python API: ``run``, ``resume`` and ``replay``, their results, and plots of these."""
