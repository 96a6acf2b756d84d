"""Ray actors as the ranks of a process group: Ray places them, and torch.distributed connects."""

import os
import socket
import time
import traceback
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any

import psutil
import torch
import torch.distributed as dist
from threadpoolctl import threadpool_limits

from offbeat.core.errors import ComputeError, OffbeatError
from offbeat.runtime.engines.ray.gossip import store_experiment
from offbeat.runtime.engines.ray.gpus import choose_actor_device, reserve_gpus
from offbeat.runtime.engines.ray.server import START_EACH_S, START_S, describe_death, place_actors
from offbeat.runtime.engines.ray.start import last_line, load, start
from offbeat.runtime.engines.torch.group import Failure, RankGroup, RankLost
from offbeat.runtime.engines.torch.rank import RankNode, choose_backend
from offbeat.workers.tasks.torch import device as devices

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

POLL_S = 0.5
CAUSE_WAIT_S = 10.0  # for Ray to report the death of an actor that its neighbours have lost


class RankActor:
    """A Ray actor that is one rank.

    Args:
        experiment: The experiment to run.
        rank: Its rank, which is the index of its node.
        device: The device to move the task to.
    """

    def __init__(self, experiment: "Experiment", rank: int, device: str) -> None:
        threadpool_limits(1)  # there may be more actors than cores
        torch.set_num_threads(1)
        devices.adopt_task(experiment.task, device)
        self._experiment = experiment
        self._rank = rank
        self._host = load().util.get_node_ip_address()
        self._store: dist.Store | None = None
        self._node: RankNode | None = None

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
        """Join the process group, on the network interface that Ray uses."""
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

    Raises:
        ConfigError: Ray is unavailable, the actors do not fit on the cluster, or the experiment
            cannot be pickled.
        ComputeError: The actors do not start.
    """

    def __init__(self, experiment: "Experiment", options: "Ray") -> None:
        self._ray = ray = load()
        self._actors: list[Any] = []
        n = experiment.fleet.workers
        device = choose_actor_device(ray, experiment.task, options)
        self._session = start(options.address)
        try:
            options = reserve_gpus(ray, n, options)
            stored = store_experiment(ray, experiment, device)
            actor_class = ray.remote(RankActor)
            for rank, placement in enumerate(place_actors(ray, n, options)):
                self._actors.append(actor_class.options(**placement).remote(stored, rank, device))
            # NCCL refuses two ranks on one GPU.
            self._connect(choose_backend(device) if options.num_gpus >= 1 else "gloo")
        except BaseException:
            self.close()
            raise

    def _connect(self, backend: str) -> None:
        timeout_s = START_S + START_EACH_S * len(self._actors)
        try:
            calls = [actor.listen.remote() for actor in self._actors]
            address = self._ray.get(calls, timeout=timeout_s)[0]
            calls = [actor.connect.remote(*address, backend) for actor in self._actors]
            self._ray.get(calls, timeout=timeout_s)
        except self._ray.exceptions.GetTimeoutError:
            raise ComputeError(
                "the Ray actors did not start or connect; is the cluster full, or does a firewall "
                "separate its machines?"
            ) from None
        except self._ray.exceptions.RayError as error:
            raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None

    def call(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        pending = {
            actor.call.remote(method, *own): rank
            for rank, (actor, own) in enumerate(zip(self._actors, arguments, strict=True))
        }
        results: list[Any] = [None] * len(pending)
        lost: Failure | None = None
        end_s = float("inf")
        while pending and time.monotonic() < end_s:
            self._session.check()
            for reply in self._ray.wait(list(pending), timeout=POLL_S)[0]:
                rank = pending.pop(reply)
                results[rank] = result = self._read_reply(reply, rank)
                if not isinstance(result, Failure):
                    continue
                if result.class_name != RankLost.__name__:
                    raise result.make_error()
                lost = result  # only a consequence, if another rank reports the cause
                end_s = min(end_s, time.monotonic() + CAUSE_WAIT_S)
        if lost is not None:
            raise ComputeError(f"the ranks lost contact with each other ({lost.message})")
        return results

    def _read_reply(self, reply: Any, rank: int) -> Any:
        try:
            return self._ray.get(reply)
        except self._ray.exceptions.RayError as error:
            raise ComputeError(
                f"node {rank} failed ({describe_death(error)}), and a process group cannot "
                "continue without it. Resume the run from its last checkpoint."
            ) from None

    def close(self) -> None:
        for actor in self._actors:
            with suppress(self._ray.exceptions.RayError):
                self._ray.kill(actor)
        self._actors = []
        self._session.stop()
