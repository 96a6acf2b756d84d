"""Traces: how long jobs took workers, read from what people have.

A file says by what is in it what it is.  Taken are, beside the folder of a run,

    tables        a header names their columns, in any order, and nothing else may be there
    Slurm         ``sacct --parsable2 --format=JobID,NodeList,Start,End``, as its manual has it
    SWF           the Standard Workload Format of the Parallel Workloads Archive, version 2.2
    Ray           ``ray.timeline(filename)``: a task is one job, whatever spans are in it
    torch         ``prof.export_chrome_trace(path)`` of a profile with a schedule: a step is one job
    offbeat       ``offbeat export``, and a range query of ``offbeat_worker_jobs_per_second``

What has not begun or not ended in it, or is unknown there, is no job.  Times are numbers of
seconds, ``1-02:03:04`` or ISO 8601, all of a file in one way.
"""

import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import pairwise, product
from pathlib import Path
from typing import Any, NamedTuple

from offbeat.core.errors import CodeForbidden, ConfigError, forbid_code
from offbeat.core.input_rules import is_legacy
from offbeat.core.limits import check_limit
from offbeat.core.names import list_names, match_names, warn_of_similar_names
from offbeat.core.tables import NUMBER, Table, natural, read_table, read_text, whole, wholes
from offbeat.core.toml_files import load_toml
from offbeat.workers.work.contract import WORK

__all__ = ["TracedJob", "local_steps", "recorded_times", "recorded_workers", "trace_file"]

JSONL = ".jsonl"
COLUMNS = {
    "worker": ("worker", "node", "rank", "host"),
    "seconds": ("seconds", "duration", "duration_s", "elapsed"),
    "start": ("start", "start_s", "start_time"),
    "end": ("end", "end_s", "end_time"),
}
SUMMARIES = ("total", "grand total", "sum", "mean", "average")  # a spreadsheet's last row
ORDERS = ("worker", "seconds"), ("worker", "start", "end")  # without a header
TAKEN = "a trace has worker,seconds or worker,start,end or, below a header, worker,start,duration"
SACCT = "sacct --parsable2 --format=JobID,NodeList,Start,End"
RATE = "offbeat_worker_jobs_per_second"
SWF = 18  # numbers of a job in the Standard Workload Format
JOB = "offbeat job"  # what spans of jobs are called that we write
UNEVEN = "uneven"  # what a run's trace says once a job has other local steps than its work says
CLOCK = re.compile(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)", re.ASCII)
UNKNOWN = (
    "how many local steps each of its jobs has is not in it; record a run whose method leaves that "
    "to the work"
)
MOST_S = 1e11  # since 1970, which is the year 5138: milliseconds have more
MOST = 10_000_000  # jobs that are made of a trace


class TracedJob(NamedTuple):
    """One job of a trace, or its mean local step; ``at`` says where it is in the file."""

    at: str
    worker: str | int
    start_s: float
    seconds: float


def recorded_times(
    path: Path, workers: int, order: Sequence[str] | None = None
) -> list[list[float]]:
    """The seconds of a gradient in each worker's jobs, in the order of their starts.

    Args:
        path: The trace.
        workers: How many workers it must have.
        order: The name of each worker; by default the trace's names in natural order.
    """
    path = trace_file(path)
    times: dict[str | int, list[float]] = {}
    for job in _jobs(path):
        if not 0 <= job.seconds < float("inf"):
            raise ConfigError(f"{job.at}: {job.seconds:g} is not a time")
        times.setdefault(job.worker, []).append(job.seconds)
    names = sorted(times, key=lambda name: natural(str(name)))
    if order is not None:
        found = match_names(order, "workers", [*map(str, names)], str(path))
        if found is None:
            raise ConfigError(f"{path}: its workers are not {list_names(order)}.")
        names = [names[at] for at in found]
    if len(names) != workers:
        raise ConfigError(
            f"{path}: has times of the {len(names)} workers {', '.join(map(str, names[:8]))}"
            f"{', ...' * (len(names) > 8)}, and the fleet has {workers}; "
            f"take workers = {len(names)}"
        )
    if not any(map(any, times.values())):
        raise ConfigError(f"{path}: all of its times are zero")
    return [times[name] for name in names]


