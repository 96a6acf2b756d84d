"""How separate peers that all need each other agree on checkpoints, as a state machine.

Such peers, as those of an all-reduce, can only continue from states that fit together. So all stop
and save at the same rounds, and after any failure all restart from a checkpoint that each has.

Each peer repeats a ``Vote`` to its neighbours. Along a spanning tree, a vote sums up what all peers
on the sender's side hold, so every peer learns that of the whole run. A peer is in one of these
states:

    undecided   It waits for the summary. The root then chooses the start, and passes it down.
    decided     It starts once all neighbours have the same start. The root announces each round at
                which all save, when it has reached the previous one.
    restarting  A neighbour has a new process, or restarts. So this peer becomes a new process too,
                in the protocol's eyes, and that spreads to all.

A decision names the neighbours' processes that it holds for. A vote that names an earlier process
is ignored, since its sender is about to restart.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from offbeat.runtime.network.protocol.messages import EXACT_START, Holdings, Vote


def combine_holdings(parts: Iterable[Holdings]) -> Holdings:
    """Return what several groups of peers hold together."""
    parts = list(parts)
    known = [set(part.rounds) for part in parts if part.rounds is not None]
    return Holdings(
        rounds=sorted(set.intersection(*known)) if known else None,
        is_exact=all(part.is_exact for part in parts),
        has_blank=any(part.has_blank for part in parts),
        reached=max(part.reached for part in parts),
        passed=min(part.passed for part in parts),
    )


def choose_start(total: Holdings) -> int | None:
    """Return the round to start from, or EXACT_START; None if the peers have none in common."""
    if total.is_exact:
        return EXACT_START
    return 0 if total.rounds is None else max(total.rounds, default=None)


class Agreement:
    """One peer's part in the agreement.

    Args:
        neighbours: The indices of all its neighbours.
        parent: Its parent in the spanning tree; None for the root.
        children: Its children there.
        own: What it holds. The caller keeps that up to date.

    Attributes:
        start: The decision: a round, or EXACT_START; None while undecided.
        stops: The last one or two rounds at which all save.
        is_restarting: Whether the caller must restart the peer.
    """

    def __init__(
        self, neighbours: Sequence[int], parent: int | None, children: Sequence[int], own: Holdings
    ) -> None:
        self.own = own
        self.is_root = parent is None
        self.start: int | None = None
        self.stops: list[int] = []
        self.is_restarting = False
        self._neighbours = neighbours
        self._parent = parent
        self._branches = [*children, *([] if parent is None else [parent])]
        self._votes: dict[int, tuple[int, Vote]] = {}  # by neighbour: its process and its last
        self._current: dict[int, Vote] = {}  # those that count
        self._bound: dict[int, int] = {}  # each neighbour's process at the decision

    def receive(self, neighbour: int, process: int, vote: Vote) -> None:
        """Store a vote from a process of a neighbour, unless a later one has come."""
        known_process, known = self._votes.get(neighbour, (None, vote))
        if process != known_process or vote.number > known.number:
            self._votes[neighbour] = process, vote

    def update(self, processes: Mapping[int, int], own_processes: Mapping[int, int]) -> None:
        """Decide or restart, if the votes call for it.

        Args:
            processes: The process of each neighbour that is reachable.
            own_processes: This peer's process, as each neighbour should know it.
        """
        self._current = {}
        for j, process in processes.items():
            sender, vote = self._votes.get(j, (None, None))
            self.is_restarting |= self._bound.get(j, process) != process
            if vote is None or sender != process or vote.bound not in (0, own_processes[j]):
                continue
            if vote.is_restarting:
                self.is_restarting |= j in self._bound
            else:
                self._current[j] = vote
        above = None if self._parent is None else self._current.get(self._parent)
        if self.start is None and (total := self.find_total()) is not None:
            self._decide(total, above, processes)
        if self.start is not None and above is not None and above.start == self.start:
            self.stops = above.stops

    def _decide(self, total: Holdings, above: Vote | None, processes: Mapping[int, int]) -> None:
        if above is not None:
            self.start = above.start
        elif (start := choose_start(total)) is not None and not (start and total.has_blank):
            self.start = start
            self.stops = [1 + (total.reached if start == EXACT_START else start)]
        if self.start is not None:
            self._bound = dict(processes)

    def find_total(self, without: int | None = None) -> Holdings | None:
        """Return what all peers hold, or None while one is missing.

        Args:
            without: Leave out this neighbour and the peers behind it.
        """
        if any(j not in self._current for j in self._neighbours if j != without):
            return None
        sides = [self._current[j].side for j in self._branches if j != without]
        known = [side for side in sides if side is not None]
        return combine_holdings([self.own, *known]) if len(known) == len(sides) else None

    @property
    def is_unanimous(self) -> bool:
        """Whether this peer and all its neighbours have the same start."""
        agreed = [vote for vote in self._current.values() if vote.start == self.start]
        return self.start is not None and len(agreed) == len(self._neighbours)

    def list_donors(self) -> list[int]:
        """Return the neighbours that have checkpoints."""
        return [j for j, vote in self._current.items() if not vote.is_blank]

    def make_votes(self) -> dict[int, Vote]:
        """Return the vote for each neighbour, without its number."""
        vote = Vote(0, 0, self.start, self.stops, self.is_restarting, self.own.has_blank, None)
        return {
            j: replace(
                vote,
                bound=self._bound.get(j, 0),
                side=self.find_total(j) if j in self._branches else None,
            )
            for j in self._neighbours
        }
