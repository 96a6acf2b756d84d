"""What makes it run: engines, records, checkpoints, replay, the command line.  Private."""

from offbeat.runtime.base import deprecation as deprecation  # lets old module paths import
