"""Inner optimisers, which make a worker's local steps."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

__all__: list[str] = []

if not TYPE_CHECKING:
    __getattr__ = export_lazily(__name__)
