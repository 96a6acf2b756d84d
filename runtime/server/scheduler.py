"""Every job of a server run: who has it, who waits for it, who is away; whatever time is.

A worker has a FIFO queue; its next job starts the instant the last one ends.  A heap of (arrival,
order of start, job) says what arrives next: earlier first, and of two results that arrive at the
same instant the one whose job *started* first.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.compression import decode
from offbeat.core import state as trees
from offbeat.core.errors import ComputeError
from offbeat.runtime.compute.backend import ComputeBackend, ComputeEvent, Failed, Gone, InProcess
from offbeat.runtime.compute.jobs import Job, JobOptions, Joined, Left, Note, Timer, TraceNote, read
from offbeat.runtime.compute.worker_state import merge_worker_state
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.buffers import BufferMean
from offbeat.runtime.server.loads import Loads
from offbeat.workers.fleet.availability import Absences
from offbeat.workers.tasks.contract import guarded
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.work.compressed import SENT, Compressed
from offbeat.workers.work.configured import AVERAGE
from offbeat.workers.work.contract import Gradient, hears, width
from offbeat.workers.work.personal import OWN, apart

log = logging.getLogger("offbeat")
MOST_FAILURES = 3  # of one job, before the run is given up
JOB_FIELDS = [name for name in Job.__slots__ if name not in ("buffers", "constants")]  # required

ServerEvent = Job | Left | Joined | Timer | TraceNote


class Ledger(ABC, trees.Stateful):
    """All workers of a fleet: takes jobs, answers events in order of time.

    What time is, a subclass says: virtual, as a trace has it, or real.

    Args:
        experiment: whose jobs they do.
        backend: who computes; None: this process.
    """

    def __init__(self, experiment: Experiment, backend: ComputeBackend | None = None) -> None:
        e, task, fleet, work = experiment, experiment.task, experiment.fleet, experiment.work
        x = task.initial(e.seed)
        sized = isinstance(work, Compressed) or width(work, x.size) != x.size or e.averages_buffers
        timing = fleet.timing(e.seed, int(read(work, task, x).nbytes), sized)
        n = self.n = fleet.workers
        self._model_bytes = int(x.nbytes)
        self.task, self.work = guarded(task), work
        self.backend = backend or InProcess(task, work, n, x)
        self._submit = self.backend.submit
        self._plan, self._finish, self._byte_s = timing.plan, timing.finish, timing.byte_s
        self.clock, self._note_byte_s = timing.clock, timing.note_byte_s
        self._kept = work.keep(n, x) if self.backend.kept is None else self.backend.kept
        # Whose process may not have what the worker keeps.
        self._unaware = set(range(n)) if self.backend.kept is None else set()
        self._plain = type(work) is Gradient
        self._hears = hears(work, x.size)
        self._buffer_mean: BufferMean | None = None
        if (layout := self.task.buffer_layout) is not None:
            self._buffer_mean = BufferMean(layout, self.task.worker_weights, e.averages_buffers)
        # Buffers count as traffic where they are averaged; local ones travel only to be saved.
        self._buffer_bytes = self._hears[AVERAGE][0] * x.itemsize if AVERAGE in self._hears else 0
        # Bytes of the updates that arrived, and of all that went to workers; None: those of models.
        counted = isinstance(work, Compressed) or bool(self._hears)
        self.uploaded = self.downloaded = 0 if counted else None
        self._told: dict[int, Note] = {}  # worker -> what it hears with its next job,
        self.carried: dict[int, Note] = {}  # and job -> what its worker has so with this one
        self.own_data = False  # jobs are their workers' own; see ``Algorithm``
        self.regional = 0  # regions with servers; see there, too
        self.regions = [] if fleet.links is None else fleet.links.regions
        self.extra = 0  # gradients in the results that arrived, beyond one each
        self.most_steps = work.steps  # of a job so far
        # Samples of each shard that jobs were given; until a job is anything but one gradient of
        # its worker's own data, the jobs' numbers say the same (and nothing is spent on it).
        self._drawn: list[int] | None = None if self._plain else [0] * task.workers
        self._timers: list[tuple[float, int, int]] = []  # heap of (time, order, token)
        self.now_s = 0.0
        self.outstanding = 0
        self.peak = 0  # most jobs outstanding at a time
        self.lost = self.reassigned = self.cancelled = self.failures = self.restarts = 0
        self.lost_s = 0.0  # that workers spent on jobs that were dropped
        self._failures: dict[int, int] = {}  # serial of what is awaited -> how often it raised
        self._serial = self._order = 0
        self._numbers = [0] * n
        self._free_s = [0.0] * n
        self._heap: list[tuple[float, int, Job]] = []
        self._stale = 0  # jobs dropped since the heap was last swept
        self._running: list[Job | None] = [None] * n
        self._queues: defaultdict[int, deque[Job]] = defaultdict(deque)  # of who has had one
        self._compact = 0  # serial up to which memory was made compact
        # Outages that cost jobs, a heap of (time, 0 down / 1 up, worker), and who is away.
        self.reassigns = fleet.on_outage == "reassign"
        both = fleet.absences(e.seed), Absences()
        self._absences, self._pauses = both[::-1] if fleet.on_outage == "pause" else both
        self._changes: list[tuple[float, int, int]] = []
        self._seen: set[int] = set()  # of whom laws are asked: they had a job
        self._away: set[int] = set()
        self._loads = Loads(self._jobs_of, range(0 if self._absences.drawn else n))
        self._changed = self._loads.changed.add  # looked up for each job
        self._spare: list[int] = []  # who came back to find nothing to do
        # Jobs with nobody there to take them: whom they wait for, the other arguments of ``take``.
        self._stranded: list[tuple[int | None, NDArray, int, JobOptions | None]] = []
        for worker in () if self._absences.drawn else self._absences.outages:
            self._follow(worker, -1.0)
        self._await_change()

    # -- What time is --------------------------------------------------------------------------

    @abstractmethod
    def pop(self, before_s: float) -> ServerEvent | None:
        """The next event, a result with its payload; None where none happens before then."""

    @abstractmethod
    def reach(self, mark_s: float) -> None:
        """Time goes on to ``mark_s``; ask after ``pop`` answered None."""

    @abstractmethod
    def _start(self, job: Job, start_s: float) -> None:
        """``job`` is its worker's next: it starts then, or as soon as its model is there."""

    def _answered(self, job: Job) -> None:
        """The payload of ``job`` is here."""

    def _gone(self, event: Gone) -> None:
        """A process is gone, and its jobs: they are given to the next."""

    # -- Jobs ----------------------------------------------------------------------------------

    def take(
        self, worker: int, x: NDArray, step: int, options: JobOptions | None = None
    ) -> Job | None:
        """Queue a job for ``worker``, or for who stands in for it while it is away.

        Answers the job; None where it has to wait for somebody to be there.
        """
        self.outstanding = outstanding = self.outstanding + 1
        if outstanding > self.peak:
            self.peak = outstanding
        if self._absences.drawn and worker not in self._seen:
            self._see(worker)
        if worker in self._away:
            if self.own_data or (other := self._stand_in()) is None:
                self._stranded.append((worker if self.own_data else None, x, step, options))
                return None
            worker = other
        if self._spare and not self.own_data:  # a job that would wait is for one of them
            if worker not in self._spare and self._running[worker] is not None:
                worker = self._spare[0]
            self._spare = [w for w in self._spare if w != worker]
        self._changed(worker)
        number = self._numbers[worker]
        self._numbers[worker] = number + 1
        job = Job(self._serial, worker, number, x, step, self.now_s)
        if options is not None or self._drawn is not None:
            self._address(job, options or JobOptions())
        self._serial += 1
        if not self._kept:  # else it needs what its worker will keep of the one before it
            self._submit(job)
        if self._running[worker] is None:
            self._start(job, job.assigned_s)
        else:
            self._queues[worker].append(job)
        return job

    def carry(self, region: int, back: bool, token: int) -> bool:
        """See ``Server``."""
        return False

    def _address(self, job: Job, options: JobOptions) -> None:
        """Say what is more to a job than its worker's next gradient."""
        if self._hears:
            self._note(job, options.note or {})
        if self.downloaded is not None:
            self.downloaded += job.x.nbytes + job.note_bytes
        if self._drawn is None:
            self._drawn = self._numbers + [0] * (self.task.workers - self.n)
            self._drawn[job.worker] -= 1  # this job's own
        if options.shard is not None:
            job.shard = options.shard
        if options.since_s is not None:
            job.assigned_s = options.since_s
        job.steps = options.steps or self.work.steps
        job.draw = self._drawn[job.shard]
        self._drawn[job.shard] += job.steps
        self.most_steps = max(self.most_steps, job.steps)

    def tell(self, worker: int, note: Note) -> None:
        """Have ``worker`` hear it with its next job."""
        self._told[worker] = self._told.get(worker, {}) | note

    def _note(self, job: Job, note: Note) -> None:
        """What is told belongs to the worker, and is held until a job that carries it arrives."""
        told = self._told.pop(job.worker, {})
        job.note = (told | note) or None
        if AVERAGE in self._hears:
            mean = self.buffers()
            assert mean is not None
            floats = mean[: self._hears[AVERAGE][0]].astype(job.x.dtype)
            job.note = (job.note or {}) | {AVERAGE: floats}
        if told:
            self.carried[job.serial] = told

    def _sent_s(self, job: Job) -> float:
        """When the model of ``job`` is on its way, behind what its note takes on the link."""
        if job.note is None or not self._note_byte_s:
            return job.assigned_s
        return job.assigned_s + self._note_byte_s * job.note_bytes

    def _hand(self, job: Job) -> None:
        """Have ``job`` computed, with what its worker keeps where its process may not have it."""
        job.kept = None
        if self._kept and job.worker in self._unaware:
            mine = slice(job.worker, job.worker + 1)
            job.kept = {name: held[mine].copy() for name, held in self._kept.items()}
            self._unaware.discard(job.worker)
        self._submit(job)

    def _hand_all(self) -> None:
        """Have all outstanding jobs computed whose turn it is, by who has none of them."""
        for job in self.jobs():
            if self._awaits(job):
                self._hand(job)

    def _awaits(self, job: Job) -> bool:
        """Whether ``job`` was handed over, and is not answered."""
        return job.payload is None and (job.order >= 0 or not self._kept)

    def _charge(self, job: Job) -> None:
        """Have ``job`` arrive when its update is sent, once it began and its size is known."""
        if job.order >= 0 and job.payload is not None:
            begin_s = self._sent_s(job)
            *_, sent_s = self._plan(job.worker, job.number, begin_s, job.start_s, job.steps)
            job.time_s = max(job.time_s, sent_s + self._upload_bytes(job) * self._byte_s)

    def _upload_bytes(self, job: Job) -> int:
        """Return the size of a job's result."""
        return (job.nbytes or int(job.payload.nbytes)) + self._buffer_bytes

    def buffers(self) -> NDArray | None:
        """Return the mean of the workers' buffers; None if the task has none."""
        if self._buffer_mean is None:
            return None
        return self._buffer_mean.compute(self._kept[BUFFERS], self.peak, self._away)

    def after(self, seconds: float, token: int) -> None:
        """Answer ``Timer(token)`` when so many seconds have passed, behind results due then."""
        self._order += 1
        heappush(self._timers, (self.now_s + seconds, self._order, token))
        self._await_change()

    def facts(self) -> dict[str, int]:
        """What became of jobs; times that they raised, and that processes were replaced."""
        keys = ["lost", "reassigned", "cancelled"]
        if not isinstance(self.backend, InProcess):
            keys += ["failures", "restarts"]
        return {key: getattr(self, key) for key in keys}

    def idle(self) -> bool:
        """Whether nothing is left to happen; ask after ``pop`` answered None."""
        return min(self._change_s, self._heap[0][0] if self._heap else math.inf) == math.inf

    def cancel(self, worker: int) -> int:
        """Drop every outstanding job of ``worker``; answers how many there were."""
        jobs = self._jobs_of(worker)
        for job in reversed(jobs):
            self._drop(job)
        self.cancelled += len(jobs)
        return len(jobs)

    def running(self) -> list[Job]:
        """The jobs that are being computed."""
        return [job for job in self._running if job is not None]

    def spans(self) -> list[tuple[int, float, float]]:
        """Who is computing, since when and until when, by worker."""
        return [(job.worker, job.start_s, job.end_s) for job in self.running()]

    def models(self, x: NDArray) -> NDArray:
        """``x [d]`` as each worker has it, ``[n, d]``, where they keep parts of their own."""
        personal = apart(self.work)
        return x[None] if personal is None else personal.models(self.task, x, self._kept[OWN])

    def jobs(self) -> list[Job]:
        """Every outstanding job, oldest first."""
        outstanding = self._running + [job for queue in self._queues.values() for job in queue]
        return sorted(filter(None, outstanding), key=lambda job: job.serial)

    def _jobs_of(self, worker: int) -> list[Job]:
        running = self._running[worker]
        return ([] if running is None else [running]) + list(self._queues.get(worker, ()))

    def _drop(self, job: Job) -> None:
        """Take an outstanding job back; if it was running, the next in the queue starts."""
        if self._awaits(job):
            self.backend.cancel(job)
            self._failures.pop(job.serial, None)
        if told := self.carried.pop(job.serial, None):
            self._told[job.worker] = told | self._told.get(job.worker, {})
            job.note = {k: v for k, v in (job.note or {}).items() if told.get(k) is not v}
        if self.backend.kept is None:  # its process may have gone on from what was never accepted
            self._unaware.add(job.worker)
        job.dropped = True
        job.x = job.payload = None  # its entry in the heap may stay for long
        self.outstanding -= 1
        worker, queue = job.worker, self._queues[job.worker]
        self._changed(worker)
        if self._running[worker] is not job:
            queue.remove(job)
            return
        self.lost_s += self._pauses.worked_s(worker, job.start_s, min(self.now_s, job.end_s))
        self._running[worker] = None
        self._free_s[worker] = min(self._free_s[worker], self.now_s)
        if queue:
            self._start(queue.popleft(), self.now_s)
        self._stale += 1
        self._sweep()

    def _sweep(self) -> None:
        """Now and then, take what was dropped out of the heap."""
        if self._stale > len(self._heap) // 2 + 64:
            self._stale = 0
            self._heap = [entry for entry in self._heap if not entry[2].dropped]
            heapify(self._heap)

    # -- Results -------------------------------------------------------------------------------

    def _hear(self, event: ComputeEvent) -> None:
        """What the backend says."""
        if isinstance(event, Job):
            if event.dropped:
                return
            self._failures.pop(event.serial, None)
            self._receive(event)
            if event.loss is not None:
                self.task.report(event.loss)
            self._answered(event)
        elif isinstance(event, Failed):
            self._failed(event.job, event.why)
        elif isinstance(event, Gone):
            self._gone(event)
        else:
            self._back(event.worker)

    def _receive(self, job: Job) -> None:
        """Make of what was sent for ``job`` what its worker made of it, too."""
        if isinstance(job.payload, bytes):
            job.nbytes = len(job.payload)
            job.payload = decode([job.payload], width(self.work, self.task.dim)).dense()
        if SENT in self._kept:
            assert isinstance(self.work, Compressed)
            h, at = self._kept[SENT][job.worker], (job.x, job.shard, job.draw)
            job.payload, h = self.work.receive(h, job.payload, *at)
            job.kept = (job.kept or {}) | {SENT: h}

    def _arrived(self, job: Job) -> None:
        """Count the gradients of a result, and keep what its worker shall keep."""
        self.extra += job.steps - 1
        self.carried.pop(job.serial, None)
        if self.uploaded is not None:
            self.uploaded += self._upload_bytes(job)
        if self._buffer_mean is not None:
            self._buffer_mean.report(job.worker)
        if job.kept:
            for name, row in job.kept.items():
                self._kept[name][job.worker : job.worker + 1] = row
        job.kept = None

    def _failed(self, job: Job, why: str) -> None:
        if job.dropped:
            return
        self.failures += 1
        count = self._failures[job.serial] = self._failures.get(job.serial, 0) + 1
        name = f"job {job.number} of worker {job.worker} (shard {job.shard}, draw {job.draw}"
        if count >= MOST_FAILURES:
            raise ComputeError(
                f"{name}, model of step {job.step}) failed {count} times; the last time with\n{why}"
            )
        if count == 1:
            log.warning("%s) failed and is tried again:\n%s", name, why)
        self._unaware.add(job.worker)
        self._hand(job)

    def _back(self, worker: int) -> None:
        """A new process: it is given again what its predecessor had."""
        self.restarts += 1
        self._unaware.add(worker)
        for job in self._jobs_of(worker):
            if self._awaits(job):
                self._hand(job)

    # -- Outages ------------------------------------------------------------------------------

    def _change(self) -> Left | Joined | Timer | None:
        """A worker leaves or returns, or a timer rings."""
        if self._timers and self._timers[0][0] <= self._change_s:
            self.now_s, _, token = heappop(self._timers)
            self._await_change()
            return Timer(token)
        self.now_s, back, worker = heappop(self._changes)
        self._follow(worker, self.now_s)
        self._await_change()
        return self._return(worker) if back else self._leave(worker)

    def _follow(self, worker: int, time_s: float) -> None:
        """Await what ``worker`` does next after ``time_s``: it leaves, or returns."""
        if (next_s := self._absences[worker].next_s(time_s)) < math.inf:
            back = self._absences[worker].back_s(time_s) > time_s
            heappush(self._changes, (next_s, int(back), worker))

    def _see(self, worker: int) -> None:
        """Ask the laws of ``worker``, who is in the run from now on."""
        self._seen.add(worker)
        self._changed(worker)
        if self._absences[worker].back_s(self.now_s) > self.now_s:
            self._away.add(worker)
        self._follow(worker, self.now_s)
        self._await_change()

    def _stand_in(self) -> int | None:
        """Who is there and has the fewest jobs, of those in the run, or else the first besides."""
        drawn, least = self._absences.drawn, self._loads.least
        while (worker := least(self._away)) is None and drawn and len(self._seen) < self.n:
            self._see(next(other for other in range(self.n) if other not in self._seen))
        return worker

    def _leave(self, worker: int) -> Left | None:
        self._away.add(worker)
        self._spare = [w for w in self._spare if w != worker]
        jobs = self._unfinished(worker)
        for job in reversed(jobs):
            self._drop(job)
        return Left(worker, jobs)

    def _return(self, worker: int) -> Joined | None:
        self._away.discard(worker)
        self._changed(worker)
        stranded = [job for job in self._stranded if job[0] in (None, worker)]
        self._stranded = [job for job in self._stranded if job[0] not in (None, worker)]
        self.outstanding -= len(stranded)
        for _, x, step, options in stranded:
            self.take(worker, x, step, options)
        return Joined(worker)

    def _unfinished(self, worker: int) -> list[Job]:
        """What a worker that goes away leaves; what is computed and on its way still arrives."""
        return [j for j in self._jobs_of(worker) if j.order < 0 or j.end_s > self.now_s]

    def _await_change(self) -> None:
        """Set when the next outage begins or ends, or the next timer rings."""
        times = [at[0][0] for at in (self._changes, self._timers) if at]
        self._change_s = min(times, default=math.inf)

    def relieve(self, worker: int) -> bool:
        """Where ``worker`` has nothing to do, take back the newest job of the longest queue.

        If there is none, the next job that would have to wait is for ``worker``.
        """
        if self.own_data or self._running[worker] is not None:
            return False
        queues = self._queues.items()
        longest = max(queues, key=lambda one: (len(one[1]), -one[0]), default=(worker, ()))[0]
        if not self._queues[longest]:
            self._spare.append(worker)
            return False
        self._drop(self._queues[longest][-1])
        return True

    # -- Checkpoints ---------------------------------------------------------------------------

    _STATE = (
        *("now_s", "outstanding", "peak", "lost", "reassigned", "cancelled"),
        *("failures", "restarts", "_serial", "_order", "_numbers", "lost_s"),
        *("_free_s", "extra", "most_steps", "uploaded", "downloaded", "_drawn", "_kept", "_spare"),
    )

    def state(self) -> dict[str, Any]:
        self.backend.saving()
        mean = self._buffer_mean
        return {
            **({} if mean is None else {"buffer_reporters": list(mean.reporters)}),
            "counters": {key: getattr(self, key) for key in self._STATE},
            "away": sorted(self._away),
            "seen": sorted(self._seen),
            "changes": sorted(self._changes),
            "stranded": self._stranded,
            "told": trees.dump([self._told, self.carried]),
            "timers": sorted(self._timers),
            "jobs": [
                {key: getattr(job, key) for key in Job.__slots__ if hasattr(job, key)}
                for job in self.jobs()
            ],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """See ``Stateful``; ``_hand_all`` is to follow."""
        counters = dict(state["counters"])
        trees.check_keys(type(self).__name__, counters, self._STATE)
        saved = counters.pop("_kept")
        self._kept.update(merge_worker_state(self._kept, saved))  # the backend's, too
        vars(self).update(counters)
        self._away, self._seen = set(state["away"]), set(state["seen"])
        self._loads.changed |= self._seen
        if self._buffer_mean is not None:
            self._buffer_mean.reporters = dict.fromkeys(state["buffer_reporters"])
        self._changes = [(time_s, back, worker) for time_s, back, worker in state["changes"]]
        self._timers = [(time_s, order, token) for time_s, order, token in state["timers"]]
        self._await_change()
        self._told, self.carried = trees.load(None, state["told"])
        for whom, x, step, options in state["stranded"]:
            x.flags.writeable = False
            self._stranded.append((whom, x, step, options and JobOptions(*options)))
        for fields in state["jobs"]:
            fields["x"].flags.writeable = False
            job = Job(0, 0, 0, fields["x"])
            required = [name for name in JOB_FIELDS if hasattr(job, name)]
            trees.check_keys("a job", fields, required, Job.__slots__)
            for key, value in fields.items():
                setattr(job, key, value)
            if job.order < 0:
                self._queues[job.worker].append(job)
            else:
                self._running[job.worker] = job
                heappush(self._heap, (job.time_s, job.order, job))
