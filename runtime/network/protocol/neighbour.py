"""What a gossip peer knows about one neighbour. ``peer.py`` describes the protocol."""

import math

from offbeat.runtime.network.protocol.channel import ReliableChannel
from offbeat.runtime.network.protocol.messages import Stage
from offbeat.runtime.network.protocol.wire import Assembly, Frames, Received

# A session number is (incarnation * MAX_NONCE + the process's nonce) * MAX_RESETS + resets.
MAX_NONCE = 2**20
MAX_RESETS = 2**16
NO_SESSION = 0


def make_first_session(incarnation: int, nonce: int) -> int:
    """Return a process's session on a link that has not been reset."""
    return (incarnation * MAX_NONCE + nonce) * MAX_RESETS


def get_process(session: int) -> int:
    """Return the identifier that all sessions of one process share."""
    return session // MAX_RESETS


def get_incarnation(session: int) -> int:
    """Return the incarnation that a session belongs to."""
    return get_process(session) // MAX_NONCE


class Neighbour:
    """A neighbouring peer, and this peer's link to it."""

    def __init__(self, number: int, name: str, assembly: Assembly) -> None:
        self.number = number
        self.name = name
        self.address = b""  # that its messages come from
        self.offences = 0  # invalid messages

        # The link
        self.up = False  # whether the node exchanges messages with it
        self.link: ReliableChannel[Frames, Received] = ReliableChannel(resend_s=1.0)
        self.assembly = assembly
        self.next_heartbeat_s = -math.inf  # when this peer sends it the next one
        self.next_config_s = -math.inf  # when this peer may send it its settings again
        self.fault = ""  # why this peer has last taken the link down
        self.faults = 0  # the recent ones
        self.ignored_until_s = -math.inf  # after a fault
        self.needs_probe = False  # whether its data has stalled, and the link has not been up since

        # Sessions
        self.own_session = NO_SESSION  # of this peer's end of the link
        self.session = NO_SESSION  # of the neighbour's end
        self.previous_session = NO_SESSION  # the last one of the neighbour's previous process
        self.starting_session = NO_SESSION  # its session when both started, until it goes down
        self.rival_session = NO_SESSION  # of another process that uses its name
        self.rival_since_s = 0.0

        # When it was last heard from
        self.heard_s = -math.inf
        self.excused = False  # whether a stall of this peer has been discounted since then
        self.last_heartbeat = 0  # its number

        # What its heartbeats report
        self.stage = Stage.WAITING
        self.round = 0
        self.hears_me = False  # whether it hears this peer, in the current session
        self.relies_on_me = False  # whether it started with this peer, and still includes it
        self.lacks_model = False  # whether it is still joining

    @property
    def is_active(self) -> bool:
        """Whether its node has started, and still responds to messages."""
        return self.stage in (Stage.RUNNING, Stage.DONE)

    @property
    def is_relied_on(self) -> bool:
        """Whether this peer started with the neighbour's current process, and still includes it."""
        if self.starting_session == NO_SESSION:
            return False
        return get_process(self.starting_session) == get_process(self.session)
