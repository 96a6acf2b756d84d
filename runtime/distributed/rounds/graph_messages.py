"""The messages of gossip under ``offbeat launch``, which go only to a node's neighbours.

They travel on the same links as the rounds, but belong to no round. They need no receipts: if a
link goes down, the graph is outdated, and the next graph starts without any state of a link.

All nodes of a graph *post* the same series of messages. So a post's number identifies a message,
and the messages of a node that is some steps ahead wait in the inbox until they are needed.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from numpy.typing import NDArray

from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item

GOSSIP = "gossip"  # the kind of these messages on a link
NO_GRAPH = -1


class MessageHead(msgspec.Struct, frozen=True, array_like=True):
    """The first item of a message. The second has the values."""

    graph: int  # the number of the round in which the graph began
    step: int  # the step of the run in which its sender has posted it


class Received(NamedTuple):
    """A message in the inbox."""

    step: int
    data: Item


class OpenPost(NamedTuple):
    """A post of this node in a ``step`` of the run, which needs the messages of the ``senders``."""

    step: int
    senders: Sequence[int]


@dataclass
class NodeJob:
    """The work on a node's messages that the round thread does during the script's next gradient.

    Attributes:
        send: Encodes and posts the messages. It is None once it has been called.
        receive: Decodes the neighbours' messages, once they have all arrived.
    """

    send: Callable[[], None] | None
    receive: Callable[[], None]


class NeighbourMessages:
    """One machine's messages. Its script and its round thread hold the mailbox's lock to use them.

    Args:
        max_unread: The most messages by which a correct sender can be ahead.

    Attributes:
        graph: The number of the graph in which this machine posts.
        outbox: The messages that the round thread has yet to send.
        open_posts: The posts whose replies have not been taken, by number.
        awaited: The numbers of the posts for which the script is blocked.
        latest: The sender and the number of the last message for those that has arrived.
        job: The round thread's unfinished work, if any.
    """

    def __init__(self, max_unread: int) -> None:
        self._max_unread = max_unread
        self._inboxes: dict[int, tuple[int, dict[int, Received]]] = {}  # by sender, with its graph
        self.outbox: list[Send] = []
        self.begin_graph(NO_GRAPH)

    def begin_graph(self, graph: int) -> None:
        """Give up the posts so far, and continue in the graph with this number."""
        self.graph = graph
        self.open_posts: dict[int, OpenPost] = {}
        self.awaited: Collection[int] = ()
        self.latest: tuple[int, int] | None = None
        self.job: NodeJob | None = None

    def post(self, number: int, post: OpenPost, outgoing: Mapping[int, NDArray]) -> None:
        """Queue the ``outgoing`` bytes by receiver, and expect those of the post's senders."""
        head = msgspec.msgpack.encode(MessageHead(self.graph, post.step))
        self.outbox += [Send(to, GOSSIP, number, (head, data)) for to, data in outgoing.items()]
        self.open_posts[number] = post

    def receive(self, sender: int, number: int, items: Sequence[Item]) -> None:
        """Store a message, which may be of a graph that this machine has yet to begin."""
        if len(items) != 2:
            raise PeerError(f"a message of gossip has {len(items)} items, not 2")
        head = decode_item(items[0], MessageHead)
        if sender not in self._inboxes or self._inboxes[sender][0] != head.graph:
            self._inboxes[sender] = head.graph, {}
        _, unread = self._inboxes[sender]
        if len(unread) >= self._max_unread:
            raise PeerError(f"a neighbour is ahead by more than {self._max_unread} messages")
        unread[number] = Received(head.step, items[1])
        if head.graph == self.graph and number in self.awaited:
            self.latest = sender, number

    def forget(self, sender: int) -> None:
        """Drop the messages of a machine whose link has gone down."""
        self._inboxes.pop(sender, None)

    def _find_message(self, sender: int, number: int) -> Received | None:
        graph, unread = self._inboxes.get(sender, (None, {}))
        return unread.get(number) if graph == self.graph else None

    def list_missing(self, numbers: Iterable[int]) -> list[int]:
        """Return the senders from which these posts lack a message of their own step."""
        missing = []
        for number in numbers:
            post = self.open_posts[number]
            for sender in post.senders:
                message = self._find_message(sender, number)
                if message is None or message.step != post.step:
                    missing.append(sender)
        return missing

    def find_other_step(self) -> int | None:
        """Return the step of an awaited message that its sender has posted in another step."""
        for number in self.awaited:
            post = self.open_posts[number]
            for sender in post.senders:
                message = self._find_message(sender, number)
                if message is not None and message.step != post.step:
                    return message.step
        return None

    def take(self, number: int) -> dict[int, Item]:
        """Remove and return the values of a post that lacks no message, by sender."""
        senders = self.open_posts.pop(number).senders
        return {sender: self._inboxes[sender][1].pop(number).data for sender in senders}
