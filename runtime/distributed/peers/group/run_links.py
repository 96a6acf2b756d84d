"""A machine's links for the whole life of an unchanged script.

They carry the script's own collectives, and the rounds of its method through a ``StageChannel``.

A machine greets each peer until all have greeted it, and the run is then *formed*. A link that goes
down before that is an earlier process's. One that goes down afterwards is a loss, which the others
survive if ``min_replicas`` of them are left. A machine that ends first tells the others why, so
that none takes that end for the cause.
"""

import math
import os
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
from offbeat.runtime.distributed.peers.disk.attempts import INTERRUPTED
from offbeat.runtime.distributed.peers.fleet.driven import find_emulation
from offbeat.runtime.distributed.peers.group.ending import NOTICE_S, FreezeWatch, MachineEnding
from offbeat.runtime.distributed.peers.group.losses import Losses
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.message_kinds import (
    CLOSE,
    FAREWELL,
    GREETING,
    LOSS,
    NOTICE,
    OPEN,
    PARCEL,
    RELAY,
    WEIGHTS,
)
from offbeat.runtime.distributed.reporting.journal import Dropped, journal
from offbeat.runtime.emulation.machine_links import EmulatedLinks
from offbeat.runtime.emulation.turns import EmulatedCondition
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.links import CLOSED, LinkEvent, PeerLinks
from offbeat.runtime.network.peer_sockets import PeerAddress

MAX_ITEM_BYTES = 2**40  # the model is not known yet, and only authorised peers can send
MAX_START_S = 900.0  # as under torchrun
MAX_REASON = 500  # characters


class Farewell(msgspec.Struct, array_like=True):
    """A machine's script has ended with this exit code. ``why`` is the run's first failure."""

    code: int
    why: str


class Greeting(msgspec.Struct, array_like=True):
    """What the others learn from a machine. Links that are ``for_files`` precede the script."""

    text: str = ""
    for_files: bool = False


class ScriptsHaveBegun(ComputeError):
    """Another machine runs its script already, so it exchanges no more files."""


