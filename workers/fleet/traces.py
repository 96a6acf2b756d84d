"""Reads recorded job times, to replay a real cluster's speeds in a simulation.

The format is detected from the contents. Besides a run folder, these are accepted:

    tables        with a header that names the columns, in any order; remarks are ignored
    Slurm         ``TZ=UTC sacct --parsable2 --format=JobID,NodeList,Start,End,State``
    SWF           the Standard Workload Format of the Parallel Workloads Archive, version 2.2
    Ray           ``ray.timeline(filename)``: each task is one job
    torch         ``prof.export_chrome_trace(path)`` of a profile with a schedule: a step is one job
    offbeat       ``offbeat export``, and a range query of ``offbeat_worker_jobs_per_second``

Jobs without a known start and end are skipped, and so are those that Slurm or SWF mark as not
completed. Times are seconds, ``1-02:03:04`` or ISO 8601, in one notation per file.
"""

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from offbeat.core.errors import CodeForbidden, ConfigError
from offbeat.core.host_ranges import count_hosts, expand_hosts
from offbeat.core.imports import forbid_code
from offbeat.core.input_rules import is_legacy, is_lenient, refuses_ambiguity
from offbeat.core.limits import check_limit, parse_json
from offbeat.core.names import check_similar_names, list_names, match_names
from offbeat.core.tables import (
    NUMBER,
    SUMMARY,
    Table,
    find_named_header,
    parse_integer,
    parse_integers,
    read_table,
)
from offbeat.core.text_files import read_text
from offbeat.core.toml_files import load_toml
from offbeat.workers.work.contract import WORK

JSONL = ".jsonl"
COLUMNS = {
    "worker": ("worker", "node", "rank", "host"),
    "seconds": ("seconds", "duration", "duration_s", "elapsed"),
    "start": ("start", "start_s", "start_time"),
    "end": ("end", "end_s", "end_time"),
}
SLURM_COLUMNS = {name: (name,) for name in ("jobid", "nodelist", "start", "end", "state")}
ORDERS = ("worker", "seconds"), ("worker", "start", "end")  # without a header
EXPECTED_FORMAT = (
    "a trace has worker,seconds or worker,start,end or, below a header, worker,start,duration"
)
# sacct prints local time without a zone, so a change to or from summer time would add an hour.
SACCT = "TZ=UTC sacct --parsable2 --format=JobID,NodeList,Start,End,State"
SWF_UNFINISHED = (0, 4, 5)  # the statuses of jobs that failed or were cancelled
RATE = "offbeat_worker_jobs_per_second"
SWF_FIELDS = 18  # fields per job in the Standard Workload Format
# It begins with a job, or with comments ("; Version: 2.2") above a line of numbers.
SWF = re.compile(r"(?:;.*\n\s*)++[-\d. \t]+(?:\n|\Z)|(?:[-\d.]+[ \t]+){17}[-\d.]+[ \t]*(?:\n|\Z)")
JOB = "offbeat job"  # the category of jobs in an exported timeline
BATCH_EVENT = "batch_size"  # in a run's trace: from this job on, a worker computes other samples
UNEVEN = "uneven"  # marks a run's trace in which jobs differ in their number of local steps
CLOCK = re.compile(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)", re.ASCII)
UNKNOWN_STEPS = (
    "does not record how many local steps each job has; record a run whose jobs all have the "
    "same number"
)
MAX_TIME_S = 1e11  # the year 5138 as a Unix time; larger values are probably milliseconds
DAY_NUMBERS = 30_000, 60_000  # a spreadsheet's dates from 1982 to 2064
MAX_NODES = 200_000  # of one Slurm job
MAX_JOBS = 10_000_000  # jobs that are generated from one trace


class TracedJob(NamedTuple):
    """One job of a trace: its place in the file, worker, start and seconds per local step."""

    at: str
    worker: str | int
    start_s: float
    seconds: float


