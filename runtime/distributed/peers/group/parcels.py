"""Carries bytes between any two ranks of a run, through the first process of each one's machine."""

import math
import queue
import threading
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Collection
from itertools import accumulate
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
from offbeat.runtime.distributed.peers.message_kinds import PARCEL
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send

Bytes = NDArray[np.uint8]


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


class Exchange(NamedTuple):
    """What a rank sends in one stage of a collective, and the parcels for which it then waits."""

    parcels: list[Parcel]
    awaited: list[Address]


class Courier(ABC):
    """Sends and receives the parcels of one ``rank``. Any thread may call it."""

    def __init__(self, launch: LaunchSettings, rank: int, changed: threading.Condition) -> None:
        self._launch = launch
        self.rank = rank
        self.machine_ranks = range(
            launch.first_rank, launch.first_rank + launch.processes[launch.index]
        )
        self._changed = changed
        self._arrived: dict[Address, Parcel] = {}
        self._ends = list(accumulate(launch.processes))

    def _find_machine(self, rank: int) -> int:
        return bisect_right(self._ends, rank)

    def wait_for_turn(self) -> None:
        """Let an emulated clock reach a script that has computed ahead of it."""
        with self._changed:
            return

    @abstractmethod
    def send(self, exchange: Exchange, members: Collection[int]) -> None:
        """Send the parcels of an ``exchange``, which all ``members`` have at this point."""

    def _has_ended(self, rank: int) -> bool:
        return False

    def receive(self, addresses: list[Address], call: str, timeout_s: float) -> list[Bytes]:
        """Wait for parcels, and return their data.

        Raises:
            ComputeError: A sender has made another call than ``call``, or none in time.
        """
        end_s = clock.read_s() + timeout_s
        with self._changed:
            while missing := [one.sender for one in addresses if one not in self._arrived]:
                sender = next(filter(self._has_ended, missing), missing[0])
                if self._has_ended(sender) or clock.read_s() >= end_s:
                    name = self._launch.names[self._find_machine(sender)]
                    problem = "has ended" if self._has_ended(sender) else "did not make that call"
                    raise ComputeError(
                        f"rank {self.rank} waits in {call}, but rank {sender} on {name} {problem}. "
                        "Make the same collective calls on all ranks, or raise the group's timeout."
                    )
                self._changed.wait(min(end_s - clock.read_s(), threading.TIMEOUT_MAX))
            parcels = [self._arrived.pop(address) for address in addresses]
        for parcel in parcels:
            if parcel.call != call:
                raise ComputeError(
                    f"rank {self.rank} calls {call}, but rank {parcel.address.sender} calls "
                    f"{parcel.call}. Make the same collective calls on all ranks."
                )
        return [parcel.data for parcel in parcels]

    def wait_for_any(self, addresses: list[Address], timeout_s: float) -> Address:
        """Return the first of these parcels that has arrived, and leave it for ``receive``."""
        end_s = clock.read_s() + timeout_s
        with self._changed:
            while not (found := [one for one in self._arrived if one in addresses]):
                if clock.read_s() >= end_s or all(self._has_ended(one.sender) for one in addresses):
                    raise ComputeError(f"rank {self.rank} waits in recv(), but no rank has sent.")
                self._changed.wait(min(end_s - clock.read_s(), threading.TIMEOUT_MAX))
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

    def __init__(self, launch: LaunchSettings, links: RunLinks) -> None:
        super().__init__(launch, launch.first_rank, links.changed)
        self._links = links
        links.on_parcel = self._read_message
        self._followers = self.machine_ranks[1:]
        self._outboxes = {rank: queue.SimpleQueue[Parcel]() for rank in self._followers}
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
                    header = msgspec.msgpack.encode((parcel.address, parcel.call))
                    items = header, parcel.data if len(parcel.data) else None  # as links need it
                    machine = self._find_machine(parcel.address.receiver)
                    self._links.links.send([Send(machine, PARCEL, 0, items)])

    def _read_message(self, message: Envelope) -> None:
        address, call = decode_item(message.items[0], tuple[Address, str])
        data: Any = b"" if message.items[1] is None else message.items[1]
        self._deliver(Parcel(address, call, np.frombuffer(data, np.uint8)))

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
            self._changed.wait_for(lambda: awaited <= self._forwarded)
            self._forwarded -= awaited

    def _has_ended(self, rank: int) -> bool:
        return self._find_machine(rank) in self._links.ended

    def close(self) -> None:
        for reader in self._readers:
            reader.join()


class FollowingCourier(Courier):
    """The courier of a machine's further process, which uses the first one's at an ``address``."""

    def __init__(self, launch: LaunchSettings, address: str) -> None:
        super().__init__(launch, launch.first_rank + launch.process_index, threading.Condition())
        self._connection = Client(address)
        self._connection.send(self.rank)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        while (parcel := _receive_or_end(self._connection)) is not None:
            self._keep(parcel)

    def send(self, exchange: Exchange, members: Collection[int]) -> None:
        if clock.is_emulated() and self.machine_ranks[0] not in members:
            raise ConfigError(
                f"--nproc-per-node: rank {self.rank} communicates with another machine without "
                f"rank {self.machine_ranks[0]}, which has its machine's emulated clock. Leave the "
                "option out, and give the fleet one worker for each rank."
            )
        with self._changed:
            self._connection.send(exchange)

    def receive(self, addresses: list[Address], call: str, timeout_s: float) -> list[Bytes]:
        return super().receive(addresses, call, math.inf if clock.is_emulated() else timeout_s)

    def close(self) -> None:
        self._connection.send(None)  # a loader's workers may keep the connection open


def _receive_or_end(connection: Connection) -> Any:
    """Return the next object from another process of this machine; None if that has ended."""
    try:
        return connection.recv()
    except EOFError, OSError:
        return None
