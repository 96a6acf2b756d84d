"""One machine's part in an emulation, and the folder through which it gets the fleet."""

import os
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from offbeat.core import clock as process_clock
from offbeat.core.errors import ConfigError
from offbeat.runtime.emulation.batches import BatchPacer, GivenTimes, MeasuredTimes
from offbeat.runtime.emulation.links import LinkDelays
from offbeat.runtime.emulation.shared_clock import SharedClock
from offbeat.runtime.emulation.waiting import EmulatedEvent, ThreadTime
from offbeat.runtime.gossip.messages import Envelope
from offbeat.runtime.gossip.node.effects import Send
from offbeat.runtime.network.links import LinkEvent, PeerLinks
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.speeds import Law

SETTINGS = "settings.pickle"
SEED = 0  # of the fleet's draws, so that all runs on one fleet meet the same stragglers
ROUNDING_S = 1e-9  # of the start of an outage, after the origin was added and subtracted


class EmulationSettings(NamedTuple):
    """The ``law`` is that of the ``fleet``, with its traces read."""

    fleet: Fleet
    law: Law
    pace: float

    def open_clock(self, folder: Path) -> SharedClock:
        """Return the clock in ``folder``. The first call creates it."""
        shared_links = 0 if self.fleet.links is None else len(self.fleet.links.capacity)
        return SharedClock(folder / "clock", self.fleet.workers, shared_links, self.pace)


class EmulatedMachine:
    """The first process of the machine with this ``index``.

    Attributes:
        script: The time of its script.
        thread: That of its round thread, which sleeps on ``woken``.
    """

    def __init__(self, settings: EmulationSettings, clock: SharedClock, index: int) -> None:
        self.fleet, self._law = settings.fleet, settings.law
        self.clock = clock
        self.index = index
        self.script = ThreadTime(clock, clock.script_slots[index])
        self.thread = ThreadTime(clock, clock.thread_slots[index])
        self.woken = EmulatedEvent(self.thread)

    def make_pacer(self, sizes: Sequence[int], wait_for_device: Callable[[], None]) -> BatchPacer:
        """Return what slows the batches down, for parameters of these ``sizes`` in bytes."""
        index, factors = self.index, self.fleet.factors()
        if self._law.measured:
            factor = float(factors[index])
            return MeasuredTimes(self.script, index, sizes, factor, wait_for_device)
        speeds = self._law.clock(self.fleet.workers, SEED, factors)
        return GivenTimes(self.script, index, sizes, speeds)

    def join(self) -> None:
        """Wait for the end of the machine's outage, if it has one, and take part from then on."""
        clock = self.clock
        self.script.set_active(True)
        if (run_s := clock.read_s() - clock.origin_s) >= 0:
            absence = self.fleet.absences(SEED)[self.index]
            self.script.sleep_until(clock.origin_s + absence.back_s(run_s + ROUNDING_S))
        self.thread.set_active(True)
        with clock.changing() as now_s:  # its handshakes take no time
            clock.limits_s[clock.link_slots[self.index, clock.pids > 0]] = now_s
            clock.pids[self.index] = os.getpid()


class EmulatedLinks(PeerLinks):
    """Those of a ``machine``. The other arguments are those of ``PeerLinks``."""

    def __init__(self, machine: EmulatedMachine, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._machine = machine
        self._delays = LinkDelays(machine.clock, machine.fleet, SEED, machine.index)

    def send(self, sends: Iterable[Send]) -> None:
        super().send(map(self._delays.stamp, sends))

    def receive(self) -> Iterator[LinkEvent | Envelope]:
        yield from self._delays.deliver(super().receive())
        self._machine.woken.alarm_s = self._delays.next_due_s

    def close(self) -> None:
        super().close()
        self._machine.thread.set_active(False)
        self._machine.clock.remove_links(self._machine.index)


@cache
def open_emulation(folder: str, index: int) -> EmulatedMachine:
    """Put this process on the clock in a driver's ``folder``, as part of the machine ``index``."""
    path = Path(folder, SETTINGS)
    if not path.exists():
        raise ConfigError(
            "--fleet: speeds, links and outages are emulated on one clock, so all machines must be "
            "on the host of this command, but Ray has placed one elsewhere. Use --engine ray "
            "without an address, or give only the number of machines."
        )
    settings: EmulationSettings = pickle.loads(path.read_bytes())
    clock = settings.open_clock(path.parent)
    process_clock.use_emulated_time(clock.read_s)
    return EmulatedMachine(settings, clock, index)
