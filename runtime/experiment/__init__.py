"""The description of a run: the ``Experiment`` class, its settings and files, and their checks."""

from offbeat.core.deprecation import old_private_names

__getattr__ = old_private_names("experiment")
