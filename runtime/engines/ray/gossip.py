"""The gossip backend for Ray. Each actor hosts some nodes and calls the other actors directly."""

from __future__ import annotations

import copy
import math
import pickle
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from offbeat.core.errors import ConfigError
from offbeat.core.model_state import Arrays
from offbeat.core.system import retain_memory_of_threads
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.watchdog import SILENCE_LIMIT_S
from offbeat.runtime.engines.ray.actors import (
    HEARTBEAT,
    WATCH,
    ActorSupervisor,
    describe_death,
)
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.gpus import choose_actor_device
from offbeat.runtime.engines.ray.loops import ActorLoops, adopt_initial_model, finish_loops
from offbeat.runtime.engines.ray.server import INLINE_BYTES
from offbeat.runtime.engines.ray.start import copy_if_mutable, load
from offbeat.runtime.gossip.live.backend import GossipBackend, States
from offbeat.runtime.gossip.live.make import make_loop_job
from offbeat.runtime.gossip.live.messages import Command, Envelope, NodeReport, Notify, Query
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.messaging.effects import Compute
from offbeat.runtime.messaging.items import Item, count_item_bytes
from offbeat.workers.work.contract import OwnLoop

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle, ActorMethod

    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

REPORT_INTERVAL_S = 0.1, 1.0  # bounds on the interval between an actor's routine reports
REPORTS_PER_S = 20  # target reports per second from all actors; each costs as much as a message
Event = NodeReport | ProcessLost | ProcessReady


def store_experiment(ray: ModuleType, experiment: Experiment, device: str) -> Any:
    """Put an experiment in Ray's object store, for actors that compute on ``device``.

    Raises:
        ConfigError: It cannot be pickled.
    """
    try:
        portable = copy.copy(experiment)
        object.__setattr__(portable, "clock", "real" if experiment.real else "virtual")
        object.__setattr__(portable, "engine", None)  # the nodes do not need it
        parts = experiment.task, experiment.work, experiment.algorithm
        return ray.put(copy_if_mutable(portable, *parts, device=device, experiment=experiment))
    except (TypeError, AttributeError) as error:
        raise ConfigError(
            f'engine = "ray": the experiment cannot be sent to an actor ({error})'
        ) from None


