"""Callbacks that make a Hugging Face or Lightning trainer one worker of a run."""

__all__: list[str] = []
