"""The workers of a run: their number, compute speeds, network links and availability."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.fleet.fleet import Fleet, Outage, Timing, outside
else:
    __getattr__ = export_lazily(__name__)

__all__ = ["Fleet", "Outage", "Timing", "outside"]
