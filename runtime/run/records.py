"""What a run leaves behind: every arrival, the metrics, and the measured quantities of theory."""

import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import StorageError
from offbeat.workers.fleet.availability import Absences
from offbeat.workers.fleet.fleet import Fleet

TRACE_COLUMNS = ("time_s", "worker", "job", "read_step", "step", "start_s", "end_s")
MOST_TRACED = 1024  # workers up to which the jobs of a round are recorded one by one
ENCODER = msgspec.json.Encoder()
ARRIVAL_DECODER = msgspec.json.Decoder(tuple[float, float, float, float, float, float, float])
CHUNK_BYTES = 2**20  # of a trace, read at once
TAUS_HELD = 1000  # flushes
ROWS_HELD = 1024  # arrivals held before they are counted and written; more leave the cache
HASHED_BYTES = 2**20  # of a file, at once
HELD_BYTES = 2**13  # of a file, before they are handed to the system
MOST_HELD = 2**26  # while the disk is full, before the run ends


class Trace(NamedTuple):
    """What is replayed of a run with a server."""

    rows: NDArray
    """``[k, 7]``: see ``TRACE_COLUMNS``."""
    events: Sequence[dict[str, Any]] = ()
    """Of its records."""
    timers: Sequence[dict[str, Any]] | None = None
    """When timers rang; None: the run's own time says that."""


def job_times(trace: NDArray) -> dict[tuple[int, int], tuple[float, float, float]]:
    """(worker, job) -> start, end, arrival in a trace ``[k, 7]``."""
    whole = (column(trace, name).astype(int).tolist() for name in ("worker", "job"))
    times = (column(trace, name).tolist() for name in ("start_s", "end_s", "time_s"))
    return dict(zip(zip(*whole, strict=True), zip(*times, strict=True), strict=True))


