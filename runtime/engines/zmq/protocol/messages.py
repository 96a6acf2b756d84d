"""What a server and its workers say to each other, and what peers do."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Literal

from msgspec import Meta, Struct
from numpy.typing import NDArray

from offbeat.runtime.compute.jobs import select_model_part
from offbeat.runtime.compute.moments import replace_with_stamps
from offbeat.runtime.engines.zmq.protocol.wire import (
    MOST_ARRAYS,
    MOST_STREAMS,
    PIECE_BYTES,
    ArraySpec,
    Counter,
    Kind,
    Name,
)
from offbeat.runtime.engines.zmq.protocol.wire import Counter as Natural
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import SENT
from offbeat.workers.work.contract import Kept, OwnLoop, Work

MOST_TEXT = 2**17
KEPT = "kept."  # before the names of what a worker keeps between jobs,
NOTE = "note."  # and of what it is told with one

GATHERING, SAVED, RUNNING, DONE, LEFT = range(5)  # how far a peer is
LEAST_ENTRIES = 4  # of an item that is no vector of the model
Text = Annotated[str, Meta(max_length=MOST_TEXT)]
Seconds = Annotated[float, Meta(ge=0, lt=1e9)]
Streams = Annotated[int, Meta(ge=1, le=MOST_STREAMS)]


# Every release must be able to read the hello and the refusal of every other, so that both sides
# can report their versions. Fields may only be appended, with defaults.
class Hello(Struct, array_like=True, frozen=True, gc=False):
    """A worker asks to join; ``nonce`` is of its process, ``where`` that is."""

    nonce: Counter
    package: Name
    where: Name
    streams: Streams = 1
    """Connections that its messages go over, in turn."""


class Welcome(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """It may: as which incarnation, in whose place, and what to compute."""

    nonce: Counter
    incarnation: Counter
    slot: Counter
    suspect_after_s: float
    experiment: Text
    manifest: Text


class Refusal(Struct, array_like=True, frozen=True, gc=False):
    """It may not, at least not now."""

    nonce: Counter
    why: Text
    retry_s: float
    """When to ask again; negative: never."""
    replaced: bool = False
    """Another process has taken its place."""


class Again(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The server does not know who speaks: it is to say hello."""

    server: Counter = 0
    """The incarnation that was spoken to; 0: of another run."""


