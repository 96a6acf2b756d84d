"""The gossip backend for Ray. Each actor hosts some nodes and calls the other actors directly."""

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
from offbeat.core.system import retain_memory_of_threads
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.ray.gpus import choose_actor_device, reserve_gpus
from offbeat.runtime.engines.ray.loops import ActorLoops, adopt_initial_model, finish_loops
from offbeat.runtime.engines.ray.server import (
    INLINE_BYTES,
    START_EACH_S,
    START_S,
    describe_death,
    place_actors,
)
from offbeat.runtime.engines.ray.start import copy_if_mutable, last_line, load, start
from offbeat.runtime.gossip.backend import GossipBackend, States
from offbeat.runtime.gossip.messages import Command, Envelope, NodeReport, Notify
from offbeat.runtime.gossip.node.effects import Compute
from offbeat.runtime.gossip.node.items import count_item_bytes
from offbeat.runtime.gossip.node.make import make_loop_job
from offbeat.runtime.gossip.node_loop import NodeLoop
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import OwnLoop

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

REPORT_INTERVAL_S = 0.1, 1.0  # bounds on the interval between an actor's routine reports
REPORTS_PER_S = 20  # target reports per second from all actors; each costs as much as a message


def store_experiment(ray: Any, experiment: "Experiment", device: str) -> Any:
    """Put an experiment in Ray's object store, for actors that compute on ``device``.

    Raises:
        ConfigError: It cannot be pickled.
    """
    try:
        portable = copy.copy(experiment)
        object.__setattr__(portable, "engine", None)  # the nodes do not need it
        parts = experiment.task, experiment.work, experiment.algorithm
        return ray.put(copy_if_mutable(portable, *parts, device=device))
    except (TypeError, AttributeError) as error:
        raise ConfigError(
            f'engine = "ray": the experiment cannot be sent to an actor ({error})'
        ) from None


class GossipActor:
    """A Ray actor that hosts gossip nodes.

    Args:
        experiment: The experiment to run.
        nodes: The indices of the nodes to host.
        device: The device to move the task to.
        options: Keyword arguments for ``NodeLoop``.
    """

    def __init__(
        self, experiment: "Experiment", nodes: Sequence[int], device: str, **options: Any
    ) -> None:
        retain_memory_of_threads()
        threadpool_limits(1)  # there may be more actors than cores
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(1)
        devices.adopt_task(experiment.task, device)
        self._ray = load()
        self._posts: dict[int, Any] = {}  # node -> its actor's deliver method
        self._loops: ActorLoops | None = None
        self._buffers: dict[int, Arrays] = {}  # node -> training loop buffers not yet reported
        if isinstance(experiment.work, OwnLoop):
            self._loops = ActorLoops(
                experiment.work, self._on_outcome, experiment.task, accepts_tensors=True
            )
            options |= {"compute_elsewhere": self._submit}
        self._steps = experiment.work.steps
        self._node_loop = NodeLoop(experiment, nodes, self._send_envelopes, **options)

    def set_actors(self, actors: Sequence[tuple[Any, Sequence[int]]]) -> None:
        """Record which actor hosts which nodes."""
        for actor, nodes in actors:
            post = actor.deliver.options(num_returns=0)
            self._posts |= dict.fromkeys(nodes, post)

    def execute(self, commands: Sequence[Command]) -> None:
        """Execute the driver's commands. The reply also shows that the actor has started."""
        for command in commands:
            self._node_loop.execute(command)

    def deliver(self, pickled: bytes, *large: Any) -> None:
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
        """Send envelopes with one call per actor, storing each large item in Ray only once."""
        stored: dict[int, Any] = {}
        calls: dict[int, tuple[Any, list[Any], list[Any]]] = {}
        for envelope in envelopes:
            post = self._posts[envelope.to]
            _, sent, large = calls.setdefault(id(post), (post, [], []))
            items: list[Any] = []
            for item in envelope.items:
                if item is not None and count_item_bytes(item) > INLINE_BYTES:
                    if id(item) not in stored:
                        stored[id(item)] = self._ray.put(item)
                    large.append(stored[id(item)])
                    item = len(large) - 1  # type: ignore[assignment]
                items.append(item)
            sent.append((*envelope[:-2], items, envelope.again))
        for post, sent, large in calls.values():
            # Ray passes bytes through, and its own pickling is several times slower.
            post.remote(pickle.dumps(sent, 5), *large)


