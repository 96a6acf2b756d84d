"""Carries bytes between any two ranks of a run, through the first process of each one's machine.

If a machine is lost, each of its parcels for all ranks reaches all survivors, or none of them.
"""

import math
import queue
import threading
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Collection
from contextlib import suppress
from itertools import accumulate, product
from multiprocessing.connection import Client, Connection, Listener
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core import clock
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.peers.group.run_links import RunLinks
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.message_kinds import PARCEL, RELAY
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send

Bytes = NDArray[np.uint8]
# Of a sender's last parcels for all, so many are kept. A rank lacks at most two of an exchange
# among all, since the sender has waited for it in the one before. Broadcasts may lie between those.
KEPT_PARCELS, KEPT_LARGE_PARCELS, KEPT_BYTES = 16, 2, 2**26


class Address(NamedTuple):
    """A transfer's ``number`` in a series, such as a group's collectives, and its two ranks."""

    series: str
    number: int
    sender: int
    receiver: int


class Parcel(NamedTuple):
    """The ``data`` of a collective ``call``, whose description must be the same on all ranks."""

    address: Address
    call: str
    data: Bytes
    is_for_all: bool = False  # whether each rank of the group gets the same data


class Exchange(NamedTuple):
    """What a rank sends in one stage of a collective, and the parcels for which it then waits."""

    parcels: list[Parcel]
    awaited: list[Address]


class Courier(ABC):
    """Sends and receives the parcels of one ``rank``. Any thread may call it.

    Attributes:
        may_lose_ranks: Whether the run goes on without a lost machine.
        lost_ranks: The ranks from which no further parcel will come, as all survivors agree.
    """

    def __init__(self, launch: LaunchSettings, rank: int, changed: threading.Condition) -> None:
        self._launch = launch
        self.rank = rank
        self.machine_ranks = range(
            launch.first_rank, launch.first_rank + launch.processes[launch.index]
        )
        self._changed = changed
        self._arrived: dict[Address, Parcel] = {}
        self._ends = list(accumulate(launch.processes))
        self._ended: set[int] = set()  # ranks of this machine
        self.may_lose_ranks = not launch.needs_all_machines
        self.lost_ranks: frozenset[int] = frozenset()

    def _find_machine(self, rank: int) -> int:
        return bisect_right(self._ends, rank)

    def name_machine(self, rank: int) -> str:
        """Return the name of a rank's machine."""
        return self._launch.names[self._find_machine(rank)]

    def wait_for_turn(self) -> None:
        """Let an emulated clock reach a script that has computed ahead of it."""
        with self._changed:
            return

    @abstractmethod
    def send(self, exchange: Exchange, members: Collection[int]) -> None:
        """Send the parcels of an ``exchange``, which all ``members`` have at this point."""

    def _has_ended(self, rank: int) -> bool:
        return rank in self._ended

    def _wait(self, end_s: float) -> None:
        left_s = end_s - clock.read_s()
        self._changed.wait(left_s if left_s < threading.TIMEOUT_MAX else None)

    def _list_missing(self, addresses: list[Address]) -> list[int]:
        senders = (one.sender for one in addresses if one not in self._arrived)
        return [sender for sender in senders if sender not in self.lost_ranks]

    def receive(self, addresses: list[Address], call: str, timeout_s: float) -> list[Bytes | None]:
        """Wait for parcels, and return their data; None for those that a lost rank has not sent.

        Raises:
            ComputeError: A sender has made another call than ``call``, or none in time.
        """
        end_s = clock.read_s() + timeout_s
        with self._changed:
            while missing := self._list_missing(addresses):
                sender = next(filter(self._has_ended, missing), missing[0])
                if self._has_ended(sender) or clock.read_s() >= end_s:
                    problem = "has ended" if self._has_ended(sender) else "did not make that call"
                    raise ComputeError(
                        f"rank {self.rank} waits in {call}, but rank {sender} on "
                        f"{self.name_machine(sender)} {problem}. Make the same collective calls on "
                        "all ranks, or raise the group's timeout."
                    )
                self._wait(end_s)
            parcels = [self._arrived.pop(address, None) for address in addresses]
        for parcel in filter(None, parcels):
            if parcel.call != call:
                raise ComputeError(
                    f"rank {self.rank} calls {call}, but rank {parcel.address.sender} calls "
                    f"{parcel.call}. Make the same collective calls on all ranks."
                )
        return [parcel and parcel.data for parcel in parcels]

    def gather(self, series: str, ranks: Collection[int], data: bytes) -> dict[int, bytes]:
        """Return the ``data`` of all these ranks that are not lost. Use each ``series`` once."""
        others, own = [rank for rank in ranks if rank != self.rank], np.frombuffer(data, np.uint8)
        parcels = [Parcel(Address(series, 0, self.rank, to), series, own, True) for to in others]
        awaited = [Address(series, 0, sender, self.rank) for sender in others]
        self.send(Exchange(parcels, awaited), ranks)
        arrived = zip(others, self.receive(awaited, series, math.inf), strict=True)
        found = {rank: one.tobytes() for rank, one in arrived if one is not None}
        return dict(sorted((found | {self.rank: data}).items()))

    def wait_for_any(self, addresses: list[Address], timeout_s: float) -> Address:
        """Return the first of these parcels that has arrived, and leave it for ``receive``."""
        end_s = clock.read_s() + timeout_s
        with self._changed:
            while not (found := [one for one in self._arrived if one in addresses]):
                senders = self._list_missing(addresses)
                if clock.read_s() >= end_s or all(map(self._has_ended, senders)):
                    raise ComputeError(f"rank {self.rank} waits in recv(), but no rank has sent.")
                self._wait(end_s)
        return found[0]

    def _keep(self, parcel: Parcel) -> None:
        with self._changed:
            self._arrived[parcel.address] = parcel
            self._changed.notify_all()

    @abstractmethod
    def close(self) -> None:
        """End this rank's part, once its script has finished."""


