"""One gossip node, without clock or socket."""

from offbeat.runtime.base.deprecation import old_private_names

__getattr__ = old_private_names("node")
