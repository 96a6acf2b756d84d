"""Base classes of gossip loops: the metrics of all runs, and the loop of the virtual clock."""

import logging
import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from typing import Any, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.remote_gradients import RemoteWork
from offbeat.runtime.compute.worker_state import merge_worker_state
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.method_costs import find_compute_factor
from offbeat.runtime.gossip.node.drift import DriftDetector, measure_norm
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.method_node import OPTIMIZER_STATE, MethodNode
from offbeat.runtime.gossip.node.node import SAMPLES
from offbeat.runtime.gossip.node.shared_model import DROPPED
from offbeat.runtime.run.job_lifecycle import JobLifecycle
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.records import Records
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.tasks.torch.scope import EvaluationScope, use_scope
from offbeat.workers.work.batching import update_jobs
from offbeat.workers.work.contract import Work, WorkerState, copy_rows, make_worker_state
from offbeat.workers.work.device_state import move_worker_state
from offbeat.workers.work.optimizers.step_length import read_metrics

log = logging.getLogger("offbeat")

COUNTS = ("bytes", "messages", "messages_lost")  # summed over all nodes
CHUNK_SIZE = 2**20  # numbers processed at a time when distances between models are measured


class GossipLoop(Loop):
    """One run of a gossip method, wherever its nodes are.

    Args:
        experiment: The run's settings.
        records: Receives the trace and the metrics.
        **hooks: Callbacks for checkpoints and progress.
    """

    def __init__(
        self, experiment: Experiment, records: Records, **hooks: Unpack[LoopHooks]
    ) -> None:
        super().__init__(experiment, records, **hooks)
        self.n = experiment.fleet.workers
        self.work = experiment.work
        self.lost_s = 0.0  # spent on gradients that were lost to outages
        assert isinstance(experiment.algorithm, Gossip)
        self._drift = DriftDetector(experiment.algorithm)

    @abstractmethod
    def models(self) -> NDArray:
        """Return the models of all nodes, ``[n, d]``."""

    def node_buffers(self) -> NDArray | None:
        """Return the buffers ``[n, size]`` that go with the last ``models``, or None."""
        return None

    @property
    def buffers(self) -> NDArray | None:
        layout = self.task.buffer_layout
        rows = self.node_buffers()
        if layout is None or rows is None:
            return None
        weights = self.task.worker_weights if len(rows) == self.n else None
        return layout.average(rows, weights, by_age=True)

    @abstractmethod
    def counts(self) -> Mapping[str, int]:
        """Return the nodes' total counters. One message holds all channels for one link."""

    @property
    def x(self) -> NDArray:
        """The nodes' mean ``[d]``."""
        return self.models().mean(axis=0)

    def count_samples(self) -> NDArray | None:
        if self.lifecycle is not None or not self._counts_samples:
            return super().count_samples()
        counts = self.counts()  # of nodes that plan their own batches
        return np.array([counts.get(SAMPLES.format(i), 0) for i in range(self.n)])

    def facts(self) -> dict[str, Any]:
        keys = (*COUNTS, DROPPED) if self.experiment.has_gradient_rounds else COUNTS
        return {key: self.counts()[key] for key in keys}

    def _measure(self) -> dict[str, float]:
        models = self.models()  # first, because querying live nodes also records arrivals
        mean = models.mean(axis=0)
        scope = self._scope(mean, self.buffers)
        row = self._make_row() | self._measure_models(models, mean, scope)
        self._check_drift(mean, row["consensus"])
        with use_scope(scope):
            row |= self._run_probes(mean, models)
        counts = self.counts()
        row["bytes"] = counts["bytes"]
        row["bytes_edge"] = counts["bytes"] / max(counts["messages"], 1)
        row |= self._measure_staleness()
        row["busy"] = self.records.busy(self.time_s, self._in_progress_s())
        row |= self.records.goodput(self.time_s, self.lost_s)
        row |= self._measure_optimizers()
        return self.evaluations.defer_grad_norm(row, mean, scope)

    def _check_drift(self, mean: NDArray, distance: float) -> None:
        """Log and note a warning if the nodes' ``distance`` to their mean grows without bound."""
        size = math.hypot(measure_norm(mean), distance)  # the root mean square over the nodes
        if warning := self._drift.check(self.step, size, distance):
            log.warning("%s", warning)
            self.experiment.notes.append(warning)

    def _measure_models(
        self, models: NDArray, mean: NDArray, scope: EvaluationScope
    ) -> dict[str, Any]:
        """Return the metrics of the nodes' ``mean`` model, and how far the nodes are from it.

        ``consensus`` is the root of the mean squared distance to the mean, and ``loss_worst`` the
        loss of the node that is farthest away. With ``record.nodes`` each node's own model is
        evaluated too, with its own buffers.
        """
        buffers = self.node_buffers()

        def evaluate_node(node: int, **changes: Any) -> dict[str, float]:
            own = None if buffers is None else buffers[node]
            with use_scope(scope._replace(buffers=own, grad_norm=False, **changes)):
                return self._evaluate_task(models[node])

        distances = squared_distances(models, mean)
        with use_scope(scope):
            row: dict[str, Any] = dict(self._evaluate_task(mean))
        if "loss" in row:  # training loops may not have reported any yet
            farthest = int(distances.argmax())
            if (models[farthest] == mean).all():
                row["loss_worst"] = row["loss"]
            else:
                row["loss_worst"] = evaluate_node(farthest, test_samples=0)["loss"]
        row["consensus"] = math.sqrt(float(distances.mean()))
        if self.records.nodes:
            nodes = [evaluate_node(node) for node in range(len(models))]
            row["node_loss"] = [node["loss"] for node in nodes]
            row |= summarise_nodes(nodes, self.task.better)
        return row

    def _measure_optimizers(self) -> dict[str, float]:
        """Return the mean factor of the nodes' rates, if the method measures one."""
        return read_metrics(node.fields().get(OPTIMIZER_STATE, {}) for node in self._list_nodes())

    def _list_nodes(self) -> list[MethodNode]:
        """Return the state of the nodes that this process simulates."""
        return []

    def _measure_staleness(self) -> dict[str, float]:
        """Return the metrics of staleness."""
        return self.records.staleness()

    def _in_progress_s(self) -> list[float]:
        """Return the seconds spent on unfinished jobs."""
        return []


