"""The loop of a gossip run whose nodes are the ranks of a process group.

A rank blocks until its neighbours' messages arrive, so all ranks must stop at the same round. The
driver lets them train for a chunk of rounds, and evaluates, saves and stops between two chunks.
Where a chunk ends depends on time, but has no effect on the models.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.core.tensors import to_numpy
from offbeat.runtime.engines.torch.group import RANK_STATES, RankGroup
from offbeat.runtime.experiment.engines import LoopHooks, Ray
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.recovery import NodeLost, RecoveringLoop
from offbeat.runtime.gossip.loop import stack_buffers
from offbeat.runtime.gossip.simulated.transfer_loop import SCHEDULE_EVENT
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.records import Records
from offbeat.workers.work.optimizers.step_length import RATE_FACTOR

if TYPE_CHECKING:  # it imports torch, which most runs do not need
    from offbeat.runtime.engines.torch.rank import RankReport

# At the end of a chunk all ranks wait for the slowest, and one message is not sent early.
CHUNK_S = 1.0
MIN_CHUNK_ROUNDS = 20  # unless they take longer than:
MAX_CHUNK_S = 10.0  # torchrun and Slurm kill a process 30 s after SIGTERM
MAX_CHUNK_GROWTH = 4  # over the longest chunk so far


class RankDriver(RecoveringLoop):
    """Runs a synchronous gossip experiment with one node per rank, under the real clock.

    Args:
        experiment: The run's settings.
        open_ranks: Returns the ranks, given the run's notes. It is not called if a finished run is
            only loaded.
        folder: The run folder, which is locked until the driver is closed.
        records: Receives the trace and the metrics.
        **hooks: Callbacks for checkpoints and progress.
    """

    def __init__(
        self,
        experiment: Experiment,
        open_ranks: Callable[[list[str]], RankGroup],
        folder: Path | None,
        records: Records,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        recovers = isinstance(experiment.engine, Ray)  # torchrun restarts its own ranks
        super().__init__(experiment, records, recovers, keeps_state=True, **hooks)
        self._open_ranks = open_ranks
        self._ranks: RankGroup | None = None
        self._is_launched = False  # whether the ranks have their nodes
        self._states: list[dict[str, Any]] = []  # of the current round, if they are at hand
        self._round = 0
        self._now_s = 0.0  # at the end of the last chunk
        self._zero_s = 0.0  # the monotonic clock at the start of the run
        self._round_s = math.inf  # in the last chunk
        self._longest_chunk = 0
        self._furthest_chunk_end = 0  # beyond the current round only after a failure
        self._counts: Counter[str] = Counter()
        self._rate_factors: list[float] = []
        self._snapshot: tuple[NDArray, NDArray | None] | None = None  # all models and buffers
        self._is_snapshot_current = False
        self._lock = RunLock(folder)

    @property
    def step(self) -> int:
        return self._round

    @property
    def time_s(self) -> float:
        return self._now_s

    def counts(self) -> Counter[str]:
        return self._counts

    def models(self) -> NDArray:
        return self._take_snapshot()[0]

    def node_buffers(self) -> NDArray | None:
        return self._take_snapshot()[1]

    def _measure_optimizers(self) -> dict[str, float]:
        return {RATE_FACTOR: fmean(self._rate_factors)} if self._rate_factors else {}

    def facts(self) -> dict[str, Any]:
        return super().facts() | ({"restarts": self.restarts} if self.restarts else {})

    def close(self) -> None:
        self._is_snapshot_current = self._snapshot is not None  # no newer one can be fetched
        self._is_launched = False
        try:
            if self._ranks is not None:
                self._ranks.close()
        finally:
            self._lock.close()

    def _is_finite(self) -> bool:
        return bool(np.isfinite(self.models()).all())

    def _launch(self) -> None:
        if self._ranks is None:
            self._ranks = self._open_ranks(self.notes)
        states = [self._states[i] if self._states else None for i in range(self.n)]
        self._ranks.connect()
        self._zero_s = time.monotonic() - self._now_s
        self._record(self._ranks.call("start", [(state, self._now_s) for state in states]))
        self._is_launched = True

    def _loop(self) -> str:
        return self._call_with_recovery(self._train)

    def _train(self) -> str:
        while not (reason := self._find_stop_reason()):
            if not self._is_launched:
                self._launch()
            self._run_chunk(self._count_chunk_rounds())
            if reason := self._run_periodic_tasks():
                break
        self._fetch_stopped(self._save is not None)
        return reason

    def _fetch_stopped(self, with_states: bool) -> None:
        """Fetch what the start or the end of the run needs, after which no failure does harm."""
        if self.experiment.has_gradient_rounds and self._is_launched:
            self._call_all("await_late_job")
        self._take_snapshot()
        if with_states and not self._states:
            self._states = self._call_all("read_state")

    def _stop_processes(self, lost: NodeLost) -> None:
        assert self._ranks is not None
        self._is_launched = self._is_snapshot_current = False
        self._ranks.restart(lost.node, lost.why)

    def _count_chunk_rounds(self) -> int:
        """Return the length of the next chunk, which ends where something else is due."""
        now_s = time.monotonic()
        chunk_s = min(max(CHUNK_S, MIN_CHUNK_ROUNDS * self._round_s), MAX_CHUNK_S)
        due_s = min(self._next_s, self.stop.seconds or math.inf) + self._zero_s
        seconds = min(now_s + chunk_s, due_s, self._wall_end_s, self._next_save_s) - now_s
        gradients = min(self._next_gradients, self.stop.gradients or math.inf) - self.gradients
        rounds = min(
            min(self._next_step, self.stop.steps or math.inf) - self._round,
            gradients / (self.n * self.experiment.round_steps),
            seconds / self._round_s,
            MAX_CHUNK_GROWTH * self._longest_chunk,
        )
        if self._round <= self.experiment.warmup_rounds:  # later rounds take much longer
            rounds = min(rounds, self.experiment.warmup_rounds - self._round)
        if self._round < self._furthest_chunk_end:
            # A chunk that fails does not report how far it got. Repeat it round by round, so that
            # a failure later in the same chunk counts as progress.
            rounds = min(rounds, self._furthest_step - self._round)
        return max(1, math.ceil(rounds))

    def _run_chunk(self, rounds: int) -> None:
        began_s = time.monotonic() - self._zero_s
        is_uneven = self.experiment.has_uneven_rounds and self.experiment.schedule_follows_run
        if self.length.depends_on_time or is_uneven:
            progress = self.length.plan_round(self._round, began_s, self.gradients)
            self._call_all("follow", self._round, *progress)
            if self.experiment.has_unequal_jobs:
                total = progress.total if progress.total < math.inf else None
                self.records.note({"event": SCHEDULE_EVENT, "round": self._round, "total": total})
        self._states = []
        self._furthest_chunk_end = max(self._furthest_chunk_end, self._round + rounds)
        reports = self._call_all("run_until", self._round + rounds, began_s)
        self._is_snapshot_current = False
        self._round += rounds
        self._record(reports)
        self._round_s = (self._now_s - began_s) / rounds
        self._longest_chunk = max(self._longest_chunk, rounds)

    def _call_all(self, method: str, *arguments: object) -> list[Any]:
        assert self._ranks is not None
        return self._ranks.call(method, [arguments] * self.n)

    def _record(self, reports: list["RankReport"]) -> None:
        """Record each rank's ``RankReport``."""
        self._now_s = time.monotonic() - self._zero_s
        self._counts = sum((Counter(report.counts) for report in reports), Counter())
        self._rate_factors = [one.rate_factor for one in reports if one.rate_factor is not None]
        self.records.rows += sorted(row for report in reports for row in report.rows)
        self.records.flush()
        speeds = {i: report.speeds[i] for i, report in enumerate(reports) if i in report.speeds}
        if speeds:
            self._call_all("adopt_speeds", speeds)
        if self._ranks is not None and self._ranks.is_interrupted:
            self._interrupt()

    def _take_snapshot(self) -> tuple[NDArray, NDArray | None]:
        """Return the current models ``[n, d]`` and buffers. They are fetched once per chunk."""
        if self._snapshot is None or not self._is_snapshot_current:
            if not self._is_launched:
                pairs = [self._read_saved_model(i) for i in range(self.n)]
            else:
                pairs = self._call_all("read_model")
            models, buffers = zip(*pairs, strict=True)
            self._snapshot = np.stack(models), stack_buffers(list(buffers))
            self._is_snapshot_current = True
        return self._snapshot

    def _read_saved_model(self, i: int) -> tuple[NDArray, NDArray | None]:
        node = make_node(self.experiment, i)
        node.tolerates_failures = False  # as on a rank; it decides what the channels store
        node.limit = 0
        node.restore(self._states[i])
        return to_numpy(node.model), node.buffers

    def state(self) -> dict[str, Any]:
        states = self._states or self._call_all("read_state")
        return super().state() | {"time_s": self._now_s, RANK_STATES: states}

    def _load(self, state: Mapping[str, Any]) -> None:
        self._round = state["step"]
        self._now_s = state["time_s"]
        self._states = state[RANK_STATES]
        self._counts = sum((Counter(node["counts"]) for node in self._states), Counter())