def recorded_workers(path: Path) -> int:
    """How many workers a trace has; of a run, also those before the last who did nothing."""
    path = trace_file(path)
    names = {job.worker for job in _jobs(path)}
    return 1 + max(int(name) for name in names) if path.suffix == JSONL else len(names)


def read_worker_names(path: Path) -> list[str]:
    """Return the names of a trace's workers in natural order, in which w2 precedes w10."""
    names = sorted({str(job.worker) for job in _jobs(trace_file(path))}, key=natural)
    warn_of_similar_names(str(path), names)
    return names


def trace_file(path: Path) -> Path:
    """The file, of a run's folder too."""
    return path / "trace.jsonl" if path.is_dir() else path


def _jobs(path: Path) -> list[TracedJob]:
    """All jobs of a file, by their starts."""
    text = read_text(path)
    found: Iterable[TracedJob]
    if path.suffix == JSONL:
        found = _of_run(path, text)
    elif text.lstrip()[:1] in ("[", "{"):
        found = _of_json(path, text)
    elif "|" in text.partition("\n")[0] or text.lstrip()[:5].casefold() == "jobid":
        found = _of_table(_of_slurm(path, text))
    elif text.startswith(";") or len(text.partition("\n")[0].split()) == SWF:
        found = _of_table(_of_workload(path, text))
    else:
        found = _of_table(read_table(path, text, COLUMNS).named(COLUMNS, TAKEN, *ORDERS))
    if not (jobs := sorted(found, key=lambda job: (job.start_s, job.seconds))):
        raise ConfigError(f"{path}: has no job that began and ended")
    return jobs


# -- Tables ----------------------------------------------------------------------------------------


def _of_table(table: Table) -> Iterator[TracedJob]:
    have = set(table.header) - {""}
    if have not in ({"worker", "seconds"}, *({"worker", "start", e} for e in ("end", "seconds"))):
        raise ConfigError(f"{table.path}: has the columns {', '.join(sorted(have))}; {TAKEN}")
    if "end" in have:
        starts, ends = _times(table, "start", "end")
        taken = [end - start for start, end in zip(starts, ends, strict=True)]
    else:
        (taken,) = _times(table, "seconds")
        (starts,) = (
            _times(table, "start") if "start" in have else [[*map(float, range(len(taken)))]]
        )
    called = table.column("worker") if is_legacy() else _fill_workers(table)
    for at, name in enumerate(called):
        if NUMBER.fullmatch(name) and whole(name) is None:
            raise ConfigError(f'{table.at(at)}: "{name}" is no worker; {TAKEN}')
    places = [f"{table.path} line {line}" for line in table.lines]
    yield from map(TracedJob, places, wholes(called) or called, starts, taken)


def _fill_workers(table: Table) -> list[str]:
    """Return the worker of each row. Merged cells are exported with the name in their first row."""
    cells = table.column("worker")
    named = [cell for cell in cells if cell]
    if len(named) < len(cells) and (not cells[0] or len(set(named)) < len(named)):
        raise ConfigError(
            f"{table.at(cells.index(''))} has no worker. Name the worker in every row, or only in "
            "the first of its rows."
        )
    if named and cells[-1].casefold().rstrip(":") in SUMMARIES and named.count(cells[-1]) == 1:
        raise ConfigError(f"{table.at(len(cells) - 1)} summarises the rows above. Remove it.")
    for at in range(1, len(cells)):
        cells[at] = cells[at] or cells[at - 1]
    return cells


def _times(table: Table, *roles: str) -> list[list[float]]:
    """Columns as seconds, which are all written in one way."""
    ways: dict[str, str] = {}
    columns = []
    for role in roles:
        columns.append(column := list[float]())
        for at, word in enumerate(table.column(role)):
            way, seconds = _seconds(word)
            if not way or (way.startswith("date") and role == "seconds"):
                raise ConfigError(f'{table.at(at)}: its {role} "{word[:40]}" is no time')
            if way == "number" and abs(seconds) > MOST_S:
                raise ConfigError(f"{table.at(at)}: its {role} is too large; times are in seconds")
            ways.setdefault(way, word)
            column.append(seconds)
    if len(ways) > 1:
        one, other, *_ = ways.values()
        raise ConfigError(f'{table.path}: times are written as "{one}" and as "{other}"; take one')
    return columns


