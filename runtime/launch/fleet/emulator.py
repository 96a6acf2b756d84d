"""The driver's part in an emulation: it owns the clock, and starts the outages."""

import math
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import cloudpickle
import psutil

from offbeat.runtime.emulation.machine import ROUNDING_S, SEED, SETTINGS, EmulationSettings
from offbeat.runtime.emulation.shared_clock import DRIVER
from offbeat.workers.fleet.fleet import Fleet

IDLE_S = 10.0  # real, for which the clock waits for machines that hardly compute
IDLE_SHARE = 0.1  # of the looks at them in which one may be running
BEHIND_SHARE = 0.05  # of the real time that ``--pace`` allows


class Emulator:
    """Emulates a ``fleet``, whose seconds take at least ``pace`` real ones, or by default one.

    The clock waits at most ``hang_timeout_s`` real seconds for a machine.

    Attributes:
        folder: What the machines need as their ``LaunchSettings.emulation``.
    """

    def __init__(self, fleet: Fleet, pace: float | None, hang_timeout_s: float) -> None:
        self._given_pace = pace
        self._hang_timeout_s = hang_timeout_s
        settings = EmulationSettings(fleet, fleet.law(), pace or 1.0)
        self._scratch = tempfile.TemporaryDirectory(prefix="offbeat-")
        self.folder = Path(self._scratch.name)
        (self.folder / SETTINGS).write_bytes(cloudpickle.dumps(settings))
        self.clock = settings.open_clock(self.folder)
        absences = fleet.absences(SEED)
        self._absences = [absences[index] for index in range(fleet.workers)]
        self._dying: set[int] = set()
        self._return_s: dict[int, float] = {}  # by when each killed script has to be ready again
        self._seen_s = 0.0  # the clock's last time,
        self._moved_s = time.monotonic()  # and when it has reached that
        self._looks = self._busy_looks = 0  # since then
        self._began_s = math.inf  # the first batch, in real time
        self._real_s = self._emulated_s = 0.0  # since then, while machines have taken part
        self._given_up = 0

    def poll(self) -> list[int]:
        """Return the machines whose scripts have to be killed now."""
        clock, victims = self.clock, []
        with clock.changing() as now_s:
            if (run_s := now_s - clock.origin_s + ROUNDING_S) >= 0:
                for index, absence in enumerate(self._absences):
                    is_running = clock.pids[index] and index not in self._dying
                    if is_running and (back_s := absence.back_s(run_s)) > run_s:
                        victims.append(index)
                        self._dying.add(index)
                        self._return_s[index] = back_s
                changes_s = [absence.next_s(run_s) for absence in self._absences]
                next_s = clock.origin_s + min([*changes_s, *self._return_s.values()])
                clock.limits_s[DRIVER] = now_s if self._dying else next_s
                self._began_s = min(self._began_s, time.monotonic())
                if clock.pids.any():
                    self._real_s, self._emulated_s = time.monotonic() - self._began_s, run_s
        self._watch_standstill(now_s)
        return victims

    def note_ready(self, index: int) -> None:
        """Note that the clock need not wait for a machine's restart any more."""
        if index not in self._dying:
            self._return_s.pop(index, None)

    def note_death(self, index: int) -> None:
        """Note that a machine's script has ended, for whatever reason."""
        clock = self.clock
        self._dying.discard(index)
        clock.remove_links(index)
        with clock.changing():
            clock.limits_s[[clock.script_slots[index], clock.thread_slots[index]]] = math.inf

    def _watch_standstill(self, now_s: float) -> None:
        """Let time pass for a script that hangs, or waits for another by means of its own."""
        clock, real_s = self.clock, time.monotonic()
        if now_s != self._seen_s:
            self._seen_s, self._moved_s, self._looks, self._busy_looks = now_s, real_s, 0, 0
        if (stood_s := real_s - self._moved_s) > IDLE_S / 2:
            awaited = clock.pids[clock.limits_s[clock.script_slots] <= now_s]
            self._looks += 1
            self._busy_looks += not len(awaited) or any(map(_is_running, awaited))
        is_idle = stood_s > IDLE_S and self._busy_looks < IDLE_SHARE * self._looks
        if is_idle or stood_s > self._hang_timeout_s:
            with clock.changing():
                clock.limits_s[clock.limits_s <= now_s] = math.inf
            self._return_s.clear()
            self._moved_s = real_s
            self._given_up += 1

    @property
    def pace(self) -> float:
        """The real seconds that an emulated one has taken so far."""
        if self._emulated_s <= 2 * ROUNDING_S:
            return self.clock.pace
        return max(self._real_s / self._emulated_s, self.clock.pace)

    @property
    def behind_s(self) -> float:
        """The real seconds by which the run has exceeded a pace that the user has set."""
        return (self.pace - (self._given_pace or self.pace)) * self._emulated_s

    def summarize(self) -> dict[str, float]:
        """Return its keys of summary.json."""
        return {"pace": self.pace, "behind_s": self.behind_s, "stalls": self._given_up}

    def describe_pace(self) -> str:
        """Return how the emulated time relates to the real one."""
        text = f"Times are emulated, at pace {self.pace:.3g}: a second took so many real ones."
        if self.behind_s > BEHIND_SHARE * (self._real_s - self.behind_s):
            text += (
                f"\nThis computer fell behind --pace {self._given_pace:g} by {self.behind_s:.1f} "
                "real seconds. The clock waited for it, so the emulated times hold."
            )
        if self._given_up:
            text += (
                "\nThe clock stopped waiting for a script that slept or hung (stalls: "
                f"{self._given_up}), so the times include some of this computer's own."
            )
        return text

    def close(self) -> None:
        """Remove the clock."""
        self.clock.close()
        self._scratch.cleanup()


def _is_running(pid: float) -> bool:
    """Return whether a script's process, or one of its loader's, uses a core or the disk."""
    with suppress(psutil.NoSuchProcess):  # the driver is about to learn that
        process = psutil.Process(int(pid))
        states = {one.status() for one in [process, *process.children()]}
        return bool(states & {psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP})
    return False
