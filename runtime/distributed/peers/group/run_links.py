"""A machine's links for the whole life of an unchanged script, which needs every other machine.

They carry the script's own collectives, and the rounds of its method through a ``StageChannel``.

A machine greets each peer until all have greeted it, and the run is then *formed*. A link that goes
down before that is an earlier process's. One that goes down afterwards ends this process at once,
since its script may be waiting in NCCL, where no exception could reach it. A machine that ends
first tells the others why, so that none takes that end for the cause.
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from offbeat.core import clock
from offbeat.core.errors import FINAL_CODES, ComputeError, OffbeatError, PeerError
from offbeat.core.logs import Reminder, log
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.peers.fleet.driven import find_emulation
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.message_kinds import (
    CLOSE,
    FAREWELL,
    GREETING,
    NOTICE,
    OPEN,
    PARCEL,
    WEIGHTS,
)
from offbeat.runtime.emulation.machine_links import EmulatedLinks
from offbeat.runtime.emulation.turns import EmulatedCondition
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.links import CLOSED, LinkEvent, PeerLinks
from offbeat.runtime.network.peer_sockets import PeerAddress

MAX_ITEM_BYTES = 2**40  # the model is not known yet, and only authorised peers can send
MAX_START_S = 900.0  # as under torchrun
NOTICE_S = 1.0  # for the cause of a failure to reach all machines
MAX_REASON = 500  # characters


class Farewell(msgspec.Struct, array_like=True):
    """A machine's script has ended with this exit code. ``why`` is the run's first failure."""

    code: int
    why: str


class RunLinks:
    """The links of a machine's first process.

    Args:
        launch: The machines and the timeout.
        greeting: What the others learn from this machine when the run forms.

    Attributes:
        changed: Guards the attributes, and is notified when anything arrives.
        greetings: Those of the machines that have sent one, by index.
        ended: The machines whose scripts have finished.
        on_parcel: Receives the messages of the script's collectives.
    """

    on_parcel: Callable[[Envelope], None]

    def __init__(self, launch: LaunchSettings, greeting: str) -> None:
        self._launch = launch
        self._greeting = msgspec.msgpack.encode(greeting)
        self._peers = set(range(len(launch.names))) - {launch.index}
        self._emulation = find_emulation(launch)
        self.changed = self.make_condition()
        self.greetings = {launch.index: greeting}
        self.ended: set[int] = set()
        self._is_formed = not self._peers
        self._has_failed = False
        self._exit_timer: threading.Timer | None = None
        self._error: OffbeatError | None = None  # that keeps the run from forming
        self._channel: StageChannel | None = None
        self._peers_with_channel: set[int] = set()
        self._notice_readers: dict[int, Callable[[Envelope], None]] = {}
        self._early_notices: list[Envelope] = []

    def make_condition(self) -> threading.Condition:
        """Return a condition on which the script can wait, also in an emulation."""
        if self._emulation is None:
            return threading.Condition()
        return EmulatedCondition(self._emulation.scheduler.script)

    def read_notices(self, number: int, read: Callable[[Envelope], None]) -> None:
        """Pass the notices with this ``number`` to ``read``, also those that have come already."""
        with self.changed:
            self._notice_readers[number] = read
            early, self._early_notices = self._early_notices, []
            for message in early:
                self._read_message(message)

    def connect(self) -> None:
        """Open the links, and wait until the run has formed."""
        launch = self._launch
        if self._emulation is not None:
            self._emulation.scheduler.start()
            self._emulation.scheduler.on_arrival = self._read_inputs
        with self.changed:
            self.links = self._open_links()
            began_s = clock.read_s()
            reminder = Reminder(launch.timeout_s, now_s=began_s)
            while not self._is_formed:
                if self._error is not None:
                    raise self._error
                missing = ", ".join(launch.names[i] for i in self._peers - self.greetings.keys())
                if self._emulation is not None:  # a machine may be in an outage
                    self.changed.wait()
                    continue
                if clock.read_s() > began_s + MAX_START_S:
                    raise ComputeError(f"{missing} did not start within {MAX_START_S:g} s.")
                if reminder.due(clock.read_s()):
                    log.warning("offbeat: %s waits for %s to start.", launch.name, missing)
                self.changed.wait(launch.timeout_s)
            self.links.is_established = True

    def _open_links(self) -> PeerLinks | EmulatedLinks:
        launch = self._launch
        if self._emulation is not None:
            return EmulatedLinks(self._emulation, launch.index)
        return PeerLinks(
            list(map(PeerAddress, launch.names, launch.endpoints, strict=True)),
            launch.index,
            launch.bind,
            Path(launch.keys) if launch.keys else None,
            _describe_run(launch),
            launch.timeout_s,
            MAX_ITEM_BYTES,
            self._read_inputs,
            self._describe_status,
            launch.read_endpoints,
        )

    def _describe_status(self) -> dict[str, Any]:
        """Return the reply to ``offbeat status``."""
        if (channel := self._channel) is not None:
            return channel.describe()
        names = self._launch.names
        states = ["training" if i in self.greetings else "absent" for i in range(len(names))]
        idle = {"why": "", "steps": 0, "seconds_waited": 0.0, "bytes": 0}
        pairs = zip(names, states, strict=True)
        machines = [{"node": name, "state": state, **idle} for name, state in pairs]
        return machines[self._launch.index] | {"step": 0, "means": {}, "machines": machines}

    def send_to_all(self, kind: str, *items: bytes) -> None:
        """Send every other machine a message."""
        with self.changed:
            self.links.send(Send(peer, kind, 0, items) for peer in sorted(self._peers))

    # -- Arrivals ----------------------------------------------------------------------------------

    def _read_inputs(self) -> None:
        with self.changed:
            try:
                for item in self.links.receive():
                    if isinstance(item, LinkEvent):
                        self._change_link(item)
                    else:
                        self._read_message(item)
            except OffbeatError as error:
                if self._is_formed:
                    self._end_process(str(error), error.exit_code)
                self._error = error
            self.changed.notify_all()

    def _change_link(self, event: LinkEvent) -> None:
        if not self._is_formed:
            self.greetings.pop(event.node, None)
            self._peers_with_channel.discard(event.node)
            if event.is_up:
                self.links.send([Send(event.node, GREETING, 0, (self._greeting,))])
        elif not (event.is_up or event.node in self.ended):
            problem = f"{self._launch.names[event.node]} is lost, because {event.why}"
            self._end_process(problem, ComputeError.exit_code)

    def _read_message(self, message: Envelope) -> None:
        node, kind, channel = message.frm, message.kind, self._channel
        if kind == GREETING:
            self.greetings[node] = decode_item(message.items[0], str)
            self._is_formed |= self._peers <= self.greetings.keys()
        elif kind == PARCEL:
            self.on_parcel(message)
        elif kind in (NOTICE, WEIGHTS):
            self._notice_readers.get(message.number, self._early_notices.append)(message)
        elif kind == FAREWELL and self._is_formed:
            self._note_farewell(node, decode_item(message.items[0], Farewell))
        elif kind in (OPEN, CLOSE):
            if kind == OPEN:
                self._peers_with_channel.add(node)
            else:
                self._peers_with_channel.discard(node)
            if channel is not None:
                channel.add(LinkEvent(node, kind == OPEN, CLOSED))
        elif channel is not None:
            channel.add(message)

    def _note_farewell(self, node: int, farewell: Farewell) -> None:
        if not farewell.code:
            self.ended.add(node)
        else:
            code = farewell.code if farewell.code in FINAL_CODES else ComputeError.exit_code
            self._end_process(farewell.why, code)

    def _end_process(self, problem: str, code: int) -> None:
        if self._has_failed:  # it is about to print its own error, or has ended already
            return
        self._has_failed = True
        sys.stderr.write(f"offbeat: {problem.rstrip('.')}. All ranks end.\n")
        sys.stderr.flush()
        sys.stdout.flush()
        if self._emulation is not None:
            os._exit(code)
        self.send_to_all(FAREWELL, _encode_farewell(code, problem))
        self._exit_timer = threading.Timer(NOTICE_S, os._exit, [code])
        self._exit_timer.start()

    # -- The rounds --------------------------------------------------------------------------------

    def open_channel(
        self, wake: Callable[[], None], describe: Callable[[], dict[str, Any]]
    ) -> "StageChannel":
        """Return the links of a round thread, which the two functions wake and describe."""
        with self.changed:
            self._channel = channel = StageChannel(self, wake, describe)
            self.send_to_all(OPEN)
            for node in sorted(self._peers_with_channel):
                channel.add(LinkEvent(node, True))
        return channel

    def close_channel(self) -> None:
        """Tell the peers that this machine's round thread has ended."""
        with self.changed:
            self._channel = None
            self.send_to_all(CLOSE)

    # -- The end -----------------------------------------------------------------------------------

    def wait_for_cause(self) -> None:
        """Give the links a moment to notice that another machine is lost or has failed."""
        with self.changed:
            self.changed.wait_for(lambda: self._has_failed, NOTICE_S)

    def announce_failure(self, code: int, why: str) -> None:
        """End the other machines, since this one's script has failed."""
        with self.changed:
            if not self._has_failed:
                self._has_failed = True
                problem = f"{self._launch.name} has failed: {why}"
                self.send_to_all(FAREWELL, _encode_farewell(code, problem))

    def close(self) -> None:
        """Unless the script has failed, wait until all have finished. Then close the links."""
        with self.changed:
            if not self._has_failed:
                self.send_to_all(FAREWELL, _encode_farewell(0, ""))
                self.changed.wait_for(lambda: self.ended >= self._peers or self._has_failed)
        self.links.close()
        if self._exit_timer is not None:  # the exit code is the cause's, and not the script's
            self._exit_timer.join()
        if self._emulation is not None:  # the hub sends the messages at the end of this turn
            self._emulation.scheduler.script.wait(0.0)


