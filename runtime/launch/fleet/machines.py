"""The machines of a fleet as the driver sees them, and those that are plain processes."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

from offbeat.runtime.launch.fleet.agent import Assignment, MachineAgent, MachineUpdate, Site
from offbeat.runtime.launch.supervisor import LOOPBACK


class Lost(NamedTuple):
    """A machine is gone with its files. If it is replaced, a new ``Site`` follows."""

    why: str


MachineEvent = tuple[int, Site | MachineUpdate | Lost]  # with the machine's index


class Machines(ABC):
    """Each machine first reports its site. After ``start`` it sends updates until it exits."""

    @abstractmethod
    def poll(self) -> list[MachineEvent]:
        """Return what has happened, without waiting."""

    @abstractmethod
    def start(self, index: int, assignment: Assignment) -> None:
        """Start the script of a machine."""

    @abstractmethod
    def call(self, index: int, method: Callable[..., None], *arguments: object) -> None:
        """Call a method of a machine's ``MachineAgent``, unless the machine is not running."""

    def kill_script(self, index: int) -> None:
        """Kill a machine's script, which is restarted at once. That is no error of the script."""
        self.call(index, MachineAgent.kill_script)

    def give_up(self, index: int) -> None:  # noqa: B027
        """Do not replace a machine that is lost."""

    @abstractmethod
    def close(self) -> None:
        """End all processes."""


class ProcessMachines(Machines):
    """So many machines on this host."""

    def __init__(self, count: int) -> None:
        self._agents = [MachineAgent(LOOPBACK) for _ in range(count)]
        self._running: set[int] = set()
        self._events: list[MachineEvent] = [
            (index, agent.describe_site()) for index, agent in enumerate(self._agents)
        ]

    def poll(self) -> list[MachineEvent]:
        events, self._events = self._events, []
        for index in sorted(self._running):
            update = self._agents[index].read_update()
            events.append((index, update))
            if update.exit_code is not None:
                self._running.remove(index)
        return events

    def start(self, index: int, assignment: Assignment) -> None:
        self._agents[index].start(assignment, shares_input=index == 0)
        self._running.add(index)

    def call(self, index: int, method: Callable[..., None], *arguments: object) -> None:
        if index in self._running:
            method(self._agents[index], *arguments)

    def close(self) -> None:
        with ExitStack() as stack:
            for agent in self._agents:
                stack.callback(agent.close)