class LeadingCourier(Courier):
    """The courier of a machine's first process, which also serves the machine's other processes.

    Attributes:
        address: Where those connect; "" if there are none.
    """

    def __init__(
        self, launch: LaunchSettings, links: RunLinks, serves_followers: bool = True
    ) -> None:
        super().__init__(launch, launch.first_rank, links.changed)
        self._links = links
        links.on_parcel = self._read_message
        links.on_suspicion, links.on_loss = self._relay_parcels, self._note_loss
        self._kept: defaultdict[tuple[str, int], deque[Parcel]] = defaultdict(deque)  # by sender
        self._last_numbers: dict[tuple[str, int, int], int] = {}  # that have come from the sender
        self._relayed: set[Address] = set()
        self._followers = self.machine_ranks[1:] if serves_followers else range(0)
        self.may_lose_ranks &= serves_followers
        self._outboxes = {
            rank: queue.SimpleQueue[Parcel | frozenset[int]]() for rank in self._followers
        }
        # An emulation takes the others' exchanges in this process's turns, and waits for them.
        self._exchanges = {rank: queue.SimpleQueue[Exchange]() for rank in self._followers}
        self._forwarded: set[Address] = set()
        self._readers: list[threading.Thread] = []
        self._listener = Listener(backlog=len(self._followers)) if self._followers else None
        self.address = "" if self._listener is None else str(self._listener.address)

    def accept_followers(self) -> None:
        """Wait until the machine's other processes have connected."""
        for _ in self._followers:
            assert self._listener is not None
            connection = self._listener.accept()
            arguments = connection, connection.recv()
            self._readers.append(threading.Thread(target=self._read, args=arguments, daemon=True))
            self._readers[-1].start()
            threading.Thread(target=self._write, args=arguments, daemon=True).start()
        if self._listener is not None:
            self._listener.close()

    def _read(self, connection: Connection, rank: int) -> None:
        while (exchange := _receive_or_end(connection)) is not None:
            if clock.is_emulated():
                self._exchanges[rank].put(exchange)
            else:
                self._post(exchange.parcels)
        with self._changed:
            self._ended.add(rank)
            self._changed.notify_all()

    def _write(self, connection: Connection, rank: int) -> None:
        try:
            while True:
                connection.send(self._outboxes[rank].get())
        except OSError:  # it has ended, and the supervisor knows how
            return

    def _post(self, parcels: list[Parcel]) -> None:
        with self._changed:
            for parcel in parcels:
                if parcel.address.receiver in self.machine_ranks:
                    self._deliver(parcel)
                else:
                    self._send_parcel(self._find_machine(parcel.address.receiver), PARCEL, parcel)

    def _send_parcel(self, machine: int, kind: str, parcel: Parcel) -> None:
        if machine not in self._links.losses.suspected:
            header = msgspec.msgpack.encode((parcel.address, parcel.call, parcel.is_for_all))
            items = header, parcel.data if len(parcel.data) else None  # as the links need it
            self._links.links.send([Send(machine, kind, 0, items)])

    def _read_message(self, message: Envelope) -> None:
        address, call, is_for_all = decode_item(message.items[0], tuple[Address, str, bool])
        data: Any = b"" if message.items[1] is None else message.items[1]
        parcel = Parcel(address, call, np.frombuffer(data, np.uint8), is_for_all)
        if not (self.may_lose_ranks and is_for_all):
            self._deliver(parcel)
            return
        self._remember(parcel)
        for rank in self.machine_ranks if message.kind == RELAY else [address.receiver]:
            own, key = address._replace(receiver=rank), (address.series, address.sender, rank)
            if address.number > self._last_numbers.get(key, -1) and own not in self._relayed:
                self._deliver(parcel._replace(address=own))
            if message.kind == RELAY:
                self._relayed.add(own)
            else:
                self._last_numbers[key] = address.number

    def _remember(self, parcel: Parcel) -> None:
        kept = self._kept[parcel.address.series, parcel.address.sender]
        if all(one.address.number != parcel.address.number for one in kept):
            kept.append(parcel)
        while len(kept) > KEPT_PARCELS or (
            len(kept) > KEPT_LARGE_PARCELS and sum(len(one.data) for one in kept) > KEPT_BYTES
        ):
            kept.popleft()

    def _relay_parcels(self) -> None:
        suspected, launch = self._links.losses.suspected, self._launch
        for (_, sender), kept in self._kept.items():
            if self._find_machine(sender) in suspected:
                for parcel, machine in product(kept, range(len(launch.names))):
                    if machine != launch.index:
                        self._send_parcel(machine, RELAY, parcel)

    def _note_loss(self) -> None:
        lost, ranks = self._links.losses.settled, range(self._launch.world_size)
        self.lost_ranks = frozenset(rank for rank in ranks if self._find_machine(rank) in lost)
        for outbox in self._outboxes.values():
            outbox.put(self.lost_ranks)

    def _deliver(self, parcel: Parcel) -> None:
        if parcel.address.receiver == self.rank:
            self._keep(parcel)
            return
        self._outboxes[parcel.address.receiver].put(parcel)
        if clock.is_emulated():
            self._forwarded.add(parcel.address)

    def send(self, exchange: Exchange, members: Collection[int]) -> None:
        self._post(exchange.parcels)
        if not clock.is_emulated():
            return
        awaited: set[Address] = set()
        for rank in (rank for rank in self._followers if rank in members):
            theirs = self._exchanges[rank].get()
            self._post(theirs.parcels)
            awaited.update(theirs.awaited)
        with self._changed:  # the clock runs only while this process waits
            while any(one.sender not in self.lost_ranks for one in awaited - self._forwarded):
                self._wait(math.inf)
            self._forwarded -= awaited

    def _has_ended(self, rank: int) -> bool:
        return super()._has_ended(rank) or self._find_machine(rank) in self._links.ended

    def _wait(self, end_s: float) -> None:
        if (error := self._links.ending.error) is not None:
            raise error
        super()._wait(end_s)

    def close(self) -> None:
        for reader in self._readers:
            reader.join()


