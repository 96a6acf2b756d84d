"""Data sets: readers for files and the Hugging Face hub, and partitioning among workers."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.data.datasets import Data, Rows, inside, load, read
else:
    __getattr__ = export_lazily(__name__)

__all__ = ["Data", "Rows", "inside", "load", "read"]
