"""What the ranks of a job under torchrun tell each other through the store."""

import json
from collections.abc import Callable, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import Tensor

from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.loop.backend import Scope
from offbeat.runtime.distributed.reporting.progress import Progress
from offbeat.runtime.distributed.settings import Setup


class StoreTeam:
    """The ``Team`` of ranks that start and end together, so that none ever joins or leaves."""

    default_log = has_joined = is_behind = False

    def __init__(self, connection: GroupConnection, monitor: ScriptMonitor) -> None:
        self._connection = connection
        self._monitor = monitor
        self.names = [f"rank {rank}" for rank in connection.all_ranks]
        self.on_leave: list[Callable[[bool], None]] = []
        self._votes = 0  # the calls of ``vote``
        self._gathers = 0  # those of ``gather_bytes``
        for counter in "votes", "gathers":
            connection.store.set(f"{counter}/{dist.get_rank()}", "0")

    def get_place(self) -> tuple[int, int]:
        return dist.get_rank(), dist.get_world_size()

    @property
    def is_main(self) -> bool:
        return dist.get_rank() == self._connection.all_ranks[0]

    def join(self, may_jump: bool) -> bool:
        return False

    def check_present(self) -> None:
        pass

    def explain_final_stop(self) -> None:
        pass  # torchrun saves no state

    def publish(self, may_wait: bool) -> None:
        if may_wait and self._monitor.loop:  # the background thread refreshes the board
            self._connection.board.publish_soon()
        else:
            self._connection.board.publish()

    def read_statuses(self) -> list[RankStatus]:
        return list(self._connection.board.read_all().values())

    def read_progress(self) -> Progress:
        statuses = dict(zip(self.names, self.read_statuses(), strict=True))
        return Progress(max(one.run_step for one in statuses.values()), statuses)

    def place_log(self, folder: Path | None, metrics: str) -> tuple[Path | None, str]:
        return folder, metrics

    def vote(self, requests: Set[str]) -> list[set[str]]:
        store: Any = self._connection.store  # the stubs lack ``append``
        rank = dist.get_rank()
        self._votes += 1
        key = f"requests/{self._votes}"
        if requests:  # if they are granted, all ranks read the statistics up to this place
            self._connection.board.publish()
        with groups.explaining_lost_store():
            if requests:  # without the rank, a FileStore would take two equal lines for one
                store.append(key, json.dumps([rank, *requests]) + "\n")
            store.set(f"votes/{rank}", str(self._votes))
            if not requests:
                return []
            self._wait_for_calls("votes", self._votes)
            lines = [json.loads(line) for line in store.get(key).splitlines()]
        by_rank = {line[0]: set(line[1:]) for line in lines}
        return [by_rank.get(one, set()) for one in self._connection.all_ranks]

    def gather_bytes(self, data: bytes) -> list[bytes]:
        store, ranks = self._connection.store, self._connection.all_ranks
        if self._monitor.is_out_of_step:
            self._monitor.note_collective(has_all_ranks=True)
        self._gathers += 1
        prefix = f"gathered/{self._gathers % 2}"  # no rank can be two calls ahead of another
        with groups.explaining_lost_store():
            store.set(f"{prefix}/{dist.get_rank()}", data)  # type: ignore[arg-type]
            store.set(f"gathers/{dist.get_rank()}", str(self._gathers))
            self._wait_for_calls("gathers", self._gathers)
            return list(store.multi_get([f"{prefix}/{rank}" for rank in sorted(ranks)]))

    def _wait_for_calls(self, counter: str, count: int) -> None:
        connection = self._connection
        keys: Sequence[str] = [f"{counter}/{rank}" for rank in connection.all_ranks]
        for _ in groups.poll_until_timeout(timeout_s := connection.exchanges.timeout_s):
            connection.board.raise_failure()
            keys = groups.drop_finished(connection.store, keys, lambda one: int(one) >= count)
            if not keys:
                return
        raise ComputeError(
            f"another rank has not finished its step within {timeout_s:g} s. Look for an error in "
            "its log, or raise the timeout of the process group."
        )

    def average_buffers(self, buffers: Sequence[Tensor], mean_step: float = 0.0) -> None:
        """Do nothing, since the process group reaches all replicas."""

    def claim_write(
        self, folder: Path, show_mean: Scope = nullcontext
    ) -> AbstractContextManager[bool]:
        return nullcontext(True)

    def describe_path(self, setup: Setup) -> tuple[str, int]:
        group = f"over the process group ({dist.get_backend(self._connection.ranks.group)})"
        return "over gloo through the host" if setup.transfers_on_host else group, len(self.names)

    def needs_shared_steps(self, owner: str, is_unequal: bool, lock_step: bool) -> bool:
        return is_unequal and dist.get_world_size() > 1 and not lock_step

    def select_copied(self, objects: dict[str, object]) -> dict[str, object]:
        return {}

    def count_shares_per_step(self, shares: float, steps: int) -> float:
        return len(self.names)
