"""Optimisation methods, one per file, each written to be read beside its paper."""

__all__: list[str] = []
