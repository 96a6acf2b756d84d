"""The supervisor of Ray actors: it places, starts, watches and kills those of every kind of run."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.compute.shipment import report_warning
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.gpus import count_room, keep_gpus_visible, list_needs, reserve_gpus
from offbeat.runtime.engines.ray.nodes import expects_workers, is_idle_head, list_open_nodes
from offbeat.runtime.engines.ray.reservation import place_in_reservation
from offbeat.runtime.engines.ray.start import last_line, load, start
from offbeat.runtime.run import signals

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle

    from offbeat.runtime.experiment.engines import Ray

START_S = 60.0  # timeout for actors to start
START_EACH_S = 10.0  # added to that for each starting actor
NODE_WAIT_S = 3600.0  # in place of START_S, if an autoscaler may first have to start a node
MIN_WAIT_S = 1e-3  # Ray waits in whole milliseconds
POLL_S = 0.25
HEARTBEAT_S = 1.0  # between two heartbeats of an actor,
HEARTBEATS_PER_S = 20  # unless all actors together would exceed this rate
DID_NOT_START = "it did not start in time"
# Each group has its own thread, so these calls do not wait for a job.
HEARTBEAT, WATCH = "heartbeat", "watch"
CONCURRENCY_GROUPS = {HEARTBEAT: 1, WATCH: 1}


class ActorSlot:
    """One actor and its replacements."""

    def __init__(self) -> None:
        self.actor: Any = None  # None while there is none
        self.ready: ObjectRef | None = None  # the pending startup call
        self.limit_s = math.inf  # the startup deadline, excluding START_EACH_S
        self.heartbeat: ObjectRef | None = None  # the pending call
        self.heartbeat_due_s = 0.0
        self.activity: Hashable = None  # what the last heartbeat returned
        self.replaced = 0

    @property
    def is_running(self) -> bool:
        """Whether it has an actor that has started."""
        return self.actor is not None and self.ready is None


class ActorEvent(NamedTuple):
    """The actor of a slot has started or, if there is a reason ``why``, was lost and is killed."""

    slot: int
    why: str | None = None


class ActorSupervisor:
    """Owns the Ray session and the actors of one run.

    Args:
        actor_class: A subclass of ``SupervisedActor``.
        count: The number of actors.
        options: The Ray engine's options.
        waits_for_nodes: Whether actors that do not fit wait, which asks an autoscaler for nodes.

    Attributes:
        options: The same, with the GPUs that each actor reserves.
        device: That on which the actors compute. Set it before the first starts.
        notes: Receives the actors' warnings.

    Raises:
        ConfigError: Ray is unavailable, or the actors do not fit on the cluster.
    """

    def __init__(
        self,
        actor_class: type[SupervisedActor],
        count: int,
        options: Ray,
        waits_for_nodes: bool = False,
    ) -> None:
        self.ray = load()
        self._waits_for_nodes = waits_for_nodes
        self.notes: list[str] = []
        self.device = "cpu"
        self._most_starting = 0  # at once, since none was starting
        self.slots = [ActorSlot() for _ in range(count)]
        self._heartbeat_s = max(HEARTBEAT_S, count / HEARTBEATS_PER_S)
        self._next_check_s = 0.0
        self._session = start(options.address)
        try:
            reserved = place_in_reservation(self.ray, count, options)
            self._is_reserved = reserved is not None
            if reserved is not None:
                self.options, self._placements = reserved
            else:
                self.options = reserve_gpus(self.ray, count, options)
                self._placements = place_actors(self.ray, count, self.options, waits_for_nodes)
            self._actor_class = self.ray.remote(concurrency_groups=CONCURRENCY_GROUPS)(actor_class)
        except BaseException:
            self.close()
            raise

    def _find_options(self, index: int) -> dict[str, Any]:
        return self._placements[index] | keep_gpus_visible(self.device, self.options)

    def get_task_options(self) -> dict[str, Any]:
        """Return the Ray options of a task that runs in the place of the first actor."""
        return {name: one for name, one in self._find_options(0).items() if name != "max_restarts"}

    def start(self, index: int, *arguments: Any, **options: Any) -> None:
        """Start the actor of a slot with these arguments. ``wait`` reports when it is ready."""
        slot = self.slots[index]
        slot.actor, slot.ready = self._create_actor(index, *arguments, **options)
        slot.limit_s = time.monotonic() + (NODE_WAIT_S if self._waits_for_nodes else START_S)

    def _create_actor(
        self, index: int, *arguments: Any, **options: Any
    ) -> tuple[ActorHandle, ObjectRef]:
        """Return a new actor, and a call that returns its warnings once it has started."""
        actor = self._actor_class.options(**self._find_options(index)).remote(*arguments, **options)
        return actor, actor.list_warnings.remote()

    def await_all(self, on_lost: Callable[[int, str], None] | None = None) -> None:
        """Wait until no actor is starting. ``on_lost`` may replace one that dies meanwhile.

        Raises:
            ComputeError: The actors do not start.
        """
        limit_s = START_S + START_EACH_S * len(self.slots)
        until_s = time.monotonic() + limit_s
        while starting := sum(slot.ready is not None for slot in self.slots):
            if time.monotonic() >= until_s - POLL_S:
                raise ComputeError(
                    f"{starting} of {len(self.slots)} Ray actors did not start within "
                    f"{limit_s:.0f} s; is the cluster full?"
                )
            for index, why in self.wait([], POLL_S)[1]:
                if why is None:
                    continue
                if on_lost is None:
                    raise ComputeError(f"Ray actors cannot start: {why}")
                on_lost(index, why)

    def wait(
        self, calls: Sequence[ObjectRef], timeout_s: float
    ) -> tuple[list[ObjectRef], list[ActorEvent]]:
        """Wait for one of ``calls``; return those that have ended, and what happened to actors.

        Raises:
            ComputeError: Ray has died, or an actor's constructor raised.
        """
        self._session.check()
        own: dict[ObjectRef, int] = {}
        if time.monotonic() >= self._next_check_s:
            own = self._list_own_calls()
            is_starting = any(slot.ready is not None for slot in self.slots)
            self._next_check_s = 0.0 if is_starting else time.monotonic() + POLL_S
        awaited = [*own, *calls]
        if 0 < timeout_s < MIN_WAIT_S or not awaited:
            time.sleep(timeout_s)
            timeout_s = 0.0
        if not awaited:
            return [], []
        signals.check_limit()
        with signals.abandon_after(math.inf):  # Ray would turn the exception into another
            ended, _ = self.ray.wait(awaited, num_returns=1, timeout=timeout_s)
        if ended and len(awaited) > 1:
            ended, _ = self.ray.wait(awaited, num_returns=len(awaited), timeout=0)
        if not own:
            return ended, []
        events = [event for call in ended if call in own and (event := self._read(own[call]))]
        return [call for call in ended if call not in own], events + self._find_late_starts()

    def _list_own_calls(self) -> dict[ObjectRef, int]:
        """Request the heartbeats that are due; return the pending ones and the startup calls."""
        now_s = time.monotonic()
        calls = {}
        for index, slot in enumerate(self.slots):
            if slot.is_running and slot.heartbeat is None and now_s >= slot.heartbeat_due_s:
                slot.heartbeat = slot.actor.heartbeat.options(concurrency_group=HEARTBEAT).remote()
                slot.heartbeat_due_s = now_s + self._heartbeat_s
            if (call := slot.heartbeat if slot.ready is None else slot.ready) is not None:
                calls[call] = index
        return calls

    def _read(self, index: int) -> ActorEvent | None:
        """Handle the end of a slot's startup call or heartbeat."""
        slot = self.slots[index]
        was_starting = slot.ready is not None
        try:
            reply = self.ray.get(slot.ready if was_starting else slot.heartbeat)
        except self.ray.exceptions.RayError as error:
            if getattr(error, "actor_init_failed", False):
                raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None
            self.kill(index)
            return ActorEvent(index, describe_death(error))
        slot.ready = slot.heartbeat = None
        if not was_starting:
            slot.activity = reply
            return None
        for warning in reply or ():
            report_warning(self.notes, warning)
        return ActorEvent(index)

    def _find_late_starts(self) -> list[ActorEvent]:
        starting = [index for index, slot in enumerate(self.slots) if slot.ready is not None]
        # The last of a group keeps the time that the others' starts have taken from it.
        self._most_starting = max(self._most_starting, len(starting)) if starting else 0
        started_before_s = time.monotonic() - START_EACH_S * self._most_starting
        late = [index for index in starting if self.slots[index].limit_s < started_before_s]
        for index in late:
            self.kill(index)
        return [ActorEvent(index, DID_NOT_START) for index in late]

    def list_unanswered(self) -> dict[int, Hashable]:
        """Return the pending heartbeats by slot, for ``Watchdog.check``."""
        slots = enumerate(self.slots)
        return {index: slot.heartbeat_due_s for index, slot in slots if slot.heartbeat is not None}

    def may_replace(self, index: int) -> bool:
        """Return whether a slot has restarts left, and all actors fit on the remaining machines."""
        if self.slots[index].replaced >= self.options.restarts:
            return False
        if self._is_reserved:  # Ray moves the bundles of a lost machine
            return True
        try:
            self._placements = place_actors(
                self.ray, len(self.slots), self.options, self._waits_for_nodes
            )
        except ConfigError:
            return False
        return True

    def count_replacement(self, index: int, name: str, why: str) -> None:
        """Use one of the restarts of a slot whose actor the run cannot do without.

        Raises:
            ComputeError: It has none left.
        """
        slot = self.slots[index]
        if slot.replaced >= self.options.restarts:
            raise ComputeError(
                f"the actor of {name} was replaced {slot.replaced} times already ({why}). Resume "
                "the run from its last checkpoint."
            )
        self.may_replace(index)  # its machine may be gone; an autoscaler may still add one
        slot.replaced += 1

    def kill(self, index: int) -> None:
        """Kill a slot's actor, if it has one."""
        slot = self.slots[index]
        if slot.actor is not None:
            with suppress(self.ray.exceptions.RayError):
                self.ray.kill(slot.actor)
        slot.actor = slot.ready = slot.heartbeat = slot.activity = None

    def close(self) -> None:
        """Kill all actors, and stop Ray if this run started it. It may be called again."""
        for index in range(len(self.slots)):
            self.kill(index)
        self._session.stop()


