"""Replays gossip runs from their traces.

The trace of a run under the real clock lists every node's inputs in order: messages by sender
and serial number, finished jobs, and links that went down or up. The content of a message is
whatever its replayed sender sent. The nodes therefore compute bitwise the same values, in one
process and at any speed.

The last inputs of a node whose process died are unknown. A synchronous node is then given all
messages that exist and may start further rounds, since the order does not matter to it and nobody
received what it computed in excess.
"""

import json
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, PeerError, StorageError
from offbeat.core.limits import parse_json
from offbeat.core.tensors import to_numpy
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.messages import Input
from offbeat.runtime.gossip.loop import GossipLoop, stack_buffers
from offbeat.runtime.gossip.node.node import HELLO, GossipNode
from offbeat.runtime.messaging.effects import Effect, Send
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.folders import check_trace
from offbeat.runtime.run.records import Records, job_times
from offbeat.workers.fleet.speeds import Clock

Key = tuple[int, int, int]  # sender, its incarnation, serial
Inputs = dict[int, deque[Input]]  # by node
FIRST_PIPELINED_REVISION = 5  # earlier traces list one message where there are now several
PEER = "peer.json"  # marks the run directory of a single peer


class RecordedClock(Clock):
    """A clock whose jobs end at the times in a trace. A job that is not in it never ends."""

    def __init__(self, trace: NDArray) -> None:
        self._times = job_times(trace)

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        return self._times.get((worker, number), (0.0, np.inf, 0.0))[1]


def read_inputs(path: Path, length: int) -> dict[int, deque[Input]]:
    """Return each node's inputs from the first ``length`` bytes of a trace.jsonl."""
    inputs: dict[int, deque[Input]] = {}
    try:
        with path.open("rb") as file:
            for line in file.read(length).splitlines():
                if line.startswith(b'{"inputs"'):
                    for node, recorded in json.loads(line)["inputs"].items():
                        inputs.setdefault(int(node), deque()).extend(recorded)
    except (OSError, ValueError) as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None
    return inputs


def find_peer_folders(folder: Path) -> list[Path]:
    """Return the peers' run directories inside ``folder``; none if it is an ordinary run.

    Raises:
        ConfigError: ``folder`` is the directory of one peer, which cannot be replayed alone.
    """
    if (folder / PEER).exists():
        raise ConfigError(
            f"{folder}: this is the folder of one peer, whose trace records which messages arrived "
            "but not their content. Put the folders of all peers into one folder and replay that."
        )
    if (folder / "experiment.toml").exists():
        return []
    return sorted(path.parent for path in folder.glob(f"*/{PEER}"))


def read_peer_inputs(folders: Sequence[Path], n: int) -> tuple[dict[int, deque[Input]], NDArray]:
    """Return the inputs of all ``n`` peers, and their final models ``[n, d]``.

    Raises:
        ConfigError: A peer is missing, or did not run from start to end without interruption.
    """
    inputs: dict[int, deque[Input]] = {}
    models: dict[int, NDArray] = {}
    for folder in folders:
        state = checkpoint.read(folder / "checkpoint")[0]
        check_trace(folder, state)
        by_node = read_inputs(folder / "trace.jsonl", state["records"]["lengths"]["trace.jsonl"])
        summary = parse_json((folder / "summary.json").read_bytes(), folder)
        (recorded,) = by_node.values()
        starts = [entry for entry in recorded if entry[0] in ("start", "restore")]
        # A start is recorded as ["start", incarnation, joining, limit].
        started_once = len(starts) == 1 and starts[0][0] == "start" and not starts[0][2]
        if summary["reason"] != "steps" or not started_once:
            raise ConfigError(
                f"{folder}: this peer was stopped or restarted, so its last inputs are unknown. "
                "Peers can be replayed only if all finished their rounds without interruption."
            )
        models |= dict.fromkeys(by_node, state["x"])
        inputs |= by_node
    if len(inputs) != n:
        raise ConfigError(f"{folders[0].parent}: has the folders of {len(inputs)} of {n} peers")
    return inputs, np.stack([models[i] for i in sorted(models)])


class ReplayStalled(StorageError):
    """A replay cannot follow the recorded events to their end."""


