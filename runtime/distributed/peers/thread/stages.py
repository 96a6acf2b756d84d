"""The stages of a script: each ``DistributedOptimizer`` that trains is a run of its own.

A machine communicates only with the peers in its own stage. A restarted script begins with the
first stage, learns that its peers have finished it, and passes through it without training.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path
from typing import Protocol

import msgspec

from offbeat.core.errors import ComputeError, ConfigError, PeerError
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.links import LinkEvent
from offbeat.runtime.network.protocol.peer import DIFFER_S, describe_difference

log = logging.getLogger("offbeat")

STAGE = "stage"  # the first message on each link
MAX_NAMED_SETTINGS = 3


class Links(Protocol):
    """A machine's reliable and ordered links to all others. ``PeerLinks`` describes the methods."""

    is_established: bool

    @property
    def bytes_sent(self) -> int: ...
    def find_last_transfer_s(self, now_s: float) -> float: ...
    def send(self, sends: Iterable[Send]) -> None: ...
    def reject(self, node: int, error: PeerError) -> None: ...
    def receive(self) -> Iterator[LinkEvent | Envelope]: ...
    def close(self) -> None: ...


@dataclass
class StageHistory:
    """The stages that this process has been through.

    Attributes:
        count: The number of stages that it has begun.
        ends: The step of the run at which each has ended, as far as it knows.
        lacks_model: Whether it has passed through the last without training.
        folder: The machine's run folder, if it has one.
    """

    count: int = 0
    ends: dict[int, int] = field(default_factory=dict)
    lacks_model: bool = False
    folder: Path | None = None


history = StageHistory()


class StageInfo(msgspec.Struct, array_like=True):
    """A machine's stage and settings, which it sends first on each link."""

    number: int
    settings: str  # one per line
    ends: dict[int, int]  # the step at which each earlier stage ended
    script: dict[str, str] = {}  # the settings of its optimisers and schedulers, by name
    closures: dict[str, str] = {}  # the values that its schedules' functions read, by name


class StageIsOver(ComputeError):
    """A peer is in a ``later`` stage."""

    def __init__(self, later: StageInfo) -> None:
        super().__init__("the others are in a later stage")
        self.later = later


class StageLinks:
    """Filters a machine's links, so that it sees only peers with the same stage and settings.

    Args:
        links: The links to all machines.
        stage: This machine's stage and settings.
        names: The names of all machines.
        timeout_s: How long a stage after the first waits for a machine that is not connected.

    Attributes:
        is_leaving: Whether its stage has ended, so that the others may be in the next.
    """

    def __init__(
        self, links: Links, stage: StageInfo, names: Sequence[str], timeout_s: float
    ) -> None:
        self._links = links
        self._stage = stage
        self._names = names
        self._timeout_s = timeout_s
        self._connected: set[int] = set()
        self._admitted: set[int] = set()
        self._began_s: float | None = None
        self._difference: tuple[float, str] | None = None  # when and how a peer's settings differed
        self._has_warned_of_closures = False
        self.is_leaving = False

    @property
    def is_established(self) -> bool:
        """Whether this machine has joined, so that a mismatched peer no longer stops it."""
        return self._links.is_established

    @is_established.setter
    def is_established(self, value: bool) -> None:
        self._links.is_established = value

    @property
    def bytes_sent(self) -> int:
        """The size of all messages so far."""
        return self._links.bytes_sent

    def find_last_transfer_s(self, now_s: float) -> float:
        """Return when the links have last carried values, and not only notes."""
        return self._links.find_last_transfer_s(now_s)

    def expects_all(self, now_s: float) -> bool:
        """Return whether the stage should still wait for every machine before it begins."""
        self._began_s = now_s if self._began_s is None else self._began_s
        has_all = len(self._connected) == len(self._names) - 1
        return not self._stage.number or has_all or now_s < self._began_s + self._timeout_s

    def send(self, sends: Iterable[Send]) -> None:
        """Queue messages."""
        self._links.send(sends)

    def reject(self, node: int, error: PeerError) -> None:
        """Close a link that has delivered an invalid message. No ``LinkEvent`` follows."""
        self._admitted.discard(node)
        self._links.reject(node, error)

    def receive(self, now_s: float) -> Iterator[LinkEvent | Envelope]:
        """Yield what has arrived from the peers of this stage.

        Raises:
            StageIsOver: A peer is in a later stage.
            ConfigError: It has found only peers with other settings.
        """
        for item in self._links.receive():
            if isinstance(item, LinkEvent):
                yield from self._change_link(item)
            elif item.kind == STAGE:
                yield from self._read_stage(item, now_s)
            elif item.frm in self._admitted:
                yield item
        is_alone = not (self._admitted or self.is_established)
        if self._difference is not None and is_alone and now_s > self._difference[0] + DIFFER_S:
            raise ConfigError(self._difference[1])

    def _read_stage(self, message: Envelope, now_s: float) -> Iterator[LinkEvent]:
        node = message.frm
        try:
            theirs = decode_item(next(iter(message.items), None), StageInfo)
        except PeerError as error:
            self._links.reject(node, error)
            return
        if node not in self._admitted and self._admits(node, theirs, now_s):
            self._admitted.add(node)
            yield LinkEvent(node, True)

    def _change_link(self, event: LinkEvent) -> Iterator[LinkEvent]:
        if event.node in self._admitted:
            self._admitted.remove(event.node)
            yield event._replace(is_up=False)
        if event.is_up:
            self._connected.add(event.node)
            self._links.send([Send(event.node, STAGE, 0, (msgspec.msgpack.encode(self._stage),))])
        else:
            self._connected.discard(event.node)

    def _admits(self, node: int, theirs: StageInfo, now_s: float) -> bool:
        own = self._stage
        if theirs.number > own.number and not self.is_leaving:
            raise StageIsOver(theirs)
        if theirs.number != own.number:
            return False
        names = [name for name in own.script if name in theirs.script]
        here, there = (
            [*stage.settings.splitlines(), *(f"{name} = {stage.script[name]}" for name in names)]
            for stage in (own, theirs)
        )
        if here != there and self._difference is None:
            pairs = [pair for pair in zip_longest(here, there, fillvalue="") if len(set(pair)) > 1]
            mine, others = zip(*pairs[:MAX_NAMED_SETTINGS], strict=True)
            text = (
                f"{self._names[node]} runs another experiment: {describe_difference(mine, others)}"
                ". Give all machines the same script. To change a setting, stop all of them first."
            )
            self._difference = now_s, text
            log.warning("%s", text)
        if here == there:
            self._warn_of_closures(node, theirs)
        return here == there

    def _warn_of_closures(self, node: int, theirs: StageInfo) -> None:
        own = self._stage.closures
        names = [name for name in own if theirs.closures.get(name, own[name]) != own[name]]
        if not names or self._has_warned_of_closures:
            return
        self._has_warned_of_closures = True
        here, there = (
            [f"{name} = {values[name]}" for name in names[:MAX_NAMED_SETTINGS]]
            for values in (own, theirs.closures)
        )
        log.warning(
            "the learning-rate schedule of %s depends on other values than this machine's: %s. "
            "The machines train together, but their rates may differ. If that is not intended, "
            "compute the schedule from values that are equal on all machines.",
            self._names[node],
            describe_difference(here, there),
        )

    def close(self) -> None:
        """Deliver the queued messages, tell the peers, and close the sockets."""
        self._links.close()
