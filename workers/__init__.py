"""What a worker is: its data, its task, its local update rule, its speed and its links."""

from offbeat.core.deprecation import moved_submodules

__all__: list[str] = []

__getattr__ = moved_submodules(__name__)
