"""One rank's node, which computes its own gradients and runs until a given round."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from offbeat.core.deadline import limit_jobs
from offbeat.core.errors import ComputeError
from offbeat.core.system import retain_freed_memory
from offbeat.core.tensors import to_numpy, use_device
from offbeat.runtime.distributed.comm.node import DistributedNode, DistributedOuterNode
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.engines.link_probe import LinkTimes
from offbeat.runtime.engines.torch.group import RankLost
from offbeat.runtime.engines.torch.late_jobs import RankGradientNode
from offbeat.runtime.engines.torch.link_probe import measure_ranks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.node_jobs import NodeJobs, Speeds
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.torch.device import get_task_device
from offbeat.workers.tasks.torch.execution import use_cores


class RankReport(NamedTuple):
    """A rank's latest trace rows, its counters since the start, and the speeds that it knows."""

    rows: list[tuple[float, ...]]
    counts: dict[str, int]
    speeds: Speeds
    rate_factor: float | None = None  # if the method measures one


def choose_backend(device: str) -> str:
    """Return the backend for ranks that each have their own ``device``."""
    return "nccl" if device.startswith("cuda") and dist.is_nccl_available() else "gloo"


class _RankTransport(Transport):
    """A transport whose errors are told apart from those of the rank's own code."""

    @contextmanager
    def waiting_for(self, nodes: Sequence[int] | None, stops_host: bool = True) -> Iterator[None]:
        try:
            with super().waiting_for(nodes, stops_host):
                yield
        except ComputeError as error:
            raise RankLost(str(error.__cause__ or error)) from error


class RankNode:
    """The node of this process. All ranks make the same calls, between which nothing is in flight.

    Args:
        experiment: The run's settings, with the task on this rank's device.
        group: The ranks that are the nodes.
    """

    def __init__(self, experiment: Experiment, group: dist.ProcessGroup) -> None:
        self._task = experiment.task
        self._device = torch.device(get_task_device(self._task))
        self._group = group
        network = ExperimentNetwork(experiment)
        dtype = torch.from_numpy(np.empty(0, network.dtype)).dtype
        node_class: type[DistributedNode | RankGradientNode] = DistributedNode
        if experiment.has_unequal_jobs:
            node_class = DistributedOuterNode if experiment.has_outer_rounds else RankGradientNode
        with self._computing():
            transport = _RankTransport(group, self._device, dtype)
            transport.counts_stream_waits = True  # or the next job's time would include the wait
            self._node = node_class(network, transport)
        self._node.limit = 0
        self._lifecycle = NodeJobs(experiment)
        self._job: int | None = None  # that this thread computes
        if self._device.type == "cpu":
            retain_freed_memory()  # every round frees and allocates whole models

    @property
    def computing(self) -> int | None:
        """The number of the current job. Any thread may read it."""
        return self._node.computing if isinstance(self._node, RankGradientNode) else self._job

    def start(self, state: Mapping[str, Any] | None, now_s: float) -> RankReport:
        """Start the node, or continue from ``state``. ``now_s`` is the run's time."""
        zero_s = time.monotonic() - now_s
        with self._computing():
            if state is None:
                self._node.start()
            else:
                self._node.restore(state)
            return self._compute_jobs(zero_s)

    def follow(self, k: int, position: float, rate: float, total: float) -> None:
        """Tell the node the run's progress at the start of round ``k``, for its schedule."""
        self._node.follow(k, position, rate, total)

    def adopt_speeds(self, speeds: Speeds) -> None:
        """Take the speeds from the other ranks' reports."""
        self._lifecycle.adopt_speeds(speeds)

    def run_until(self, rounds: int, now_s: float) -> RankReport:
        """Train until this many rounds are complete. ``now_s`` is the run's time."""
        zero_s = time.monotonic() - now_s
        if isinstance(self._node, RankGradientNode):
            self._node.read_clock = lambda: time.monotonic() - zero_s
        with self._computing():
            self._node.extend(rounds)
            return self._compute_jobs(zero_s)

    def await_late_job(self) -> None:
        """Wait for a job that has outlasted the last chunk, if there is one."""
        if isinstance(self._node, RankGradientNode):
            self._node.join_thread()

    def read_model(self) -> tuple[NDArray, NDArray | None]:
        """Return the node's model ``[d]`` and its buffers."""
        if self._node.i == 0:  # under torchrun, the driver is about to use this rank's module
            self.await_late_job()
        return to_numpy(self._node.model), self._node.buffers

    def read_state(self) -> dict[str, Any]:
        """Return the node's state. It is valid until the node trains again."""
        return self._node.state()

    def measure_link(self, sender: int, receiver: int, max_bytes: int) -> LinkTimes | None:
        """Time messages between two ranks, before the node starts. The sender returns the times."""
        with self._computing():
            return measure_ranks(self._group, self._device, sender, receiver, max_bytes)

    def _compute_jobs(self, zero_s: float) -> RankReport:
        node = self._node
        if isinstance(node, RankGradientNode):
            return RankReport(node.run_rounds(self._lifecycle), dict(node.counts), {})
        rows: list[tuple[float, ...]] = []
        while (job := node.job) is not None:
            start_s = time.monotonic() - zero_s
            self._lifecycle.begin_job(node, job.number, start_s)
            self._job = job.number
            result = node.compute_job(job, in_place=True)
            self._job = None
            end_s = time.monotonic() - zero_s
            # This node sends its own messages, so its effects are not needed.
            rows.append(self._lifecycle.end_job(node, job.number, result, start_s, end_s)[0])
            del result  # before the next gradient is allocated
        return RankReport(rows, dict(node.counts), self._lifecycle.list_speeds(), node.rate_factor)

    @contextmanager
    def _computing(self) -> Iterator[None]:
        """Compute in the same way on all ranks, whether or not the process also drives the run."""
        with ExitStack() as stack:
            stack.enter_context(limit_jobs(None))  # the others would wait for an abandoned job
            stack.enter_context(np.errstate(over="ignore", invalid="ignore"))
            stack.enter_context(use_device(self._device))
            if isinstance(task := self._task, TorchTask):
                stack.enter_context(use_cores(task.torch_model, task.execution, workers=1))
            yield