class StageChannel:
    """The part of a machine's ``RunLinks`` that a round thread uses in place of ``PeerLinks``."""

    def __init__(
        self, run: RunLinks, wake: Callable[[], None], describe: Callable[[], dict[str, Any]]
    ) -> None:
        self._run = run
        self._wake = wake
        self.describe = describe
        self._incoming: deque[LinkEvent | Envelope] = deque()
        self._earlier_bytes = run.links.bytes_sent
        self.is_established = False

    def add(self, item: LinkEvent | Envelope) -> None:
        """Pass an arrival to the round thread."""
        self._incoming.append(item)
        self._wake()

    @property
    def bytes_sent(self) -> int:
        """The size of all messages since it was opened, with those of the script's collectives."""
        return self._run.links.bytes_sent - self._earlier_bytes

    def find_last_transfer_s(self, now_s: float) -> float:
        """Return when the links have last carried values."""
        return self._run.links.find_last_transfer_s(now_s)

    def send(self, sends: Iterable[Send]) -> None:
        """Queue messages."""
        self._run.links.send(sends)

    def reject(self, node: int, error: PeerError) -> None:
        """Raise the ``error``, since the run cannot go on without that machine."""
        raise error

    def receive(self) -> Iterator[LinkEvent | Envelope]:
        """Yield what has arrived."""
        while self._incoming:
            yield self._incoming.popleft()

    def close(self) -> None:
        """Tell the peers that the round thread has ended."""
        self._run.close_channel()


def _encode_farewell(code: int, why: str) -> bytes:
    return msgspec.msgpack.encode(Farewell(code, why[:MAX_REASON]))


def _describe_run(launch: LaunchSettings) -> str:
    """Return the settings in which all machines must agree, one on each line."""
    settings = {
        "--run": f'"{launch.run}"',
        "machines": " ".join(launch.names),
        "nproc_per_node of the host file's machines": launch.processes,
        "--ddp with --algorithm": f'"{launch.algorithm}"',
        "--balance": f'"{launch.balance}"',
    }
    lines = (f"{key} = {value}" for key, value in settings.items())
    return "\n".join([f"offbeat {version('offbeat')}", *lines])


# Those of this process, if it is the first of a machine with an unchanged script.
opened: list[RunLinks] = []
