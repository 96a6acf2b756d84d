"""The server's membership table and job table.

They have no socket and no clock. Together they ensure that at most one result of a job counts.

A node is a worker's name, and a member is the process that has that name now. A process identifies
itself by a random nonce. Each time that one is admitted, it gets the node's next incarnation
number, by which messages from before that are recognised. Its slot is its index as a worker.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable

from offbeat.core.errors import OldIncarnation, StaleJob, UnknownJob, WrongNode
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol.channel import WINDOW
from offbeat.runtime.network.protocol.neighbour import Neighbour
from offbeat.runtime.network.protocol.slot import Member

MAX_OFFENCES = 10  # invalid messages before a node is disconnected
# A connection is closed when the penalties of consecutive rejected messages reach MAX_INVALID. A
# stale message costs 1, since an honest node can have many in flight. An invalid one costs GRAVE.
MAX_INVALID = 2 * WINDOW
GRAVE = MAX_INVALID // MAX_OFFENCES
MAX_STRIKES = 3  # consecutive non-finite results before a worker is banned
BUILD_S = 60.0  # silence allowed while a task is built, since imports block other threads
MAX_NONCES = 32  # remembered processes per node

# After FREE_RESTARTS within RESTARTS_S, a node waits twice as long each time, and is then banned.
RESTARTS_S = 120.0
FREE_RESTARTS = 3
MAX_WAIT_S = 32.0
MAX_RESTARTS = 9


class RetryLater(Exception):
    """A node is not admitted.

    Args:
        why: The reason, which is sent to the node.
        retry_s: When it may try again; None for never.
        replaced: Whether another process of the node has taken its place.
    """

    def __init__(self, why: str, retry_s: float | None, replaced: bool = False) -> None:
        super().__init__(why)
        self.why = why
        self.retry_s = retry_s
        self.replaced = replaced


class MembershipTable:
    """Tracks each member's slot, incarnation and last message.

    Args:
        slots: The number of workers. A joining process takes its previous slot if that is free.
        liveness: The timeouts.
    """

    def __init__(self, slots: int, liveness: Liveness) -> None:
        self.liveness = liveness
        self.slots = slots
        self.members: dict[str, Member] = {}
        self.quarantined: dict[str, str] = {}  # banned node -> reason
        # The history of each node, which outlasts its membership.
        self._incarnations: dict[str, int] = {}  # its latest incarnation
        self._nonces: dict[str, deque[int]] = {}  # the nonces of its processes, oldest first
        self._slots: dict[str, int] = {}  # its latest slot
        self._joins: dict[str, deque[float]] = {}  # when its recent processes joined
        self._checked_s = math.inf  # when ``silent`` was last called

    def hello(self, node: str, nonce: int, now_s: float) -> Member:
        """Admit the process ``nonce`` of ``node``, and return its membership.

        A member is not replaced while it is alive. A second process with its name has to wait,
        even if it is a restart that came before the first was declared dead.

        Raises:
            RetryLater: The node is banned or restarts too often, or no slot is free.
        """
        if why := self.quarantined.get(node):
            raise RetryLater(why, None)
        member = self.members.get(node)
        replaced_nonces = list(self._nonces.get(node, ()))[:-1]  # all but the latest process's
        if nonce in replaced_nonces:  # a late message, or a revived process
            raise RetryLater(f"another process joined as {node}", None, replaced=True)
        if member is not None:
            if member.nonce != nonce:
                raise RetryLater(
                    f"another process is connected as {node}", self.liveness.heartbeat_s
                )
            member.heard_s = now_s
            member.excused = False
            return member  # it did not receive the welcome
        if len(self.members) >= self.slots:
            raise RetryLater(f"all {self.slots} slots are taken", self.liveness.down_after_s)
        nonces = self._nonces.setdefault(node, deque(maxlen=MAX_NONCES))
        self._joins.setdefault(node, deque(maxlen=MAX_RESTARTS))
        if nonce not in nonces:
            self._throttle(node, now_s)
        incarnation = self._incarnations[node] = self._incarnations.get(node, 0) + 1
        slot = self._slots[node] = self._choose_slot(node)
        member = self.members[node] = Member(node, slot, nonce, incarnation, now_s)
        return member

    def heard(self, member: Member, now_s: float) -> None:
        """Record a message from ``member``. The first one proves that its hello was not stale."""
        member.heard_s = now_s
        member.excused = False
        if not member.spoke:
            member.spoke = True
            nonces = self._nonces[member.node]
            if member.nonce not in nonces:
                nonces.append(member.nonce)
                self._joins[member.node].append(now_s)

    def _throttle(self, node: str, now_s: float) -> None:
        """Delay a node whose processes keep dying, and eventually ban it."""
        joins = self._joins[node]
        while joins and joins[0] < now_s - RESTARTS_S:
            joins.popleft()
        if len(joins) >= MAX_RESTARTS:
            self.quarantined[node] = (
                f"{node} is banned: it restarted {MAX_RESTARTS} times in {RESTARTS_S:.0f} s"
            )
            raise RetryLater(self.quarantined[node], None)
        if (excess := len(joins) - FREE_RESTARTS) > 0:
            wait_s = joins[-1] + min(2.0 ** (excess - 1), MAX_WAIT_S) - now_s
            if wait_s > 0:
                raise RetryLater(f"{node} restarts too often", wait_s)

    def _choose_slot(self, node: str) -> int:
        taken = {member.slot for member in self.members.values()}
        last = self._slots.get(node)
        if last is not None and last not in taken:
            return last
        # Prefer a slot that no former member will want back.
        free = [slot for slot in range(self.slots) if slot not in taken]
        used_before = set(self._slots.values())
        return min(free, key=lambda slot: (slot in used_before, slot))

    def find(self, node: str, incarnation: int) -> Member:
        """Return the member with this name and incarnation.

        Raises:
            OldIncarnation: There is none.
        """
        member = self.members.get(node)
        if member is None or member.incarnation != incarnation:
            raise OldIncarnation(f"{node} is not a member with incarnation {incarnation}")
        return member

    def replaced(self, node: str, incarnation: int) -> bool:
        """Return whether a later process of ``node`` has joined."""
        member = self.members.get(node)
        return member is not None and member.spoke and member.incarnation > incarnation

    def suspects(self, member: Member, now_s: float) -> bool:
        """Return whether ``member`` has been silent for too long to be given work."""
        return now_s - member.heard_s > self.liveness.suspect_after_s

    def drop(self, member: Member) -> None:
        """Remove ``member``. Its messages do not count until it joins again."""
        if self.members.get(member.node) is member:
            del self.members[member.node]

    def silent(self, now_s: float) -> list[Member]:
        """Return the members that have been silent long enough to be declared dead."""
        discount_stall(self.members.values(), self._checked_s, now_s, self.liveness)
        self._checked_s = now_s
        down_s = self.liveness.down_after_s
        building_s = max(down_s, BUILD_S)
        return [
            member
            for member in self.members.values()
            if now_s - member.heard_s
            > (building_s if member.spoke and not member.ready else down_s)
        ]


def discount_stall(
    others: Iterable[Member | Neighbour], checked_s: float, now_s: float, liveness: Liveness
) -> None:
    """Do not count the time since ``checked_s`` as silence if this process was itself stalled.

    A long evaluation or a stop can cause that. Each other side is excused only once until it is
    heard from again, so a dead one is detected even if this process stalls repeatedly.
    """
    stalled_s = now_s - checked_s
    if stalled_s > 2 * liveness.heartbeat_s:
        for other in others:
            if not other.excused:
                other.heard_s = max(other.heard_s, min(now_s, other.heard_s + stalled_s))
                other.excused = True


class JobTable[T]:
    """The outstanding jobs. A result counts once, and only from the member that has the job.

    A job gets a new number each time it is assigned. At all times, assigned = accepted + taken
    back + outstanding.
    """

    def __init__(self) -> None:
        self.outstanding: dict[int, tuple[T, Member]] = {}  # number -> job and its owner
        self._numbers: dict[T, int] = {}
        self.counts: Counter[str] = Counter()
        self.assigned = 0

    def assign(self, job: T, member: Member) -> int:
        """Give ``job`` to ``member`` alone, and return its new number."""
        self.cancel(job)
        self.assigned += 1
        self.outstanding[self.assigned] = job, member
        self._numbers[job] = self.assigned
        member.jobs.add(self.assigned)
        return self.assigned

    def accept(self, member: Member, number: int) -> T:
        """Mark job ``number`` as done by ``member``, and return it.

        Raises:
            UnknownJob: That number was never assigned.
            StaleJob: The job is already done or was taken back.
            WrongNode: Another member has it.
        """
        result = f"{member.node} sent a result for job {number}"
        if not 0 < number <= self.assigned:
            raise UnknownJob(f"{result}, which was never assigned")
        if number not in self.outstanding:
            raise StaleJob(f"{result}, which is done or was taken back")
        job, owner = self.outstanding[number]
        if owner is not member:
            raise WrongNode(f"{result}, which {owner.node} has")
        self._remove(job, "accepted")
        return job

    def cancel(self, job: T) -> tuple[int, Member] | None:
        """Take ``job`` back, and return its number and owner; None if it is not outstanding."""
        return self._remove(job, "taken back") if job in self._numbers else None

    def release(self, member: Member) -> list[T]:
        """Take back and return all jobs of ``member``."""
        jobs = [self.outstanding[number][0] for number in sorted(member.jobs)]
        for job in jobs:
            self.cancel(job)
        return jobs

    def _remove(self, job: T, why: str) -> tuple[int, Member]:
        number = self._numbers.pop(job)
        _, member = self.outstanding.pop(number)
        member.jobs.discard(number)
        self.counts[why] += 1
        return number, member
