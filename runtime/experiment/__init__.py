"""The description of a run: the ``Experiment`` class, its settings and files, and their checks."""
