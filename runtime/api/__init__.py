"""Run, resume, replay: results and their pictures; what launches an engine."""

from offbeat.core.deprecation import old_private_names

__getattr__ = old_private_names("api")
