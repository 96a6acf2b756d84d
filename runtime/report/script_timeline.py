"""The timeline of a script that ``offbeat launch --fleet`` has run, in bounded memory."""

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np

from offbeat.core.errors import StorageError
from offbeat.runtime.api import trace_summary
from offbeat.runtime.api.trace_summary import LOAD_BINS, MAX_WORKERS, Span, Timeline
from offbeat.runtime.run.loop_folder import ACTIVITIES, Activity

MAX_SPANS = 6000  # drawn one by one; a longer run shows its start, and a summary of all
KINDS = {
    "computing": trace_summary.COMPUTE,
    "communicating": trace_summary.COMMUNICATE,
    "away": trace_summary.AWAY,
}

Seconds = Annotated[float, msgspec.Meta(ge=0)]
Row = tuple[Annotated[int, msgspec.Meta(ge=0)], Activity, Seconds, Seconds]


def summarize_script_timeline(path: Path, workers: int) -> Timeline | None:
    """Return the timeline in a file, where waiting is blank; None if it has none yet."""
    totals_s, end_s = dict.fromkeys(ACTIVITIES, 0.0), 0.0
    for _, activity, from_s, to_s in _read_rows(path):
        totals_s[activity] += to_s - from_s
        end_s = max(end_s, to_s)
    if not (total_s := sum(totals_s.values())):
        return None
    drawn = min(workers, MAX_WORKERS)
    spans: list[Span] = []
    until_s, bin_s, load = end_s, end_s / LOAD_BINS, np.zeros((drawn, LOAD_BINS))
    for worker, activity, from_s, to_s in _read_rows(path):
        if worker >= drawn or activity not in KINDS:
            continue
        if from_s < until_s:
            spans.append((KINDS[activity], worker, from_s, to_s, 0))
            if len(spans) == MAX_SPANS:
                until_s = to_s
        if activity == "computing":
            for index in range(int(from_s / bin_s), min(int(to_s / bin_s) + 1, LOAD_BINS)):
                load[worker, index] += min(to_s / bin_s, index + 1) - max(from_s / bin_s, index)
    names = "compute", "communicate", "wait", "away"
    return Timeline(
        workers=drawn,
        end_s=end_s,
        until_s=until_s,
        spans=spans,
        load=load.clip(0, 1).round(2).tolist(),
        shares={name: totals_s[key] / total_s for name, key in zip(names, ACTIVITIES, strict=True)},
        is_script=True,
    )


def _read_rows(path: Path) -> Iterator[Row]:
    decoder = msgspec.json.Decoder(Row)
    try:
        with path.open("rb") as file:
            yield from (decoder.decode(line) for line in file if line.endswith(b"\n"))
    except (OSError, msgspec.DecodeError) as error:
        raise StorageError(f"{path}: cannot be read ({error}). You can delete it.") from None
