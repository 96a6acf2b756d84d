"""Membership without a leader: the nodes agree on which of them take part in the rounds.

The transport's heartbeats say which links are up. Each node tells its neighbours its links, and the
best *clique* that it can find: nodes that all reach each other. It *votes* for the best clique that
anybody has found and that includes it. So all members of the overall best one vote alike.

Once all members have cast the same vote with the same number, that is a *view*. A node that votes
again has left its view, and the position in its vote stays true until the next one begins.
"""

from collections.abc import Callable, Mapping

import msgspec
from msgspec.structs import replace

# The progress of a state that was saved before a second round had counted the work of the first.
BEGUN = 1


class Position(msgspec.Struct, frozen=True, array_like=True):
    """A place in the history of a run."""

    run: str  # is drawn when training starts from the beginning
    digest: bytes  # of the initial state and all rounds since
    progress: int = 0  # the work in all rounds but the last, which other nodes may yet repeat
    rounds: int = 0


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """A node's model and pending update at its vote, from which a view chooses its source."""

    position: Position
    has_model: bool
    last_view: int  # 0 if this process has been in none
    pending: int | None  # the identifier of its update that is in no finished round
    last_updates: tuple[int, ...]  # the updates in its last result, if it can send that result
    spare: Position | None = None  # of a sound model that it has given up, and not yet replaced
    is_checkpoint: bool = False  # whether its script has loaded its model, and no view has had it

    @property
    def model_position(self) -> Position | None:
        """The position of the node's model, or else of its spare."""
        return self.position if self.has_model else self.spare


class Vote(msgspec.Struct, frozen=True, array_like=True):
    """A node's choice of the next view."""

    number: int
    members: tuple[int, ...]
    standing: Standing


class Presence(msgspec.Struct, frozen=True, array_like=True):
    """A node's links and vote, which it sends to all neighbours whenever they change."""

    links: frozenset[int] = frozenset()
    clique: tuple[int, ...] = ()
    last_view: int = 0
    vote: Vote | None = None


class Views:
    """Casts the votes of node ``me`` among ``n``, and detects when they form a view.

    Attributes:
        own: This node's presence.
        others: The latest presence of each neighbour.
        waits_for_all: Whether a run that no reachable node has begun needs all n nodes.
    """

    def __init__(self, me: int, n: int, min_members: int) -> None:
        self._me = me
        self._n = n
        self._min_members = min_members
        self._is_vote_void = False
        self.own = Presence()
        self.others: dict[int, Presence] = {}
        self.waits_for_all = False

    def add_link(self, node: int) -> None:
        """Note that the link to ``node`` is up."""
        self.own = replace(self.own, links=self.own.links | {node})

    def remove_link(self, node: int) -> None:
        """Record a lost link. Messages may be lost too, so a view with ``node`` ends."""
        self.own = replace(self.own, links=self.own.links - {node})
        self.others.pop(node, None)
        if self.own.vote is not None and node in self.own.vote.members:
            self._is_vote_void = True

    def void_vote(self) -> None:
        """End the view, so that the next begins with new standings."""
        self._is_vote_void = True

    def count_needed(self) -> int:
        """Return how many members the next view needs."""
        has_begun = any(presence.last_view for presence in (self.own, *self.others.values()))
        return self._n if self.waits_for_all and not has_begun else self._min_members

    def update_vote(self, get_standing: Callable[[], Standing]) -> bool:
        """Vote again if that is necessary, and return whether it was."""
        known = {self._me: self.own, **self.others}
        self.own = known[self._me] = replace(self.own, clique=self._find_clique(known))
        needed = self.count_needed()

        def rank_clique(clique: tuple[int, ...]) -> tuple[object, ...]:
            # A newcomer with only some of its links must not displace a member.
            seniority = sorted((known[node].last_view for node in clique), reverse=True)
            return len(clique) >= needed, seniority, [-node for node in clique]

        cliques = {presence.clique for presence in known.values() if self._me in presence.clique}
        reachable = (clique for clique in cliques if known.keys() >= set(clique))
        members = max(reachable, key=rank_clique)
        if len(members) < needed:
            members = ()
        old = self.own.vote
        number = 1 if old is None else old.number + (self._is_vote_void or old.members != members)
        votes = [known[node].vote for node in members]
        number = max([number, *(vote.number for vote in votes if vote and vote.members == members)])
        self._is_vote_void = False
        if old is not None and number == old.number:
            return False
        self.own = replace(self.own, vote=Vote(number, members, get_standing()))
        return True

    def _find_clique(self, known: Mapping[int, Presence]) -> tuple[int, ...]:
        """Return a clique with this node, preferring the latest view's members if they suffice."""
        by_links = sorted(self.others, key=lambda node: (-len(known[node].links), node))
        by_view = sorted(by_links, key=lambda node: -known[node].last_view)
        for order in by_view, by_links:
            clique = [self._me]
            for node in order:
                if all(peer in known[node].links and node in known[peer].links for peer in clique):
                    clique.append(node)
            if len(clique) >= self._min_members:
                break
        return tuple(sorted(clique))

    def try_to_begin(self) -> dict[int, Standing] | None:
        """Begin the view if all its members have now voted for it, and return their standings."""
        own = self.own.vote
        if own is None or not own.members or own.number == self.own.last_view:
            return None
        standings = {}
        for node in own.members:
            vote = own if node == self._me else self.others[node].vote
            if vote is None or (vote.number, vote.members) != (own.number, own.members):
                return None
            standings[node] = vote.standing
        self.own = replace(self.own, last_view=own.number)
        return standings


def choose_source(standings: Mapping[int, Standing]) -> int | None:
    """Return the member whose model a view continues: the one that has trained the most.

    Untrained models do not count once any member knows that the run has trained. Nor does a
    script's checkpoint of one run, if a member is known to have trained another.

    A saved state that has only ``BEGUN`` does not displace members that are still in their first
    rounds, although their own progress is zero. After rounds, the same number is counted work.
    """
    trained = [standing for standing in standings.values() if standing.position.progress]
    known_runs = {standing.position.run for standing in trained if not standing.is_checkpoint}
    has_only_begun = all(
        standing.position.progress == BEGUN and not standing.position.rounds for standing in trained
    )
    ranks = {}
    for node, standing in standings.items():
        model = standing.model_position
        if model is None:
            continue
        progress = model.progress
        if trained and has_only_begun and standing.last_view:
            progress = BEGUN
        if trained and not (progress or model.rounds):
            continue
        if not (standing.is_checkpoint and known_runs and model.run not in known_runs):
            seniority = model.rounds, standing.last_view, len(standing.last_updates)
            ranks[node] = progress, standing.has_model, *seniority
    return max(ranks, key=ranks.__getitem__, default=None)