class FollowingCourier(Courier):
    """The courier of a machine's further process, which uses the first one's at an ``address``."""

    def __init__(self, launch: LaunchSettings, address: str) -> None:
        super().__init__(launch, launch.first_rank + launch.process_index, threading.Condition())
        self._is_cut_off = False
        self._connection = Client(address)
        self._connection.send(self.rank)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        while (item := _receive_or_end(self._connection)) is not None:
            if isinstance(item, Parcel):
                self._keep(item)
                continue
            with self._changed:
                self.lost_ranks = item
                self._changed.notify_all()
        with self._changed:
            self._is_cut_off = True
            self._changed.notify_all()

    def _wait(self, end_s: float) -> None:
        if self._is_cut_off:
            raise ComputeError(f"rank {self.rank} ends with the first process of its machine.")
        super()._wait(end_s)

    def send(self, exchange: Exchange, members: Collection[int]) -> None:
        if clock.is_emulated() and self.machine_ranks[0] not in members:
            raise ConfigError(
                f"--nproc-per-node: rank {self.rank} communicates with another machine without "
                f"rank {self.machine_ranks[0]}, which has its machine's emulated clock. Leave the "
                "option out, and give the fleet one worker for each rank."
            )
        with self._changed:
            self._connection.send(exchange)

    def receive(self, addresses: list[Address], call: str, timeout_s: float) -> list[Bytes | None]:
        return super().receive(addresses, call, math.inf if clock.is_emulated() else timeout_s)

    def close(self) -> None:
        with suppress(BrokenPipeError):  # the first process has failed, and has not waited
            self._connection.send(None)  # a loader's workers may keep the connection open


def _receive_or_end(connection: Connection) -> Any:
    """Return the next object from another process of this machine; None if that has ended."""
    try:
        return connection.recv()
    except EOFError, OSError:
        return None
