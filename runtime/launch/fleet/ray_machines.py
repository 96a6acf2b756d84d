"""Machines that are Ray actors. Ray places them, but does not carry their messages."""

import logging
import math
import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from offbeat.core import system
from offbeat.core.errors import ComputeError, StorageError
from offbeat.core.logs import Reminder
from offbeat.runtime.engines.ray.actors import ActorSupervisor, describe_death
from offbeat.runtime.engines.ray.gpus import count_room, list_needs
from offbeat.runtime.engines.ray.nodes import is_idle_head, list_open_nodes
from offbeat.runtime.engines.ray.start import last_line
from offbeat.runtime.launch.fleet.actor import MachineActor
from offbeat.runtime.launch.fleet.agent import Assignment, MachineUpdate, Site
from offbeat.runtime.launch.fleet.machines import Lost, MachineEvent, Machines
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.fleet.shipping import Files, make_keys, pack_script_folder
from offbeat.runtime.launch.fleet.transfers import Transfers
from offbeat.runtime.launch.method_options import list_method_files
from offbeat.runtime.run.loop_folder import name_state_folder

if TYPE_CHECKING:
    from ray import ObjectRef

log = logging.getLogger("offbeat")

NEWS_S = 0.1  # between two calls of an actor, which take processor time from the scripts
REPLACE_S = 1.0  # between two attempts to place a lost machine
CLOSE_S = 10.0
DRAINED = "Ray has drained its node"
FIRST_REMINDER_S = 5.0  # after which it says what it waits for


@dataclass
class ActorState:
    """What the driver knows of one machine's current actor."""

    has_site: bool = False
    is_running: bool = False
    has_exited: bool = False
    news_due_s: float = math.inf
    replace_due_s: float = math.inf
    offset_s: float = 0.0
    # Before it has a site, that of the state to it. Later, that of its files, since it leaves.
    transfer: Future[None] | None = None


def correct_offset(offset_s: float, asked_s: float, clock_s: float, answered_s: float) -> float:
    """Return what to add to a host's clock, which showed ``clock_s`` between two of our times.

    An offset stays while it is possible, so that of the driver's own host is exactly 0. Otherwise
    it takes the lower bound, because a request arrives at once and its answer waits for a poll.

    >>> correct_offset(0.0, 10.0, 10.5, 11.0), correct_offset(0.0, 10.0, 500.0, 11.0)
    (0.0, -490.0)
    """
    return offset_s if asked_s <= clock_s + offset_s <= answered_s else asked_s - clock_s