def recorded_times(
    path: Path, workers: int, order: Sequence[str] | None = None
) -> list[list[float]]:
    """Return each worker's seconds per gradient, job by job in the order of their starts.

    Args:
        path: The trace.
        workers: How many workers it must have.
        order: The name of each worker; by default the trace's names in natural order.
    """
    path = trace_file(path)
    times: dict[str | int, list[float]] = {}
    for job in _read_jobs(path):
        if not 0 <= job.seconds < float("inf"):
            raise ConfigError(f"{job.at}: {job.seconds:g} is not a time")
        times.setdefault(job.worker, []).append(job.seconds)
    names = sorted(times, key=lambda name: natural_sort_key(str(name)))
    if order is not None:
        found = match_names(order, "workers", [*map(str, names)], str(path))
        if found is None:
            raise ConfigError(f"{path}: its workers are not {list_names(order)}.")
        names = [names[at] for at in found]
    if len(names) != workers:
        raise ConfigError(
            f"{path}: has times of the {len(names)} workers {', '.join(map(str, names[:8]))}"
            f"{', ...' * (len(names) > 8)}, and the fleet has {workers}; "
            f"use workers = {len(names)}"
        )
    if not any(map(any, times.values())):
        raise ConfigError(f"{path}: all of its times are zero")
    return [times[name] for name in names]


def recorded_workers(path: Path) -> int:
    """Return the number of workers in a trace; for a run, one more than the highest index."""
    path = trace_file(path)
    names = {job.worker for job in _read_jobs(path)}
    return 1 + max(int(name) for name in names) if path.suffix.lower() == JSONL else len(names)


def read_worker_names(path: Path) -> list[str]:
    """Return the names of a trace's workers in natural order, in which w2 precedes w10."""
    return sorted({str(job.worker) for job in _read_jobs(trace_file(path))}, key=natural_sort_key)


def natural_sort_key(name: str) -> list[tuple[int, int, str]]:
    """Return a sort key that orders digits by value, so that "w2" comes before "w10"."""
    parts = re.findall(r"\d{1,100}|\D+", name)
    return [(0, int(part), "") if part.isdecimal() else (1, 0, part) for part in parts]


def trace_file(path: Path) -> Path:
    """Return the trace file of a run folder; a path to a file is returned unchanged."""
    return path / "trace.jsonl" if path.is_dir() else path


def _read_jobs(path: Path) -> list[TracedJob]:
    """Detect a file's format and return its jobs, sorted by start."""
    text = read_text(path)
    found: Iterable[TracedJob]
    if path.suffix.lower() == JSONL:
        found = _read_run_jobs(path, text)
    elif text.lstrip()[:1] in ("[", "{"):
        found = _read_json_jobs(path, text)
    elif SWF.match(text.lstrip()):
        found = _read_table_jobs(_parse_swf(path, text))
    elif re.search(r"(?i)\b(jobid|nodelist)\b", text.partition("\n")[0]) or _has_node_lists(text):
        found = _read_table_jobs(_parse_slurm(path, text))
    else:
        table = read_table(path, COLUMNS, text).named(COLUMNS, EXPECTED_FORMAT, *ORDERS)
        found = _read_table_jobs(table)
    if not (jobs := sorted(found, key=lambda job: (job.start_s, job.seconds))):
        raise ConfigError(f"{path}: has no job that began and ended normally")
    check_similar_names(str(path), dict.fromkeys(str(job.worker) for job in jobs))
    return jobs


# -- Tables ----------------------------------------------------------------------------------------


def _read_table_jobs(table: Table) -> Iterator[TracedJob]:
    roles_present = set(table.header)
    if roles_present not in (
        {"worker", "seconds"},
        *({"worker", "start", e} for e in ("end", "seconds")),
    ):
        raise ConfigError(
            f"{table.path}: has the columns {', '.join(sorted(roles_present))}; {EXPECTED_FORMAT}"
        )
    if "end" in roles_present:
        starts, ends = _parse_times(table, "start", "end")
        durations = [end - start for start, end in zip(starts, ends, strict=True)]
    else:
        (durations,) = _parse_times(table, "seconds")
        if "start" in roles_present:
            (starts,) = _parse_times(table, "start")
        else:
            starts = [float(row) for row in range(len(durations))]
    # A difference of day numbers is a fraction of a day, unless the job took that long.
    may_be_days = "end" in roles_present or ("start" in roles_present and max(durations or [1]) < 1)
    if may_be_days and refuses_ambiguity():
        _refuse_day_numbers(table)
    worker_names = table.column("worker") if is_legacy() else _fill_workers(table)
    for at, name in enumerate(worker_names):
        if NUMBER.fullmatch(name) and parse_integer(name) is None:
            raise ConfigError(f'{table.at(at)}: "{name}" is not a worker; {EXPECTED_FORMAT}')
    places = [f"{table.path} line {line}" for line in table.lines]
    yield from map(
        TracedJob,
        places,
        parse_integers(worker_names) or worker_names,
        starts,
        durations,
        strict=False,
    )


