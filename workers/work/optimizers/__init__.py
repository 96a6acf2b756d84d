"""Inner optimisers, which make a worker's local steps."""

__all__: list[str] = []