class RayMachines(Machines):
    """One actor for each machine of a ``plan``. One that dies is replaced on any node."""

    def __init__(self, plan: FleetPlan) -> None:
        assert plan.engine is not None
        self._plan = plan
        self._script = plan.script.resolve()
        code: Files = {}
        if not plan.is_local:
            code = pack_script_folder(
                self._script,
                plan.code_folder,
                [*plan.arguments, f"{plan.module}.__main__"],
                list_method_files(plan.options),
                plan.include,
                plan.exclude,
            )
        self._keys = [] if plan.is_local else make_keys(plan.names)
        self._states = [ActorState() for _ in plan.names]
        self._sites = [0] * len(plan.names)  # how many each machine has had
        self._drains = [0] * len(plan.names)  # how many it has left in order, which is no failure
        self._unfetched: set[str] = set()  # the machines that were lost after their scripts' end
        self._calls: dict[ObjectRef, tuple[int, float]] = {}  # to whom, and when
        # Scripts inherit their actor's priority. At Ray's 15, any busy program would starve them.
        os.environ.setdefault("RAY_worker_niceness", "0")
        self._actors = ActorSupervisor(
            MachineActor, len(plan.names), plan.engine, waits_for_nodes=not plan.is_local
        )
        self._actors.device = "cuda"  # which a script may choose, so Ray must not hide it
        self._ray = self._actors.ray
        self._reminder = Reminder(FIRST_REMINDER_S)
        try:
            self._code = self._ray.put(code)
            for index in range(len(plan.names)):
                self._start_actor(index)
            self._transfers = None if plan.is_local else Transfers(plan, self._ray)
        except BaseException:
            self._actors.close()
            raise

    def _start_actor(self, index: int) -> None:
        state_name = name_state_folder(self._plan.options.get("run", ""))
        self._actors.start(index, self._plan.is_local, state_name)

    def _send(self, index: int, method: str, *arguments: object) -> None:
        now_s = time.monotonic()
        call = getattr(self._actors.slots[index].actor, method).remote(*arguments)
        self._calls[call] = index, now_s

    def start(self, index: int, assignment: Assignment) -> None:
        state = self._states[index]
        if not state.has_site:  # it was lost in the same poll
            return
        state.is_running, state.news_due_s = True, 0.0
        if self._plan.is_local:
            self._send(index, "start", assignment)
        else:
            if not self._plan.module:
                assignment = assignment._replace(command=[self._script.name, *self._plan.arguments])
            self._send(index, "start_copy", assignment, self._code, self._keys[index])
            assert self._transfers is not None
            self._transfers.follow(self._plan.names[index], self._actors.slots[index].actor)

    def call(self, index: int, method: Callable[..., None], *arguments: object) -> None:
        if self._states[index].is_running:
            self._send(index, method.__name__, *arguments)

    def give_up(self, index: int) -> None:
        self._states[index].replace_due_s = math.inf

    def poll(self) -> list[MachineEvent]:
        ended, changes = self._actors.wait(list(self._calls), 0.0)
        events = []
        for index, why in changes:
            if why is not None:
                events += self._drop_actor(index, why)
            elif self._transfers is None:
                self._send(index, "describe_site")
            else:
                name, actor = self._plan.names[index], self._actors.slots[index].actor
                self._states[index].transfer = self._transfers.supply(name, actor)
        for call in ended:
            if call in self._calls:  # else its actor was dropped
                events += self._read_answer(call)
        now_s = time.monotonic()
        for index, state in enumerate(self._states):
            if state.transfer is not None and state.transfer.done():
                events += self._end_transfer(index, state.transfer.exception())
            elif now_s >= state.news_due_s:
                state.news_due_s = math.inf
                self._send(index, "read_update")
            elif now_s >= state.replace_due_s:
                state.replace_due_s = math.inf
                # It chooses among the live nodes. Without room, the actor waits for a new node.
                self._actors.may_replace(index)
                self._start_actor(index)
        self._report_wait(now_s)
        return events

    def _end_transfer(self, index: int, error: BaseException | None) -> list[MachineEvent]:
        state, name = self._states[index], self._plan.names[index]
        state.transfer = None
        if error is not None and not isinstance(error, self._ray.exceptions.RayError | OSError):
            raise error
        if state.has_site:
            if error is not None:
                text = "%s has left without handing over all its files: %s"
                log.warning(text, name, last_line(error))
            self._drains[index] += 1
            return self._drop_actor(index, DRAINED)
        if isinstance(error, self._ray.exceptions.RayTaskError | OSError):
            raise StorageError(f"{name} cannot be given the saved state: {last_line(error)}")
        if error is not None:
            return self._drop_actor(index, describe_death(error))
        self._send(index, "describe_site")
        return []

    def _report_wait(self, now_s: float) -> None:
        """Say what the machines need for which the cluster has no room."""
        slots = zip(self._plan.names, self._actors.slots, strict=True)
        waiting = [name for name, slot in slots if slot.ready is not None]
        if not waiting or self._plan.is_local:
            self._reminder = Reminder(FIRST_REMINDER_S)
        elif self._reminder.due(now_s):
            needs, count = list_needs(self._actors.options), len(self._plan.names)
            nodes = [
                one for one in list_open_nodes(self._ray).values() if needs or not is_idle_head(one)
            ]
            room = sum(count_room(node, needs, count) for node in nodes)
            need = " and ".join(f"{amount:g} {name}" for name, amount in needs.items())
            if room < count:
                why = (
                    f"the cluster's nodes hold {room} of {count} machines. An autoscaler sees "
                    "this demand; without one, add nodes"
                )
            else:
                why = "they are starting, or other jobs use the cluster"
            log.warning(
                "waiting for Ray to place %s, with %s each: %s.",
                ", ".join(waiting),
                need or "a worker node",
                why,
            )

    def _read_answer(self, call: "ObjectRef") -> list[MachineEvent]:
        index, asked_s = self._calls.pop(call)
        state = self._states[index]
        try:
            answer: Site | MachineUpdate | None = self._ray.get(call)
        except self._ray.exceptions.RayTaskError as error:
            name = self._plan.names[index]
            raise ComputeError(f"the actor of {name} has failed: {last_line(error)}") from None
        except self._ray.exceptions.ActorUnavailableError:
            return self._drop_actor(index, "its Ray actor cannot be reached")
        except self._ray.exceptions.RayError as error:
            return self._drop_actor(index, describe_death(error))
        if isinstance(answer, Site):
            state.has_site = True
            self._sites[index] += 1
        elif isinstance(answer, MachineUpdate):
            if answer.exit_code == system.KILLED_CODE:  # as a node that shuts down does first
                return self._drop_actor(index, "its supervisor was killed")
            now_s = time.monotonic()
            state.offset_s = correct_offset(state.offset_s, asked_s, answer.clock_s, now_s)
            answer = answer._replace(offset_s=state.offset_s)
            name, actor = self._plan.names[index], self._actors.slots[index].actor
            if self._transfers is not None and answer.saved is not None:
                self._transfers.offer(name, actor, answer.saved)
            if answer.exit_code is None:
                state.news_due_s = asked_s + NEWS_S
            elif self._transfers is not None and answer.is_drained:
                state.is_running, state.transfer = False, self._transfers.hand_over(name, actor)
                answer = answer._replace(exit_code=None)  # it is lost once that has ended
            else:
                state.is_running, state.has_exited = False, True
        return [] if answer is None else [(index, answer)]

    def _drop_actor(self, index: int, why: str) -> list[MachineEvent]:
        state, name = self._states[index], self._plan.names[index]
        self._actors.kill(index)
        self._calls = {call: to for call, to in self._calls.items() if to[0] != index}
        if self._transfers is not None:
            self._transfers.withdraw(name)
        if state.has_exited:
            log.warning("%s was lost after its script had ended: %s", name, why)
            self._unfetched.add(name)
            return []
        if not self._sites[index]:
            raise ComputeError(
                f"--engine: the actor of {name} has not started ({why}). If other jobs fill the "
                "cluster, wait for them. Otherwise add nodes, or request fewer resources."
            )
        if self._sites[index] - self._drains[index] > (restarts := self._actors.options.restarts):
            raise ComputeError(
                f"--engine: {name} is lost ({why}), and restarts={restarts} is used up. Raise it."
            )
        self._states[index] = ActorState(replace_due_s=time.monotonic() + REPLACE_S)
        return [(index, Lost(why))] if state.has_site else []

    def close(self) -> None:
        with closing(self._actors):
            slots = zip(self._plan.names, self._actors.slots, strict=True)
            actors = self._call_all(
                {name: one.actor for name, one in slots if one.is_running}, "kill"
            )
            try:
                if self._transfers is not None:
                    states = zip(self._plan.names, self._states, strict=True)
                    ended = {name for name, state in states if state.has_exited}
                    self._transfers.finish(actors, (ended - actors.keys()) | self._unfetched)
            finally:
                self._call_all(actors, "close")

    def _call_all(self, actors: Mapping[str, Any], method: str) -> dict[str, Any]:
        """Call a method of these machines' actors, and return those that have answered."""
        calls = {name: getattr(actor, method).remote() for name, actor in actors.items()}
        end_s, reached = time.monotonic() + CLOSE_S, {}
        for name, call in calls.items():
            try:
                self._ray.get(call, timeout=max(end_s - time.monotonic(), NEWS_S))
                reached[name] = actors[name]
            except self._ray.exceptions.RayError as error:
                text = "%s cannot be reached, so its files stay on its node: %s"
                log.warning(text, name, describe_death(error))
        return reached