def place_actors(
    ray: ModuleType, count: int, options: Ray, waits_for_nodes: bool = False
) -> list[dict[str, Any]]:
    """Return the Ray options (resources and placement) for each of ``count`` actors.

    Raises:
        ConfigError: The actors do not fit on the cluster, unless it ``waits_for_nodes``.
    """
    needs, nodes = list_needs(options), list_open_nodes(ray)
    # The backend replaces dead actors itself, because it has to restore their state.
    actor: dict[str, Any] = {"num_cpus": options.num_cpus, "num_gpus": options.num_gpus}
    actor |= {"resources": options.resources, "max_restarts": 0}
    if not needs:
        workers = {node: has for node, has in nodes.items() if not is_idle_head(has)}
        if not workers and waits_for_nodes and expects_workers(ray):
            return [{**actor, "num_cpus": 1, "scheduling_strategy": "SPREAD"}] * count  # a demand
        nodes = workers or nodes
    capacities = {node: count_room(has, needs, count) for node, has in nodes.items()}
    if (capacity := sum(capacities.values())) < count:
        if waits_for_nodes:
            strategy = "SPREAD" if options.placement == "spread" else "DEFAULT"
            return [{**actor, "scheduling_strategy": strategy}] * count
        need = ", ".join(f"{amount:g} {name}" for name, amount in needs.items())
        raise ConfigError(
            f'engine = "ray": {count} actors with {need} each do not fit, there is room for '
            f"{capacity}; raise workers_per_actor or request fewer resources"
        )
    if options.placement == "spread" and needs:
        # Ray's own strategy accounts for resources that other jobs use.
        return [{**actor, "scheduling_strategy": "SPREAD"}] * count
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On

    here = ray.get_runtime_context().get_node_id()
    order = sorted(capacities, key=lambda node: node != here)  # this machine first
    if options.placement == "spread":
        chosen = order * count
    else:
        chosen = [node for node in order for _ in range(capacities[node])]
    return [{**actor, "scheduling_strategy": On(node, soft=False)} for node in chosen[:count]]


def describe_death(error: Exception) -> str:
    """Describe how an actor died, as a clause for an error message."""
    words = str(error)
    known = {
        "ray.kill": "its Ray actor was killed",
        "memory": "its Ray actor ran out of memory",  # before "node", which this error also has
        "node": "its machine is gone",
    }
    if "connection error code 2" in words:
        return "the process of its Ray actor died"
    return next((text for key, text in known.items() if key in words), last_line(error))
