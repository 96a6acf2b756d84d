"""Ray actors as the ranks of a process group: Ray places them, and torch.distributed connects."""

from __future__ import annotations

import math
import os
import socket
import time
import traceback
from collections.abc import Hashable, Iterable, Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any

import psutil
import torch.distributed as dist

from offbeat.core.errors import ComputeError, OffbeatError
from offbeat.core.interfaces import find_nccl_interface
from offbeat.core.logs import log
from offbeat.runtime.compute.watchdog import (
    CHECK_INTERVAL_S,
    MAX_REPLACEMENTS,
    Watchdog,
    describe_failure,
)
from offbeat.runtime.engines.ray.actors import (
    START_EACH_S,
    START_S,
    ActorSupervisor,
    describe_death,
)
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.gossip import store_experiment
from offbeat.runtime.engines.ray.gpus import choose_actor_device
from offbeat.runtime.engines.ray.start import last_line, load
from offbeat.runtime.engines.torch.group import Failure, RankGroup, RankLost
from offbeat.runtime.engines.torch.rank import RankNode, choose_backend
from offbeat.runtime.gossip.live.recovery import MAX_ROLLBACKS, NodeLost

if TYPE_CHECKING:
    from ray import ObjectRef

    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

CAUSE_WAIT_S = 10.0  # for Ray to report the death of an actor that its neighbours have lost


