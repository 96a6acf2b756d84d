"""The command line."""

from offbeat.core.deprecation import old_private_names

ABOUT = "Asynchronous and decentralised training on workers of unequal speed."

__getattr__ = old_private_names("cli")