class GossipSlot:
    """The current actor for a group of nodes."""

    def __init__(self) -> None:
        self.actor: Any = None
        self.ready: Any = None  # the pending startup call, or None once the actor has started
        self.report: Any = None  # the pending report call
        self.limit_s = math.inf  # the startup deadline, excluding START_EACH_S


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

    def __init__(
        self, experiment: "Experiment", options: "Ray", folder: Path | None = None
    ) -> None:
        self._ray = load()
        self._device = choose_actor_device(self._ray, experiment.task, options)
        n = experiment.task.workers
        count = math.ceil(n / options.workers_per_actor)
        self.nodes = [list(range(first, n, count)) for first in range(count)]
        self._slots = [GossipSlot() for _ in self.nodes]
        min_s, max_s = REPORT_INTERVAL_S
        self._report_interval_s = min(max_s, max(min_s, count / REPORTS_PER_S))
        self._loops = experiment.own_loops
        self._session = start(options.address)
        try:
            self._options = options = reserve_gpus(self._ray, count, options)
            self._placements = place_actors(self._ray, count, options)
            self.loop_model = adopt_initial_model(self._ray, experiment, options, folder)
            self._actor_class = self._ray.remote(concurrency_groups={"watch": 1})(GossipActor)
            self._parts = store_experiment(self._ray, experiment, self._device)
        except BaseException:
            self.close()
            raise

    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        for process, nodes in enumerate(self.nodes):
            initial = None if states is None else {i: states[i] for i in nodes}
            self._start_actor(process, incarnation=incarnations[process], states=initial)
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
        self._slots[process].actor.execute.remote(commands)

    def poll(self, timeout_s: float) -> list[tuple[int, NodeReport | ProcessLost | ProcessReady]]:
        self._session.check()
        waits = {}
        for process, slot in enumerate(self._slots):
            if slot.ready is None and slot.report is None:
                watched = slot.actor.report.options(concurrency_group="watch")
                slot.report = watched.remote(self._report_interval_s)
            waits[slot.report if slot.ready is None else slot.ready] = process
        ready, _ = self._ray.wait(list(waits), num_returns=1, timeout=timeout_s)
        if ready:
            ready, _ = self._ray.wait(list(waits), num_returns=len(waits), timeout=0)
        events = [(waits[answer], self._make_event(waits[answer], answer)) for answer in ready]
        starting = [process for process, slot in enumerate(self._slots) if slot.ready is not None]
        for process in starting:
            if time.monotonic() > self._slots[process].limit_s + START_EACH_S * len(starting):
                events.append((process, ProcessLost(process, "it did not start again")))
        return events

    def _make_event(self, process: int, answer: Any) -> NodeReport | ProcessLost | ProcessReady:
        """Convert an actor's completed call into an event."""
        slot = self._slots[process]
        try:
            report: NodeReport = self._ray.get(answer)
        except self._ray.exceptions.RayError as error:
            if getattr(error, "actor_init_failed", False):
                raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None
            return ProcessLost(process, describe_death(error))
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
            self._slots[other].actor.set_actors.remote([(slot.actor, self.nodes[process])])
            self._notify(other, "up", self.nodes[process])
        self._notify(process, "up", [i for other in [process, *others] for i in self.nodes[other]])
        return ProcessReady(process)

    def replace(self, process: int, incarnation: int, why: str) -> None:
        slot = self._slots[process]
        nodes = self.nodes[process]
        with suppress(self._ray.exceptions.RayError):
            self._ray.kill(slot.actor)
        if incarnation > self._options.restarts:
            raise ComputeError(
                f"the actor of node {nodes[0]} was replaced {incarnation - 1} times already ({why})"
            )
        for other in self._others(slot):
            self._notify(other, "down", nodes)
        self._start_actor(process, incarnation=incarnation, joining=True)

    def _start_actor(self, process: int, **options: Any) -> None:
        """Start the actor with index ``process``."""
        slot = self._slots[process]
        parts = (self._parts, self.nodes[process], self._device)
        slot.actor = self._actor_class.options(**self._placements[process]).remote(
            *parts, **options
        )
        slot.ready = slot.actor.execute.remote([])
        slot.report = None
        slot.limit_s = time.monotonic() + START_S

    def _introduce(self, slot: GossipSlot) -> None:
        """Send a newly started actor the handles of all actors."""
        actors = [other.actor for other in self._slots]
        slot.actor.set_actors.remote(list(zip(actors, self.nodes, strict=True)))

    def _others(self, slot: GossipSlot) -> list[int]:
        """Return the indices of the other running actors."""
        return [
            process
            for process, other in enumerate(self._slots)
            if other is not slot and other.ready is None
        ]

    def _notify(self, process: int, event: str, nodes: Sequence[int]) -> None:
        """Notify an actor's nodes that ``nodes`` are "up" or "down"."""
        self.send(process, *(Notify(event, i) for i in nodes))

    def close(self) -> None:
        actors = [slot.actor for slot in self._slots if slot.actor is not None]
        if self._loops:
            running = [s.actor for s in self._slots if s.actor is not None and s.ready is None]
            finish_loops(self._ray, running, "watch")
        for actor in actors:
            with suppress(self._ray.exceptions.RayError):
                self._ray.kill(actor)
        self._slots = []
        self._parts = None
        self._session.stop()
