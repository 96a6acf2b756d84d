"""The driver's part in an emulation: it connects the hub with the machines and with real time."""

import logging
import math
import selectors
import shutil
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import cloudpickle
import msgspec
import numpy as np

from offbeat.core import system
from offbeat.core.errors import ComputeError
from offbeat.runtime.emulation.hub import Hub
from offbeat.runtime.emulation.machine import SETTINGS, TIMES, EmulationSettings
from offbeat.runtime.emulation.protocol import (
    NEVER_NS,
    SOCKET,
    Connection,
    FromMachine,
    Hello,
    Record,
    Report,
    to_s,
)
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.run.loop_evaluations import FREE_EVALUATIONS

log = logging.getLogger("offbeat")

FROZEN_S = 30.0  # real, beyond twice the time after which a machine gives up on its own script
DEADLOCK_S = 7 * 86400.0  # emulated, without a batch; far longer than any timeout of the machines
DEADLOCK_TIMEOUTS = 100
BEHIND_SHARE = 0.05  # of the real time that ``--pace`` allows


class Emulator:
    """Emulates the fleet of a ``plan``. It works only during ``run_for``.

    Attributes:
        folder: What the machines need as their ``LaunchSettings.emulation``.
        hub: Has the clock.
    """

    def __init__(self, plan: FleetPlan) -> None:
        self._plan = plan
        fleet, hang_timeout_s = plan.fleet, plan.hang_timeout_s
        self._settings = EmulationSettings(fleet, fleet.law(), plan.seed or 0, hang_timeout_s)
        self._frozen_s = 2 * hang_timeout_s + FROZEN_S
        self.hub = Hub(fleet, self._settings.seed)
        with ExitStack() as stack:
            self.folder = Path(system.make_socket_folder())
            stack.callback(shutil.rmtree, self.folder, ignore_errors=True)
            (self.folder / SETTINGS).write_bytes(cloudpickle.dumps(self._settings))
            np.zeros(fleet.workers).tofile(self.folder / TIMES)
            self._listener = stack.enter_context(system.make_unix_socket())
            self._listener.bind(str(self.folder / SOCKET))
            self._listener.listen(fleet.workers)
            self._selector = stack.enter_context(selectors.DefaultSelector())
            self._selector.register(self._listener, selectors.EVENT_READ)
            self._resources = stack.pop_all()
        self._decoder = msgspec.msgpack.Decoder(FromMachine)
        self._connections: dict[int, Connection[FromMachine]] = {}
        self._is_stopping = self._has_failed = False
        self._moved_s = self._turned_s = time.monotonic()  # the last jump of the clock, and turn
        self._began_s = math.inf  # the first batch, in real time
        self._real_s = self._emulated_s = 0.0  # from then until the last event
        self._recorded_s = [0.0] * fleet.workers  # no later entry of a journal is earlier

    # -- Running -----------------------------------------------------------------------------------

    def run_for(self, seconds: float) -> list[int]:
        """Emulate for at most so many real seconds, and return the machines to kill now.

        Raises:
            ComputeError: The machines wait for each other for ever.
        """
        hub, end_s = self.hub, time.monotonic() + seconds
        while not hub.victims and (now_s := time.monotonic()) < end_s:
            pause_s = end_s - now_s
            if awaited := hub.list_awaited():
                self._give_up_if_frozen(awaited, now_s)
            else:
                pause_s = min(pause_s, self._begin_next_turns(now_s))
            for key, _ in self._selector.select(pause_s):
                if key.data is None:
                    self._accept_machine()
                elif self._connections.get(key.data[0]) is key.data[1]:
                    self._receive(key.data[0])
        victims, hub.victims = hub.victims, []
        return victims

    def _begin_next_turns(self, now_s: float) -> float:
        """Go to the next event unless it is too early, and return the real seconds to wait."""
        hub = self.hub
        next_ns, pace = hub.find_next_ns(), self._choose_pace()
        limit_s = max(DEADLOCK_S, DEADLOCK_TIMEOUTS * self._settings.hang_timeout_s)
        if to_s(next_ns) > to_s(hub.last_work_ns) + limit_s:
            if self._is_stopping or hub.is_stalled:
                return math.inf
            raise ComputeError(
                "the machines wait for each other, and none would ever begin another batch. Their "
                f"logs in {self._plan.out} say for whom. Make the same calls on all machines, and "
                "check that the fleet's outages leave --min-replicas of them."
            )
        if next_ns > hub.now_ns:
            if (early_s := self._moved_s + pace * to_s(next_ns - hub.now_ns) - now_s) > 0:
                return early_s
            self._moved_s = now_s
        self._turned_s = now_s
        for index, turn in hub.begin_turns(next_ns).items():
            self._send(index, turn)
        if hub.origin_ns < NEVER_NS and hub.last_work_ns >= hub.origin_ns:
            self._began_s = min(self._began_s, now_s)
            if (emulated_s := to_s(hub.now_ns - hub.origin_ns)) > self._emulated_s:
                self._real_s, self._emulated_s = now_s - self._began_s, emulated_s
        return math.inf if hub.list_awaited() else 0.0

    def _choose_pace(self) -> float:
        """Return the least real seconds per emulated second."""
        is_paced = self.hub.origin_ns < NEVER_NS and not self._is_stopping
        pace = (self._plan.pace or 0.0) if is_paced else 0.0
        # A script that sleeps must not seem to be away for longer than it really is.
        return max(pace, 1.0) if self.hub.is_stalled else pace

    def _give_up_if_frozen(self, awaited: list[int], now_s: float) -> None:
        if self.hub.origin_ns < NEVER_NS and now_s > self._turned_s + self._frozen_s:
            self._turned_s = now_s
            for index in awaited:
                text = "%s has not answered for %.0f s, so the clock goes on without its process"
                log.warning(text, self._plan.names[index], self._frozen_s)
                self.hub.give_up(index)

    def stop(self, has_failed: bool = False) -> None:
        """Note that the scripts were told to stop. ``--pace`` no longer holds them up."""
        self._is_stopping, self._has_failed = True, has_failed

    def note_exit(self, index: int) -> None:
        """Note that a machine's script has ended, and is not restarted."""
        self._drop_connection(index)
        self.hub.remove(index)
        self._recorded_s[index] = math.inf

    def close(self) -> None:
        """Close the connections, and remove the folder."""
        for connection in self._connections.values():
            connection.socket.close()
        self._resources.close()

    # -- Connections -------------------------------------------------------------------------------

    def _accept_machine(self) -> None:
        stream, _ = self._listener.accept()
        stream.settimeout(self._frozen_s)
        connection = Connection(stream, self._decoder)
        try:
            hello = connection.receive()
        except OSError:  # it has died already
            stream.close()
            return
        assert isinstance(hello, Hello)
        self._drop_connection(hello.index)
        self._connections[hello.index] = connection
        self._selector.register(stream, selectors.EVENT_READ, (hello.index, connection))
        self._send(hello.index, self.hub.connect(hello.index))

    def _send(self, index: int, record: Record) -> None:
        with suppress(OSError):  # ``_receive`` notices the end of the connection
            self._connections[index].send(record)

    def _receive(self, index: int) -> None:
        try:
            record = self._connections[index].receive()
        except OSError:
            self._drop_connection(index)
            return
        if not self.hub.slots[index].is_connected:  # its process is about to be killed
            return
        if isinstance(record, Report):
            self.hub.add_report(index, record)
        else:
            self.hub.request_turn(index)

    def _drop_connection(self, index: int) -> None:
        if (connection := self._connections.pop(index, None)) is not None:
            self._selector.unregister(connection.socket)
            connection.socket.close()
            if self.hub.slots[index].is_connected:
                self.hub.disconnect(index)

    # -- The times of the records ------------------------------------------------------------------

    def place_entry(self, index: int, time_s: float) -> float:
        """Return the time of a machine's next journal entry, which shows ``time_s``."""
        self._recorded_s[index] = max(self._recorded_s[index], time_s)
        return self._recorded_s[index]

    def place_death(self, index: int) -> float:
        """Return when a script has died, if that is the next entry of its machine's journal."""
        last_s = self._recorded_s[index]
        for death in self.hub.slots[index].deaths:
            if to_s(death.from_ns) >= last_s:
                self._recorded_s[index] = to_s(death.to_ns)
                return to_s(death.from_ns)
        return last_s

    @property
    def complete_s(self) -> float:
        """The time before which all entries of the journals have been placed."""
        return min(self._recorded_s)

    # -- For people --------------------------------------------------------------------------------

    @property
    def pace(self) -> float:
        """The real seconds that an emulated one has taken so far."""
        measured = self._real_s / self._emulated_s if self._emulated_s else 0.0
        return max(measured, self._plan.pace or 0.0)

    @property
    def behind_s(self) -> float:
        """The real seconds by which the run has exceeded a pace that the user has set."""
        return (self.pace - (self._plan.pace or self.pace)) * self._emulated_s

    def explain_chance(self) -> str:
        """Return why another run would differ from this one; "" if it would not."""
        if self._settings.law.measured:
            return "the fleet has no speeds, so its batches take the times that they really take"
        if self._plan.processes > 1:
            return "the processes of a machine read the clock at moments that the host decides"
        if self.hub.stalls:
            return "the clock stopped waiting for a script that slept or hung"
        if self.hub.restarts:
            return "a script has died outside the fleet's outages"
        if self._has_failed:
            return "a script has failed, which has stopped the others"
        return "it was stopped from outside" if self._is_stopping else ""

    def summarize(self) -> dict[str, float]:
        """Return its keys of summary.json."""
        return {
            "pace": self.pace,
            "behind_s": self.behind_s,
            "stalls": self.hub.stalls,
            "seed": self._settings.seed,
            "repeatable": not self.explain_chance(),
            FREE_EVALUATIONS: self._plan.fleet.evaluations == "free",
        }

    def describe_run(self) -> str:
        """Return how the emulated time relates to the real one, and if the run can be repeated."""
        lines = [f"Times are emulated, at pace {self.pace:.3g}: a second took so many real ones."]
        if self.behind_s > BEHIND_SHARE * (self._real_s - self.behind_s):
            lines.append(
                f"This computer fell behind --pace {self._plan.pace:g} by {self.behind_s:.1f} "
                "real seconds. The clock waited for it, so the emulated times hold."
            )
        if parameters := self._plan.fleet.parameters:
            lines.append(
                f"The times and bytes are those of {parameters:,} parameters, but the loss is that "
                "of the script's own model."
            )
        if self.hub.stalls:
            lines.append(
                f"The times include some of this computer's own (stalls: {self.hub.stalls})."
            )
        if why := self.explain_chance():
            lines.append(f"This run cannot be repeated exactly, because {why}.")
        return "\n".join(lines)