class GossipActor(SupervisedActor):
    """A Ray actor that hosts gossip nodes.

    Args:
        experiment: The experiment to run.
        nodes: The indices of the nodes to host.
        device: The device to move the task to.
        options: Keyword arguments for ``NodeLoop``.
    """

    def __init__(
        self, experiment: Experiment, nodes: Sequence[int], device: str, **options: Any
    ) -> None:
        retain_memory_of_threads()
        super().__init__()
        self._adopt_task(experiment.task, device)
        if experiment.mean_optimizer is not None:  # or each node's imports would delay the next
            experiment.mean_optimizer.warm_up(experiment.task.initial(experiment.seed))
        self._ray = load()
        self._posts: dict[int, ActorMethod] = {}  # node -> its actor's deliver method
        self._loops: ActorLoops | None = None
        self._buffers: dict[int, Arrays] = {}  # node -> training loop buffers not yet reported
        if isinstance(experiment.work, OwnLoop):
            self._loops = ActorLoops(
                experiment.work, self._on_outcome, experiment.task, accepts_tensors=True
            )
            options |= {"compute_elsewhere": self._submit}
        self._steps = experiment.work.steps
        self._node_loop = NodeLoop(experiment, nodes, self._send_envelopes, **options)

    def set_actors(self, actors: Sequence[tuple[ActorHandle, Sequence[int]]]) -> None:
        """Record which actor hosts which nodes."""
        for actor, nodes in actors:
            post: ActorMethod = actor.deliver.options(num_returns=0)
            self._posts |= dict.fromkeys(nodes, post)

    def execute(self, commands: Sequence[Command]) -> None:
        """Execute the driver's commands."""
        for command in commands:
            self._node_loop.execute(command)

    def deliver(self, pickled: bytes, large: Sequence[Item] = ()) -> None:
        """Deliver pickled envelopes, in which an integer item is an index into ``large``."""
        envelopes = [
            Envelope._make((*head, tuple(large[x] if type(x) is int else x for x in items), again))
            for *head, items, again in pickle.loads(pickled)
        ]
        self._node_loop.deliver_and_process(envelopes)

    def report(self, wait_s: float) -> NodeReport:
        report = self._node_loop.report(wait_s)
        report.loop_buffers = {i: self._buffers.pop(i) for i in list(self._buffers)}
        return report

    def _submit(self, i: int, wanted: Compute) -> None:
        """Pass a job to the training loop of node ``i``."""
        assert self._loops is not None
        self._loops.submit(make_loop_job(i, wanted, self._steps))

    def _on_outcome(self, i: int, outcome: Job | Exception) -> None:
        """Handle a job's outcome. This runs in the training loop's thread."""
        if isinstance(outcome, Exception):
            self._node_loop.failed(outcome)
        else:
            losses = [] if outcome.loss is None else [outcome.loss]
            if outcome.buffers:
                self._buffers[i] = outcome.buffers
            self._node_loop.computed(i, outcome.serial, losses, outcome.payload)

    def end(self) -> None:
        """Tell this actor's training loops that the run is over."""
        if self._loops is not None:
            self._loops.end()

    def _send_envelopes(self, envelopes: list[Envelope]) -> None:
        """Send envelopes with one call per actor, and its large items as one object of Ray's.

        Each object costs milliseconds, and an all-reduce sends many segments at once. Actors that
        get the same items share the object.
        """
        calls: dict[int, tuple[ActorMethod, list[tuple[object, ...]], list[Item]]] = {}
        for envelope in envelopes:
            post = self._posts[envelope.to]
            _, sent, large = calls.setdefault(id(post), (post, [], []))
            items: list[Item | int] = []
            for item in envelope.items:
                if item is not None and count_item_bytes(item) > INLINE_BYTES:
                    places = [place for place, other in enumerate(large) if other is item]
                    if not places:
                        large.append(item)
                    item = places[0] if places else len(large) - 1  # type: ignore[assignment]
                items.append(item)
            sent.append((*envelope[:-2], items, envelope.again))
        stored: dict[tuple[int, ...], ObjectRef] = {}
        for post, sent, large in calls.values():
            key = tuple(map(id, large))
            if large and key not in stored:
                stored[key] = self._ray.put(large)
            # Ray passes bytes through, and its own pickling is several times slower.
            post.remote(pickle.dumps(sent, 5), *([stored[key]] if large else []))


