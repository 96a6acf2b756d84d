"""How standalone peers agree on the checkpoint to start from, and on the rounds at which to save.

In an all-reduce every peer needs all the others, so they can continue only from checkpoints that
belong together. No driver coordinates them. Instead they all stop and save at the same rounds,
called *stops*, and after any failure they all restart from a checkpoint that each of them has.

This file is the protocol without I/O. Each peer repeatedly sends a ``Vote`` to its neighbours, so
a vote may be lost or overtaken.

1. **Summing up.** The peers form a spanning tree. A vote along an edge of the tree carries the
   combined ``Holdings`` of all peers on the sender's side of that edge. From its own holdings and
   those votes, every peer learns which checkpoints the whole run has.
2. **Deciding.** The root chooses the start, and each other peer adopts its parent's. If the peers
   have saved the rounds {8, 16}, {8, 16} and {0, 8}, the start is 8. If none has sent anything
   since its newest checkpoint, the start is ``EXACT_START``: each continues from its own. A peer
   begins to train once all its neighbours have the same start.
3. **Saving.** The root announces the next stop when it has reached the previous one, and the votes
   pass that down the tree.
4. **Restarting.** Every start of a peer has a new *process number*. A decision holds only for the
   processes that the neighbours had when it was made. If one of those is replaced or restarts,
   this peer restarts too, and so the restart spreads to all. They then begin again at step 1.

A *blank* peer has a new folder without checkpoints. Unless the run starts at round 0, the root does
not decide until every blank peer has copied a neighbour's checkpoint.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from offbeat.runtime.network.protocol.messages import EXACT_START, Holdings, Vote

NO_PROCESS = 0  # the ``receiver_process`` of a vote whose sender has not decided


def combine_holdings(groups: Iterable[Holdings]) -> Holdings:
    """Return the holdings of several groups of peers together."""
    groups = list(groups)
    saved_rounds = [set(group.rounds) for group in groups if group.rounds is not None]
    return Holdings(
        rounds=sorted(set.intersection(*saved_rounds)) if saved_rounds else None,
        is_exact=all(group.is_exact for group in groups),
        has_blank=any(group.has_blank for group in groups),
        newest_round=max(group.newest_round for group in groups),
        last_stop=min(group.last_stop for group in groups),
    )


def choose_start(total: Holdings) -> int | None:
    """Return the round to start from, or EXACT_START; None if the peers have none in common."""
    if total.is_exact:
        return EXACT_START
    if total.rounds is None:  # all peers are blank, so the run is new
        return 0
    return max(total.rounds, default=None)


class ReceivedVote(NamedTuple):
    """A neighbour's latest vote, and the number of the process that sent it."""

    process: int
    vote: Vote


