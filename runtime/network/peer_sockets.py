"""The sockets of one peer: a ROUTER to listen on, and two DEALERs per neighbour.

With several TCP streams, each gets a message when it has room. In strict rotation, all would be as
slow as one that has lost a packet. On a fast link, ``offbeat launch`` sends up to 8 MiB undivided,
which saves the receiver a copy. Gossip peers always send pieces, so that their one message per
round is encrypted, carried and decrypted at the same time.

A peer may open further connections to a neighbour at any time, and send each message of the channel
over any of them. It transmits no further message while 64 MiB are unacknowledged. A message is sent
undivided only on a direct TCP link without ``?streams=``, and only while that carries 8 MiB per
second or more. On a slow link, a long frame would outlast the connection's timeout.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import zmq

from offbeat.core.system import Wakeup
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.peer_limits import check_peer_count
from offbeat.runtime.network.protocol.channel import WINDOW
from offbeat.runtime.network.protocol.peer import PeerProtocol
from offbeat.runtime.network.protocol.wire import Buffer
from offbeat.runtime.network.routes.direct import TransportRoute
from offbeat.runtime.network.routes.resolve import make_outgoing_route
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.network.transport.host_lookup import HostLookup, find_host_name
from offbeat.runtime.network.transport.io_threads import choose_stream_count
from offbeat.runtime.network.transport.listener import Listener

RECONNECT_MS = (100, 1000)  # the first and the longest interval
AUTH_RETRY_S = 2.0  # before reconnecting to a neighbour that rejected this peer's key
MAX_REPLIES = 2**16  # read from one DEALER at a time, where few are expected
SOCKETS_PER_PEER = 6  # two DEALERs, and a pair of sockets that monitors each


class PeerAddress(NamedTuple):
    """A node's name, and the address at which it is reached."""

    name: str
    endpoint: str