def _refuse_day_numbers(table: Table) -> None:
    """Raise ConfigError if all starts are numbers that a spreadsheet would show as dates."""
    earliest, latest = DAY_NUMBERS
    starts = table.column("start")
    if starts and all(NUMBER.fullmatch(s) and earliest < float(s) < latest for s in starts):
        raise ConfigError(
            f"{table.at(0)}: its times may be a spreadsheet's day numbers, or seconds. Format "
            "dates as 2026-03-04 10:00:05 before you save them, or count seconds from 0."
        )


def _fill_workers(table: Table) -> list[str]:
    """Return the worker of each row. Merged cells are exported with the name in their first row."""
    cells = table.column("worker")
    named = [cell for cell in cells if cell]
    if len(named) < len(cells) and (not cells[0] or len(set(named)) < len(named)):
        raise ConfigError(
            f"{table.at(cells.index(''))} has no worker. Name the worker in every row, or only in "
            "the first of its rows."
        )
    if named and SUMMARY.fullmatch(cells[-1]) and named.count(cells[-1]) == 1:
        raise ConfigError(f"{table.at(len(cells) - 1)} summarises the rows above. Remove it.")
    for at in range(1, len(cells)):
        cells[at] = cells[at] or cells[at - 1]
    return cells


def _parse_times(table: Table, *roles: str) -> list[list[float]]:
    """Return the columns of ``roles`` in seconds; all must use the same notation."""
    notations: dict[str, str] = {}
    columns = []
    for role in roles:
        column: list[float] = []
        columns.append(column)
        for at, word in enumerate(table.column(role)):
            notation, seconds = _parse_time(word)
            if not notation or (notation.startswith("date") and role == "seconds"):
                date = "" if role == "seconds" else ", or a date such as 2026-03-04 10:00:05"
                raise ConfigError(
                    f'{table.at(at)}: its {role} "{word[:40]}" is not a time. Write seconds, or '
                    f"hours as 02:03:04{date}."
                )
            if notation == "number" and abs(seconds) > MAX_TIME_S:
                raise ConfigError(f"{table.at(at)}: its {role} is too large; times are in seconds")
            notations.setdefault(notation, word)
            column.append(seconds)
    if len(notations) > 1:
        one, other, *_ = notations.values()
        raise ConfigError(f'{table.path}: times are written as "{one}" and as "{other}"; use one')
    return columns


def _parse_time(word: str) -> tuple[str, float]:
    """Return a time's notation ("" if unknown) and its seconds. Dates without a zone are UTC.

    >>> _parse_time("1-00:00:01.5"), _parse_time("1970-01-01T01:00:00+01:00"), _parse_time("soon")
    (('clock', 86401.5), ('date with a zone', 0.0), ('', 0.0))
    """
    if NUMBER.fullmatch(word) and abs(number := float(word)) < float("inf"):
        return "number", number
    if match := CLOCK.fullmatch(word):
        days, hours, minutes, seconds = (float(part or 0) for part in match.groups())
        return "clock", ((days * 24 + hours) * 60 + minutes) * 60 + seconds
    try:
        date = datetime.fromisoformat(word)
    except ValueError:
        return "", 0.0
    if date.tzinfo is None:
        return "date", date.replace(tzinfo=UTC).timestamp()
    return "date with a zone", date.timestamp()


def _has_node_lists(text: str) -> bool:
    header = find_named_header(text, SLURM_COLUMNS)
    return header is not None and "nodelist" in map(str.casefold, header.cells)


