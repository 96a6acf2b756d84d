"""A run's records: the trace of arrivals, the metrics, and counts such as staleness.

The trace has one row of ``TRACE_COLUMNS`` for each result that arrived. With a run folder, trace
and
metrics are appended to JSON-lines files.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.errors import StorageError
from offbeat.core.limits import parse_json
from offbeat.workers.fleet.availability import Absences
from offbeat.workers.fleet.fleet import Fleet

TRACE_COLUMNS = ("time_s", "worker", "job", "read_step", "step", "start_s", "end_s")
MAX_TRACED_WORKERS = 1024  # up to this many workers, the jobs of a round are traced one by one
ENCODER = msgspec.json.Encoder()
ARRIVAL_DECODER = msgspec.json.Decoder(tuple[float, float, float, float, float, float, float])
CHUNK_BYTES = 2**20  # of a trace, read at once
MAX_STALENESS_FLUSHES = (
    1000  # flushes whose staleness values are buffered before the histogram is updated
)
MAX_BUFFERED_ROWS = 1024  # arrivals that are buffered; more would not fit the CPU cache
HASHED_BYTES = 2**20  # read at once for hashing
BUFFER_BYTES = 2**13  # buffered before a write
MAX_BUFFER_BYTES = 2**26  # bytes buffered while the disk is full, before the run ends


class Trace(NamedTuple):
    """What the replay of a parameter-server run needs."""

    rows: NDArray
    """The arrivals, ``[k, 7]``, with the columns ``TRACE_COLUMNS``."""
    events: Sequence[dict[str, Any]] = ()
    """Outages and other events that are not arrivals."""
    timers: Sequence[dict[str, Any]] | None = None
    """When timers fired under a real clock; None if the run's own time determines that."""


class FilePrefix(NamedTuple):
    """Identifies the first ``length`` bytes of a file that may grow later."""

    length: int
    digest: str


def job_times(trace: NDArray) -> dict[tuple[int, int], tuple[float, float, float]]:
    """Map each (worker, job) of a trace ``[k, 7]`` to its start, end and arrival."""
    whole = (get_column(trace, name).astype(int).tolist() for name in ("worker", "job"))
    times = (get_column(trace, name).tolist() for name in ("start_s", "end_s", "time_s"))
    return dict(zip(zip(*whole, strict=True), zip(*times, strict=True), strict=True))


class AppendOnlyFile:
    """An append-only file with a running digest. While the disk is full, data wait in memory.

    Args:
        path: The file. It is created if it is missing, and otherwise left unchanged.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._buffer = bytearray()
        self._hash = hash_prefix(path, 0)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            self._file = path.open("r+b", buffering=0)
        except OSError as error:
            raise self._unwritable(error) from None

    def check(self, length: int, digest: str | None) -> None:
        """Raise StorageError unless the first ``length`` bytes have the checkpoint's ``digest``."""
        self._hash = verify_prefix(self.path, length, digest)

    def cut(self, length: int) -> int:
        """Truncate the file to the checked ``length``; return how many results that removes."""
        self._buffer.clear()
        with self.path.open("rb") as file:
            file.seek(length)
            results = sum(line.startswith(b"[") for line in file)
        self._file.truncate(length)
        self._file.seek(length)
        return results

    def write(self, text: str) -> None:
        """Append ``text``; raises StorageError if too much is waiting for a full disk."""
        data = text.encode()
        self._hash.update(data)
        self._buffer += data
        if len(self._buffer) >= BUFFER_BYTES:
            self.spill()

    def spill(self) -> None:
        """Pass buffered data to the operating system, so that they survive this process."""
        try:
            self._flush()
        except OSError as error:  # if it persists, the next checkpoint reports it
            if len(self._buffer) >= MAX_BUFFER_BYTES:
                raise self._unwritable(error) from None

    def durable(self) -> int:
        """Sync the file to disk and return its length; raises StorageError if that fails."""
        try:
            self._flush()
            system.sync_file(self._file.fileno())
            return self._file.tell()
        except OSError as error:
            raise self._unwritable(error) from None

    @property
    def digest(self) -> str:
        """The digest of all that was written."""
        return self._hash.hexdigest()

    def describe_prefix(self) -> FilePrefix:
        """Return the length and the digest of all that was written, without syncing."""
        return FilePrefix(self._file.tell() + len(self._buffer), self.digest)

    def close(self) -> None:
        """Close the file. What the last checkpoint relies on has been synced already."""
        with suppress(OSError):  # a full disk was reported when it was first hit
            self._flush()
        self._file.close()

    def _flush(self) -> None:
        while self._buffer:
            del self._buffer[: self._file.write(self._buffer)]

    def _unwritable(self, error: OSError) -> StorageError:
        return StorageError(
            f"{self.path}: cannot be written ({error.strerror}); the last checkpoint is intact: "
            "free some space or fix the permissions, then resume the run"
        )


