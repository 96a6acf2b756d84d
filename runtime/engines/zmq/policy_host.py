"""What a policy may use of the peer process that it controls. ``PeerProcess`` implements it."""

from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from msgspec import Struct
from numpy.typing import NDArray

from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.network.protocol.peer import PeerProtocol
from offbeat.runtime.network.protocol.wire import Buffer


class PolicyHost(Protocol):
    """A peer process, as its policy sees it."""

    experiment: Experiment
    me: int  # its node's index
    address: PeerAddress
    neighbours: list[int]
    folder: Path
    liveness: Liveness
    max_wait_s: float | None  # for a missing peer, if the method needs every node
    protocol: PeerProtocol  # does not exist yet while the policy is created
    node_loop: NodeLoop | None  # None until the node starts
    state: dict[str, Any] | None  # its checkpoint, until the node starts
    is_exact: bool  # whether that checkpoint fits the other peers'
    began_s: float  # when its node first started
    leaving: bool  # whether a signal has asked it to exit
    parts: deque[tuple[bytes, list[Buffer]]]  # report chunks to send
    notes: list[str]  # the faults that it has survived
    divergence: str | None  # after the run, a warning if its loss has risen far

    @property
    def has_unsent_messages(self) -> bool:
        """Whether the node has produced messages that the protocol has not taken yet."""

    def request_poll(self) -> None:
        """Have the node's report read now, and not at the next tick. Any thread may call it."""

    def send_heartbeats(self) -> None:
        """Keep in contact with the neighbours, without passing anything to the node."""

    def call_with_heartbeats[T](self, function: Callable[[], T]) -> T:
        """Return the result of a slow function, which runs on another thread meanwhile."""

    def pack_reply(
        self, kind: str, body: Struct, arrays: dict[str, NDArray] | None = None
    ) -> list[Buffer]:
        """Return the frames of a reply to a non-peer."""

    def write_text(self, name: str, text: str) -> None:
        """Write a file in the peer's folder atomically."""