class RunLinks:
    """The links of a machine's first process.

    Args:
        launch: The machines and the timeout.
        greeting: What the others learn from this machine when the run forms.

    Attributes:
        changed: Guards the attributes, and is notified when anything arrives.
        greetings: Those of the machines that have sent one, by index.
        ended: The machines whose scripts have finished.
        losses: The machines without which the run goes on.
        ending: Ends this machine if the run cannot go on.
        on_parcel: Receives the messages of the script's collectives.
        on_suspicion: Is called when further machines are suspected, before that is reported.
        on_loss: Is called when the survivors have agreed on them.
        on_change: Is called after that too, and when the ``ending`` has an error.
    """

    on_parcel: Callable[[Envelope], None]
    on_suspicion: Callable[[], None]
    on_loss: Callable[[], None]

    def __init__(self, launch: LaunchSettings, greeting: Greeting) -> None:
        self._launch = launch
        self._greeting = greeting
        self._peers = set(range(len(launch.names))) - {launch.index}
        self._emulation = find_emulation(launch)
        self.changed = self.make_condition()
        self.greetings = {launch.index: greeting.text}
        self.ended: set[int] = set()
        self._is_formed = not self._peers
        self.losses = Losses(launch.index, len(launch.names))
        self.ending = MachineEnding(Path(launch.scratch), self._wake_waits)
        self.on_change: Callable[[], None] = lambda: None
        self._may_survive = not (launch.needs_all_machines or greeting.for_files)
        is_watched = self._may_survive and self._emulation is None
        self._freezes = FreezeWatch(launch.timeout_s) if is_watched else None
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
            # The others may be training on without it, and restart only if they fail too.
            has_restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
            limit_s = math.inf if has_restarted and not launch.needs_all_machines else MAX_START_S
            while not self._is_formed:
                if self._error is not None:
                    raise self._error
                missing = ", ".join(launch.names[i] for i in self._peers - self.greetings.keys())
                if self._emulation is not None:  # a machine may be in an outage
                    self.changed.wait()
                    continue
                if clock.read_s() > began_s + limit_s:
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
        """Send a message to every other machine that is not lost."""
        with self.changed:
            peers = sorted(self._peers - self.losses.suspected)
            self.links.send(Send(peer, kind, 0, items) for peer in peers)

    # -- Arrivals ----------------------------------------------------------------------------------

    def _read_inputs(self) -> None:
        with self.changed:
            try:
                for item in self.links.receive():
                    if isinstance(item, LinkEvent):
                        self._change_link(item)
                    elif item.frm not in self.losses.suspected:
                        self._read_message(item)
            except OffbeatError as error:
                if self._is_formed:
                    self._fail(str(error), error.exit_code)
                self._error = error
            self.changed.notify_all()

    def _change_link(self, event: LinkEvent) -> None:
        node = event.node
        if not self._is_formed:
            self.greetings.pop(node, None)
            self._peers_with_channel.discard(node)
            if event.is_up:
                self.links.send([Send(node, GREETING, 0, (_encode(self._greeting),))])
        elif event.is_up:
            if node in self.losses.suspected:  # it is back from a freeze or a split
                self._report_losses([node])
        elif node in self.ended:
            self.losses.excuse(node)
            self._settle_losses()
        elif node not in self.losses.suspected:
            problem = f"{self._launch.names[node]} is lost, because {event.why}"
            self._lose({node}, problem, is_silent=event.why != CLOSED)

    def _read_message(self, message: Envelope) -> None:
        node, kind, channel = message.frm, message.kind, self._channel
        if kind == GREETING:
            self._note_greeting(node, decode_item(message.items[0], Greeting))
        elif kind in (PARCEL, RELAY):
            self.on_parcel(message)
        elif kind in (NOTICE, WEIGHTS):
            self._notice_readers.get(message.number, self._early_notices.append)(message)
        elif kind == FAREWELL and self._is_formed:
            self._note_farewell(node, decode_item(message.items[0], Farewell))
        elif kind == LOSS and self._is_formed:
            self._note_report(node, decode_item(message.items[0], set[int]))
        elif kind in (OPEN, CLOSE):
            if kind == OPEN:
                self._peers_with_channel.add(node)
            else:
                self._peers_with_channel.discard(node)
            if channel is not None:
                channel.add(LinkEvent(node, kind == OPEN, CLOSED))
        elif channel is not None:
            channel.add(message)

    def _note_greeting(self, node: int, greeting: Greeting) -> None:
        if greeting.for_files == self._greeting.for_files:
            self.greetings[node] = greeting.text
            self._is_formed |= self._peers <= self.greetings.keys()
        elif self._greeting.for_files and not self._is_formed:
            self._error = ScriptsHaveBegun(f"{self._launch.names[node]} runs its script already")

    def _note_farewell(self, node: int, farewell: Farewell) -> None:
        if not farewell.code:
            self.ended.add(node)
        elif farewell.code in (INTERRUPTED, *FINAL_CODES):
            self._fail(farewell.why, farewell.code)
        else:
            self._lose({node}, farewell.why, is_silent=False)

    # -- Losses ------------------------------------------------------------------------------------

    def _lose(self, nodes: set[int], problem: str, is_silent: bool) -> None:
        """Go on without these machines, or else end."""
        launch, losses = self._launch, self.losses
        if self.ending.has_begun:
            return
        if self._freezes is not None and self._freezes.was_frozen():
            self.ending.drop_out(f"{launch.name} was frozen, so the run has dropped it", False)
            return
        for node in sorted(nodes):
            journal.note(Dropped, node, problem)
        if not self._may_survive or self.ending.is_interrupted:
            self._fail(problem, ComputeError.exit_code)
            return
        losses.suspect(nodes, is_silent)
        if losses.left < max(launch.min_replicas, losses.silent):
            count = f"{launch.name} reaches only {losses.left} of {len(launch.names)} machines"
            problem = f"{problem.rstrip('.')}. Now {count}"
            if losses.silent:
                self.ending.drop_out(problem, saves=True)
            else:
                self._fail(problem, ComputeError.exit_code)
            return
        text = "offbeat: %s. The run goes on with %d of its machines."
        log.warning(text, problem.rstrip("."), losses.left)
        for node in sorted(nodes):
            self._peers_with_channel.discard(node)
            if self._channel is not None:
                self._channel.add(LinkEvent(node, False, "it is lost"))
        self.on_suspicion()
        self._report_losses(self._peers - losses.settled)  # also to those that it drops now
        self._settle_losses()

    def _report_losses(self, nodes: Iterable[int]) -> None:
        item = _encode(sorted(self.losses.suspected))
        self.links.send(Send(node, LOSS, 0, (item,)) for node in sorted(nodes))

    def _note_report(self, node: int, suspected: set[int]) -> None:
        launch = self._launch
        if launch.index in suspected:
            if not self.ending.has_begun:
                self.ending.drop_out(f"{launch.names[node]} has dropped {launch.name}", False)
            return
        self.losses.add_report(node, suspected)
        if new := suspected - self.losses.suspected:
            names = " and ".join(launch.names[one] for one in sorted(new))
            self._lose(new, f"{launch.names[node]} has lost {names}", is_silent=False)
        else:
            self._settle_losses()

    def _settle_losses(self) -> None:
        if not self.ending.has_begun and self.losses.settle():
            self.on_loss()
            self.on_change()

    def _fail(self, problem: str, code: int) -> None:
        if not self.ending.has_begun:  # else it has an error of its own, or is ending already
            self.ending.follow(problem, code)
            self.send_to_all(FAREWELL, _encode_farewell(code, problem))

    def _wake_waits(self) -> None:
        with self.changed:
            self.changed.notify_all()
            self.on_change()
            if self._channel is not None:
                self._channel.wake()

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
            self.changed.wait_for(lambda: self.ending.has_begun, NOTICE_S)

    def announce_failure(self, code: int, why: str) -> None:
        """Tell the other machines that this one's script has failed."""
        with self.changed:
            if not self.ending.has_begun:
                self.ending.has_begun = True
                code = INTERRUPTED if self.ending.is_interrupted else code
                problem = f"{self._launch.name} has failed: {why}"
                self.send_to_all(FAREWELL, _encode_farewell(code, problem))

    def wait_for_others(self) -> None:
        """Unless the script has failed, wait until all have finished or are lost."""

        def is_over() -> bool:
            return self.ending.has_begun or self._peers <= self.ended | self.losses.suspected

        with self.changed:
            if not self.ending.has_begun:
                self.send_to_all(FAREWELL, _encode_farewell(0, ""))
                self.changed.wait_for(is_over)

    def close(self) -> None:
        """Deliver the last messages, and close the links."""
        self.ending.wait()
        self.links.close()
        if self._emulation is not None:  # the hub sends the messages at the end of this turn
            self._emulation.scheduler.script.wait(0.0)