def _parse_slurm(path: Path, text: str) -> Table:
    """Convert sacct output to one row per job and node. Steps and failed jobs are skipped."""
    try:
        jobs = read_table(path, SLURM_COLUMNS, text)
    except ConfigError as error:
        raise ConfigError(f"{error}; write it with {SACCT}") from None
    names = [name.casefold() for name in jobs.header]
    if jobs.delimiter == " " or not {"jobid", "nodelist", "start", "end"} <= set(names):
        raise ConfigError(f"{path}: lacks columns or their delimiters; write it with {SACCT}")
    if "state" not in names and not is_lenient():
        raise ConfigError(
            f"{path}: has no column State, so jobs that failed early would count as fast ones; "
            f"write it with {SACCT}"
        )
    completed = []
    count = 0
    for line, cells in zip(jobs.lines, jobs.rows, strict=True):
        job = dict(zip(names, cells, strict=True))
        dates = [job["start"], job["end"]]
        has_run = all(date[:1].isdecimal() for date in dates) and job["nodelist"] != "None assigned"
        has_failed = job.get("state", "COMPLETED").upper() != "COMPLETED" and not is_legacy()
        if has_run and not has_failed and "." not in job["jobid"]:
            patterns = re.findall(r"(?:\[[^\[\]]*\]|[^,])+", job["nodelist"])
            nodes = sum(count_hosts(pattern, MAX_NODES) for pattern in patterns)
            check_limit(f"{path} line {line}", nodes, MAX_NODES, "nodes")
            check_limit(str(path), count := count + nodes, MAX_JOBS, "jobs")
            completed += [(line, pattern, dates) for pattern in patterns]
    table = Table(str(path), "|", [], [], header=["worker", "start", "end"])
    for line, pattern, dates in completed:
        for node in expand_hosts(pattern):
            if "[" in node:
                raise ConfigError(f'{path} line {line}: cannot read the node list "{node[:40]}"')
            table.lines.append(line)
            table.rows.append([node, *dates])
    return table


def _parse_swf(path: Path, text: str) -> Table:
    """Convert SWF to a table. It names no machines, so each user is a worker; -1 means unknown."""
    table = Table(str(path), " ", [], [], header=["worker", "start", "seconds"])
    timed = False
    for number, line in enumerate(text.splitlines(), start=1):
        if line.startswith(";") or not line.strip():
            continue
        words = line.split()
        if len(words) != SWF_FIELDS or not all(map(NUMBER.fullmatch, words)):
            raise ConfigError(
                f'{path} line {number}: "{line[:40]}" is not a job of the Standard Workload '
                "Format, "
                f"which has {SWF_FIELDS} numbers"
            )
        submitted, waited, durations, user = (float(words[at]) for at in (1, 2, 3, 11))
        ran = -1 not in (submitted, waited, durations)
        ran &= is_legacy() or float(words[10]) not in SWF_UNFINISHED
        timed |= ran
        if ran and user != -1:
            table.lines.append(number)
            table.rows.append([words[11], str(submitted + waited), words[3]])
    if timed and not table.rows:
        raise ConfigError(f"{path}: no job has a user id, and each user stands for one worker")
    return table


# -- JSON ------------------------------------------------------------------------------------------


def _read_run_jobs(path: Path, text: str) -> Iterator[TracedJob]:
    if f'"{BATCH_EVENT}"' in text:
        raise ConfigError(
            f"{path}: its run used balance, so its times are not those of whole batches. Take the "
            "times from a run without balance."
        )
    if f'"{UNEVEN}"' in text:
        raise ConfigError(f"{path}: {UNKNOWN_STEPS}")
    steps = local_steps(path.parent)
    for number, line in enumerate(text.splitlines(), start=1):
        try:
            row = parse_json(line, path)
            if isinstance(row, list) and not isinstance(row[0], str):
                worker, rest = divmod(row[1], 1)  # peers write 1.0
                if rest:
                    raise ValueError
                step_s = (row[6] - row[5]) / steps
                yield TracedJob(f"{path} line {number}", int(worker), row[5], step_s)
        except ValueError, IndexError, TypeError:
            raise ConfigError(f'{path} line {number}: "{line[:40]}" is not a job record') from None


def _read_json_jobs(path: Path, text: str) -> list[TracedJob]:
    """Return the jobs of a timeline, or of a Prometheus range query."""
    other = ConfigError(
        f"{path}: is not a Ray timeline, a torch profile with steps (give it a schedule, and "
        f"call prof.step()), an offbeat export or a range query of {RATE}"
    )
    try:
        content = parse_json(text, path)
        if "data" in content:
            found = [*_read_rates(path, content["data"])]
        else:
            events = content if isinstance(content, list) else content["traceEvents"]
            found = [*_read_spans(path, events)]
    except ConfigError:
        raise
    except ValueError, LookupError, TypeError, AttributeError:
        raise other from None
    if not found:
        raise other
    return found