class Growing:
    """A file that is only added to; what a full disk does not take waits here.

    Args:
        path: of the file, which is left as it is.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._held = bytearray()
        self._written = hashed(path, 0)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            self._file = path.open("r+b", buffering=0)
        except OSError as error:
            raise self._unwritable(error) from None

    def check(self, length: int, digest: str | None) -> None:
        """Raise StorageError where its first bytes are not those of a checkpoint."""
        self._written = checked(self.path, length, digest)

    def cut(self, length: int) -> int:
        """Go on from there, where it was checked; answers how many results came after it."""
        self._held.clear()
        with self.path.open("rb") as file:
            file.seek(length)
            results = sum(line.startswith(b"[") for line in file)
        self._file.truncate(length)
        self._file.seek(length)
        return results

    def write(self, text: str) -> None:
        """Add ``text``; raises StorageError where too much waits for a disk that takes nothing."""
        data = text.encode()
        self._written.update(data)
        self._held += data
        if len(self._held) >= HELD_BYTES:
            self.spill()

    def spill(self) -> None:
        """Hand what is held to the system, where it outlives this process; raises as ``write``."""
        try:
            self._flush()
        except OSError as error:  # told with the next checkpoint, if it lasts
            if len(self._held) >= MOST_HELD:
                raise self._unwritable(error) from None

    def durable(self) -> int:
        """Have all of it on the disk; answers its length, or raises StorageError."""
        try:
            self._flush()
            os.fsync(self._file.fileno())
            return self._file.tell()
        except OSError as error:
            raise self._unwritable(error) from None

    @property
    def digest(self) -> str:
        """Of all that was written."""
        return self._written.hexdigest()

    def close(self) -> None:
        """Close it; what the last checkpoint counts on is on the disk already."""
        with suppress(OSError):  # a full disk has been reported where it was met
            self._flush()
        self._file.close()

    def _flush(self) -> None:
        while self._held:
            del self._held[: self._file.write(self._held)]

    def _unwritable(self, error: OSError) -> StorageError:
        return StorageError(
            f"{self.path}: cannot be written ({error.strerror}); the last checkpoint is intact: "
            "make room or mend the rights, then resume the run"
        )


class Records:
    """Collects a run's records; with a folder the trace goes to a file and not to memory.

    Args:
        fleet: whose workers they are.
        folder: where metrics.jsonl and trace.jsonl are written, or None.
        trace: whether arrivals are kept.
        nodes: whether gossip measures every node's loss.
        seed: of the run.
    """

    def __init__(
        self,
        fleet: Fleet,
        folder: Path | None,
        trace: bool = True,
        nodes: bool = False,
        seed: int = 0,
    ) -> None:
        self.nodes = nodes
        self.done = np.zeros(fleet.workers, np.int64)  # results of each worker
        self.busy_s = np.zeros(fleet.workers)  # seconds it spent on them
        self._counted = 0  # rows that are in these two
        self._unsteady = fleet.unsteady
        self.pauses = fleet.absences(seed) if fleet.on_outage == "pause" else Absences()
        self.rows: list[tuple[float, ...]] = []  # arrivals since the last flush
        self._rounds: list[tuple[int, int, NDArray, NDArray, NDArray]] = []  # see ``round``
        self._in_rounds = 0  # arrivals in them
        self.flushed = 0  # arrivals before all these
        self.metrics: list[dict[str, float]] = []
        self._histogram = np.zeros(1, np.int64)
        self._taus: list[NDArray] = []  # of arrivals that are not yet in it
        self.events: list[dict[str, Any]] = []  # outages
        self.lost = 0  # results after the checkpoint that was restored
        self._keep = trace
        self._chunks: list[NDArray] = []
        self._files: dict[str, Growing] = {}
        if folder is not None:
            names = ["metrics.jsonl"] + (["trace.jsonl"] if trace else [])
            self._files = {name: Growing(folder / name) for name in names}

    def begin(self) -> None:
        """Start empty files; see ``begun``."""
        for file in self._files.values():
            file.check(0, None)
            file.cut(0)
        self._write("trace.jsonl", json.dumps(TRACE_COLUMNS) + "\n")

    @property
    def arrivals(self) -> int:
        """Results that arrived."""
        return self.flushed + len(self.rows) + self._in_rounds

    def flush(self) -> None:
        """Count and store the arrivals held."""
        if self._rounds:
            step, number, *each = zip(*self._rounds, strict=True)
            worker, start, end = map(np.concatenate, each)
            sizes = [len(who) for who in each[0]]
            step = np.repeat(step, sizes)
            number = np.repeat(number, sizes)
            self._rounds.clear()
            self._in_rounds = 0
            self.block(np.stack([end, worker, number, step, step, start, end], axis=1))
        if not self.rows:
            return
        self._count()
        self._store(_table(self.rows))
        self.rows.clear()
        self._counted = 0

    def spill(self) -> None:
        """Have all arrivals in the trace's file: who goes on after a kill counts the lost there."""
        if "trace.jsonl" in self._files:
            self.flush()
            self._files["trace.jsonl"].spill()

    def block(self, table: NDArray) -> None:
        """Many arrivals, ``[k, 7]``."""
        self.flush()
        self._spend(*_spans(table))
        self._store(table)

    def _store(self, table: NDArray) -> None:
        self._taus.append((column(table, "step") - column(table, "read_step")).astype(np.int64))
        if len(self._taus) >= TAUS_HELD:
            self._sort()
        if "trace.jsonl" in self._files:
            columns = (
                (column(table, name) if name.endswith("_s") else column(table, name).astype(int))
                for name in TRACE_COLUMNS
            )
            rows = zip(*(values.tolist() for values in columns), strict=True)
            self._write("trace.jsonl", ENCODER.encode_lines(rows).decode())
        elif self._keep:
            self._chunks.append(table)
        self.flushed += len(table)

    @property
    def histogram(self) -> NDArray:
        """Staleness tau -> arrivals."""
        self._sort()
        return self._histogram

    @histogram.setter
    def histogram(self, value: NDArray) -> None:
        self._histogram = value

    def _sort(self) -> None:
        """It may be as long as there are workers, so not at every flush."""
        if self._taus:
            more = np.bincount(np.concatenate(self._taus))
            less = self._histogram
            self._taus.clear()
            if len(more) < len(less):
                more, less = less, more
            more[: len(less)] += less
            self._histogram = more

    def round(
        self, step: int, number: int, workers: NDArray | None, start: NDArray, end: NDArray
    ) -> None:
        """Job ``number`` of ``workers [m]`` (None: of all), from ``start`` to ``end``, ``[m]``.

        Of more than a thousand workers, jobs are counted and not recorded one by one.
        """
        if self._keep and len(self.done) <= MOST_TRACED:
            who = np.arange(len(self.done)) if workers is None else workers
            self._rounds.append((step, number, who, start, end))
            self._in_rounds += len(who)
            if self._in_rounds >= ROWS_HELD:
                self.flush()
            return
        if workers is None and not self.pauses:
            self.done += 1
            self.busy_s += end - start
        else:
            self._spend(np.arange(len(self.done)) if workers is None else workers, start, end)
        self.histogram[0] += len(start)
        self.flushed += len(start)

    def rounds(self, step: int, start: NDArray, end: NDArray) -> None:
        """Rounds of all workers from ``step`` on, from ``start`` to ``end``, ``[m, n]``."""
        if self.pauses or (self._keep and len(self.done) <= MOST_TRACED):
            for at in range(len(start)):
                self.round(step + at, step + at + 1, None, start[at], end[at])
            return
        self.done += len(start)
        self.busy_s = np.add.reduce(np.concatenate([self.busy_s[None], end - start]))
        self.histogram[0] += start.size
        self.flushed += start.size

    def _count(self) -> None:
        """Add the rows that are new to the workers' counts."""
        table = _table(self.rows[self._counted :])
        self._counted = len(self.rows)
        self._spend(*_spans(table))

    def _spend(self, worker: NDArray, start: NDArray, end: NDArray) -> None:
        spent = end - start
        for at in self.pauses.subject(worker) if self.pauses else ():
            spent[at] = self.pauses.worked_s(worker.item(at), start.item(at), end.item(at))
        np.add.at(self.done, worker, 1)
        np.add.at(self.busy_s, worker, spent)

    def speed(self, worker: int) -> float:
        """Results a busy second; 0 before the first."""
        if len(self.rows) > self._counted:
            self._count()
        done = self.done.item(worker)
        return done / max(self.busy_s.item(worker), 1e-12) if done else 0.0

    def add(self, row: dict[str, float]) -> None:
        """Record one row of metrics."""
        self.metrics.append(row)
        if self._files:
            self._write("metrics.jsonl", json.dumps(row) + "\n")

    def staleness(self) -> dict[str, float]:
        """Mean and maximum of tau over all arrivals so far."""
        taus = np.arange(len(self.histogram))
        total = int(self.histogram.sum())
        mean = float((taus * self.histogram).sum() / total) if total else 0.0
        return {"staleness_mean": mean, "staleness_max": int(len(taus) - 1)}

    def busy(self, now_s: float, under_way: Iterable[float] = ()) -> float:
        """Fraction of the workers' time spent on results that arrived, or are ``under_way``."""
        spent = float(self.busy_s.sum())
        for seconds in under_way:
            spent += seconds
        return spent / (len(self.busy_s) * now_s) if now_s else 0.0

    def goodput(self, now_s: float, lost_s: float) -> dict[str, float]:
        """What became of the workers' time, where they are away now and then.

        ``goodput`` is the share of it that went into results that arrived, ``lost_work`` that of
        jobs that were dropped.  ``participation`` is (sum c)^2 / (n sum c^2), c the results of each
        of n workers: k/n if k of them did all, to equal parts (Jain, Chiu, Hawe, 1984).
        """
        if not self._unsteady:
            return {}
        done = self.done.astype(float)
        whole_s = len(self.done) * now_s or 1.0
        return {
            "goodput": float(self.busy_s.sum()) / whole_s,
            "lost_work": lost_s / whole_s,
            "participation": float(done.sum() ** 2 / (len(done) * (done @ done) or 1.0)),
        }

    def event(self, row: dict[str, Any], time_s: float) -> None:
        """Something happened that is no arrival; ``row`` says what under "event"."""
        self.flush()
        row = {"time_s": time_s} | row
        self.events.append(row)
        self._write("trace.jsonl", json.dumps(row) + "\n")

    def note(self, row: dict[str, Any]) -> None:
        """A line of the trace file that only a replay reads."""
        self.flush()
        self._write("trace.jsonl", json.dumps(row) + "\n")

    def trace(self) -> NDArray:
        """``[arrivals, 7]``, columns ``TRACE_COLUMNS``, of a run without a folder."""
        return np.concatenate([np.empty((0, len(TRACE_COLUMNS))), *self._chunks])

    # -- Files and checkpoints -----------------------------------------------------------------

    _COUNTED = "flushed", "histogram", "done", "busy_s", "events"

    def state(self) -> dict[str, Any]:
        """For a checkpoint; what is written so far is made durable first."""
        self.flush()
        lengths = {name: file.durable() for name, file in self._files.items()}
        digests = {name: file.digest for name, file in self._files.items()}
        counted = {key: getattr(self, key) for key in self._COUNTED}
        return {**counted, "lengths": lengths, "digests": digests}

    def restore(self, state: dict[str, Any]) -> None:
        """Cut the files back to where the checkpoint was written; raises StorageError first."""
        for key in self._COUNTED:
            setattr(self, key, state[key])
        lengths = state["lengths"]
        digests = state.get("digests", {})
        for name, file in self._files.items():
            file.check(lengths.get(name, 0), digests.get(name))
        cut = {name: file.cut(lengths.get(name, 0)) for name, file in self._files.items()}
        self.lost = cut.get("trace.jsonl", 0)
        if "metrics.jsonl" in self._files:
            self.metrics = read_lines(self._files["metrics.jsonl"].path)

    def close(self) -> None:
        """Close the files."""
        for file in self._files.values():
            file.close()

    def _write(self, name: str, text: str) -> None:
        if name in self._files:
            self._files[name].write(text)


