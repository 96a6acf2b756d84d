"""One machine's part in an emulation, and the folder through which it gets the fleet."""

import atexit
import os
import pickle
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from offbeat.core import clock, system
from offbeat.core.errors import ConfigError
from offbeat.runtime.emulation.batches import BatchPacer, GivenTimes, MeasuredTimes, WorkCosts
from offbeat.runtime.emulation.protocol import (
    SOCKET,
    Connection,
    FromHub,
    Hello,
    Message,
    Welcome,
    to_s,
)
from offbeat.runtime.emulation.scheduler import EmulatedEvent, Scheduler
from offbeat.runtime.messaging.effects import Send
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.speeds import Law

SETTINGS = "settings.pickle"
TIMES = "times"  # a file with the time of each machine's script, for its other processes
TICK_BATCHES = 2.0
TICK_SHARE = 0.1  # of the time for which nothing has happened


class EmulationSettings(NamedTuple):
    """What all machines know of an emulation.

    Attributes:
        fleet: Its workers are the machines.
        law: The fleet's speeds, with their traces read.
        seed: Selects the fleet's random draws.
        hang_timeout_s: The real seconds for which the clock waits for a script that computes.
    """

    fleet: Fleet
    law: Law
    seed: int
    hang_timeout_s: float


class EmulatedMachine:
    """The first process of the machine with this ``index``. It connects to the hub in ``folder``.

    Attributes:
        scheduler: Gives its script and its round thread their turns.
        woken: The event on which that thread sleeps.
        adjust_message: Gives a message the size and the timing that it has with the current
            method. It also takes what was sent, and the bytes of its items after the first.
    """

    def __init__(self, settings: EmulationSettings, folder: Path, index: int) -> None:
        self.settings = settings
        self._index = index
        stream = system.make_unix_socket()
        system.call_after_fork(stream.close)  # a loader's workers would hide this process's end
        stream.connect(str(folder / SOCKET))
        hub: Connection[FromHub] = Connection(stream, msgspec.msgpack.Decoder(FromHub))
        hub.send(Hello(index))
        welcome = hub.receive()
        assert isinstance(welcome, Welcome)
        shown_s = np.asarray(np.memmap(folder / TIMES, float, "r+"))[index : index + 1]
        self.scheduler = Scheduler(hub, welcome, settings.hang_timeout_s, shown_s)
        self.woken = EmulatedEvent(self.scheduler)
        self.adjust_message: Callable[[Message, Send, int], None] = lambda *_: None
        self._pacer: BatchPacer | None = None

    def read_s(self) -> float:
        """Return the time. For a script that runs ahead, it is still that of its last turn."""
        script = self.scheduler.script
        return to_s(script.now_ns if script.is_caller else self.scheduler.turn.now_ns)

    def stretch_tick_s(self, seconds: float) -> float:
        """Return for how long to sleep in place of ``seconds``, between two looks at timeouts."""
        batch_s = 0.0 if self._pacer is None else self._pacer.share_s
        quiet_s = to_s(self.scheduler.turn.now_ns - self.scheduler.active_ns)
        return max(seconds, TICK_BATCHES * batch_s, TICK_SHARE * quiet_s)

    def make_pacer(
        self, sizes: Sequence[int], costs: WorkCosts, wait_for_gpu: Callable[[], None] | None
    ) -> BatchPacer:
        """Return what gives the batches their times. ``BatchPacer`` describes the ``sizes``."""
        fleet, law, index = self.settings.fleet, self.settings.law, self._index
        script, report = self.scheduler.script, self.scheduler.report
        if law.measured:
            factor = float(fleet.factors()[index])
            self._pacer = MeasuredTimes(script, report, sizes, factor, wait_for_gpu)
        else:
            speeds = law.clock(fleet.workers, self.settings.seed, fleet.factors())
            self._pacer = GivenTimes(script, report, sizes, speeds, index, costs)
        self._pacer.has_free_evaluations = fleet.evaluations == "free"
        return self._pacer

    def meet_with_model(self) -> bool:
        """Note that it has the run's model, and return whether all machines have had it."""
        self.scheduler.report.has_model = True
        return self.scheduler.turn.all_have_models

    def wait_for_other_machines(self, seconds: float) -> None:
        """Wait at most so long until all have closed their links.

        The clock stands still for what a script does after its training. So all begin that at once.
        """
        end_s = self.read_s() + seconds
        while self.scheduler.turn.any_has_links and (left_s := end_s - self.read_s()) > 0:
            self.scheduler.script.wait(left_s)


class FollowingClock:
    """The clock of a machine's other processes, which shows the time of its first one's script."""

    def __init__(self, folder: Path, index: int) -> None:
        self._times_s = np.memmap(folder / TIMES, float, "r")
        self._index = index

    def read_s(self) -> float:
        """Return the time."""
        return float(self._times_s[self._index])

    def stretch_tick_s(self, seconds: float) -> float:
        """Return ``seconds``, since these processes never wait in emulated time."""
        return seconds


def _queue_for_exit(path: Path) -> None:
    """Wait until no other process that has locked this file is left.

    While Python shuts down, a fork copies 120 MB of the pages that it shares. All machines of a
    large fleet would do that at once.
    """
    # The driver may have ended, or may send SIGTERM because another script has failed.
    with suppress(FileNotFoundError, SystemExit):
        system.lock_descriptor(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), wait=True)


@cache
def open_emulation(folder: str, index: int, rank: int) -> EmulatedMachine | None:
    """Put this process on the clock of the hub in ``folder``, as part of the machine ``index``.

    Return the machine if the process has the ``rank`` 0 in it. The others wait for that one.
    """
    path = Path(folder, SETTINGS)
    if not path.exists():
        raise ConfigError(
            "--fleet: speeds, links and outages are emulated on one clock, so all machines must be "
            "on the host of this command, but Ray has placed one elsewhere. Use --engine ray "
            "without an address, or give only the number of machines."
        )
    if rank:
        clock.use_emulated_clock(FollowingClock(path.parent, index))
        return None
    machine = EmulatedMachine(pickle.loads(path.read_bytes()), path.parent, index)
    clock.use_emulated_clock(machine)
    atexit.register(_queue_for_exit, path.with_name(f"exit-{index % system.count_usable_cores()}"))
    return machine
