"""What is asked for: experiments, their options and files, and what is refused."""

from offbeat.core.deprecation import old_private_names

__getattr__ = old_private_names("experiment")