def hashed(path: Path, length: int) -> Any:
    """A hash of the first ``length`` bytes of a file, to go on with."""
    digest = hashlib.blake2b(digest_size=16)
    if length:
        with path.open("rb") as file:
            while length > 0 and (data := file.read(min(length, HASHED_BYTES))):
                digest.update(data)
                length -= len(data)
    return digest


def checked(path: Path, length: int, digest: str | None) -> Any:
    """``hashed``; raises StorageError where the file is shorter, or its digest is another."""
    try:
        there = path.stat().st_size
        hashes = hashed(path, length)
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None
    if there < length:
        raise StorageError(
            f"{path}: has {there} bytes, but the checkpoint was written at {length}; it was cut "
            "or replaced, so the run cannot go on from it"
        )
    if digest is not None and hashes.hexdigest() != digest:
        raise StorageError(
            f"{path}: its first {length} bytes are not those that were there at the checkpoint; "
            "it was changed or replaced, so the run cannot go on from it"
        )
    return hashes


def read_lines(path: Path) -> list[Any]:
    """The rows of a JSON-lines file."""
    try:
        with path.open() as file:
            return [json.loads(line) for line in file]
    except (OSError, ValueError) as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def read_trace_chunks(path: Path) -> Iterator[NDArray]:
    """Yield the arrivals of a trace.jsonl as arrays ``[k, 7]``, in bounded memory.

    A last line that a running job has not finished writing is left out.
    """
    for lines in _read_line_chunks(path):
        arrivals = b"".join(line for line in lines if not line.startswith(b"{"))
        try:
            yield _table(ARRIVAL_DECODER.decode_lines(arrivals))
        except ValueError:
            raise StorageError(
                f"{path}: has rows that are no arrivals; it was cut or changed"
            ) from None


