"""Gossip runs: simulated under the virtual clock, or live in processes that a driver watches."""

from offbeat.core.deprecation import old_private_names

__getattr__ = old_private_names("gossip")