class PeerSockets(Listener):
    """Listens for neighbours, and connects to each with one socket for data and one for heartbeats.

    The socket for data has as many TCP streams as the neighbour's address specifies. Otherwise it
    begins with one, and gets more while the link is fast and cores are left to encrypt them.

    Args:
        peers: The names and addresses of all nodes.
        me: This peer's index among them.
        liveness: The timeouts.
        most_bytes: The most unread bytes that a connection may have.
        neighbours: The number of neighbours.
        folder: The folder of keys, or None.
    """

    protocol: PeerProtocol

    def __init__(
        self,
        peers: Sequence[PeerAddress],
        me: int,
        liveness: Liveness,
        most_bytes: int,
        neighbours: int,
        folder: Path | None,
    ) -> None:
        check_peer_count(neighbours)
        super().__init__(liveness, most_bytes, neighbours, folder, peers[me].name, connects=True)
        # libzmq allows 1,023 by default, and reads this option when it creates the first socket.
        count = self.context.get(zmq.MAX_SOCKETS) + SOCKETS_PER_PEER * neighbours
        self.context.set(zmq.MAX_SOCKETS, min(count, self.context.get(zmq.SOCKET_LIMIT)))
        self._peers = list(peers)
        self._dealers: dict[tuple[int, bool], zmq.Socket] = {}  # by neighbour and "for heartbeats"
        self._retry_at_s: dict[int, float] = {}  # for neighbours that rejected the key
        self._routes: dict[int, TransportRoute] = {}
        self._stream_counts: dict[int, int] = {}  # of each neighbour's socket for data
        self._max_streams: dict[int, int] = {}
        self._first_stream: dict[int, int] = {}  # numbers the streams to all neighbours in turn
        self._broken: set[int] = set()  # neighbours whose messages in flight may have been lost
        self.lookups: dict[int, HostLookup] = {}  # for neighbours whose endpoints have names
        self._addresses: dict[int, str] = {}  # to which their sockets connect

    def open(self, protocol: PeerProtocol, bind: str, linger_ms: int) -> None:
        """Listen at ``bind`` and connect to the neighbours. Closing waits up to ``linger_ms``."""
        protocol.room = self.room
        protocol.stall_s = self._liveness.stall_s
        for j in protocol.neighbours:
            self._routes[j] = make_outgoing_route(self._peers[j].endpoint, self._folder, self._name)
            endpoint = self._routes[j].endpoint
            self._plan_streams(protocol, j)
            if (name := find_host_name(endpoint)) is not None:
                sockets.check_port(endpoint)
                self.lookups[j] = HostLookup(name, int(endpoint.rpartition(":")[2]))
                self.lookups[j].refresh(time.monotonic())
            for for_heartbeats in (False, True):
                dealer = sockets.make_socket(self.context, zmq.DEALER, self._liveness)
                if not for_heartbeats:
                    sockets.allow_slow_link(dealer, self._max_streams[j])
                dealer.reconnect_ivl, dealer.reconnect_ivl_max = RECONNECT_MS
                dealer.linger = linger_ms
                if self.own is not None and self._folder is not None:
                    their_key = keys.public(self._folder, self._peers[j].name)
                    keys.as_client(dealer, self.own, their_key)
                self._dealers[j, for_heartbeats] = dealer
                events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
                events |= zmq.EVENT_CONNECTED if len(self._routes[j].streams) > 1 else 0
                if for_heartbeats:
                    events = sockets.FAILED | zmq.EVENT_DISCONNECTED
                self.limiter.watch(dealer, events, (j, for_heartbeats), endpoint if name else "")
                self._connect(j, for_heartbeats)
        self.listen(protocol, bind, 0, protocol.takes_whole)

    def _plan_streams(self, protocol: PeerProtocol, j: int) -> None:
        route = self._routes[j]
        self._first_stream[j] = sum(self._max_streams.values())
        self._stream_counts[j] = self._max_streams[j] = len(route.streams)
        if route.may_add_streams:
            self._max_streams[j] = choose_stream_count(self.cores, len(protocol.neighbours))
            if protocol.takes_whole:  # on a long link, the streams share each message's pieces
                protocol.whole_to.add(j)

    def post(self, j: int, for_heartbeats: bool, frames: list[Buffer]) -> bool:
        """Send to neighbour ``j``; return False if its socket cannot take the message now."""
        if sent := not sockets.send(self._dealers[j, for_heartbeats], frames):
            self.protocol.bytes_out += sockets.size(frames)
        return sent

    def send_outbox(self) -> None:
        """Send the protocol's messages and replies."""
        protocol = self.protocol
        for j, lookup in self.lookups.items():
            if (address := lookup.address) and address != self._addresses.get(j):
                self._move_to(j, address)
        while protocol.outbox or (protocol.held and protocol.feed(time.monotonic())):
            posts, protocol.outbox = protocol.outbox, []
            for j, is_heartbeat, frames in posts:
                if not self.post(j, is_heartbeat, frames):
                    protocol.counts["unreachable"] += 1  # the channel retransmits it
        replies, protocol.replies = protocol.replies, []
        for reply in replies:  # not retransmitted: the sender's next message triggers another
            self.route(*reply)

    def room(self, j: int) -> int:
        """Return how many more messages the connection to neighbour ``j`` can take."""
        if self._max_streams[j] == 1:
            return WINDOW
        posted = any(
            to == j and not for_heartbeats for to, for_heartbeats, _ in self.protocol.outbox
        )
        return int(not posted and sockets.is_writable(self._dealers[j, False]))

    def wait(self, wake: Wakeup, seconds: float) -> None:
        """After ``send_outbox``, wait for a message, for ``wake``, or for room for a held one."""
        full = [self._dealers[neighbour.number, False] for neighbour in self.protocol.held]
        sockets.wait(self.router, wake, seconds, full)

    def reconnect(self, j: int, for_heartbeats: bool) -> None:
        """Replace the connection to neighbour ``j``, dropping its queued messages."""
        self._disconnect(j, for_heartbeats)
        self._connect(j, for_heartbeats)

    def follow_peers(self, endpoints: Sequence[str]) -> None:
        """Reconnect to each neighbour that has moved from one IP address and port to another."""
        for j in [j for j in self._routes if endpoints[j] != self._peers[j].endpoint]:
            for for_heartbeats in (False, True):
                self._disconnect(j, for_heartbeats)
            self._peers[j] = self._peers[j]._replace(endpoint=endpoints[j])
            self._routes[j] = TransportRoute(endpoints[j])
            for for_heartbeats in (False, True):
                self.limiter.set_endpoint(self._dealers[j, for_heartbeats], endpoints[j])
                self._connect(j, for_heartbeats)

    def _move_to(self, j: int, address: str) -> None:
        for for_heartbeats in (False, True):
            self._disconnect(j, for_heartbeats)
        self._addresses[j] = address
        for for_heartbeats in (False, True):
            self._connect(j, for_heartbeats)

    def _disconnect(self, j: int, for_heartbeats: bool) -> None:
        for stream in self._streams(j, for_heartbeats):
            with suppress(zmq.ZMQError):  # ZeroMQ may already have dropped the endpoint
                self._dealers[j, for_heartbeats].disconnect(stream)
        if not for_heartbeats:
            self._stream_counts[j] = len(self._routes[j].streams)

    def _connect(self, j: int, for_heartbeats: bool) -> None:
        self._open_streams(j, for_heartbeats, 0)
        if not for_heartbeats:
            self._broken.add(j)

    def _open_streams(self, j: int, for_heartbeats: bool, first: int) -> None:
        dealer = self._dealers[j, for_heartbeats]
        for index, stream in enumerate(self._streams(j, for_heartbeats)[first:], first):
            # With a core to spare, the heartbeats have a thread that carries no data.
            number = -1 if for_heartbeats else self._first_stream[j] + index
            self.threads.assign_outgoing(dealer, number)
            sockets.connect(dealer, stream)

    def _add_streams(self) -> None:
        """Add one stream to each fast link.

        The neighbour puts it on the thread with the fewest connections, and would miscount if
        several came at once.
        """
        for j, count in self._stream_counts.items():
            if count < self._max_streams[j] and self.protocol.neighbours[j].link.is_fast:
                self._stream_counts[j] += 1
                self._open_streams(j, False, count)

    def _streams(self, j: int, for_heartbeats: bool) -> list[str]:
        streams = self._routes[j].list_streams(1 if for_heartbeats else self._stream_counts[j])
        if j not in self.lookups:
            return streams
        ports = [stream.rpartition(":")[2] for stream in streams if j in self._addresses]
        return [f"tcp://{self._addresses[j]}:{port}" for port in ports]

    def check(self) -> None:
        """Raise Refused if a route to a neighbour has rejected this process."""
        for route in self._routes.values():
            route.check()

    def close(self, linger_ms: int | None = None) -> None:
        super().close(linger_ms)
        for route in self._routes.values():
            route.close()

    def probe(
        self, now_s: float, on_closed: Callable[[int], None] | None = None
    ) -> Iterator[tuple[int, int | None]]:
        """Yield (neighbour, None) for each new connection, and (neighbour, event) for a refusal.

        It calls ``on_closed`` with each neighbour whose connection for heartbeats has ended.
        """
        for j, lookup in self.lookups.items():
            if not lookup.is_settled or not self.protocol.has_heard(
                self.protocol.neighbours[j], now_s
            ):
                lookup.refresh(now_s)  # a machine that returns may have another address
        self._add_streams()
        for j in [j for j, when_s in self._retry_at_s.items() if now_s >= when_s]:
            del self._retry_at_s[j]
            for for_heartbeats in (False, True):
                self.reconnect(j, for_heartbeats)
        for (j, _), dealer in self._dealers.items():
            # Read even where nothing is expected: after ``disconnect``, ZeroMQ keeps the old
            # connection until its incoming queue has been read to the end.
            for _ in range(MAX_REPLIES):
                if (frames := sockets.receive(dealer)) is None:
                    break
                self.protocol.receive_refusal(j, frames)
        for (j, for_heartbeats), event, value in self.limiter.read_events():
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # ZeroMQ does not retry after this
                self._retry_at_s.setdefault(j, now_s + AUTH_RETRY_S)
            if for_heartbeats and event == zmq.EVENT_DISCONNECTED:
                if on_closed is not None:
                    on_closed(j)
            elif for_heartbeats:
                yield j, event
            elif event == zmq.EVENT_CONNECTED:
                sockets.limit_kernel_queue(value)
            elif event == zmq.EVENT_DISCONNECTED:
                self._broken.add(j)
            elif j in self._broken:  # otherwise it is an additional stream
                self._broken.remove(j)
                yield j, None
