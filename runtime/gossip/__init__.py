"""A gossip run: all nodes stacked, events under a virtual clock, or live nodes with a driver."""

from offbeat.core.deprecation import old_private_names

__getattr__ = old_private_names("gossip")