def _read_spans(path: Path, events: list[dict[str, Any]]) -> Iterator[TracedJob]:
    for at, event in enumerate(events):
        kind = str(event.get("cat"))
        name = str(event["name"])
        step = kind == "user_annotation" and name.startswith("ProfilerStep#")
        task = kind.startswith("task::") and name != "__init__"  # skip an actor's construction
        if event["ph"] == "X" and (step or task or kind == JOB):
            worker_name = f"{event['pid']} {event['tid']}"
            steps = 1
            if kind == JOB:
                if event["pid"]:
                    raise ConfigError(f"{path}: has the jobs of several runs; export one of them")
                if (steps := event["args"]["local_steps"]) is None:
                    raise ConfigError(f"{path}: {UNKNOWN_STEPS}")
            seconds = event["dur"] / 1e6 / steps
            yield TracedJob(f"{path} event {at}", worker_name, event["ts"] / 1e6, seconds)


def _read_rates(path: Path, data: dict[str, Any]) -> Iterator[TracedJob]:
    """Fill the time between two samples with back-to-back jobs at the sampled rate."""
    instances: dict[str, str | None] = {}
    intervals = []
    for series in data["result"]:
        if (metric := series["metric"])["__name__"] != RATE:
            continue
        worker = metric["worker"]
        instance = metric.get("instance")
        if instances.setdefault(worker, instance) != instance:
            raise ConfigError(f'{path}: worker "{worker}" is in several instances; query only one')
        samples = [(float(at), float(rate)) for at, rate in series["values"]]
        intervals.append((worker, list(pairwise(samples))))
    jobs = (rate * abs(end - start) for _, some in intervals for (start, rate), (end, _) in some)
    if sum(count for count in jobs if count > 0) > MAX_JOBS:
        raise ConfigError(f"{path}: more than {MAX_JOBS:,} jobs; ask for a shorter range")
    for worker, some in intervals:
        now_s = -math.inf
        for (start_s, rate), (until_s, _) in some:
            now_s = max(now_s, start_s)
            while rate > 0 and now_s < until_s:
                if now_s + 1 / rate == now_s:
                    raise ConfigError(f"{path}: {rate:g} jobs per second are too many")
                yield TracedJob(str(path), worker, now_s, 1 / rate)
                now_s += 1 / rate


# -- Runs ------------------------------------------------------------------------------------------


def local_steps(folder: Path) -> int:
    """Return the local steps per job of the run in ``folder``; 1 if it is not a run folder."""
    path = folder / "experiment.toml"
    if not path.exists():
        return 1
    run = load_toml(path)
    if not isinstance(run.get("algorithm"), dict) or not isinstance(run.get("work"), dict):
        raise ConfigError(f"{path}: is beside a trace, but was not written by the run that made it")
    if run["algorithm"].get("dylu") and "moments" not in run.get("record", {}):
        raise ConfigError(f"{path}: {UNKNOWN_STEPS}")  # the first release did not mark uneven jobs
    method = run["algorithm"]
    has_outer_options = "compressor" in method or method.get("warmup_steps")
    if method.get("name") == "async-diloco" or (
        method.get("name") == "diloco" and has_outer_options
    ):
        return 1  # a round has several jobs
    try:
        with forbid_code():  # the folder may be someone else's
            return int(WORK.table(run["work"]).steps)
    except CodeForbidden:
        return _measure_local_steps(folder)


def _measure_local_steps(folder: Path) -> int:
    """Return the gradients per job in the summary of a run whose work is a user's Python file."""
    try:
        summary = parse_json(read_text(folder / "summary.json"), folder)
        steps, rest = divmod(int(summary["gradients"]), sum(summary["histogram"]))
    except ValueError, LookupError, TypeError, ZeroDivisionError:
        steps = rest = 0
    if rest or not steps:
        raise ConfigError(
            f"{folder}: its work is a Python file, which is not run to read a trace, and its "
            "summary does not give the local steps of a job. Finish the run first."
        )
    return int(steps)
