"""The command line."""

ABOUT = "Asynchronous and decentralised training on workers of unequal speed."
