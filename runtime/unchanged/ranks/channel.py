"""Messages between the replicas, which arrive and are handled whatever the scripts are doing."""

import itertools
import queue
import struct
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from offbeat.core import clock
from offbeat.core.errors import ComputeError
from offbeat.core.logs import log
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.thread_device import select_device_for_thread
from offbeat.runtime.distributed.peers.group import run_links
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.message_kinds import NOTICE, WEIGHTS
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send

Bytes = NDArray[np.uint8]
NO_DATA = np.empty(0, np.uint8)
IDLE_TIMEOUT = timedelta(days=365)  # of a thread's wait for the next message
FRAME_BYTES = 512  # of the first part of a message over gloo, which most messages fit into
LENGTHS = struct.Struct("<2Q")  # of a message's header and its data

_numbers = itertools.count()  # of the channels that this process opens over its links


class Channel(ABC):
    """Connects the replica ``index`` with all of ``size``. Its messages keep their order.

    Attributes:
        changed: Is held while a message is handled, and is notified afterwards.
        failure: Why no further message may arrive; None while the channel works.
        peers: The other replicas that are not lost.
        on_loss: Functions that get each lost replica.
    """

    def __init__(self, index: int, size: int, changed: threading.Condition) -> None:
        self.index, self.size = index, size
        self.peers = [peer for peer in range(size) if peer != index]
        self.changed = changed
        self.failure: Exception | None = None
        self._handlers: dict[str, tuple[Any, Callable[[int, Any, Bytes], None]]] = {}
        self._is_closed = False
        self.on_loss: list[Callable[[int], None]] = []

    @property
    def members(self) -> tuple[int, ...]:
        """The replicas that are not lost, with this one."""
        return tuple(sorted([self.index, *self.peers]))

    @property
    def is_first(self) -> bool:
        """Whether this replica has rank 0, or has taken its place."""
        return self.members[0] == self.index

    def listen[T](self, subject: type[T], handle: Callable[[int, T, Bytes], None]) -> None:
        """Pass the sender, the header and the data of such messages to ``handle``."""
        self._handlers[subject.__name__] = subject, handle

    def send(self, to: int, header: object, data: Bytes = NO_DATA, is_model: bool = False) -> None:
        """Send a message, also to this replica. The caller holds ``changed``."""
        name = type(header).__name__
        if to == self.index:
            self._handlers[name][1](to, header, data)
        elif to in self.peers:
            self._post(to, msgspec.msgpack.encode((name, header)), data, is_model)

    def _receive(self, sender: int, header: bytes, data: Bytes) -> None:
        with self.changed:
            if self._is_closed:
                return
            name, fields = decode_item(header, tuple[str, msgspec.Raw])
            subject, handle = self._handlers[name]
            handle(sender, decode_item(bytes(fields), subject), data)
            self.changed.notify_all()

    def _start_thread(self, work: Callable[[], None], device: torch.device) -> threading.Thread:
        def run() -> None:
            try:
                select_device_for_thread(device)
                work()
            except Exception as error:  # the script raises it when it needs another rank
                log.info("a message between the ranks has failed", exc_info=True)
                with self.changed:
                    self.failure = self.failure or error
                    self.changed.notify_all()

        thread = threading.Thread(target=run, name="offbeat notices", daemon=True)
        thread.start()
        return thread

    def wait(self, is_done: Callable[[], object], timeout_s: float) -> bool:
        """Return whether ``is_done`` became true in time. The caller holds ``changed``.

        Raises:
            ComputeError: The channel has failed.
        """
        end_s = clock.read_s() + timeout_s
        while not is_done():
            if self.failure is not None:
                raise ComputeError(f"another rank has failed: {self.failure}") from self.failure
            if (left_s := end_s - clock.read_s()) <= 0:
                return False
            self.changed.wait(left_s if left_s < threading.TIMEOUT_MAX else None)
        return True

    @abstractmethod
    def _post(self, to: int, header: bytes, data: Bytes, is_model: bool) -> None: ...

    @abstractmethod
    def start(self, device: torch.device) -> None:
        """Begin to handle messages, with that of the model as the current ``device``."""

    def close(self) -> None:
        """End the channel, and release its listeners. All replicas must call this."""
        with self.changed:
            self._is_closed = True
            self._handlers.clear()
            self.on_loss.clear()


class NoChannel(Channel):
    """The channel of a machine's further process, for which the first one speaks."""

    def __init__(self) -> None:
        super().__init__(0, 1, threading.Condition())

    def _post(self, to: int, header: bytes, data: Bytes, is_model: bool) -> None:
        raise AssertionError("it has no peers")

    def start(self, device: torch.device) -> None:
        pass