class Records:
    """Collects a run's records. With a folder, the trace goes to a file and not to memory.

    Args:
        fleet: The run's workers.
        folder: Where metrics.jsonl and trace.jsonl are written, or None.
        trace: Whether each arrival is kept, or only counted.
        nodes: Whether gossip evaluates every node's model.
        seed: The run's seed, which determines the outages.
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
        self._counted = 0  # how many of ``rows`` these two include
        self._unsteady = fleet.unsteady
        self.pauses = fleet.absences(seed) if fleet.on_outage == "pause" else Absences()
        self.rows: list[tuple[float, ...]] = []  # arrivals since the last flush
        self._rounds: list[tuple[int, int, NDArray, NDArray, NDArray]] = []  # see ``round``
        self._in_rounds = 0  # the arrivals in ``_rounds``
        self.flushed = 0  # the arrivals before those in ``rows`` and ``_rounds``
        self.metrics: list[dict[str, float]] = []
        self._histogram = np.zeros(1, np.int64)
        self._taus: list[NDArray] = []  # staleness values that are not yet in the histogram
        self.events: list[dict[str, Any]] = []  # outages
        self.lost = 0  # results after the checkpoint that was restored
        self.trace_prefix: FilePrefix | None = None  # trace.jsonl up to the last arrival
        self._keep = trace
        self._chunks: list[NDArray] = []
        self._files: dict[str, AppendOnlyFile] = {}
        if folder is not None:
            names = ["metrics.jsonl"] + (["trace.jsonl"] if trace else [])
            self._files = {name: AppendOnlyFile(folder / name) for name in names}

    def begin(self) -> None:
        """Empty the files, for a run that starts from the beginning."""
        for file in self._files.values():
            file.check(0, None)
            file.cut(0)
        self._write("trace.jsonl", json.dumps(TRACE_COLUMNS) + "\n")
        self._update_trace_prefix()

    def _update_trace_prefix(self) -> None:
        if "trace.jsonl" in self._files:
            self.trace_prefix = self._files["trace.jsonl"].describe_prefix()

    @property
    def arrivals(self) -> int:
        """Results that arrived."""
        return self.flushed + len(self.rows) + self._in_rounds

    def flush(self) -> None:
        """Count and store the buffered arrivals."""
        if self._rounds:
            step, number, *each = zip(*self._rounds, strict=True)
            worker, start, end = map(np.concatenate, each)
            sizes = [len(indices) for indices in each[0]]
            step = np.repeat(step, sizes)
            number = np.repeat(number, sizes)
            self._rounds.clear()
            self._in_rounds = 0
            self.block(np.stack([end, worker, number, step, step, start, end], axis=1))
        if not self.rows:
            return
        self._count()
        self._store(_to_table(self.rows))
        self.rows.clear()
        self._counted = 0

    def spill(self) -> None:
        """Write all arrivals to the trace file, so that a resume can count the lost ones."""
        if "trace.jsonl" in self._files:
            self.flush()
            self._files["trace.jsonl"].spill()

    def block(self, table: NDArray) -> None:
        """Record many arrivals at once, as a table ``[k, 7]``."""
        self.flush()
        self._add_busy_time(*_get_spans(table))
        self._store(table)

    def _store(self, table: NDArray) -> None:
        self._taus.append(
            (get_column(table, "step") - get_column(table, "read_step")).astype(np.int64)
        )
        if len(self._taus) >= MAX_STALENESS_FLUSHES:
            self._update_histogram()
        if "trace.jsonl" in self._files:
            columns = (
                (
                    get_column(table, name)
                    if name.endswith("_s")
                    else get_column(table, name).astype(int)
                )
                for name in TRACE_COLUMNS
            )
            rows = zip(*(values.tolist() for values in columns), strict=True)
            self._write("trace.jsonl", ENCODER.encode_lines(rows).decode())
            self._update_trace_prefix()
        elif self._keep:
            self._chunks.append(table)
        self.flushed += len(table)

    @property
    def histogram(self) -> NDArray:
        """Staleness tau -> arrivals."""
        self._update_histogram()
        return self._histogram

    @histogram.setter
    def histogram(self, value: NDArray) -> None:
        """The number of arrivals with each staleness 0, 1, 2, ..."""
        self._histogram = value

    def _update_histogram(self) -> None:
        """Add the buffered values to the histogram, which is too long to update at every flush."""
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
        """Record one synchronous round, in which ``workers [m]`` (None: all) did job ``number``.

        ``start`` and ``end`` are their times. With over 1024 workers, jobs are only counted.
        """
        if self._keep and len(self.done) <= MAX_TRACED_WORKERS:
            indices = np.arange(len(self.done)) if workers is None else workers
            self._rounds.append((step, number, indices, start, end))
            self._in_rounds += len(indices)
            if self._in_rounds >= MAX_BUFFERED_ROWS:
                self.flush()
            return
        if workers is None and not self.pauses:
            self.done += 1
            self.busy_s += end - start
        else:
            self._add_busy_time(
                np.arange(len(self.done)) if workers is None else workers, start, end
            )
        self.histogram[0] += len(start)
        self.flushed += len(start)

    def rounds(self, step: int, start: NDArray, end: NDArray) -> None:
        """Record m rounds of all workers from ``step`` on, with their times ``[m, n]``."""
        if self.pauses or (self._keep and len(self.done) <= MAX_TRACED_WORKERS):
            for at in range(len(start)):
                self.round(step + at, step + at + 1, None, start[at], end[at])
            return
        self.done += len(start)
        self.busy_s = np.add.reduce(np.concatenate([self.busy_s[None], end - start]))
        self.histogram[0] += start.size
        self.flushed += start.size

    def _count(self) -> None:
        """Add the rows that are new to the workers' counts."""
        table = _to_table(self.rows[self._counted :])
        self._counted = len(self.rows)
        self._add_busy_time(*_get_spans(table))

    def _add_busy_time(self, worker: NDArray, start: NDArray, end: NDArray) -> None:
        spent = end - start
        for at in self.pauses.subject(worker) if self.pauses else ():
            spent[at] = self.pauses.worked_s(worker.item(at), start.item(at), end.item(at))
        np.add.at(self.done, worker, 1)
        np.add.at(self.busy_s, worker, spent)

    def speed(self, worker: int) -> float:
        """Return a worker's results per busy second; 0 before its first result."""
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
        """Return the mean and the maximum staleness of all arrivals so far."""
        taus = np.arange(len(self.histogram))
        total = int(self.histogram.sum())
        mean = float((taus * self.histogram).sum() / total) if total else 0.0
        return {"staleness_mean": mean, "staleness_max": int(len(taus) - 1)}

    def busy(self, now_s: float, under_way: Iterable[float] = ()) -> float:
        """Return the share of time that workers computed, including the seconds ``under_way``."""
        spent = float(self.busy_s.sum())
        for seconds in under_way:
            spent += seconds
        return spent / (len(self.busy_s) * now_s) if now_s else 0.0

    def goodput(self, now_s: float, lost_s: float) -> dict[str, float]:
        """Return how the workers' time was used, if the fleet has outages.

        ``goodput`` is the share spent on results that arrived, and ``lost_work`` the share spent
        on dropped
        jobs. ``participation`` is (sum c)^2 / (n sum c^2) for the result counts c of the n
        workers: k/n if k
        workers did all the work in equal parts (Jain, Chiu, Hawe, 1984).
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
        """Record an event that is not an arrival; ``row["event"]`` is its kind."""
        self.flush()
        row = {"time_s": time_s} | row
        self.events.append(row)
        self._write("trace.jsonl", json.dumps(row) + "\n")

    def note(self, row: Mapping[str, object]) -> None:
        """Write a row to the trace file that only a replay reads."""
        self.flush()
        self._write("trace.jsonl", json.dumps(row) + "\n")

    def trace(self) -> NDArray:
        """Return the trace ``[arrivals, 7]`` of a run without a folder."""
        return np.concatenate([np.empty((0, len(TRACE_COLUMNS))), *self._chunks])

    # -- Files and checkpoints -----------------------------------------------------------------

    _COUNTED = "flushed", "histogram", "done", "busy_s", "events"

    def state(self) -> dict[str, Any]:
        """Sync the files, and return the counts and the files' lengths for a checkpoint."""
        self.flush()
        lengths = {name: file.durable() for name, file in self._files.items()}
        digests = {name: file.digest for name, file in self._files.items()}
        counted = {key: getattr(self, key) for key in self._COUNTED}
        return {**counted, "lengths": lengths, "digests": digests}

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the counts, and truncate the files to their lengths at the checkpoint.

        Raises:
            StorageError: A file does not match the checkpoint. Nothing has been truncated then.
        """
        self.flush()  # a run that rolls back has later arrivals
        self._taus.clear()
        for key in self._COUNTED:
            setattr(self, key, state[key])
        if self._chunks:
            self._chunks = [self.trace()[: self.flushed]]
        lengths = state["lengths"]
        digests = state.get("digests", {})
        for name, file in self._files.items():
            file.check(lengths.get(name, 0), digests.get(name))
        cut = {name: file.cut(lengths.get(name, 0)) for name, file in self._files.items()}
        self.lost = cut.get("trace.jsonl", 0)
        self._update_trace_prefix()
        if "metrics.jsonl" in self._files:
            self.metrics = read_lines(self._files["metrics.jsonl"].path)

    def close(self) -> None:
        """Close the files."""
        for file in self._files.values():
            file.close()

    def _write(self, name: str, text: str) -> None:
        if name in self._files:
            self._files[name].write(text)


def hash_prefix(path: Path, length: int) -> hashlib.blake2b:
    """Return a hash object that has been fed the first ``length`` bytes of a file."""
    digest = hashlib.blake2b(digest_size=16)
    if length:
        with path.open("rb") as file:
            while length > 0 and (data := file.read(min(length, HASHED_BYTES))):
                digest.update(data)
                length -= len(data)
    return digest


def verify_prefix(path: Path, length: int, digest: str | None) -> hashlib.blake2b:
    """Hash a file's first ``length`` bytes; raise StorageError if they do not match ``digest``."""
    try:
        size = path.stat().st_size
        hashes = hash_prefix(path, length)
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None
    if size < length:
        raise StorageError(
            f"{path}: has {size} bytes, but the checkpoint was written at {length}; it was cut "
            "or replaced, so the run cannot resume from it"
        )
    if digest is not None and hashes.hexdigest() != digest:
        raise StorageError(
            f"{path}: its first {length} bytes differ from those at the checkpoint; "
            "it was changed or replaced, so the run cannot resume from it"
        )
    return hashes


