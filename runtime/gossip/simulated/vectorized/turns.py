"""The plan of the vectorised exchanges: which operations of many nodes can run together.

In one pairwise exchange, node i *steps* and offers its values to node j, which *answers* with its
own. Each then *moves* by w (theirs - mine). Operations of one kind that do not depend on each
other form a *turn*, which is computed by one set of NumPy calls. Turns repeat in *waves* of four:

    turn % 4   pairwise exchanges                     push-sum
    0          step: gradient, tell, offers, ask      step, and send shares
    1          answer any number of offers            receive one share
    2, 3       move, at most once per node            receive one share

An operation gets the earliest turn of its kind after its node's previous operation, and after the
values that it reads were sent. So each node performs the operations of a live node in the same
order, and its numbers are bitwise identical.

Sent values are stored in *rows* of one array. Each end of a link alternates between two rows, so
that its previous message is still there while it sends the next. Link l has the rows:

                  even exchanges   odd exchanges
    first end     4 l              4 l + 1
    second end    4 l + 2          4 l + 3
"""

from collections import defaultdict
from dataclasses import dataclass, field

from offbeat.runtime.gossip.node.asynchronous import AsynchronousNode

TURNS_PER_WAVE = 4
STEP_TURN = 0
ANSWER_TURN = 1
FIRST_MOVE_TURN = 2

ROWS_PER_END = 2
ROWS_PER_LINK = 4
PREVIOUS = 1  # ``row ^ PREVIOUS`` is the same end's row in the other column of the table above
OTHER_END = 2  # ``row ^ OTHER_END`` is the other end's row in the same column


def next_step_turn(turn: int) -> int:
    """Return the first step turn after ``turn``."""
    return turn + TURNS_PER_WAVE - turn % TURNS_PER_WAVE


def first_answer_turn(turn: int) -> int:
    """Return the first answer turn at or after ``turn``. A node may answer many offers in one."""
    return turn + (ANSWER_TURN - turn) % TURNS_PER_WAVE


def next_move_turn(turn: int, other_turn: int) -> int:
    """Return the first move turn after both ``turn`` and ``other_turn``."""
    earliest = (turn if turn > other_turn else other_turn) + 1
    position = earliest % TURNS_PER_WAVE
    return earliest if position >= FIRST_MOVE_TURN else earliest - position + FIRST_MOVE_TURN


def next_receive_turn(turn: int) -> int:
    """Return the first turn after ``turn`` that is not a step turn, for pushed shares."""
    return turn + 2 if (turn + 1) % TURNS_PER_WAVE == STEP_TURN else turn + 1


class LinkEnd:
    """Node i's end of its link to j. It stands in for the live node's ``Exchange``.

    Attributes:
        number, phase, weight: Those of the current exchange.
        row: Holds what this end sends in that exchange.
        other: Node j's end.
    """

    __slots__ = ("i", "j", "number", "other", "phase", "row", "weight")
    other: "LinkEnd"

    def __init__(self, node: AsynchronousNode, j: int, first_row: int) -> None:
        exchange = node.exchanges[j]
        self.i = node.i
        self.j = j
        self.row = first_row + exchange.number % ROWS_PER_END
        self.number = exchange.number
        self.phase = exchange.phase
        self.weight = exchange.weight


@dataclass(slots=True)
class Steps:
    """The nodes that step in one turn, and the offers or shares that they then send."""

    # One entry per node
    nodes: list[int] = field(default_factory=list)
    job_numbers: list[int] = field(default_factory=list)
    own_shares: list[float] = field(default_factory=list)  # for push-sum
    # One entry per message
    senders: list[int] = field(default_factory=list)  # positions in ``nodes``
    rows: list[int] = field(default_factory=list)
    shares: list[float] = field(default_factory=list)  # for push-sum


class Plan:
    """Operations that are waiting to be computed, by turn.

    Attributes:
        steps: The steps.
        answers: The rows to which nodes write their answers.
        moves: The rows of the ends that move.
        move_weights: The weight w of each of those moves.
        receipts: For push-sum, the senders' rows that are received.
        node_turns: The turn of each node's last operation.
        row_turns: The turn in which each row is written.
    """

    def __init__(self, nodes: int, rows: int) -> None:
        self.steps: defaultdict[int, Steps] = defaultdict(Steps)
        self.answers: defaultdict[int, list[int]] = defaultdict(list)
        self.moves: defaultdict[int, list[int]] = defaultdict(list)
        self.move_weights: defaultdict[int, list[float]] = defaultdict(list)
        self.receipts: defaultdict[int, list[int]] = defaultdict(list)
        self.node_turns = [-1] * nodes
        self.row_turns = [-1] * rows

    def list_turns(self) -> list[int]:
        """Return the turns that have operations, in order."""
        return sorted([*self.steps, *self.answers, *self.moves, *self.receipts])
