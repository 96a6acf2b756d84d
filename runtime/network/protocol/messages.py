"""The message types between a server and its workers, and between gossip peers.

Bodies are encoded as arrays, so the order of their fields is part of the wire format.

``make_work_kinds``, ``make_loop_kinds`` and ``make_peer_kinds`` give each kind its name, its body
and its arrays.

If workers need Python files, the experiment in "welcome" has two further tables: ``code`` with the
digests of each file and its modules, and ``built`` with a summary of the model and the data. No
code is sent.

State that a worker keeps between jobs travels as arrays "kept.NAME" of "work" and "result". If the
optimiser's state stays on the worker, "kept.moments.stamp" and "kept.moments.lost" take its place.
A method's further inputs are arrays "note.NAME" of "work". "note.run.progress" comes with a
schedule that follows the run, as three float64 values: the mean local steps per shard so far, their
growth per step of this job, and their expected number at the end.

A training loop may send files ahead of a message, each cut into "attachment" messages. A loop that
sends none can still take part.

* "frozen", ahead of "ready": a JSON object with a checksum for each frozen parameter. The server
  then sends this worker "notice" messages.
* "constants", ahead of the "result" of a job of no steps: the frozen parameters and buffers.
* "buffers", ahead of any other "result": the buffers that may have changed.
"""

from collections.abc import Mapping
from dataclasses import replace
from enum import IntEnum
from typing import Annotated, Literal

from msgspec import Meta, Struct
from numpy.typing import NDArray

from offbeat.runtime.compute.jobs import select_model_part
from offbeat.runtime.compute.moments import replace_with_stamps
from offbeat.runtime.network.protocol.wire import (
    MAX_ARRAYS,
    MAX_STREAMS,
    PIECE_BYTES,
    ArraySpec,
    Counter,
    Kind,
    Name,
)
from offbeat.workers.run_progress import PROGRESS, RunProgress
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import SENT
from offbeat.workers.work.contract import (
    OwnLoop,
    Work,
    WorkerState,
    get_server_input_shapes,
    get_update_size,
    make_worker_state,
)

MAX_TEXT = 2**17
# Prefixes of array names, of equal length.
STATE = "kept."  # worker state
NOTE = "note."  # server inputs

EXACT_START = -1  # in place of a round: every peer starts from its newest checkpoint
MAX_ROUNDS = 64  # that a vote lists
MIN_ENTRIES = 4  # the size of a handshake's header, which may exceed a tiny model
Text = Annotated[str, Meta(max_length=MAX_TEXT)]
Seconds = Annotated[float, Meta(ge=0, lt=1e9)]
Streams = Annotated[int, Meta(ge=1, le=MAX_STREAMS)]


# Every release must be able to read the hello and the refusal of every other, so that both sides
# can report their versions.
class Hello(Struct, array_like=True, frozen=True, gc=False):
    """A worker asks to join. ``nonce`` identifies its process, and ``where`` its host and pid."""

    nonce: Counter
    package: Name
    where: Name
    streams: Streams = 1
    """The number of parallel connections that its messages take turns on."""