class Agreement:
    """One peer's side of the protocol.

    Pass each arriving vote to ``receive``. From time to time, call ``update`` and send the result
    of ``make_votes``.

    Args:
        neighbours: The indices of all the peer's neighbours.
        parent: Its parent in the spanning tree; None for the root.
        children: Its children in that tree.
        own_holdings: Its checkpoints. The caller keeps this attribute up to date.

    Attributes:
        start: The decision: a round, or EXACT_START; None while undecided.
        stops: The last one or two rounds at which all peers save. At the root, the caller sets
            those after the first.
        is_restarting: Whether the caller must restart the peer.
    """

    def __init__(
        self,
        neighbours: Sequence[int],
        parent: int | None,
        children: Sequence[int],
        own_holdings: Holdings,
    ) -> None:
        self.own_holdings = own_holdings
        self.is_root = parent is None
        self.start: int | None = None
        self.stops: list[int] = []
        self.is_restarting = False
        self._neighbours = neighbours
        self._parent = parent
        self._tree_neighbours = list(children) if parent is None else [*children, parent]
        # All three are by neighbour.
        self._received: dict[int, ReceivedVote] = {}
        self._valid_votes: dict[int, Vote] = {}  # as of the last ``update``
        self._processes_at_decision: dict[int, int] = {}

    def receive(self, neighbour: int, process: int, vote: Vote) -> None:
        """Store a neighbour's vote, unless a later one of the same process has already arrived."""
        previous = self._received.get(neighbour)
        if previous is None or process != previous.process or vote.number > previous.vote.number:
            self._received[neighbour] = ReceivedVote(process, vote)

    def update(self, processes: Mapping[int, int], own_processes: Mapping[int, int]) -> None:
        """Decide, adopt new stops or begin to restart, as the received votes require.

        Args:
            processes: The process number of each neighbour that is reachable.
            own_processes: This peer's process number, as each neighbour should know it.
        """
        self._review_votes(processes, own_processes)
        parent_vote = None if self._parent is None else self._valid_votes.get(self._parent)
        if self.start is None and (total := self.sum_holdings()) is not None:
            if parent_vote is None:
                self._decide_as_root(total)
            else:
                self.start = parent_vote.start
            if self.start is not None:
                self._processes_at_decision = dict(processes)
        if self.start is not None and parent_vote is not None and parent_vote.start == self.start:
            self.stops = parent_vote.stops

    def _review_votes(self, processes: Mapping[int, int], own_processes: Mapping[int, int]) -> None:
        """Select the votes that count, and notice if a neighbour has restarted or is about to."""
        self._valid_votes = {}
        for neighbour, process in processes.items():
            is_part_of_decision = neighbour in self._processes_at_decision
            if is_part_of_decision and process != self._processes_at_decision[neighbour]:
                self.is_restarting = True
            received = self._received.get(neighbour)
            if received is None or received.process != process:
                continue
            vote = received.vote
            if vote.receiver_process not in (NO_PROCESS, own_processes[neighbour]):
                continue  # it decided with an earlier process of this peer, so it will restart
            if not vote.is_restarting:
                self._valid_votes[neighbour] = vote
            elif is_part_of_decision:
                self.is_restarting = True

    def _decide_as_root(self, total: Holdings) -> None:
        """Choose the start and the first stop, if all peers can start from it."""
        start = choose_start(total)
        if start is None:
            return
        if total.has_blank and start != 0:  # a blank peer must first copy that checkpoint
            return
        self.start = start
        first_round = total.newest_round if start == EXACT_START else start
        self.stops = [first_round + 1]

    def sum_holdings(self, without: int | None = None) -> Holdings | None:
        """Return the combined holdings of all peers, or None while some peer's are unknown.

        Args:
            without: Leave out this neighbour, and the peers behind it in the tree.
        """
        groups = [self.own_holdings]
        for neighbour in self._neighbours:
            if neighbour != without and neighbour not in self._valid_votes:
                return None
        for neighbour in self._tree_neighbours:
            if neighbour == without:
                continue
            holdings = self._valid_votes[neighbour].side_holdings
            if holdings is None:
                return None
            groups.append(holdings)
        return combine_holdings(groups)

    @property
    def is_unanimous(self) -> bool:
        """Whether this peer has decided, and all its neighbours have the same start."""
        agreeing = [vote for vote in self._valid_votes.values() if vote.start == self.start]
        return self.start is not None and len(agreeing) == len(self._neighbours)

    def list_donors(self) -> list[int]:
        """Return the neighbours from which a blank peer can copy a checkpoint."""
        return [neighbour for neighbour, vote in self._valid_votes.items() if not vote.is_blank]

    def make_votes(self) -> dict[int, Vote]:
        """Return the vote for each neighbour. The caller numbers those that it sends."""
        votes = {}
        for neighbour in self._neighbours:
            is_in_tree = neighbour in self._tree_neighbours
            votes[neighbour] = Vote(
                number=0,
                receiver_process=self._processes_at_decision.get(neighbour, NO_PROCESS),
                start=self.start,
                stops=self.stops,
                is_restarting=self.is_restarting,
                is_blank=self.own_holdings.has_blank,
                side_holdings=self.sum_holdings(without=neighbour) if is_in_tree else None,
            )
        return votes