def _seconds(word: str) -> tuple[str, float]:
    """How a time is written, and its seconds; a date without a zone is taken to be UTC.

    >>> _seconds("1-00:00:01.5"), _seconds("1970-01-01T01:00:00+01:00"), _seconds("soon")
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


def _of_slurm(path: Path, text: str) -> Table:
    """Jobs, and the elements of arrays, once each for every node; their steps are parts of them."""
    head, *lines = (line.split("|") for line in text.splitlines() if line.strip())
    names = [name.casefold() for name in head]
    table = Table(str(path), "|", [], [], header=["worker", "start", "end"])
    if not {"jobid", "nodelist", "start", "end"} <= set(names):
        raise ConfigError(f"{path}: has the columns {'|'.join(head)}; write it by {SACCT}")
    for number, fields in enumerate(lines, start=2):
        if len(fields) != len(names):
            raise ConfigError(
                f"{path} line {number}: has {len(fields)} columns, and its header {len(names)}; "
                f"names may have a | in them: write it by {SACCT}"
            )
        row = dict(zip(names, fields, strict=True))
        dates = [row["start"], row["end"]]
        if "." in row["jobid"] or not all(date[:1].isdecimal() for date in dates):
            continue
        for node in _hosts(row["nodelist"]) if row["nodelist"] != "None assigned" else ():
            table.lines.append(number)
            table.rows.append([node, *dates])
    return table


def _hosts(text: str) -> Iterator[str]:
    """The nodes of a list as Slurm writes it.

    >>> [*_hosts("gpu1,cn[08-10,12]")]
    ['gpu1', 'cn08', 'cn09', 'cn10', 'cn12']
    """
    for name in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", text):
        parts = re.split(r"(\[[^\]]*\])", name)
        count = math.prod(sum(map(len, _read_ranges(part))) for part in parts[1::2])
        check_limit(f'the node list "{name[:40]}"', count, MOST, "nodes")
        yield from map("".join, product(*map(_numbered, parts)))


def _read_ranges(part: str) -> list[range]:
    """Return the numbers in brackets such as [08-10,12]."""
    ranges = [re.fullmatch(r"(\d{1,18})(?:-(\d{1,18}))?", one) for one in part[1:-1].split(",")]
    if None in ranges:
        raise ConfigError(f'cannot read the node numbers "{part[:40]}"; write it by {SACCT}')
    return [range(int(one[1]), int(one[2] or one[1]) + 1) for one in ranges if one]


def _numbered(part: str) -> list[str]:
    if not part.startswith("["):
        return [part]
    ends = [one.partition("-")[::2] for one in part[1:-1].split(",")]
    return [
        f"{number:0{len(first)}}"
        for first, last in ends
        for number in range(int(first), min(int(last or first), int(first) + MOST) + 1)
    ]


def _of_workload(path: Path, text: str) -> Table:
    """SWF names no machine: a worker is a user.  -1 is unknown."""
    table = Table(str(path), " ", [], [], header=["worker", "start", "seconds"])
    timed = False
    for number, line in enumerate(text.splitlines(), start=1):
        if line.startswith(";") or not line.strip():
            continue
        words = line.split()
        if len(words) != SWF or not all(map(NUMBER.fullmatch, words)):
            raise ConfigError(
                f'{path} line {number}: "{line[:40]}" is no job of the Standard Workload Format, '
                f"which has {SWF} numbers"
            )
        submitted, waited, taken, user = (float(words[at]) for at in (1, 2, 3, 11))
        timed |= (ran := -1 not in (submitted, waited, taken))
        if ran and user != -1:
            table.lines.append(number)
            table.rows.append([words[11], str(submitted + waited), words[3]])
    if timed and not table.rows:
        raise ConfigError(f"{path}: says of no job whose it was, and a worker is a user here")
    return table


# -- JSON ------------------------------------------------------------------------------------------


def _of_run(path: Path, text: str) -> Iterator[TracedJob]:
    if f'"{UNEVEN}"' in text:
        raise ConfigError(f"{path}: {UNKNOWN}")
    steps = local_steps(path.parent)
    for number, line in enumerate(text.splitlines(), start=1):
        try:
            row = json.loads(line)
            if isinstance(row, list) and not isinstance(row[0], str):
                worker, rest = divmod(row[1], 1)  # peers write 1.0
                if rest:
                    raise ValueError
                step_s = (row[6] - row[5]) / steps
                yield TracedJob(f"{path} line {number}", int(worker), row[5], step_s)
        except (ValueError, IndexError, TypeError):
            raise ConfigError(f'{path} line {number}: "{line[:40]}" is no worker,seconds') from None


def _of_json(path: Path, text: str) -> list[TracedJob]:
    """Spans of a timeline, or a rate of Prometheus."""
    other = ConfigError(
        f"{path}: is no timeline of Ray, no profile of torch with steps (give it a schedule, and "
        f"call prof.step()), no export of ours and no range query of {RATE}"
    )
    try:
        content = json.loads(text)
        if "data" in content:
            found = [*_of_rates(path, content["data"])]
        else:
            found = [
                *_of_spans(path, content if isinstance(content, list) else content["traceEvents"])
            ]
    except ConfigError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError):
        raise other from None
    if not found:
        raise other
    return found


def _of_spans(path: Path, events: Any) -> Iterator[TracedJob]:
    for at, event in enumerate(events):
        kind = str(event.get("cat"))
        name = str(event["name"])
        step = kind == "user_annotation" and name.startswith("ProfilerStep#")
        task = kind.startswith("task::") and name != "__init__"  # an actor's start is no job
        if event["ph"] == "X" and (step or task or kind == JOB):
            who = f"{event['pid']} {event['tid']}"
            steps = 1
            if kind == JOB:
                if event["pid"]:
                    raise ConfigError(f"{path}: has the jobs of several runs; export one of them")
                if (steps := event["args"]["local_steps"]) is None:
                    raise ConfigError(f"{path}: {UNKNOWN}")
            seconds = event["dur"] / 1e6 / steps
            yield TracedJob(f"{path} event {at}", who, event["ts"] / 1e6, seconds)


def _of_rates(path: Path, data: Any) -> Iterator[TracedJob]:
    """Between two samples jobs follow each other, each as long as the rate says."""
    count = 0
    homes = dict[str, Any]()
    for series in data["result"]:
        if (metric := series["metric"])["__name__"] != RATE:
            continue
        worker = metric["worker"]
        home = metric.get("instance")
        if homes.setdefault(worker, home) != home:
            raise ConfigError(f'{path}: worker "{worker}" is of several instances; ask for one')
        samples = [(float(at), float(rate)) for at, rate in series["values"]]
        now_s = samples[0][0]
        for (_, rate), (until_s, _) in pairwise(samples):
            while rate > 0 and now_s < until_s:
                yield TracedJob(str(path), worker, now_s, 1 / rate)
                now_s = now_s + 1 / rate
                count = count + 1
                if count > MOST:
                    raise ConfigError(f"{path}: more than {MOST:,} jobs; ask for a shorter range")
            now_s = max(now_s, until_s)


# -- Runs ------------------------------------------------------------------------------------------


def local_steps(folder: Path) -> int:
    """Local steps of each job of the run in ``folder``, as its work says; 1 of no run's."""
    path = folder / "experiment.toml"
    if not path.exists():
        return 1
    run = load_toml(path)
    if not isinstance(run.get("algorithm"), dict) or not isinstance(run.get("work"), dict):
        raise ConfigError(f"{path}: is beside a trace, but was not written by the run that made it")
    if run["algorithm"].get("dylu") and "moments" not in run.get("record", {}):
        raise ConfigError(f"{path}: {UNKNOWN}")  # the first release did not mark uneven jobs
    try:
        with forbid_code():  # the folder may be someone else's
            return int(WORK.table(run["work"]).steps)
    except CodeForbidden:
        return _measure_local_steps(folder)


def _measure_local_steps(folder: Path) -> int:
    """Return the gradients per job in the summary of a run whose work is a user's Python file."""
    try:
        summary = json.loads(read_text(folder / "summary.json"))
        steps, rest = divmod(int(summary["gradients"]), sum(summary["histogram"]))
    except (ValueError, LookupError, TypeError, ZeroDivisionError):
        steps = rest = 0
    if rest or not steps:
        raise ConfigError(
            f"{folder}: its work is a Python file, which is not run to read a trace, and its "
            "summary does not give the local steps of a job. Finish the run first."
        )
    return int(steps)
