"""Export a run's jobs, messages, outages and metrics as a timeline for Perfetto or Chrome."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.experiment.metrics import METRICS
from offbeat.runtime.report.recorded import find_run_folders, read_rows
from offbeat.runtime.run.loop_folder import refuse_loop_folder
from offbeat.runtime.run.records import TRACE_COLUMNS, read_trace_chunks, read_trace_events
from offbeat.workers.fleet.traces import JOB, UNEVEN, local_steps


def export(folder: Path, path: Path) -> int:
    """Write the runs of ``folder`` in Chrome's Trace Event Format; return the number of events.

    Each run becomes a process, and each worker a thread. The speeds ``trace:PATH`` can read the
    file.

    Raises:
        ConfigError: A run has no trace.
        StorageError: The file cannot be written.
    """
    runs = find_run_folders(folder)
    refuse_loop_folder(folder)
    if lacking := [run for run in runs if not (run / "trace.jsonl").exists()]:
        raise ConfigError(f"{lacking[0]}: has no trace.jsonl. Run it with record.trace = true.")
    count = 0
    try:
        with path.open("w", encoding="utf-8") as file:
            for pid, run in enumerate(runs):
                for event in _make_events(run):
                    file.write(f"{',' if count else '['}\n{json.dumps({'pid': pid, **event})}")
                    count += 1
            file.write("\n]\n")
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    return count


def _make_events(run: Path) -> Iterator[dict[str, object]]:
    """Yield the events of one run, with times in microseconds."""
    yield {"ph": "M", "name": "process_name", "args": {"name": run.resolve().name}}
    path = run / "trace.jsonl"
    steps_per_job = None
    if not any(row.get("event") == UNEVEN for row in read_trace_events(path)):
        with suppress(ConfigError):  # the work was made in Python
            steps_per_job = local_steps(run)
    for row in read_trace_events(path):
        if (worker := row.get("worker")) is not None:
            position = {"tid": worker, "ts": _to_microseconds(row["time_s"])}
            yield {"ph": "i", "s": "t", "name": row["event"], **position}
    for arrival in (row for chunk in read_trace_chunks(path) for row in chunk.tolist()):
        fields = dict(zip(TRACE_COLUMNS, arrival, strict=True))
        start, end, arrived = (
            _to_microseconds(fields[key]) for key in ("start_s", "end_s", "time_s")
        )
        worker = int(fields["worker"])
        job = int(fields["job"])
        steps = {
            "read_step": int(fields["read_step"]),
            "step": int(fields["step"]),
            "local_steps": steps_per_job,
        }
        position = {"tid": worker, "ts": start, "dur": round(end - start, 3)}
        yield {"ph": "X", "cat": JOB, "name": f"job {job}", **position, "args": steps}
        if arrived > end:  # a message may still be in transit when the next job starts
            message = {"cat": "message", "name": "message", "id": f"{worker} {job}", "tid": worker}
            yield {"ph": "b", **message, "ts": end}
            yield {"ph": "e", **message, "ts": arrived}
    for row in read_rows(run / "metrics.jsonl"):
        for key in METRICS.keys() & row.keys() - {"time_s"}:
            yield {
                "ph": "C",
                "name": key,
                "ts": _to_microseconds(row["time_s"]),
                "args": {key: row[key]},
            }


def _to_microseconds(seconds: float) -> float:
    return round(seconds * 1e6, 3)