class ReplayLoop(GossipLoop):
    """Recomputes a live gossip run by feeding each node its recorded inputs.

    Args:
        experiment: The recorded run's settings.
        inputs: Each node's inputs, in order.
        records: Receives the metrics.
        revision: The revision that the run started with.
    """

    def __init__(
        self, experiment: Experiment, inputs: Inputs, records: Records, revision: int = REVISION
    ) -> None:
        super().__init__(experiment, records)
        self._inputs = inputs
        self._is_pipelined = revision >= FIRST_PIPELINED_REVISION
        self.nodes: dict[int, GossipNode] = {}
        self._dead: list[GossipNode] = []  # earlier incarnations
        # The id of a dead node -> the number of messages fed to it after its death.
        self._fed_after_death: dict[int, int] = {}
        self._sent: defaultdict[int, dict[Key, Send]] = defaultdict(dict)  # by receiver
        # By sender, its incarnation and receiver.
        self._serials: defaultdict[Key, Iterator[int]] = defaultdict(count)
        self._done = 0  # finished jobs

    @property
    def step(self) -> int:
        """Rounds that all nodes have completed."""
        return min((node.round for node in self.nodes.values()), default=0)

    @property
    def time_s(self) -> float:
        """Always 0: a replay has no clock."""
        return 0.0

    def _count_gradients(self) -> int:
        return self._done * self.work.steps

    def models(self) -> NDArray:
        return np.stack([to_numpy(self.nodes[i].model) for i in sorted(self.nodes)])

    def node_buffers(self) -> NDArray | None:
        return stack_buffers([self.nodes[i].buffers for i in sorted(self.nodes)])

    def counts(self) -> Counter[str]:
        return sum((node.counts for node in self.nodes.values()), Counter())

    def _start(self) -> None:
        """Create the nodes, each from its first input."""
        for i in list(self._inputs):
            self._feed(i, self._inputs[i].popleft())

    def _loop(self) -> str:
        progressed = True
        while progressed:
            progressed = False
            for i, inputs in self._inputs.items():
                # A message can be delivered once its replayed sender has sent it.
                while inputs and (inputs[0][0] != "mail" or (*inputs[0][1:],) in self._sent[i]):
                    self._feed(i, inputs.popleft())
                    progressed = True
            if not progressed and any(self._inputs.values()):
                progressed = any([self._feed_dead(node) for node in self._dead])
        if remaining := {i: inputs[0] for i, inputs in self._inputs.items() if inputs}:
            raise ReplayStalled(
                "a process died before the last inputs of its nodes were recorded, so the run "
                f"cannot be replayed beyond {remaining}"
            )
        return "steps"

    def _feed(self, i: int, entry: Input) -> None:
        kind, *args = entry
        if kind == "start":
            incarnation, joining, limit, *followed = args
            if i in self.nodes:
                self._dead.append(self.nodes[i])
                self._fed_after_death[id(self.nodes[i])] = 0
            self.nodes[i] = make_node(
                self.experiment,
                i,
                incarnation=incarnation,
                joining=joining,
                is_pipelined=self._is_pipelined,
            )
            self.nodes[i].limit = limit
            if followed:
                self.nodes[i].follow(*followed)
            self._collect_messages(self.nodes[i], self.nodes[i].start())
            return
        node = self.nodes[i]
        if kind == "mail":
            sender, incarnation, serial = args
            send = self._sent[i][sender, incarnation, serial]
            try:
                effects = node.receive(sender, send.kind, send.number, send.items, incarnation)
            except PeerError as error:
                raise ReplayStalled(f"node {i} rejects a recorded message: {error}") from error
        elif kind == "done":
            if node.job is None:
                raise ReplayStalled(f"node {i} has not requested its recorded job {args[0]}")
            self._done += 1
            effects = node.computed(args[0], *node.compute_job(node.job))
        elif kind == "restore":
            node.limit, *followed = args
            if followed:
                node.follow(*followed)
            effects = node.restore(node.state())
        else:
            effects = getattr(node, kind)(*args)
        self._collect_messages(node, effects)

    def _feed_dead(self, node: GossipNode) -> bool:
        """Advance a dead node beyond its last recorded input; return whether it did anything."""
        if self.experiment.asynchronous or self.experiment.has_quorum_rounds:
            return False
        messages = list(islice(self._sent[node.i].items(), self._fed_after_death[id(node)], None))
        self._fed_after_death[id(node)] += len(messages)
        for (sender, incarnation, _), send in messages:
            if send.kind != HELLO:
                with suppress(PeerError):  # the message was meant for its replacement
                    effects = node.receive(sender, send.kind, send.number, send.items, incarnation)
                    self._collect_messages(node, effects)
        if messages:
            return True
        # A living node has received no message of a round beyond the one after its own.
        limit = max(living.round for living in self.nodes.values()) + 2
        if node.limit < limit:  # the driver may have raised it after a pause
            self._collect_messages(node, node.extend(limit))
            return True
        if node.job is None:
            return False
        self._collect_messages(node, node.computed(node.job.number, *node.compute_job(node.job)))
        return True

    def _collect_messages(self, node: GossipNode, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                serial = next(self._serials[node.i, node.incarnation, effect.to])
                self._sent[effect.to][node.i, node.incarnation, serial] = effect

    def _measure(self) -> dict[str, float]:
        models = self.models()
        mean = models.mean(axis=0)
        scope = self._scope(mean, self.buffers)
        return self._make_row() | self._measure_models(models, mean, scope)

    def _is_finite(self) -> bool:
        return True

    def state(self) -> dict[str, Any]:
        raise TypeError("a replay cannot be saved or resumed")