class LinkChannel(Channel):
    """A channel on the links of ``offbeat launch``. In an emulation, it needs no thread."""

    def __init__(self, launch: LaunchSettings) -> None:
        self._links = run_links.opened[-1]
        super().__init__(launch.index, len(launch.names), self._links.make_condition())
        self._number = next(_numbers)
        self._inbox = queue.SimpleQueue[Callable[[], None] | None]()

    def start(self, device: torch.device) -> None:
        if not clock.is_emulated():  # the links' own thread must not wait for a copy of the model
            self._start_thread(self._read_inbox, device)
        self._links.read_notices(self._number, lambda message: self._run(self._read, message))
        self._links.on_change = partial(self._run, self._follow_links)
        self._follow_links()

    def _run(self, function: Callable[..., None], *arguments: object) -> None:
        if clock.is_emulated():
            function(*arguments)
        else:
            self._inbox.put(partial(function, *arguments))

    def _read_inbox(self) -> None:
        while (call := self._inbox.get()) is not None:
            call()

    def _follow_links(self) -> None:
        with self.changed:
            self.failure = self.failure or self._links.ending.error
            for peer in sorted(self._links.losses.settled.intersection(self.peers)):
                self.peers.remove(peer)
                for note_loss in self.on_loss:
                    note_loss(peer)
            self.changed.notify_all()

    def _read(self, message: Envelope) -> None:
        items: Any = message.items
        if message.frm in self.peers:
            data = NO_DATA if items[1] is None else np.frombuffer(items[1], np.uint8)
            self._receive(message.frm, items[0], data)

    def _post(self, to: int, header: bytes, data: Bytes, is_model: bool) -> None:
        items = header, data if len(data) else None  # as the links need it
        with self._links.changed:
            self._links.links.send([Send(to, WEIGHTS if is_model else NOTICE, self._number, items)])

    def close(self) -> None:
        super().close()
        self._links.read_notices(self._number, lambda message: None)
        self._links.on_change = lambda: None
        self._inbox.put(None)


class GlooChannel(Channel):
    """A channel on new gloo connections. Each peer has a thread, which notices its end."""

    def __init__(self, connection: GroupConnection) -> None:
        ranks = connection.ranks.members
        super().__init__(connection.transport.index, len(ranks), threading.Condition())
        store = dist.PrefixStore("notices", connection.store)
        self._gloo: Any = groups.connect_ranks(ranks, store, IDLE_TIMEOUT)
        self._outbox = queue.SimpleQueue[tuple[int, bytes, Bytes] | None]()
        self._threads: list[threading.Thread] = []

    def start(self, device: torch.device) -> None:
        self._threads = [self._start_thread(self._write_outbox, device)]
        for peer in self.peers:
            self._threads.append(self._start_thread(partial(self._read_peer, peer), device))

    def _post(self, to: int, header: bytes, data: Bytes, is_model: bool) -> None:
        self._outbox.put((to, header, data))

    def _write_outbox(self) -> None:
        while (message := self._outbox.get()) is not None:
            to, header, data = message
            start = bytearray(LENGTHS.pack(len(header), len(data)) + header).ljust(FRAME_BYTES)
            frames = np.frombuffer(start, np.uint8)
            for part in filter(len, (frames[:FRAME_BYTES], frames[FRAME_BYTES:], data)):
                self._gloo.send([torch.from_numpy(part)], to, 0).wait()

    def _read_peer(self, peer: int) -> None:
        while True:
            start = self._read_bytes(peer, FRAME_BYTES).tobytes()
            header_bytes, data_bytes = LENGTHS.unpack_from(start)
            if not header_bytes:  # the peer has closed the channel
                return
            end = LENGTHS.size + header_bytes
            start += self._read_bytes(peer, max(end - FRAME_BYTES, 0)).tobytes()
            self._receive(peer, start[LENGTHS.size : end], self._read_bytes(peer, data_bytes))

    def _read_bytes(self, peer: int, count: int) -> Bytes:
        data = np.empty(count, np.uint8)
        if count:
            self._gloo.recv([torch.from_numpy(data)], peer, 0).wait()
        return data

    def close(self) -> None:
        super().close()
        for peer in self.peers:
            self._outbox.put((peer, b"", NO_DATA))
        self._outbox.put(None)
        for thread in self._threads:
            thread.join()
        groups.disconnect(self._gloo)
        del self._gloo