class Ready(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The task is built; ``manifest`` is what it found, ``shapes`` how a loop's model is made."""

    manifest: Text
    shapes: Text = ""
    forgets: bool = False
    """It does not keep a job's model for the next."""


class Pulse(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Still there; carries an acknowledgement."""


class JobMessage(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Compute a job; without an array x, at the model of the order before."""

    job: Counter
    shard: Counter
    draw: Counter
    steps: Counter
    step: Counter


class Cancel(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A job is not wanted any more."""

    job: Counter


class ResultMessage(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """What came of a job."""

    job: Counter
    loss: float | None
    """None: a loop that did not say."""
    spent_s: Seconds


class Failure(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The task's own code raised."""

    job: Counter
    why: Text


class Leave(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A worker goes; what it has not answered it hands back."""

    why: Text


class Over(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The run is at its end, or the server stops."""

    why: Text
    done: bool


class Attachment(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Training loops only, optional: part of a file that goes with the next ready or result."""

    name: Literal["frozen", "constants", "buffers"]


class Notice(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """To training loops that attached ``frozen``: a problem to show to the user."""

    text: Text
    diverged: bool
    """Whether the run has ended because of it."""


class Ask(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """How is the run?"""


class Status(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """It is so; JSON."""

    text: Text


GREETING = {
    "hello": Kind(Hello, stranger=True),
    "welcome": Kind(Welcome, stranger=True),
    "refusal": Kind(Refusal, stranger=True),
    "again": Kind(Again, stranger=True),
    "ask": Kind(Ask, stranger=True),
    "status": Kind(Status, stranger=True),
    "over": Kind(Over, stranger=True),
}

LOOP_KINDS = {
    "attachment": Kind(Attachment, {"part": ArraySpec("|u1", (PIECE_BYTES,), loose=True)}),
    "notice": Kind(Notice),
}


def of_work(task: Task, x: NDArray, work: Work, moments_stay: bool = False) -> dict[str, Kind]:
    """All that is spoken in a run with models like ``x [d]`` and workers that do ``work``."""
    kept = (
        replace_with_stamps(work, work.init_state(1, x)) if moments_stay else work.init_state(1, x)
    )
    common = kinds(
        select_model_part(work, task, x),
        kept,
        work.server_input_shapes(x.size),
        work.update_size(x.size),
    )
    return common | LOOP_KINDS if isinstance(work, OwnLoop) else common


def kinds(
    x: NDArray, kept: Kept, heard: Mapping[str, tuple[int, ...]] | None = None, size: int = 0
) -> dict[str, Kind]:
    """The same, where workers keep rows like ``kept``, hear arrays of the shapes ``heard``, and
    answer with ``size`` numbers (0: d).
    """
    rows = {
        KEPT + name: ArraySpec(row.dtype.str, (1, *row.shape[1:])) for name, row in kept.items()
    }
    maybe = {name: replace(spec, optional=True) for name, spec in rows.items()}
    rows.pop(KEPT + SENT, None)  # the server knows it from the payload
    model, update = (ArraySpec(x.dtype.str, (entries,)) for entries in (x.size, size or x.size))
    for name, shape in (heard or {}).items():
        maybe[NOTE + name] = ArraySpec(x.dtype.str, shape, optional=True)
    return GREETING | {
        "ready": Kind(Ready),
        "pulse": Kind(Pulse),
        "work": Kind(JobMessage, {"x": replace(model, optional=True), **maybe}),
        "cancel": Kind(Cancel),
        "result": Kind(ResultMessage, {"payload": update, **rows}),
        "failure": Kind(Failure),
        "leave": Kind(Leave),
    }


def manifest(kinds: Mapping[str, Kind]) -> str:
    """The arrays of every kind, as text that two sides can compare."""
    return "; ".join(
        f"{kind}.{name} {spec.dtype}{list(spec.shape)}"
        for kind, spoken in kinds.items()
        if kind not in LOOP_KINDS  # optional, and the same for every model
        for name, spec in spoken.arrays.items()
    )


# -- Between peers ---------------------------------------------------------------------------------


class Beat(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A peer is alive."""

    number: Natural
    """Of the sender's beats."""
    known: Natural
    """The highest session of the addressee that it knows; 0: none."""
    before: Natural
    """The last one of the process before that."""
    hears: bool
    standing: Annotated[int, Meta(ge=GATHERING, le=LEFT)]
    counts: bool
    """Whether it counts on the addressee since it began."""
    round: Natural
    blank: bool = False
    """Whether it takes part, and has no model yet."""


class Said(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """What a gossip node sends; array k is item k, and where there is none the item is nothing."""

    what: Name
    number: Annotated[int, Meta(ge=-1, lt=2**53)]
    serial: Natural
    items: Annotated[int, Meta(ge=0, le=MOST_ARRAYS)]


class Config(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """What the sender's run depends on, for one whose run differs."""

    text: Text


class Watch(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Do what ``commands`` (JSON) says, and report; asked again, the answer is the same."""

    question: Natural
    commands: Text


class Told(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A piece of a report, which begins ``offset`` bytes into it; ``last`` ends it."""

    question: Natural
    offset: Natural
    last: bool


WATCHING = {
    "watch": Kind(Watch, stranger=True),
    "told": Kind(Told, {"part": ArraySpec("|u1", (PIECE_BYTES,), loose=True)}, stranger=True),
}


def spoken(x: NDArray) -> dict[str, Kind]:
    """All that peers with models like ``x [d]`` say."""
    item = ArraySpec(x.dtype.str, (max(x.size, LEAST_ENTRIES),), optional=True, loose=True)
    items = {str(place): item for place in range(MOST_ARRAYS)}
    return {
        **WATCHING,
        "beat": Kind(Beat, stranger=True),
        "said": Kind(Said, items),
        "config": Kind(Config, stranger=True),
        **{kind: GREETING[kind] for kind in ("ask", "status", "refusal")},
    }
