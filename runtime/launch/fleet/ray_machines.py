"""Machines that are Ray actors. Ray places them, but does not carry their messages."""

import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from offbeat.core import system
from offbeat.core.errors import ComputeError, StorageError
from offbeat.runtime.engines.ray.actors import ActorSupervisor, describe_death
from offbeat.runtime.engines.ray.start import last_line
from offbeat.runtime.launch.fleet.actor import MachineActor
from offbeat.runtime.launch.fleet.agent import Assignment, News, Site
from offbeat.runtime.launch.fleet.machines import Lost, MachineEvent, Machines
from offbeat.runtime.launch.fleet.plan import FILES, FleetPlan
from offbeat.runtime.launch.fleet.shipping import make_keys, pack_script_folder

if TYPE_CHECKING:
    from ray import ObjectRef

log = logging.getLogger("offbeat")

NEWS_S = 0.1  # between two calls of an actor, which take processor time from the scripts
REPLACE_S = 1.0  # between two attempts to place a lost machine
CLOSE_S = 10.0
CHUNK_S = 120.0


@dataclass
class ActorState:
    """What the driver knows of one machine's current actor."""

    has_site: bool = False
    is_running: bool = False
    has_exited: bool = False
    news_due_s: float = math.inf
    replace_due_s: float = math.inf
    offset_s: float = 0.0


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
        code = {} if plan.is_local else pack_script_folder(self._script)
        self._keys = [] if plan.is_local else make_keys(plan.names)
        self._states = [ActorState() for _ in plan.names]
        self._sites = [0] * len(plan.names)  # how many each machine has had
        self._calls: dict[ObjectRef, tuple[int, float]] = {}  # to whom, and when
        # Scripts inherit their actor's priority. At Ray's 15, any busy program would starve them.
        os.environ.setdefault("RAY_worker_niceness", "0")
        self._actors = ActorSupervisor(MachineActor, len(plan.names), plan.engine)
        self._actors.device = "cuda"  # which a script may choose, so Ray must not hide it
        self._ray = self._actors.ray
        try:
            self._code = self._ray.put(code)
            for index in range(len(plan.names)):
                self._actors.start(index, plan.is_local)
        except BaseException:
            self._actors.close()
            raise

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
            assignment = assignment._replace(command=[self._script.name, *self._plan.arguments])
            self._send(index, "start_copy", assignment, self._code, self._keys[index])

    def call(self, index: int, method: Callable[..., None], *arguments: object) -> None:
        if self._states[index].is_running:
            self._send(index, method.__name__, *arguments)

    def poll(self) -> list[MachineEvent]:
        ended, changes = self._actors.wait(list(self._calls), 0.0)
        events = []
        for index, why in changes:
            if why is None:
                self._send(index, "describe_site")
            else:
                events += self._drop_actor(index, why)
        for call in ended:
            if call in self._calls:  # else its actor was dropped
                events += self._read_answer(call)
        now_s = time.monotonic()
        for index, state in enumerate(self._states):
            if now_s >= state.news_due_s:
                state.news_due_s = math.inf
                self._send(index, "read_news")
            elif now_s >= state.replace_due_s:
                state.replace_due_s = math.inf
                # It chooses among the live nodes. Without room, the actor waits for a new node.
                self._actors.may_replace(index)
                self._actors.start(index, self._plan.is_local)
        return events

    def _read_answer(self, call: "ObjectRef") -> list[MachineEvent]:
        index, asked_s = self._calls.pop(call)
        state = self._states[index]
        try:
            answer: Site | News | None = self._ray.get(call)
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
        elif isinstance(answer, News):
            if answer.exit_code == system.KILLED_CODE:  # as a node that shuts down does first
                return self._drop_actor(index, "its supervisor was killed")
            now_s = time.monotonic()
            state.offset_s = correct_offset(state.offset_s, asked_s, answer.clock_s, now_s)
            answer = answer._replace(offset_s=state.offset_s)
            if answer.exit_code is None:
                state.news_due_s = asked_s + NEWS_S
            else:
                state.is_running, state.has_exited = False, True
        return [] if answer is None else [(index, answer)]

    def _drop_actor(self, index: int, why: str) -> list[MachineEvent]:
        state, name = self._states[index], self._plan.names[index]
        self._actors.kill(index)
        self._calls = {call: to for call, to in self._calls.items() if to[0] != index}
        if state.has_exited:
            log.warning("%s was lost after its script had ended, with its files: %s", name, why)
            return []
        if not self._sites[index]:
            raise ComputeError(
                f"--engine: the actor of {name} has not started ({why}). If other jobs fill the "
                "cluster, wait for them or request fewer resources."
            )
        if self._sites[index] > (restarts := self._actors.options.restarts):
            raise ComputeError(
                f"--engine: {name} is lost ({why}), and restarts={restarts} is used up. Raise it."
            )
        self._states[index] = ActorState(replace_due_s=time.monotonic() + REPLACE_S)
        return [(index, Lost(why))] if state.has_site else []

    def close(self) -> None:
        with closing(self._actors):
            slots = zip(self._plan.names, self._actors.slots, strict=True)
            actors = {name: slot.actor for name, slot in slots if slot.is_running}
            calls = {name: actor.close.remote() for name, actor in actors.items()}
            end_s, failures = time.monotonic() + CLOSE_S, []
            for name, call in calls.items():
                try:
                    self._ray.get(call, timeout=max(end_s - time.monotonic(), NEWS_S))
                    self._fetch_files(name, actors[name])
                except self._ray.exceptions.RayError as error:
                    text = "%s cannot be reached, so its files stay on its node: %s"
                    log.warning(text, name, describe_death(error))
                except OSError as error:
                    failures.append(f"{name} ({error.strerror})")
        if failures:
            raise StorageError(
                f"{self._plan.out / FILES}: the files of {', '.join(failures)} cannot be written. "
                "Copy them from offbeat-files-* in the temporary folders of the nodes."
            )

    def _fetch_files(self, name: str, actor: Any) -> None:
        """Move what a script has written in its copy of the folder to the run folder."""
        folder, get = self._plan.out / FILES / name, partial(self._ray.get, timeout=CHUNK_S)
        written = get(actor.list_written_files.remote())
        for path in written:
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            with (folder / path).open("wb") as file:
                while chunk := get(actor.read_chunk.remote(path, file.tell())):
                    file.write(chunk)
        get(actor.remove_copy.remote())
