"""The Python API: ``run``, ``resume`` and ``replay``, their results, and plots of these."""

from offbeat.core.deprecation import old_private_names

__getattr__ = old_private_names("api")
