"""Runs again, from their traces: jobs end when they ended, and what gossip heard is heard.

Every node's inputs in a gossip run under a real clock are in its trace in their order: messages by
sender and serial number, jobs that were done, links that went down and up.  A message is what its
sender, replayed, has sent.  So the nodes compute what they computed, bit for bit, in one process
and at any speed.

Of a node whose process died, the last inputs are not known.  A synchronous one is given all mail
there is, since the order does not matter to it; what it did in vain, nobody has heard.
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
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.loop import GossipLoop, stack_buffers
from offbeat.runtime.gossip.node.effects import Effect, Send
from offbeat.runtime.gossip.node.make import gossip_node
from offbeat.runtime.gossip.node.node import HELLO, GossipNode
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.folders import check_trace
from offbeat.runtime.run.records import Records, job_times
from offbeat.workers.fleet.speeds import Clock

Key = tuple[int, int, int]  # from, incarnation, serial
PEER = "peer.json"  # of a peer's own folder


class RecordedClock(Clock):
    """Jobs end when a trace says so; a job it does not have never does."""

    def __init__(self, trace: NDArray) -> None:
        self._times = job_times(trace)

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        return self._times.get((worker, number), (0.0, np.inf, 0.0))[1]


def read_inputs(path: Path, length: int) -> dict[int, deque[list[Any]]]:
    """Node -> what it was given, from the first ``length`` bytes of a trace.jsonl."""
    inputs: dict[int, deque[list[Any]]] = {}
    try:
        with path.open("rb") as file:
            for line in file.read(length).splitlines():
                if line.startswith(b'{"inputs"'):
                    for node, given in json.loads(line)["inputs"].items():
                        inputs.setdefault(int(node), deque()).extend(given)
    except (OSError, ValueError) as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None
    return inputs


def peers(folder: Path) -> list[Path]:
    """The folders of single peers in ``folder``, where those are what it holds.

    Raises:
        ConfigError: it is such a folder itself, which alone says too little.
    """
    if (folder / PEER).exists():
        raise ConfigError(
            f"{folder}: is the folder of one peer; its trace says which messages came, and not "
            "what was in them: put the folders of all peers into one folder, and replay that"
        )
    if (folder / "experiment.toml").exists():
        return []
    return sorted(path.parent for path in folder.glob(f"*/{PEER}"))


def of_peers(folders: Sequence[Path], n: int) -> tuple[dict[int, deque[list[Any]]], NDArray]:
    """What all ``n`` nodes were given (see ``read_inputs``), and the models ``[n, d]`` they had.

    Raises:
        ConfigError: that is not all there, or not from the beginning to the end.
    """
    inputs: dict[int, deque[list[Any]]] = {}
    models: dict[int, NDArray] = {}
    for folder in folders:
        state = checkpoint.read(folder / "checkpoint")[0]
        check_trace(folder, state)
        given = read_inputs(folder / "trace.jsonl", state["records"]["lengths"]["trace.jsonl"])
        summary = json.loads((folder / "summary.json").read_text())
        (began,) = [
            [one for one in its if one[0] in ("start", "restore")] for its in given.values()
        ]
        fresh = len(began) == 1 and began[0][0] == "start" and not began[0][2]  # it joined nobody
        if summary["reason"] != "steps" or not fresh:
            raise ConfigError(
                f"{folder}: was stopped or started again, and what it was given last is not known; "
                "peers are replayed where all did their rounds without that"
            )
        models |= dict.fromkeys(given, state["x"])
        inputs |= given
    if len(inputs) != n:
        raise ConfigError(f"{folders[0].parent}: has the folders of {len(inputs)} of {n} peers")
    return inputs, np.stack([models[i] for i in sorted(models)])


class ReplayStalled(StorageError):
    """A replay cannot follow the recorded events to their end."""


class Replayed(GossipLoop):
    """The run again.

    Args:
        experiment, records: see ``Loop``.
        inputs: see ``read_inputs``.
    """

    def __init__(
        self, experiment: Experiment, inputs: dict[int, deque[list[Any]]], records: Records
    ) -> None:
        super().__init__(experiment, records)
        self._inputs = inputs
        self.nodes: dict[int, GossipNode] = {}
        self._dead: list[GossipNode] = []
        self._had: dict[int, int] = {}  # of which, how many messages it was given
        self._sent: defaultdict[int, dict[Key, Send]] = defaultdict(dict)  # to whom
        self._serials: defaultdict[Key, Iterator[int]] = defaultdict(count)  # by the line
        self._done = 0

    @property
    def step(self) -> int:
        """Rounds done by all."""
        return min((node.round for node in self.nodes.values()), default=0)

    @property
    def time_s(self) -> float:
        """No time passes."""
        return 0.0

    @property
    def gradients(self) -> int:
        return self._done * self.work.steps

    def models(self) -> NDArray:
        return np.stack([self.nodes[i].model for i in sorted(self.nodes)])

    def node_buffers(self) -> NDArray | None:
        return stack_buffers([self.nodes[i].buffers for i in sorted(self.nodes)])

    def counts(self) -> Counter[str]:
        return sum((node.counts for node in self.nodes.values()), Counter())

    def _start(self) -> None:
        """The first of what every node was given makes it."""
        for i in list(self._inputs):
            self._give(i, self._inputs[i].popleft())

    def _loop(self) -> str:
        going = True
        while going:
            going = False
            for i, given in self._inputs.items():
                # Mail can be given once its sender, replayed, has sent it.
                while given and (given[0][0] != "mail" or (*given[0][1:],) in self._sent[i]):
                    self._give(i, given.popleft())
                    going = True
            if not going:
                going = any([self._give_dead(node) for node in self._dead])
        if left := {i: given[0] for i, given in self._inputs.items() if given}:
            raise ReplayStalled(
                "a process died, and the trace does not have all that its nodes were given last: "
                f"the run cannot be replayed beyond {left}"
            )
        return "steps"

    def _give(self, i: int, given: list[Any]) -> None:
        kind, *args = given
        if kind == "start":
            incarnation, joining, limit = args
            if i in self.nodes:
                self._dead.append(self.nodes[i])
                self._had[id(self.nodes[i])] = 0
            self.nodes[i] = gossip_node(
                self.experiment, i, incarnation=incarnation, joining=joining
            )
            self.nodes[i].limit = limit
            self._do(self.nodes[i], self.nodes[i].start())
            return
        node = self.nodes[i]
        if kind == "mail":
            frm, incarnation, serial = args
            send = self._sent[i][frm, incarnation, serial]
            effects = node.receive(frm, send.kind, send.number, send.items, incarnation)
        elif kind == "done":
            assert node.job is not None
            self._done += 1
            effects = node.computed(args[0], *node.answer(node.job))
        elif kind == "restore":
            node.limit = args[0]
            effects = node.restore(node.state())
        else:
            effects = getattr(node, kind)(*args)
        self._do(node, effects)

    def _give_dead(self, node: GossipNode) -> bool:
        """What a node may have done after its last input that is known; whether it did more."""
        if self.experiment.asynchronous:
            return False
        mail = list(islice(self._sent[node.i].items(), self._had[id(node)], None))
        self._had[id(node)] += len(mail)
        for (frm, incarnation, _), send in mail:
            if send.kind != HELLO:
                with suppress(PeerError):  # it was for the node that came after
                    effects = node.receive(frm, send.kind, send.number, send.items, incarnation)
                    self._do(node, effects)
        if mail:
            return True
        if node.job is None:
            return False
        self._do(node, node.computed(node.job.number, *node.answer(node.job)))
        return True

    def _do(self, node: GossipNode, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                serial = next(self._serials[node.i, node.incarnation, effect.to])
                self._sent[effect.to][node.i, node.incarnation, serial] = effect

    def _measured(self) -> dict[str, float]:
        models = self.models()
        mean = models.mean(axis=0)
        return self._row() | self._measure_models(models, mean, self._scope(mean, self.buffers))

    def _sound(self) -> bool:
        return True

    def state(self) -> dict[str, Any]:
        raise TypeError("a replay is made from a run's trace, and is neither saved nor resumed")
