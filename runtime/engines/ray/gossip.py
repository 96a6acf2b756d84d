"""Gossip on Ray actors: every actor has some nodes, and they speak to one another."""

import copy
import math
import pickle
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from threadpoolctl import threadpool_limits

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.model_state import Arrays
from offbeat.core.tensors import keep_freed
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.ray.loops import Loops, farewell, meet
from offbeat.runtime.engines.ray.server import INLINE_BYTES, START_EACH_S, START_S, places, why
from offbeat.runtime.engines.ray.start import last_line, load, private, start
from offbeat.runtime.gossip.backend import GossipBackend, States
from offbeat.runtime.gossip.messages import Command, Envelope, NodeReport, Notify
from offbeat.runtime.gossip.node.channels import count_item_bytes
from offbeat.runtime.gossip.node.effects import Compute
from offbeat.runtime.gossip.node.make import make_loop_job
from offbeat.runtime.gossip.node_loop import NodeLoop
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import OwnLoop

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

WATCH_S = 0.1, 1.0  # between reports of an actor with nothing urgent to say: few actors, many
REPORTS_S = 20  # reports a second, of all actors: each costs as much as a message


class GossipActor:
    """What an actor is: nodes, and the actors of the others.

    Args:
        experiment: of which they are.
        nodes: their numbers.
        device: where the task computes; "cpu": where it does anyway.
        options: see ``NodeLoop``.
    """

    def __init__(
        self, experiment: "Experiment", nodes: Sequence[int], device: str, **options: Any
    ) -> None:
        keep_freed()
        threadpool_limits(1)  # as many processes as cores and more: one thread each
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(1)
        devices.placed(experiment.task, device)
        self._ray = load()
        self._posts: dict[int, Any] = {}  # node -> how its actor is called
        self._loops: Loops | None = None
        self._buffers: dict[int, Arrays] = {}  # of loops, by node, that are not reported yet
        if isinstance(experiment.work, OwnLoop):
            self._loops = Loops(experiment.work, self._came, experiment.task)
            options |= {"compute_elsewhere": self._give}
        self._steps = experiment.work.steps
        self._node_loop = NodeLoop(experiment, nodes, self._carry, **options)

    def meet(self, actors: Sequence[tuple[Any, Sequence[int]]]) -> None:
        """Which actors have which nodes."""
        for actor, nodes in actors:
            post = actor.deliver.options(num_returns=0)
            self._posts |= dict.fromkeys(nodes, post)

    def do(self, commands: Sequence[Command]) -> None:
        """Hand on ``commands``; an answer says that the actor is there."""
        for command in commands:
            self._node_loop.execute(command)

    def deliver(self, pickled: bytes, *large: Any) -> None:
        """Envelopes; items that are numbers stand for one of those that are ``large``."""
        parcels = [
            Envelope._make((*head, tuple(large[x] if type(x) is int else x for x in items), again))
            for *head, items, again in pickle.loads(pickled)
        ]
        self._node_loop.deliver_and_process(parcels)

    def report(self, wait_s: float) -> NodeReport:
        report = self._node_loop.report(wait_s)
        report.loop_buffers = {i: self._buffers.pop(i) for i in list(self._buffers)}
        return report

    def _give(self, i: int, wanted: Compute) -> None:
        """A job for a loop."""
        assert self._loops is not None
        self._loops.give(make_loop_job(i, wanted, self._steps))

    def _came(self, i: int, came: Job | Exception) -> None:
        """From a loop's thread: what became of its job."""
        if isinstance(came, Exception):
            self._node_loop.failed(came)
        else:
            losses = [] if came.loss is None else [came.loss]
            if came.buffers:
                self._buffers[i] = came.buffers
            self._node_loop.computed(i, came.serial, losses, came.payload)

    def end(self) -> None:
        """The run is over: loops that are run here may end by themselves."""
        if self._loops is not None:
            self._loops.end()

    def _carry(self, parcels: list[Envelope]) -> None:
        """One call to every actor; what is large is put into Ray's store once."""
        stored: dict[int, Any] = {}
        calls: dict[int, tuple[Any, list[Any], list[Any]]] = {}
        for p in parcels:
            post = self._posts[p.to]
            _, sent, large = calls.setdefault(id(post), (post, [], []))
            items: list[Any] = []
            for item in p.items:
                if item is not None and count_item_bytes(item) > INLINE_BYTES:
                    if id(item) not in stored:
                        stored[id(item)] = self._ray.put(item)
                    large.append(stored[id(item)])
                    item = len(large) - 1  # type: ignore[assignment]
                items.append(item)
            sent.append((*p[:-2], items, p.again))
        for post, sent, large in calls.values():
            # Ray passes bytes on as they are, and takes several times as long to pickle.
            post.remote(pickle.dumps(sent, 5), *large)


class GossipSlot:
    """An actor's place."""

    def __init__(self) -> None:
        self.actor: Any = None
        self.ready: Any = None  # what is answered when its actor is there; None: it is
        self.report: Any = None  # its next one, once it was asked for
        self.limit_s = math.inf  # until when its actor has to be there, before START_EACH_S


