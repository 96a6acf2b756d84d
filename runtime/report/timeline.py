"""A run as a timeline that Perfetto and Chrome show: jobs, messages, outages, metrics."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.experiment.metrics import METRICS
from offbeat.runtime.report.recorded import find_run_folders, read_rows
from offbeat.runtime.run.records import TRACE_COLUMNS, read_trace_chunks, read_trace_events
from offbeat.workers.fleet.traces import JOB, UNEVEN, local_steps


def export(folder: Path, path: Path) -> int:
    """Write the runs of ``folder`` to ``path``, in Chrome's Trace Event Format; answers the events.

    A run is a process there, a worker a thread.  ``trace:PATH`` reads it again.

    Raises:
        ConfigError: a run has no trace.
        StorageError: the file cannot be written.
    """
    runs = find_run_folders(folder)
    if lacking := [run for run in runs if not (run / "trace.jsonl").exists()]:
        raise ConfigError(f"{lacking[0]}: has no trace.jsonl; run with record.trace = true")
    count = 0
    try:
        with path.open("w") as file:
            for pid, run in enumerate(runs):
                for event in _events(run):
                    file.write(f"{',' if count else '['}\n{json.dumps({'pid': pid, **event})}")
                    count += 1
            file.write("\n]\n")
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    return count


def _events(run: Path) -> Iterator[dict[str, Any]]:
    """Times are in microseconds, to the nanosecond."""
    yield {"ph": "M", "name": "process_name", "args": {"name": run.resolve().name}}
    path, local = run / "trace.jsonl", None
    if not any(row.get("event") == UNEVEN for row in read_trace_events(path)):
        with suppress(ConfigError):  # a work that was made in Python
            local = local_steps(run)
    for row in read_trace_events(path):
        if (worker := row.get("worker")) is not None:
            at = {"tid": worker, "ts": _us(row["time_s"])}
            yield {"ph": "i", "s": "t", "name": row["event"], **at}
    for arrival in (row for chunk in read_trace_chunks(path) for row in chunk.tolist()):
        of = dict(zip(TRACE_COLUMNS, arrival, strict=True))
        start, end, there = (_us(of[key]) for key in ("start_s", "end_s", "time_s"))
        worker, job = int(of["worker"]), int(of["job"])
        steps = {"read_step": int(of["read_step"]), "step": int(of["step"]), "local_steps": local}
        at = {"tid": worker, "ts": start, "dur": round(end - start, 3)}
        yield {"ph": "X", "cat": JOB, "name": f"job {job}", **at, "args": steps}
        if there > end:  # a message may still be on its way when the next job begins
            message = {"cat": "message", "name": "message", "id": f"{worker} {job}", "tid": worker}
            yield {"ph": "b", **message, "ts": end}
            yield {"ph": "e", **message, "ts": there}
    for row in read_rows(run / "metrics.jsonl"):
        for key in METRICS.keys() & row.keys() - {"time_s"}:
            yield {"ph": "C", "name": key, "ts": _us(row["time_s"]), "args": {key: row[key]}}


def _us(seconds: float) -> float:
    return round(seconds * 1e6, 3)