def read_trace_events(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of a trace.jsonl that are not arrivals."""
    for lines in _read_line_chunks(path):
        try:
            yield from (json.loads(line) for line in lines if line.startswith(b"{"))
        except ValueError as error:
            raise StorageError(f"{path}: cannot be read ({error})") from None


def _read_line_chunks(path: Path) -> Iterator[list[bytes]]:
    """Yield the complete lines below the header."""
    try:
        with path.open("rb") as file:
            file.readline()
            while lines := file.readlines(CHUNK_BYTES):
                if not lines[-1].endswith(b"\n"):
                    yield lines[:-1]
                    return
                yield lines
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def read_trace(path: Path) -> NDArray:
    """``[arrivals, 7]`` from a trace.jsonl."""
    return np.concatenate([np.empty((0, len(TRACE_COLUMNS))), *read_trace_chunks(path)])


def read_timers(path: Path) -> list[dict[str, Any]]:
    """When timers of a run under a real clock rang, from its trace.jsonl."""
    return [row for row in read_trace_events(path) if row.get("event") == "timer"]


def _table(rows: Iterable[tuple[float, ...]]) -> NDArray:
    return np.fromiter(chain.from_iterable(rows), float).reshape(-1, len(TRACE_COLUMNS))


def _spans(table: NDArray) -> tuple[NDArray, NDArray, NDArray]:
    """Workers of a trace, and when their jobs began and ended."""
    worker = column(table, "worker").astype(np.int64)
    return worker, column(table, "start_s"), column(table, "end_s")


def column(trace: NDArray, name: str) -> NDArray:
    """One column of a trace."""
    return trace[:, TRACE_COLUMNS.index(name)]
