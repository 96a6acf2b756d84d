"""The ranks of a torchrun job. Rank 0 drives the run, and the others carry out its calls.

A run has two process groups of its own: one for the nodes' messages, and one on gloo for the calls.
A rank that fails writes its error to the store and closes its connections in both. That wakes the
ranks that wait for it, which read the error and do the same.
"""

import json
import os
import pickle
import secrets
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from offbeat.core.errors import ComputeError, ConfigError, is_raised_by_script
from offbeat.core.interfaces import follow_nccl_interface
from offbeat.core.logs import log
from offbeat.runtime.distributed.comm.groups import (
    create_group,
    find_timeout,
    get_group_settings,
)
from offbeat.runtime.distributed.comm.ranks import find_difference
from offbeat.runtime.engines.torch import launcher
from offbeat.runtime.engines.torch.group import Failure, RankGroup, RankLost
from offbeat.runtime.engines.torch.rank import RankNode, choose_backend
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.signals import (
    JOB_LIMIT_S,
    Abandoned,
    abandon_after,
    defer_interrupts,
    is_terminating,
)
from offbeat.workers.tasks.torch import device as devices

END = "end"  # in place of a method's name
UNUSED_TAG = 2**20


class TorchrunJob(RankGroup):
    """One run on the ranks of this job. All ranks create it, and use it within ``running``.

    Args:
        experiment: The run's settings.
        device: Where the task computes; None for where it is.
    """

    def __init__(self, experiment: Experiment, device: str | None) -> None:
        launcher.check_launched()
        self.rank = launcher.get_rank()
        self._experiment = experiment
        self._device = device or devices.get_task_device(experiment.task)
        self._owns_world = not launcher.is_initialized()
        # A script that initialises the process group may also have chosen each rank's GPU.
        if device is None and self._owns_world and not self._device.startswith("cpu"):
            self._device = self._device.partition(":")[0]
        self._node: RankNode | None = None
        self._is_interrupted = False
        self._is_disconnected = False
        if self._owns_world:
            size = int(os.environ["WORLD_SIZE"])
            store = launcher.open_empty_store(self.rank, size)
            with follow_nccl_interface():
                dist.init_process_group("gloo", store=store, rank=self.rank, world_size=size)
        self._size = dist.get_world_size()
        # The others wait in this group while rank 0 evaluates, so its timeout is never shortened.
        timeout = max(find_timeout(dist.group.WORLD), dist.default_pg_timeout)
        with follow_nccl_interface():
            self._calls: dist.ProcessGroup = create_group(backend="gloo", timeout=timeout)
        self._messages: Any = None
        self._store = self._calls.get_group_store()
        key = [f"offbeat/failure/{secrets.token_hex(8)}"]
        dist.broadcast_object_list(key, 0, self._calls)
        (self._failure_key,) = key

    @contextmanager
    def running(self) -> Iterator[None]:
        """Check the ranks' settings, and make an error in the block end the run on all ranks."""
        try:
            with self._sharing_errors():
                self._check_settings()
                self._place_task()
                self._messages = self._open_message_group()
                yield
        finally:
            self._node = None
            dist.destroy_process_group(self._calls)
            if self._owns_world or self._messages is not None:
                dist.destroy_process_group(None if self._owns_world else self._messages)

    # -- Rank 0 ----------------------------------------------------------------------------------

    @property
    def is_interrupted(self) -> bool:
        return self._is_interrupted

    def call(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        with self._sharing_errors():
            for rank in range(1, self._size):
                self._send((method, arguments[rank]), rank)
            results = [self._call_node(method, arguments[0])]
            for rank in range(1, self._size):
                result, is_interrupted = self._receive(rank)
                results.append(result)
                self._is_interrupted |= is_interrupted
        return results

    def finish(self, outcome: object) -> None:
        """End the run, and make ``follow`` return ``outcome`` on the other ranks."""
        if self._is_disconnected:  # a call was abandoned after SIGTERM
            return
        for rank in range(1, self._size):
            self._send((END, outcome), rank)
        for rank in range(1, self._size):
            self._receive(rank)  # it has read everything, so the connection may close

    # -- The other ranks -------------------------------------------------------------------------

    def follow(self) -> Any:
        """Carry out rank 0's calls, and return what it passes to ``finish``.

        Raises:
            KeyboardInterrupt: After SIGTERM, the ranks did not reach a checkpoint in time.
        """
        with defer_interrupts(self._interrupt):  # the last checkpoint needs this rank
            try:
                return self._answer_calls()
            except Abandoned, RankLost:
                if not is_terminating():
                    raise
                raise KeyboardInterrupt from None

    def _answer_calls(self) -> Any:
        while True:
            method, arguments = self._receive(0)
            if method == END:
                self._send(None, 0)
                return arguments
            with abandon_after(JOB_LIMIT_S):
                result = self._call_node(method, arguments)
            self._send((result, self._is_interrupted), 0)

    def _interrupt(self) -> None:
        self._is_interrupted = True

    # -- All ranks -------------------------------------------------------------------------------

    def _check_settings(self) -> None:
        workers = self._experiment.fleet.workers
        settings = self._experiment.identity()
        settings.pop("task.device", None)
        if self.rank != 0:
            self._send(settings, 0)
            return
        others = [self._receive(rank) for rank in range(1, self._size)]
        if workers != self._size:
            raise ConfigError(
                f'engine = "torch": the fleet has {workers} workers, but the job has {self._size} '
                f"ranks. Start {workers} processes, or set fleet.workers = {self._size}."
            )
        for rank, theirs in enumerate(others, 1):
            if difference := find_difference(settings, theirs):
                name, expected, found = difference
                problem = f"{name} is {expected} on rank 0, but {found} on rank {rank}. Use the "
                problem += "same settings and files on all ranks."
                if name == "task.digest":
                    problem = f"the initial models of ranks 0 and {rank} differ. Call "
                    problem += "torch.manual_seed with the same seed before building the model."
                raise ConfigError(f'engine = "torch": {problem}')

    def _place_task(self) -> None:
        """Move the task to this rank's device. A kind, such as "cuda", means LOCAL_RANK's."""
        task = self._experiment.task
        devices.check(task, self._device, here=True)
        name = self._device
        if len(devices.list_devices(name)) > 1:
            name = f"{name}:{os.environ.get('LOCAL_RANK', self.rank)}"
        if name != devices.get_task_device(task):
            task.to(name)  # type: ignore[attr-defined]

    def _open_message_group(self) -> dist.ProcessGroup:
        """Return a group like the user's, or on the best backend. NCCL refuses a shared GPU."""
        settings = get_group_settings(dist.group.WORLD)
        gpu = _identify_gpu(torch.device(devices.get_task_device(self._experiment.task)))
        if self.rank != 0:
            self._send(gpu, 0)
            with follow_nccl_interface():
                return create_group(**self._receive(0))
        gpus = list(filter(None, [gpu, *map(self._receive, range(1, self._size))]))
        if len(set(gpus)) < len(gpus):
            log.warning('engine = "torch": some ranks share a GPU, so all use gloo and not NCCL.')
            settings["backend"] = "gloo"
        elif self._owns_world and len(gpus) == self._size:
            settings = {"backend": choose_backend(self._device)}
        for rank in range(1, self._size):
            self._send(settings, rank)
        with follow_nccl_interface():
            return create_group(**settings)

    def _call_node(self, method: str, arguments: tuple[Any, ...]) -> Any:
        if self._node is None:
            self._node = RankNode(self._experiment, self._messages)
        return getattr(self._node, method)(*arguments)

    def _send(self, value: object, rank: int) -> None:
        """Send a Python object. Its arrays are sent from their own memory."""
        buffers: list[pickle.PickleBuffer] = []
        head = pickle.dumps(value, 5, buffer_callback=buffers.append)
        views = [memoryview(head), *(buffer.raw() for buffer in buffers)]
        parts = [np.frombuffer(view, np.uint8) for view in views]
        sizes = torch.tensor([len(part) for part in parts])
        with _transferring():
            dist.send(torch.tensor([len(parts)]), rank, self._calls)
            dist.send(sizes, rank, self._calls)
            for part in filter(len, parts):
                writable = part if part.flags.writeable else part.copy()
                dist.send(torch.from_numpy(writable), rank, self._calls)

    def _receive(self, rank: int) -> Any:
        def receive_tensor(size: int, dtype: torch.dtype) -> torch.Tensor:
            tensor = torch.empty(size, dtype=dtype)
            if size:
                with _transferring():
                    dist.recv(tensor, rank, self._calls)
            return tensor

        sizes = receive_tensor(int(receive_tensor(1, torch.int64)), torch.int64)
        head, *buffers = (receive_tensor(size, torch.uint8).numpy() for size in sizes.tolist())
        return pickle.loads(head.data, buffers=buffers)

    @contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        try:
            yield
        except RankLost as error:
            self._disconnect()
            raise self._explain(error) from None
        except BaseException as error:
            if not self._is_disconnected:
                failure = json.dumps(Failure.describe(self.rank, error))
                with suppress(dist.DistError):  # the store's host may have ended
                    self._store.compare_set(self._failure_key, "", failure)  # the first one stays
                self._disconnect()
            raise

    def _explain(self, lost: RankLost) -> Exception:
        """Return the error of the rank that failed first."""
        with suppress(dist.DistError):  # the store's host may have ended
            if self._store.check([self._failure_key]):
                return Failure(*json.loads(self._store.get(self._failure_key))).make_error()
        return ComputeError(
            f"rank {self.rank} lost contact with another rank, which was killed or is unreachable. "
            f"The backend reports: {lost}"
        )

    def _disconnect(self) -> None:
        self._is_disconnected = True
        for group in filter(None, (self._calls, self._messages)):
            if "nccl" in dist.get_backend_config(group):
                group.abort()
            if "cpu:gloo" not in dist.get_backend_config(group):
                continue
            # Gloo ignores abort(), but closes a group's connections when a wait times out.
            for rank in set(range(self._size)) - {self.rank}:
                with suppress(RuntimeError):
                    request = dist.irecv(torch.empty(1), rank, group, UNUSED_TAG)
                    assert request is not None
                    request.wait(timedelta(milliseconds=1))


def _identify_gpu(device: torch.device) -> str | None:
    """Return a name that all ranks on this CUDA GPU get; None for another kind of device."""
    if device.type != "cuda":
        return None
    if torch.cuda.is_initialized():  # under Slurm, each rank may know its own GPU as number 0
        return str(torch.cuda.get_device_properties(device).uuid)
    return f"{socket.gethostname()} {os.environ.get('CUDA_VISIBLE_DEVICES')} {device.index or 0}"


@contextmanager
def _transferring() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:  # gloo's errors have no class of their own
        if is_raised_by_script(error):
            raise
        raise RankLost(str(error)) from error