class StageChannel:
    """The part of a machine's ``RunLinks`` that a round thread uses in place of ``PeerLinks``."""

    def __init__(
        self, run: RunLinks, wake: Callable[[], None], describe: Callable[[], dict[str, Any]]
    ) -> None:
        self._run = run
        self.wake = wake
        self.describe = describe
        self._incoming: deque[LinkEvent | Envelope] = deque()
        self._earlier_bytes = run.links.bytes_sent
        self.is_established = False

    def add(self, item: LinkEvent | Envelope) -> None:
        """Pass an arrival to the round thread."""
        self._incoming.append(item)
        self.wake()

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
        """Yield what has arrived, or raise ComputeError if the run cannot go on."""
        if (error := self._run.ending.error) is not None:
            raise error
        while self._incoming:
            yield self._incoming.popleft()

    def close(self) -> None:
        """Tell the peers that the round thread has ended."""
        self._run.close_channel()


_encode = msgspec.msgpack.encode


def _encode_farewell(code: int, why: str) -> bytes:
    return _encode(Farewell(code, why[:MAX_REASON]))


def _describe_run(launch: LaunchSettings) -> str:
    """Return the settings in which all machines must agree, one on each line."""
    settings = {
        "--run": f'"{launch.run}"',
        "machines": " ".join(launch.names),
        "nproc_per_node of the host file's machines": launch.processes,
        "--ddp with --algorithm": f'"{launch.algorithm}"',
        "--balance": f'"{launch.balance}"',
        "--min-replicas": launch.min_replicas,
    }
    lines = (f"{key} = {value}" for key, value in settings.items())
    return "\n".join([f"offbeat {version('offbeat')}", *lines])


# Those of this process, if it is the first of a machine with an unchanged script.
opened: list[RunLinks] = []