class RayGossip(GossipBackend):
    """Runs gossip nodes on Ray actors.

    Args:
        experiment: The experiment to run.
        options: The Ray engine's options.
        folder: The run's folder.

    Raises:
        ConfigError: Ray is unavailable, the actors do not fit on the cluster, or the experiment
            cannot be pickled.
    """

    supervisor_class = ActorSupervisor
    restarts_processes = True
    silence_limit_s = SILENCE_LIMIT_S

    def __init__(self, experiment: Experiment, options: Ray, folder: Path | None = None) -> None:
        self._ray = load()
        self._device = choose_actor_device(self._ray, experiment.task, options)
        n = experiment.task.workers
        count = math.ceil(n / options.workers_per_actor)
        self.nodes = [list(range(first, n, count)) for first in range(count)]
        self.job_timeout_s = options.job_timeout_s
        self._reports: dict[int, ObjectRef] = {}  # the pending call of each process
        self._is_halted = False
        min_s, max_s = REPORT_INTERVAL_S
        self._report_interval_s = min(max_s, max(min_s, count / REPORTS_PER_S))
        self._loops = experiment.own_loops
        self._actors = self.supervisor_class(GossipActor, count, options)
        self._actors.device = self._device
        self.notes = self._actors.notes
        self._slots = self._actors.slots
        try:
            options = self._actors.options
            self.loop_model = adopt_initial_model(
                self._ray, experiment, options, folder, self._actors.get_task_options()
            )
            self._parts = store_experiment(self._ray, experiment, self._device)
        except BaseException:
            self.close()
            raise

    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        def start_actor(process: int) -> None:
            initial = None if states is None else {i: states[i] for i in self.nodes[process]}
            self._start_actor(process, incarnation=incarnations[process], states=initial)

        def start_again(process: int, why: str) -> None:
            self._count_replacement(process, why)
            start_actor(process)

        for process in range(len(self.nodes)):
            start_actor(process)
        self._actors.await_all(start_again)
        for process in range(len(self.nodes)):
            self._introduce(process)

    def send(self, process: int, *commands: Command) -> None:
        if not self._slots[process].is_running:  # ``poll`` has just reported its loss
            return
        execute = self._slots[process].actor.execute
        if any(isinstance(one, Query) and one.subject == "halt" for one in commands):
            self._is_halted = True
            execute = execute.options(concurrency_group=HEARTBEAT)  # a delivery may be computing
        execute.remote(commands)

    def poll(self, timeout_s: float) -> list[tuple[int, Event]]:
        for process, slot in enumerate(self._slots):
            if slot.is_running and process not in self._reports:
                report = slot.actor.report.options(concurrency_group=WATCH)
                self._reports[process] = report.remote(self._report_interval_s)
        processes = {call: process for process, call in self._reports.items()}
        ended, changes = self._actors.wait(list(processes), timeout_s)
        events = {processes[call]: self._read_report(processes[call]) for call in ended}
        for process, why in changes:
            events[process] = self._on_ready(process) if why is None else ProcessLost(process, why)
        return list(events.items())

    def _read_report(self, process: int) -> Event:
        try:
            report: NodeReport = self._ray.get(self._reports.pop(process))
        except self._ray.exceptions.RayError as error:
            return ProcessLost(process, describe_death(error))
        if self.loop_model is not None:
            for i, buffers in report.loop_buffers.items():
                self.loop_model.update(i, buffers)
        return report

    def _on_ready(self, process: int) -> ProcessReady:
        """Connect a replacement with the other actors."""
        self._introduce(process)
        handle = [(self._slots[process].actor, self.nodes[process])]
        others = self._list_others(process)
        for other in others:
            self._slots[other].actor.set_actors.remote(handle)
            self._notify(other, "up", self.nodes[process])
        self._notify(process, "up", [i for other in [process, *others] for i in self.nodes[other]])
        return ProcessReady(process)

    def replace(self, process: int, incarnation: int, why: str) -> None:
        self._actors.kill(process)
        self._count_replacement(process, why)
        for other in self._list_others(process):
            self._notify(other, "down", self.nodes[process])
        self._start_actor(process, incarnation=incarnation, joining=True)

    def stop_all(self, process: int, why: str) -> None:
        for each in range(len(self.nodes)):
            self._actors.kill(each)
        self._count_replacement(process, why)

    def _count_replacement(self, process: int, why: str) -> None:
        self._actors.count_replacement(process, f"node {self.nodes[process][0]}", why)

    def _start_actor(self, process: int, **options: Any) -> None:
        self._reports.pop(process, None)
        self._actors.start(process, self._parts, self.nodes[process], self._device, **options)

    def _introduce(self, process: int) -> None:
        """Send a newly started actor the handles of all actors."""
        pairs = zip(self._slots, self.nodes, strict=True)
        handles = [(slot.actor, nodes) for slot, nodes in pairs if slot.actor is not None]
        self._slots[process].actor.set_actors.remote(handles)

    def _list_others(self, process: int) -> list[int]:
        """Return the indices of the other running actors."""
        return [at for at, slot in enumerate(self._slots) if at != process and slot.is_running]

    def _notify(self, process: int, event: str, nodes: Sequence[int]) -> None:
        """Notify an actor's nodes that ``nodes`` are "up" or "down"."""
        self.send(process, *(Notify(event, i) for i in nodes))

    def close(self) -> None:
        if self._loops and not self._is_halted:
            finish_loops(self._actors)
        self._reports.clear()
        self._parts = None
        self._actors.close()