class Welcome(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The server admits a worker, with its incarnation, its slot and the experiment."""

    nonce: Counter
    incarnation: Counter
    slot: Counter
    suspect_after_s: float
    experiment: Text
    manifest: Text


class Refusal(Struct, array_like=True, frozen=True, gc=False):
    """The server does not admit a worker, at least for now."""

    nonce: Counter
    why: Text
    retry_s: float
    """When to try again; negative for never."""
    replaced: bool = False
    """Another process has taken its place."""


class RestartRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The server refuses one process of a worker, which should join with a new one."""

    nonce: Counter
    why: Text


class RejoinRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The server does not know the sender, which must send ``Hello`` again."""

    server: Counter = 0
    """The server incarnation that was addressed; 0 if the message was for another run."""


class Ready(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A worker has built the task. ``shapes`` describes the parameters of a training loop."""

    manifest: Text
    shapes: Text = ""
    forgets: bool = False
    """Whether the worker needs the model with every job, because it does not keep it."""


class WorkerHeartbeat(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A heartbeat. Its header carries an acknowledgement."""


class JobMessage(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A job to compute. Without an array "x", it uses the model of the previous job."""

    job: Counter
    shard: Counter
    draw: Counter
    steps: Counter
    step: Counter


class Cancel(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A job is no longer needed."""

    job: Counter


class ResultMessage(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The result of a job. The update is in the array "payload"."""

    job: Counter
    loss: float | None
    """None if a training loop did not report it."""
    spent_s: Seconds


class Failure(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The task's code raised an exception; ``why`` is the traceback."""

    job: Counter
    why: Text


class Leave(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A worker leaves and gives up its unfinished jobs."""

    why: Text


class Over(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The run has ended if ``done``; otherwise the server is stopping and may return."""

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


class DownloadRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """From a training loop that can use forecasts, before it is ready."""

    bits: Literal[0, 4, 8]
    """Quantise the changes of its model to this many bits; 0 sends whole models."""


class Overlap(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """To such a loop, before its first job: the method sends forecasts."""


class ModelChange(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """To a training loop: add the array "change" to the last model received."""


class ForecastMessage(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """To a training loop: after ``job``, its model is "x" minus ``scale`` times its update.

    Without an array "x", it is the last model received.
    """

    job: Counter
    scale: float
    ranges: list[tuple[Counter, Counter, float]]
    """Start, stop and scale (a float) of the entries that have another scale."""


class Continuation(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """To a training loop: the job that follows from the last forecast is assigned, as ``job``."""

    job: Counter
    step: Counter


class StatusRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A request for the run's status."""


class Status(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The run's status, as JSON."""

    text: Text


HANDSHAKE_KINDS = {
    "hello": Kind(Hello, stranger=True),
    "welcome": Kind(Welcome, stranger=True),
    "refusal": Kind(Refusal, stranger=True),
    "restart": Kind(RestartRequest, stranger=True),
    "again": Kind(RejoinRequest, stranger=True),
    "ask": Kind(StatusRequest, stranger=True),
    "status": Kind(Status, stranger=True),
    "over": Kind(Over, stranger=True),
}

LOOP_KINDS = {
    "attachment": Kind(Attachment, {"part": ArraySpec("|u1", (PIECE_BYTES,), loose=True)}),
    "notice": Kind(Notice),
    "download": Kind(DownloadRequest),
    "overlap": Kind(Overlap),
    "continue": Kind(Continuation),
}
LOOP_MODEL_KINDS = ("change", "forecast")  # their arrays have the size of the model


def make_loop_kinds(x: NDArray) -> dict[str, Kind]:
    """Return the further message kinds of training loops with models like ``x [d]``."""
    model = ArraySpec(x.dtype.str, (x.size,))
    return LOOP_KINDS | {
        "change": Kind(ModelChange, {"change": model}),
        "forecast": Kind(ForecastMessage, {"x": replace(model, optional=True)}),
    }


def make_work_kinds(
    task: Task, x: NDArray, work: Work, moments_stay: bool = False
) -> dict[str, Kind]:
    """Return the message kinds of a run with models like ``x [d]`` and the given work."""
    worker_state = (
        replace_with_stamps(work, make_worker_state(work, 1, x))
        if moments_stay
        else make_worker_state(work, 1, x)
    )
    common = kinds(
        select_model_part(work, task, x),
        worker_state,
        get_server_input_shapes(work, x.size),
        get_update_size(work, x.size),
    )
    return common | make_loop_kinds(x) if isinstance(work, OwnLoop) else common


def kinds(
    x: NDArray,
    state: WorkerState,
    input_shapes: Mapping[str, tuple[int, ...]] | None = None,
    update_size: int = 0,
) -> dict[str, Kind]:
    """Return the message kinds between a server and its workers.

    Args:
        x: An example of the model that is sent with a job.
        state: An example of one worker's state.
        input_shapes: The shapes of the server inputs.
        update_size: The length of an update; 0 for that of ``x``.
    """
    rows = {
        STATE + name: ArraySpec(row.dtype.str, (1, *row.shape[1:])) for name, row in state.items()
    }
    optional = {name: replace(spec, optional=True) for name, spec in rows.items()}
    rows.pop(STATE + SENT, None)  # the server derives it from the payload
    model = ArraySpec(x.dtype.str, (x.size,))
    update = ArraySpec(x.dtype.str, (update_size or x.size,))
    for name, shape in (input_shapes or {}).items():
        optional[NOTE + name] = ArraySpec(x.dtype.str, shape, optional=True)
    optional[NOTE + PROGRESS] = ArraySpec("<f8", (len(RunProgress._fields),), optional=True)
    return HANDSHAKE_KINDS | {
        "ready": Kind(Ready),
        "pulse": Kind(WorkerHeartbeat),
        "work": Kind(JobMessage, {"x": replace(model, optional=True), **optional}),
        "cancel": Kind(Cancel),
        "result": Kind(ResultMessage, {"payload": update, **rows}),
        "failure": Kind(Failure),
        "leave": Kind(Leave),
    }


def manifest(kinds: Mapping[str, Kind]) -> str:
    """Describe the arrays of every message kind as text that two sides can compare."""
    return "; ".join(
        f"{kind_name}.{name} {spec.dtype}{list(spec.shape)}"
        for kind_name, message_kind in kinds.items()
        if kind_name not in (*LOOP_KINDS, *LOOP_MODEL_KINDS)  # these are optional
        for name, spec in message_kind.arrays.items()
    )


# -- Between peers ---------------------------------------------------------------------------------


class Stage(IntEnum):
    """The stage of a gossip peer, which only moves forward. ``peer.py`` describes each."""

    WAITING = 0
    WAITING_TO_RESTORE = 1
    RUNNING = 2
    DONE = 3
    LEFT = 4


class PeerHeartbeat(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A heartbeat between peers."""

    number: Counter
    """Counts the sender's heartbeats."""
    known_session: Counter
    """The receiver's highest session that the sender knows; 0 for none."""
    previous_session: Counter
    """The last known session of the receiver's previous process."""
    hears_receiver: bool
    """Whether the sender has recently heard from the receiver."""
    stage: Stage
    """The sender's stage, from 0 for WAITING to 4 for LEFT."""
    relies_on_receiver: bool
    """Whether the sender started with the receiver, and still includes it."""
    round: Counter
    lacks_model: bool = False
    """Whether the sender is joining and has no model yet."""


class GossipMessage(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A gossip node's message of kind ``what``. Array "k" is item k; a missing one is None."""

    what: Name
    number: Annotated[int, Meta(ge=-1, lt=2**53)]
    serial: Counter
    items: Annotated[int, Meta(ge=0, le=MAX_ARRAYS)]


class Holdings(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The checkpoints of one peer, or of several together."""

    rounds: Annotated[list[Counter], Meta(max_length=MAX_ROUNDS)] | None
    """The rounds that all have saved, apart from blank peers; None if all are blank."""
    is_exact: bool
    """Whether none has sent anything since its newest checkpoint."""
    has_blank: bool
    """Whether one has a new folder."""
    newest_round: Counter
    """The highest round of their newest checkpoints."""
    last_stop: Annotated[int, Meta(ge=-1, lt=2**53)]
    """The last round at which all have tried to save; -1 while one is undecided."""


class Vote(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A peer's state in ``protocol.agreement``."""

    number: Counter
    """Counts the sender's votes."""
    receiver_process: Counter
    """The receiver's process for which ``start`` holds; 0 while undecided."""
    start: Annotated[int, Meta(ge=EXACT_START, lt=2**53)] | None
    """The round that the sender starts from, or EXACT_START; None while undecided."""
    stops: Annotated[list[Counter], Meta(max_length=2)]
    """The last one or two rounds at which all peers save."""
    is_restarting: bool
    is_blank: bool
    """Whether the sender has a new folder, without checkpoints."""
    side_holdings: Holdings | None
    """The checkpoints of the peers on the sender's side of the tree; None while one is missing."""


class CheckpointRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Asks a neighbour for the ``ReportChunk`` at byte ``offset`` of a round's checkpoint."""

    round: Counter
    offset: Counter


class Config(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The sender's settings, sent to a peer whose run differs so that it can show how."""

    text: Text


class ReportRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A driver's ``commands`` (JSON) and a request for a report. Repeating it has no effect."""

    question: Counter
    commands: Text


class ReportChunk(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The part of a report that starts at byte ``offset``."""

    question: Counter
    offset: Counter
    last: bool


REPORT_KINDS = {
    "watch": Kind(ReportRequest, stranger=True),
    "told": Kind(
        ReportChunk, {"part": ArraySpec("|u1", (PIECE_BYTES,), loose=True)}, stranger=True
    ),
}


# Between peers, outside the reliable channel.
NOTICE_KINDS = {
    "vote": Kind(Vote, stranger=True),
    "fetch": Kind(CheckpointRequest, stranger=True),
    "chunk": REPORT_KINDS["told"],
}


def make_peer_kinds(x: NDArray) -> dict[str, Kind]:
    """Return the message kinds between peers with models like ``x [d]``."""
    item = ArraySpec(x.dtype.str, (max(x.size, MIN_ENTRIES),), optional=True, loose=True)
    items = {str(index): item for index in range(MAX_ARRAYS)}
    return {
        **REPORT_KINDS,
        **NOTICE_KINDS,
        "beat": Kind(PeerHeartbeat, stranger=True),
        "said": Kind(GossipMessage, items),
        "config": Kind(Config, stranger=True),
        **{kind: HANDSHAKE_KINDS[kind] for kind in ("ask", "status", "refusal")},
    }