def read_lines(path: Path) -> list[Any]:
    """Return the rows of a JSON-lines file; raises StorageError if it cannot be read."""
    try:
        with path.open(encoding="utf-8") as file:
            return [parse_json(line, path) for line in file]
    except (OSError, ValueError) as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def read_trace_chunks(path: Path, prefix: FilePrefix | None = None) -> Iterator[NDArray]:
    """Yield the arrivals of a trace.jsonl as arrays ``[k, 7]``, in bounded memory.

    A last line that a running job has not finished writing is left out. With a ``prefix``, only
    that part is read, and StorageError is raised if the file no longer begins with it.
    """
    if prefix is not None:
        _check_trace_prefix(path, prefix)
    for lines in _read_line_chunks(path, None if prefix is None else prefix.length):
        arrivals = b"".join(line for line in lines if not line.startswith(b"{"))
        try:
            yield _to_table(ARRIVAL_DECODER.decode_lines(arrivals))
        except ValueError:
            raise StorageError(
                f"{path}: has rows that are not arrivals; it was cut or changed"
            ) from None


def _check_trace_prefix(path: Path, prefix: FilePrefix) -> None:
    try:
        digest = hash_prefix(path, prefix.length).hexdigest()
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None
    if digest != prefix.digest:
        raise StorageError(
            f"{path}: no longer has this result's trace, because the file was cut or replaced. "
            "Give each run a folder of its own, and keep that folder while you use the result."
        )


