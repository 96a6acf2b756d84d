"""The ROUTER at which a process listens: whom it lets in, what comes, and who is cut off."""

import time
from collections.abc import Callable, Sized
from functools import cached_property
from logging import WARNING
from pathlib import Path
from typing import Any

import zmq

from offbeat.core.logs import Seldom
from offbeat.runtime.engines.zmq.transport import keys, sockets
from offbeat.runtime.engines.zmq.transport.guard import Guard
from offbeat.runtime.experiment.engines import Liveness

AT_ONCE = 256  # messages that are read before anything else is looked at


class Listener:
    """See the module.

    Args:
        liveness: times.
        most_bytes: that a connection may have unread; see ``guard.needs``.
        members: how many may connect.
        folder: of keys, or None.
        name: of this process's own key.
    """

    protocol: Any  # what hears, a ``ServerProtocol`` or ``PeerProtocol``

    def __init__(
        self, liveness: Liveness, most_bytes: int, members: int, folder: Path | None, name: str
    ) -> None:
        self._liveness, self._folder, self._name = liveness, folder, name
        self.context, keyed = zmq.Context(), folder is not None
        self.guard = Guard(self.context, most_bytes, members, liveness.heartbeat_s, keyed=keyed)
        self.gate: keys.Gate | None = None
        self.seldom = Seldom()

    @cached_property
    def own(self) -> keys.KeyPair | None:
        """This process's keys."""
        return None if self._folder is None else keys.identity(self._folder, self._name)

    def listen(self, protocol: Any, bind: str, events: int) -> None:
        """Let ``protocol`` hear what comes at ``bind``; the guard tells of ``events`` there.

        Raises:
            ConfigError: that cannot be had; Refused: keys are not checked.
        """
        self.protocol = protocol
        self.router = sockets.limited(self.context, zmq.ROUTER, self._liveness)
        sockets.patient(self.router)
        if self.own is not None and self._folder is not None:
            self.gate = keys.Gate(self.context, self._folder)
            keys.as_server(self.router, self.own)
        self.guard.watch(self.router, events)
        self.endpoint = sockets.bound(self.router, bind)
        self.guard.start()
        if self.gate is not None and self.own is not None:
            self.gate.self_test(keys.knock(self.endpoint), self.own.public)

    def drain(self, answer: Callable[[], None] | None = None, until: Sized = ()) -> bool:
        """Have what is there heard, and each message answered; whether that was all.

        Once something is in ``until``, the rest can wait.
        """
        router, guard, protocol = self.router, self.guard, self.protocol
        for _ in range(AT_ONCE):
            if (address := sockets.sender(router)) is None:
                guard.drained()
                return True
            frames = sockets.receive(router)
            assert frames is not None  # the address is never alone
            nbytes = sockets.size(frames)
            protocol.bytes_in += nbytes
            one = guard.came(router, address, frames, nbytes)
            if one is not None and one.cut:
                continue  # what else it had said
            node = None if self.gate is None else self.gate.who(frames[0])
            blame = protocol.receive(address, node, frames, time.monotonic())
            if answer is not None and protocol.outbox:
                answer()  # acknowledgements keep the other side's window open
            if one is not None and (blame or one.wrong or not one.heard):
                guard.judge(one, node, blame)
            if protocol.cuts:
                guard.cut(protocol.cuts)
            if until:
                return False
        return False

    def route(self, address: bytes, frames: list[Any]) -> str:
        """Send to who spoke from ``address``; answers as ``sockets.send``."""
        if not (why := sockets.send(self.router, [address, *frames])):
            self.protocol.bytes_out += (nbytes := sockets.size(frames))
            self.guard.gave(address, frames, nbytes)
        return why

    def tell(self, who: str = "") -> None:
        """Log, in the name of ``who``, what the protocol notes and whose connection was ended."""
        for note in self.protocol.notes:
            self.seldom.tell(note.event, who + note.text, note.level, **note.fields)
        self.protocol.notes.clear()
        for address, why in self.guard.ends():
            self.protocol.counts["cut"] = self.guard.ended
            text = f"{who}a connection from {address} is ended: {why}"
            self.seldom.tell("cut", text, WARNING, address=address, why=why)
        self.seldom.remind()

    def close(self, linger_ms: int | None = None) -> None:
        """Let go of everything; may be called twice."""
        if self.gate is not None:
            self.gate.close()
        self.guard.close()
        self.context.destroy(linger_ms)
