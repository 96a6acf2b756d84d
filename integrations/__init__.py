"""Trainers of other libraries as workers of a run."""

__all__: list[str] = []