def read_trace_events(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of a trace.jsonl that are not arrivals."""
    for lines in _read_line_chunks(path):
        try:
            yield from (parse_json(line, path) for line in lines if line.startswith(b"{"))
        except ValueError as error:
            raise StorageError(f"{path}: cannot be read ({error})") from None


def _read_line_chunks(path: Path, length: int | None = None) -> Iterator[list[bytes]]:
    """Yield the complete lines below the header, within the first ``length`` bytes."""
    try:
        with path.open("rb") as file:
            file.readline()
            while lines := file.readlines(CHUNK_BYTES):
                if length is not None and (excess := file.tell() - length) > 0:
                    yield b"".join(lines)[:-excess].splitlines(keepends=True)
                    return
                if not lines[-1].endswith(b"\n"):
                    yield lines[:-1]
                    return
                yield lines
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def read_trace(path: Path, prefix: FilePrefix | None = None) -> NDArray:
    """Return all arrivals of a trace.jsonl, or of its ``prefix``, as an array ``[arrivals, 7]``."""
    return np.concatenate([np.empty((0, len(TRACE_COLUMNS))), *read_trace_chunks(path, prefix)])


def read_timers(path: Path) -> list[dict[str, Any]]:
    """Return the timer events in the trace.jsonl of a run under a real clock."""
    return [row for row in read_trace_events(path) if row.get("event") == "timer"]


def _to_table(rows: Iterable[tuple[float, ...]]) -> NDArray:
    return np.fromiter(chain.from_iterable(rows), float).reshape(-1, len(TRACE_COLUMNS))


def _get_spans(table: NDArray) -> tuple[NDArray, NDArray, NDArray]:
    """Return the worker, the start and the end of each job in a trace."""
    worker = get_column(table, "worker").astype(np.int64)
    return worker, get_column(table, "start_s"), get_column(table, "end_s")


def get_column(trace: NDArray, name: str) -> NDArray:
    """Return the column of a trace that has this name in ``TRACE_COLUMNS``."""
    return trace[:, TRACE_COLUMNS.index(name)]