class RankActor(SupervisedActor):
    """A Ray actor that is one rank.

    Args:
        experiment: The experiment to run.
        rank: Its rank, which is the index of its node.
        device: The device to move the task to.
    """

    def __init__(self, experiment: Experiment, rank: int, device: str) -> None:
        super().__init__()
        self._adopt_task(experiment.task, device)
        self._experiment = experiment
        self._rank = rank
        self._host = load().util.get_node_ip_address()
        self._store: dist.Store | None = None
        self._node: RankNode | None = None

    def heartbeat(self) -> Hashable:
        """Return the number of the job that is being computed, if any."""
        return None if self._node is None else self._node.computing

    def listen(self) -> tuple[str, int] | None:
        """On rank 0, start the store and return its address."""
        if self._rank != 0:
            return None
        # Given only a port, the store would listen on all interfaces.
        family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
        listener = socket.create_server((self._host, 0), family=family)
        port = listener.getsockname()[1]
        self._store = dist.TCPStore(
            self._host, port, None, True, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        return self._host, port

    def connect(self, host: str, port: int, backend: str) -> None:
        """Join the process group, on NCCL's network interface if that is set, or else on Ray's."""
        if interface := find_nccl_interface():
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        for name, addresses in psutil.net_if_addrs().items():
            if any(entry.address == self._host for entry in addresses):
                os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
                if ip_address(self._host).is_loopback:
                    os.environ.setdefault("NCCL_SOCKET_IFNAME", name)
        store = dist.TCPStore(host, port) if self._store is None else self._store
        size = self._experiment.fleet.workers
        dist.init_process_group(backend, store=store, rank=self._rank, world_size=size)

    def call(self, method: str, *arguments: Any) -> Any:
        """Return the result of a method of the node, or the ``Failure`` that ended it."""
        try:
            if self._node is None:
                assert dist.group.WORLD is not None
                self._node = RankNode(self._experiment, dist.group.WORLD)
            return getattr(self._node, method)(*arguments)
        except OffbeatError as error:
            return Failure.describe(self._rank, error)
        except Exception:  # the driver does not show an actor's output
            message = f"rank {self._rank} failed:\n{traceback.format_exc()}"
            return Failure(ComputeError.__name__, message)


class RayRanks(RankGroup):
    """Starts one actor per node, and joins them in a process group.

    Args:
        experiment: The experiment to run.
        options: The Ray engine's options.
        notes: Receives the faults that are reported.

    Raises:
        ConfigError: Ray is unavailable, the actors do not fit on the cluster, or the experiment
            cannot be pickled.
        ComputeError: The actors do not start.
    """

    def __init__(self, experiment: Experiment, options: Ray, notes: list[str]) -> None:
        self._ray = ray = load()
        self._device = choose_actor_device(ray, experiment.task, options)
        self._watchdog = Watchdog("node {}".format, notes, options.job_timeout_s)
        self._actors = ActorSupervisor(RankActor, experiment.fleet.workers, options)
        self._actors.device = self._device
        self._actors.notes = notes
        try:
            self._stored = store_experiment(ray, experiment, self._device)
        except BaseException:
            self.close()
            raise

    def connect(self) -> None:
        actors = self._actors

        def start_again(rank: int, why: str) -> None:
            actors.count_replacement(rank, f"node {rank}", why)
            actors.start(rank, self._stored, rank, self._device)

        for rank in range(len(actors.slots)):
            actors.start(rank, self._stored, rank, self._device)
        actors.await_all(start_again)
        # NCCL refuses two ranks on one GPU.
        backend = choose_backend(self._device) if actors.options.num_gpus >= 1 else "gloo"
        end_s = time.monotonic() + START_S + START_EACH_S * len(actors.slots)
        address = self._await([slot.actor.listen.remote() for slot in actors.slots], end_s)[0]
        self._await([slot.actor.connect.remote(*address, backend) for slot in actors.slots], end_s)

    def call(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        pairs = zip(self._actors.slots, arguments, strict=True)
        return self._await([slot.actor.call.remote(method, *own) for slot, own in pairs])

    def _await(self, calls: list[ObjectRef], end_s: float = math.inf) -> list[Any]:
        """Return the results of one call per rank; raise NodeLost if a rank fails or hangs."""
        pending = {call: rank for rank, call in enumerate(calls)}
        results: list[Any] = [None] * len(calls)
        lost: NodeLost | None = None
        while pending and time.monotonic() < end_s:
            replies, changes = self._actors.wait(list(pending), CHECK_INTERVAL_S)
            for rank, why in changes:
                raise _make_error(rank, str(why))
            for reply in replies:
                rank = pending.pop(reply)
                results[rank] = result = self._read_reply(reply, rank)
                if isinstance(result, Failure):  # only a consequence, if another reports the cause
                    lost = _make_error(rank, f"it lost contact with another: {result.message}")
                    end_s = min(end_s, time.monotonic() + CAUSE_WAIT_S)
            self._check_stuck_ranks(pending.values())
        if lost is not None:
            raise lost
        if pending:
            raise ComputeError(
                "the Ray actors did not connect; does a firewall separate the cluster's machines?"
            )
        return results

    def _check_stuck_ranks(self, awaited: Iterable[int]) -> None:
        if not self._watchdog.is_due():
            return
        jobs = {rank: self._actors.slots[rank].activity for rank in awaited}
        busy = {rank: job for rank, job in jobs.items() if job is not None}
        for rank, why in self._watchdog.check(busy, self._actors.list_unanswered()).items():
            raise _make_error(rank, why, MAX_REPLACEMENTS)

    def _read_reply(self, reply: ObjectRef, rank: int) -> Any:
        """Return a call's result, which is a ``Failure`` if the rank has lost another one."""
        try:
            result = self._ray.get(reply)
        except self._ray.exceptions.RayTaskError as error:
            raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None
        except self._ray.exceptions.RayError as error:
            raise _make_error(rank, describe_death(error)) from None
        if not isinstance(result, Failure) or result.class_name == RankLost.__name__:
            return result
        if result.class_name != ComputeError.__name__:
            raise result.make_error()
        log.warning("%s", result.message)
        raise _make_error(rank, describe_failure(result.message), MAX_REPLACEMENTS)

    def restart(self, rank: int, why: str) -> None:
        for each in range(len(self._actors.slots)):
            self._actors.kill(each)
            self._watchdog.forget(each)
        self._actors.count_replacement(rank, f"node {rank}", why)

    def close(self) -> None:
        self._actors.close()


def _make_error(rank: int, why: str, max_rollbacks: int = MAX_ROLLBACKS) -> NodeLost:
    message = (
        f"node {rank} failed ({why}), and a process group cannot continue without it. Resume the "
        "run from its last checkpoint."
    )
    return NodeLost(message, rank, why, max_rollbacks)