class RayGossip(GossipBackend):
    """The actors of a gossip run.

    Args:
        experiment: what to run.
        options: see ``engines.ray``.
        folder: of the run.

    Raises:
        ConfigError: no Ray; no room; what cannot be sent to an actor.
    """

    def __init__(
        self, experiment: "Experiment", options: "Ray", folder: Path | None = None
    ) -> None:
        devices.check(experiment.task, options.device, here=options.address == "local")
        self._options, self._ray = options, load()
        n = experiment.task.workers
        count = math.ceil(n / options.workers_per_actor)
        self.nodes = [list(range(first, n, count)) for first in range(count)]
        self._slots = [GossipSlot() for _ in self.nodes]
        least_s, most_s = WATCH_S
        self._watch_s = min(most_s, max(least_s, count / REPORTS_S))
        self._loops = experiment.own_loops
        self._session = start(options.address)
        try:
            self._where = places(self._ray, count, options)
            self.loop_model = meet(self._ray, experiment, options, folder)
            self._make = self._ray.remote(concurrency_groups={"watch": 1})(GossipActor)
            try:
                travels = copy.copy(experiment)
                object.__setattr__(travels, "engine", None)  # not the nodes' business
                parts = experiment.task, experiment.work, experiment.algorithm
                self._parts = self._ray.put(private(travels, *parts))
            except (TypeError, AttributeError) as error:
                raise ConfigError(
                    f'engine = "ray": the experiment cannot be sent to an actor ({error})'
                ) from None
        except BaseException:
            self.close()
            raise

    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        for process, nodes in enumerate(self.nodes):
            begins = None if states is None else {i: states[i] for i in nodes}
            self._fill(process, incarnation=incarnations[process], states=begins)
        until_s = time.monotonic() + START_S + START_EACH_S * len(self._slots)
        for slot in self._slots:
            try:
                self._ray.get(slot.ready, timeout=max(0.0, until_s - time.monotonic()))
            except self._ray.exceptions.GetTimeoutError:
                raise ComputeError("the Ray actors did not start; is the cluster full?") from None
            except self._ray.exceptions.RayError as error:
                raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None
        for slot in self._slots:
            slot.ready = None
            self._introduce(slot)

    def send(self, process: int, *commands: Command) -> None:
        self._slots[process].actor.do.remote(commands)

    def poll(self, timeout_s: float) -> list[tuple[int, NodeReport | ProcessLost | ProcessReady]]:
        self._session.check()
        waits = {}
        for process, slot in enumerate(self._slots):
            if slot.ready is None and slot.report is None:
                watched = slot.actor.report.options(concurrency_group="watch")
                slot.report = watched.remote(self._watch_s)
            waits[slot.report if slot.ready is None else slot.ready] = process
        answered, _ = self._ray.wait(list(waits), num_returns=1, timeout=timeout_s)
        if answered:
            answered, _ = self._ray.wait(list(waits), num_returns=len(waits), timeout=0)
        events = [(waits[answer], self._event(waits[answer], answer)) for answer in answered]
        begun = [process for process, slot in enumerate(self._slots) if slot.ready is not None]
        for process in begun:
            if time.monotonic() > self._slots[process].limit_s + START_EACH_S * len(begun):
                events.append((process, ProcessLost(process, "it did not start again")))
        return events

    def _event(self, process: int, answer: Any) -> NodeReport | ProcessLost | ProcessReady:
        """What came of an actor, which was waited for."""
        slot = self._slots[process]
        try:
            report: NodeReport = self._ray.get(answer)
        except self._ray.exceptions.RayError as error:
            if getattr(error, "actor_init_failed", False):
                raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None
            return ProcessLost(process, why(error))
        if answer is not slot.ready:
            slot.report = None
            if self.loop_model is not None:
                for i, buffers in report.loop_buffers.items():
                    self.loop_model.update(i, buffers)
            return report
        slot.ready = None
        self._introduce(slot)
        others = self._others(slot)
        for other in others:
            self._slots[other].actor.meet.remote([(slot.actor, self.nodes[process])])
            self._tell(other, "up", self.nodes[process])
        self._tell(process, "up", [i for other in [process, *others] for i in self.nodes[other]])
        return ProcessReady(process)

    def replace(self, process: int, incarnation: int, why: str) -> None:
        slot, nodes = self._slots[process], self.nodes[process]
        with suppress(self._ray.exceptions.RayError):
            self._ray.kill(slot.actor)
        if incarnation > self._options.restarts:
            raise ComputeError(
                f"the actor of node {nodes[0]} was replaced {incarnation - 1} times already ({why})"
            )
        for other in self._others(slot):
            self._tell(other, "down", nodes)
        self._fill(process, incarnation=incarnation, joining=True)

    def _fill(self, process: int, **options: Any) -> None:
        """Begin an actor."""
        slot, parts = self._slots[process], (self._parts, self.nodes[process], self._options.device)
        slot.actor = self._make.options(**self._where[process]).remote(*parts, **options)
        slot.ready, slot.report = slot.actor.do.remote([]), None
        slot.limit_s = time.monotonic() + START_S

    def _introduce(self, slot: GossipSlot) -> None:
        """Its actor is there, and gets to know all actors."""
        actors = [other.actor for other in self._slots]
        slot.actor.meet.remote(list(zip(actors, self.nodes, strict=True)))

    def _others(self, slot: GossipSlot) -> list[int]:
        """The actors that are there, but for one."""
        return [
            process
            for process, other in enumerate(self._slots)
            if other is not slot and other.ready is None
        ]

    def _tell(self, process: int, event: str, nodes: Sequence[int]) -> None:
        """Let the nodes of an actor know that ``nodes`` are "up" or "down"."""
        self.send(process, *(Notify(event, i) for i in nodes))

    def close(self) -> None:
        actors = [slot.actor for slot in self._slots if slot.actor is not None]
        if self._loops:
            here = [s.actor for s in self._slots if s.actor is not None and s.ready is None]
            farewell(self._ray, here, "watch")
        for actor in actors:
            with suppress(self._ray.exceptions.RayError):
                self._ray.kill(actor)
        self._slots, self._parts = [], None
        self._session.stop()
