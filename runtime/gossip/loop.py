"""What runs of gossip methods share: who counts, what is measured, and the virtual clock's loop."""

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.remote_gradients import RemoteWork
from offbeat.runtime.compute.worker_state import merge_worker_state
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.records import Records
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.tasks.torch.scope import EvaluationScope, use_scope
from offbeat.workers.work.batching import update_jobs
from offbeat.workers.work.contract import Kept, Work

COUNTS = ("bytes", "messages", "messages_lost")  # of all nodes
CHUNK = 2**20  # numbers looked at together where all nodes' models are measured


class GossipLoop(Loop):
    """One run of a gossip method, whoever has its nodes; see ``Loop``."""

    def __init__(self, experiment: Experiment, records: Records, **around: Any) -> None:
        super().__init__(experiment, records, **around)
        self.n, self.work = experiment.fleet.workers, experiment.work
        self.lost_s = 0.0  # that nodes spent on gradients that they lost

    @abstractmethod
    def models(self) -> NDArray:
        """``[n, d]``, of all nodes."""

    def node_buffers(self) -> NDArray | None:
        """Return the buffers ``[n, size]`` that go with the last ``models``, or None."""
        return None

    @property
    def buffers(self) -> NDArray | None:
        layout, rows = self.task.buffer_layout, self.node_buffers()
        if layout is None or rows is None:
            return None
        weights = self.task.worker_weights if len(rows) == self.n else None
        return layout.average(rows, weights)

    @abstractmethod
    def counts(self) -> Mapping[str, int]:
        """What all nodes sent; a message is all channels' over one link."""

    @property
    def x(self) -> NDArray:
        """The nodes' mean ``[d]``."""
        return self.models().mean(axis=0)

    @property
    def gradients(self) -> int:
        """Gradients of all nodes: as many a job as it has local steps."""
        return self.records.arrivals * self.work.steps

    def facts(self) -> dict[str, Any]:
        return {key: self.counts()[key] for key in COUNTS}

    def _measured(self) -> dict[str, float]:
        models = self.models()  # of live nodes, before all that came until then is counted
        mean = models.mean(axis=0)
        scope = self._scope(mean, self.buffers)
        row = self._row() | self._measure_models(models, mean, scope)
        with use_scope(scope):
            row |= self._probed(mean, models)
        counts = self.counts()
        row |= {"bytes": counts["bytes"]}
        row |= {"bytes_edge": counts["bytes"] / max(counts["messages"], 1)}
        row |= self._ages() | {"busy": self.records.busy(self.time_s, self._under_way())}
        row |= self.records.goodput(self.time_s, self.lost_s)
        return self.evaluations.defer_grad_norm(row, mean, scope)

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
                return self._evaluated(models[node])

        apart = distances2(models, mean)
        with use_scope(scope):
            row: dict[str, Any] = dict(self._evaluated(mean))
        if "loss" in row:  # training loops may not have reported any yet
            farthest = int(apart.argmax())
            alike = (models[farthest] == mean).all()
            row["loss_worst"] = (row if alike else evaluate_node(farthest, test_samples=0))["loss"]
        row["consensus"] = math.sqrt(float(apart.mean()))
        if self.records.nodes:
            nodes = [evaluate_node(node) for node in range(len(models))]
            row["node_loss"] = [node["loss"] for node in nodes]
            row |= summarise_nodes(nodes, self.task.better)
        return row

    def _ages(self) -> dict[str, float]:
        """How old what nodes read was."""
        return self.records.staleness()

    def _under_way(self) -> list[float]:
        """Seconds spent on jobs that are not done."""
        return []


class VirtualGossip(GossipLoop):
    """One run under the virtual clock, an event or a round at a time.

    Args:
        experiment, records, around: see ``Loop``.
        backend: who computes gradients; None: this process.
        initial: ``[n, d]``, where the nodes start; None: all at the task's initial point.
    """

    def __init__(
        self,
        experiment: Experiment,
        records: Records,
        backend: ComputeBackend | None = None,
        initial: NDArray | None = None,
        **around: Any,
    ) -> None:
        super().__init__(experiment, records, **around)
        e, self._backend, self._initial = experiment, backend, initial
        self.work: Work = e.work if backend is None else RemoteWork(e.work, backend)
        self.network = Network(e)
        self.method, self.fleet = self.network.method, e.fleet
        self.timing = e.fleet.timing(e.seed, 0)

    @abstractmethod
    def _worker_state(self) -> Kept:
        """Return the optimiser state and the buffers ``[n, ...]`` of all nodes."""

    def restore(self, state: Mapping[str, Any]) -> None:
        fresh = self._worker_state()
        super().restore(state)
        saved = self._worker_state()
        saved.update(merge_worker_state(fresh, saved))

    def node_buffers(self) -> NDArray | None:
        return self._worker_state().get(BUFFERS)

    def close(self) -> None:
        if self._backend is not None:
            self._backend.close()

    def _answers(
        self, points: tuple[NDArray, ...], node: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> Iterator[tuple[NDArray, NDArray]]:
        """Losses and gradients at each of ``points``, of k nodes ``[k, d]``.

        All start from what the nodes keep; ``kept [k, ...]`` becomes what the first leaves.
        """
        first = [{name: held.copy() for name, held in kept.items()} for _ in points[1:]]
        for x, mine in zip(points, [kept, *first], strict=True):
            yield update_jobs(self.work, self.task, x, node, draw, steps, mine)

    @abstractmethod
    def _advance(self) -> bool:
        """The next event or round; False if there is none."""

    def _proceed(self) -> bool:
        """Events up to the first after which something may be due; False if there is none."""
        return self._advance()

    def _loop(self) -> str:
        now = self.time_s, self.gradients
        while True:
            if reason := self._reached():
                return reason
            before = now
            while now == before:  # nothing else is looked at below
                if not self._proceed():
                    return "idle"
                now = self.time_s, self.gradients
            if reason := self._between():
                return reason


def stack_buffers(buffers: list[Any]) -> NDArray | None:
    """Return the nodes' buffers as ``[n, size]``; None if the task has none."""
    return None if not buffers or buffers[0] is None else np.stack(buffers)


def summarise_nodes(nodes: list[dict[str, float]], better: Mapping[str, str]) -> dict[str, float]:
    """Return each metric's mean over the nodes, and its worst value if that is defined."""
    summary = {}
    for name in nodes[0]:
        if name == "grad_norm":
            continue
        values = [node[name] for node in nodes]
        summary[f"{name}_node_mean"] = float(np.mean(values))
        if metrics.directed([name], better):
            worst = min if metrics.better(name, better) == metrics.HIGHER else max
            summary[f"{name}_node_worst"] = worst(values)
    return summary


def distances2(models: NDArray, mean: NDArray) -> NDArray:
    """``[n]`` squared distances of ``models [n, d]`` from ``mean [d]``, in little memory."""
    rows = max(1, CHUNK // len(mean))
    pieces = (models[at : at + rows] - mean for at in range(0, len(models), rows))
    return np.concatenate([np.vecdot(piece, piece) for piece in pieces]).astype(float)