class VirtualGossipLoop(GossipLoop):
    """A gossip run under the virtual clock, which advances by events or by rounds.

    Args:
        experiment: The run's settings.
        records: Receives the trace and the metrics.
        backend: Computes the gradients; None computes them in this process.
        initial: The nodes' starting models ``[n, d]``; None uses the task's initial model.
        **hooks: Callbacks for checkpoints and progress.
    """

    lifecycle: JobLifecycle
    worker_state: WorkerState  # the optimiser state and the buffers [n, ...] of all nodes

    def __init__(
        self,
        experiment: Experiment,
        records: Records,
        backend: ComputeBackend | None = None,
        initial: NDArray | None = None,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        super().__init__(experiment, records, **hooks)
        self._backend = backend
        self._initial = initial
        if backend is not None:
            self.work = RemoteWork(experiment.work, backend)
        self.network = ExperimentNetwork(experiment)
        self.method = self.network.method
        # Where the nodes' vectors are tensors; None if they are arrays.
        self.device = self.network.device if backend is None else None
        self.fleet = experiment.fleet
        self.timing = self.fleet.timing(experiment.seed, 0, factor=find_compute_factor(experiment))
        self.lifecycle = JobLifecycle(experiment, self.timing)
        self.lifecycle.attach(self)
        self._set_up()

    @abstractmethod
    def _set_up(self) -> None:
        """Create the nodes, and whatever else this kind of loop keeps."""

    def _make_worker_state(self) -> WorkerState:
        """Return the initial state of all nodes' workers."""
        return self._move_worker_state(make_worker_state(self.work, self.n, self.network.start))

    def _move_worker_state(self, state: WorkerState) -> WorkerState:
        return state if self.device is None else move_worker_state(self.work, state, self.device)

    def restore(self, state: Mapping[str, Any]) -> None:
        fresh = self.worker_state
        super().restore(state)
        saved = self.worker_state
        saved.update(self._move_worker_state(merge_worker_state(fresh, saved)))

    def node_buffers(self) -> NDArray | None:
        return self.worker_state.get(BUFFERS)

    def close(self) -> None:
        if self._backend is not None:
            self._backend.close()

    @abstractmethod
    def _advance(self) -> bool:
        """Process the next events or round; return False if nothing is left to happen."""

    def _proceed(self) -> bool:
        """Like ``_advance``, but a fast path may go on until an evaluation or the end is due."""
        return self._advance()

    def _loop(self) -> str:
        has_rounds = not self.experiment.asynchronous
        now = self.time_s, self.gradients
        while True:
            if reason := self._find_stop_reason():
                return reason
            before = now
            step = self.step
            while now == before:  # until an evaluation or the end may be due
                if not self._proceed():
                    return "idle"
                now = self.time_s, self.gradients
                if has_rounds and self.step > step:  # a round may have no job, and take no time
                    break
            if reason := self._run_periodic_tasks():
                return reason


def compute_at_points(
    work: Work,
    task: Task,
    points: tuple[NDArray, ...],
    node: NDArray,
    draw: NDArray,
    steps: NDArray,
    state: WorkerState,
) -> Iterator[tuple[NDArray, NDArray]]:
    """Yield the losses and gradients of k nodes at each of ``points``, each ``[k, d]``.

    All points start from the same worker state. Only the first updates ``state [k, ...]``.
    """
    copies = [copy_rows(state) for _ in points[1:]]
    for x, own in zip(points, [state, *copies], strict=True):
        yield update_jobs(work, task, x, node, draw, steps, own)


def stack_buffers(buffers: list[NDArray | None]) -> NDArray | None:
    """Return the nodes' buffers as ``[n, size]``; None if the task has none."""
    rows = [row for row in buffers if row is not None]
    return np.stack(rows) if rows else None


def summarise_nodes(nodes: list[dict[str, float]], better: Mapping[str, str]) -> dict[str, float]:
    """Return each metric's mean over the nodes, and its worst value if that is defined."""
    summary = {}
    for name in nodes[0]:
        if name == "grad_norm":
            continue
        values = [node[name] for node in nodes]
        summary[f"{name}_node_mean"] = float(np.mean(values))
        if metrics.filter_targets([name], better):
            worst = min if metrics.get_direction(name, better) == metrics.HIGHER else max
            summary[f"{name}_node_worst"] = worst(values)
    return summary


def squared_distances(models: NDArray, mean: NDArray) -> NDArray:
    """Return the squared distances ``[n]`` of ``models [n, d]`` from ``mean``, in small chunks."""
    rows = max(1, CHUNK_SIZE // len(mean))
    pieces = (models[at : at + rows] - mean for at in range(0, len(models), rows))
    return np.concatenate([np.vecdot(piece, piece) for piece in pieces]).astype(float)
