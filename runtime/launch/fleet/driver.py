"""The loop that starts the machines of a fleet together, follows them, and ends them."""

import logging
import math
import os
import shlex
import signal
import time
from contextlib import ExitStack, closing
from enum import IntEnum, auto
from pathlib import Path

from offbeat.core import system
from offbeat.core.errors import ConfigError, OffbeatError, StorageError
from offbeat.runtime.distributed.peers.disk.attempts import LAST_STATE
from offbeat.runtime.distributed.reporting import journal
from offbeat.runtime.emulation.fleets import needs_emulation
from offbeat.runtime.engines.ray.job import read_user_variable
from offbeat.runtime.forking.server import ForkServer
from offbeat.runtime.launch.copies.mirror import FILES
from offbeat.runtime.launch.endings import RunEnd
from offbeat.runtime.launch.fleet import supervised
from offbeat.runtime.launch.fleet.agent import (
    VISIBLE_GPUS,
    Assignment,
    MachineAgent,
    MachineUpdate,
    Site,
)
from offbeat.runtime.launch.fleet.display import Display, describe_summary
from offbeat.runtime.launch.fleet.emulator import Emulator
from offbeat.runtime.launch.fleet.folder import FINISHED, LOGS, FleetFolder
from offbeat.runtime.launch.fleet.grace import choose_grace_s
from offbeat.runtime.launch.fleet.machines import Lost, Machines, ProcessMachines
from offbeat.runtime.launch.fleet.memory import check_fleet_fits, check_memory_left
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.fleet.records import FleetRecords
from offbeat.runtime.launch.last_states import publish_last_state
from offbeat.runtime.launch.start_method import PRELOADED
from offbeat.runtime.launch.supervisor import INTERRUPTED, describe_exit
from offbeat.runtime.run.loop_folder import describe_step
from offbeat.runtime.run.signals import defer_interrupts, is_terminating

log = logging.getLogger("offbeat")

TICK_S = 0.025
FETCH_S = 3600.0  # after the scripts' time to save, for their states and files to arrive
SLOW_START_S = 120.0  # after which it asks whether the script has a DistributedOptimizer
GROWING_STEPS = 3  # after which a script has allocated its memory
MEMORY_S = 0.1  # between two looks at the free memory until then
THREADS = "OMP_NUM_THREADS"
WRAP = (
    "To run a DDP script as it is, pass --ddp in place of --script. Or wrap its optimiser: "
    'optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce")'
)


class Phase(IntEnum):
    """How far a machine's current script has come."""

    UNPLACED = auto()
    PLACED = auto()
    STARTED = auto()
    OPENED = auto()
    READY = auto()
    JOINED = auto()
    EXITED = auto()


PHASE_AFTER = {
    journal.Opened: Phase.OPENED,
    journal.Ready: Phase.READY,
    journal.Joined: Phase.JOINED,
}


def run_fleet(plan: FleetPlan) -> int:
    """Run a script on all machines, and return the exit code of the command."""
    if plan.is_local:
        check_fleet_fits(plan, len(plan.names), system.find_free_memory())
    system.raise_open_file_limit()
    with ExitStack() as stack:
        address = ""
        if plan.has_fork_server:  # first, because its imports take longest
            variables = make_thread_variables(plan, system.count_usable_cores() / len(plan.names))
            server = ForkServer([*PRELOADED, supervised.__name__], os.environ | variables)
            address = stack.enter_context(closing(server)).address
        folder = stack.enter_context(closing(FleetFolder(plan)))
        emulator = None
        if needs_emulation(plan.fleet):
            emulator = stack.enter_context(closing(Emulator(plan)))
        return FleetDriver(plan, folder, emulator, address).run()


def make_thread_variables(plan: FleetPlan, cores: float) -> dict[str, str]:
    """Return the variables that limit the threads of a machine whose share is so many cores."""
    if plan.engine is not None and plan.engine.num_cpus:
        cores = plan.engine.num_cpus
    return {THREADS: read_user_variable(THREADS) or str(max(int(cores / plan.processes), 1))}


def open_machines(plan: FleetPlan) -> Machines:
    """Return the machines of the plan's engine."""
    if plan.engine is None:
        return ProcessMachines(len(plan.names))
    from offbeat.runtime.launch.fleet.ray_machines import RayMachines

    return RayMachines(plan)


class FleetDriver:
    """Runs a ``plan`` once, and records it in a ``folder``.

    Without the address of a ``fork_server``, each machine imports torch itself.
    """

    machines: Machines

    def __init__(
        self,
        plan: FleetPlan,
        folder: FleetFolder,
        emulator: Emulator | None = None,
        fork_server: str = "",
    ) -> None:
        self._fork_server = fork_server
        self._emulator = emulator
        self._plan = plan
        self._folder = folder
        self._grace_s = choose_grace_s(plan.grace_s)
        self.records = FleetRecords(folder, plan.names)
        self.phases = [Phase.UNPLACED] * len(plan.names)
        self._display = Display(folder, plan.names)
        self._sites: dict[int, Site] = {}
        self._has_started = self._is_interrupted = self._is_paused = False
        # Only for machines that keep no state:
        self._end = RunEnd(plan.names, plan.options.get("min_replicas", len(plan.names)))
        self._dropped: dict[int, set[int]] = {}  # by each machine, since its script began
        self._code = 0
        self._failure = ""
        self._kill_s = math.inf  # when the scripts that are stopping have had their time
        self._memory_due_s = 0.0
        self._hint_due_s = time.monotonic() + SLOW_START_S
        # Before it creates its optimiser, a script may also wait for the others by its own means.
        self._others_due_s = time.monotonic() + plan.hang_timeout_s

    def run(self) -> int:
        """Return the exit code, once no process of the run is left."""
        self._announce()
        limit_s = self._grace_s + (0 if self._plan.is_local else FETCH_S)
        try:
            # Ray's shutdown drops the handler of SIGTERM, which ``defer_interrupts`` keeps sending.
            with ExitStack() as resources, defer_interrupts(self._interrupt, limit_s):
                self.machines = resources.enter_context(closing(open_machines(self._plan)))
                while not self._is_over():
                    self._wait()
                    self._tick()
                self._note_cut_saves()
                self._judge_failure()
        except KeyboardInterrupt:  # the second Ctrl-C
            self._code = self._code or INTERRUPTED
        except Exception:
            self._code = OffbeatError.exit_code
            raise
        finally:
            self._conclude()
        return self._code

    def _wait(self) -> None:
        if self._emulator is None:
            time.sleep(TICK_S)
            return
        for index in self._emulator.run_for(TICK_S):
            self.machines.kill_script(index)

    def _tick(self) -> None:
        if self._is_interrupted:
            self._stop(INTERRUPTED)
        for index, event in self.machines.poll():
            if isinstance(event, Site):
                self._sites[index], self.phases[index] = event, Phase.PLACED
            elif isinstance(event, Lost):
                self._note_loss(index, event.why)
            else:
                self._apply_update(index, event)
        if not self._code and self._has_failed_together():
            self._stop(OffbeatError.exit_code)
        if not self._code:
            self._start_machines()
            self._watch_start()
        self.records.write_due(None if self._emulator is None else self._emulator.complete_s)
        if self._display.is_progress_due:
            self._display.show_progress(f"offbeat: {self._describe_progress()}")

    # -- The start -------------------------------------------------------------------------------

    def _start_machines(self) -> None:
        """Start the scripts once all addresses are known, and their training once all are ready."""
        names, phases = self._plan.names, self.phases
        placed = [index for index, phase in enumerate(phases) if phase is Phase.PLACED]
        if len(self._sites) == len(names) and (due := list(filter(self._may_start, placed))):
            sites = {name: self._sites[index] for index, name in enumerate(names)}
            for index in range(len(names)):
                if index in due:
                    self.machines.start(index, self._make_assignment(index, sites))
                    phases[index] = Phase.STARTED
                    if self._has_started:
                        self.machines.call(index, MachineAgent.allow_start)
                else:
                    self.machines.call(index, MachineAgent.set_sites, sites)
        if not self._has_started and min(phases) is Phase.READY:
            self._has_started = True
            for index in range(len(names)):
                self.machines.call(index, MachineAgent.allow_start)

    def _may_start(self, index: int) -> bool:
        """Return whether a machine need not wait any longer for the first one on its host.

        Each has LOCAL_RANK 0, so otherwise all would download a data set into one file at once.
        """
        if self._plan.kind.has_global_ranks:  # its barriers need all
            return True
        address = self._sites[index].address
        first = min(one for one, site in self._sites.items() if site.address == address)
        is_prepared = self._has_started or self.phases[first] >= Phase.OPENED
        return index == first or is_prepared or time.monotonic() > self._others_due_s

    def _list_sites_beside(self, index: int) -> list[Site]:
        """Return those of all machines on this one's host."""
        return [one for one in self._sites.values() if one.address == self._sites[index].address]

    def _make_assignment(self, index: int, sites: dict[str, Site]) -> Assignment:
        plan = self._plan
        cores = self._sites[index].cores / len(self._list_sites_beside(index))
        options = {**plan.options, **({"metrics": ""} if index else {})}  # one port
        if self._emulator is not None:
            options["emulation"] = str(self._emulator.folder)
        variables = make_thread_variables(plan, cores)
        if plan.kind.has_global_ranks:
            is_continued = self._folder.has_records
            options |= {"maps_devices": plan.is_local, "grace_s": self._grace_s}
            options["is_continued"] = is_continued
            options["may_resume"] = bool(is_continued or plan.max_restarts or not plan.is_local)
            # LOCAL_RANK counts the host's machines, so each must see the GPUs of all.
            beside = [site for site in sites.values() if site.address == self._sites[index].address]
            gpus = dict.fromkeys(gpu for site in beside for gpu in site.gpus.split(",") if gpu)
            variables |= {VISIBLE_GPUS: ",".join(gpus)} if gpus else {}
        return Assignment(
            name=plan.names[index],
            sites=sites,
            command=plan.command,
            directory=os.getcwd(),
            folder=str(self._folder.states.path / plan.names[index]),
            processes=plan.processes,
            max_restarts=plan.max_restarts,
            options=options,
            variables=variables,
            has_lost_model=self.records.step > 0 and plan.kind.keeps_state,
            start_method=plan.start_method,
            fork_server=self._fork_server,
        )

    def _watch_start(self) -> None:
        now_s = time.monotonic()
        if len(self._sites) < len(self.phases):  # Ray may be waiting for nodes
            self._hint_due_s = now_s + SLOW_START_S
            self._others_due_s = now_s + self._plan.hang_timeout_s
        if self._plan.is_local and self.records.step < GROWING_STEPS and now_s > self._memory_due_s:
            self._memory_due_s = now_s + MEMORY_S
            check_memory_left(self._plan)
        is_unwrapped = max(self.phases) is Phase.STARTED and self._plan.kind.wraps_optimizer
        if now_s > self._hint_due_s and not self._has_started and is_unwrapped:
            self._hint_due_s = math.inf
            self._display.show_line(
                f"offbeat: {self._plan.script} has not created a DistributedOptimizer yet. If it "
                f"has none, each machine trains alone. {WRAP}\nA host's other machines start when "
                "its first has one, or after --hang-timeout-s. Raise that for a long download."
            )

    # -- Updates ---------------------------------------------------------------------------------

    def _apply_update(self, index: int, update: MachineUpdate) -> None:
        self._display.add_output(index, update)
        for line in update.journal:
            try:
                entry = journal.decode_entry(line)
            except ValueError as error:
                log.warning("a record of %s was cut off: %s", self._plan.names[index], error)
            else:
                self._read_entry(index, entry, update.offset_s)
        if update.exit_code is not None:
            self._is_paused |= update.is_paused
            self._note_exit(index, update.exit_code)

    def _read_entry(self, index: int, entry: journal.AnyEntry, offset_s: float) -> None:
        self.phases[index] = max(self.phases[index], PHASE_AFTER.get(type(entry), Phase.STARTED))
        if isinstance(entry, journal.Died):
            self.phases[index], self._dropped[index] = Phase.STARTED, set()
            if entry.is_error:
                self._display.show_last_output(index)
        elif isinstance(entry, journal.Dropped):
            self._dropped.setdefault(index, set()).add(entry.machine)
        elif isinstance(entry, journal.Opened) and not self._has_started:
            free = [site.free_bytes for site in self._list_sites_beside(index)]
            check_fleet_fits(self._plan, len(free), max(free), entry.host_bytes)
        self.records.add(index, entry, self._find_time_s(index, entry, offset_s))

    def _find_time_s(self, index: int, entry: journal.AnyEntry, offset_s: float) -> float:
        """Return an entry's time on the clock of the records, which is real or emulated."""
        emulator, is_death = self._emulator, isinstance(entry, journal.Died)
        if emulator is None:
            return time.monotonic() if is_death else entry.time_s + offset_s
        if is_death:
            return emulator.place_death(index)
        return emulator.place_entry(index, entry.time_s)

    def _note_loss(self, index: int, why: str) -> None:
        self.phases[index], death = Phase.UNPLACED, journal.Died(0.0, why)
        self.records.add(index, death, self._find_time_s(index, death, 0.0))
        name = self._plan.names[index]
        if not (self._plan.kind.keeps_state or self._plan.max_restarts):
            self._end.codes[name], self.phases[index] = None, Phase.EXITED
            self.machines.give_up(index)
            self._display.show_line(f"offbeat: {name} is lost ({why}).")
            return
        self._display.show_line(
            f"offbeat: {name} is lost ({why}), and restarts where Ray has room."
        )

    def _note_exit(self, index: int, code: int) -> None:
        phase, self.phases[index] = self.phases[index], Phase.EXITED
        if self._emulator is not None:
            self._emulator.note_exit(index)
        script, name = self._plan.script, self._plan.names[index]
        path = self._plan.out / LOGS / f"{name}.log"
        if self._code == INTERRUPTED and code == StorageError.exit_code:
            self._code, self._failure = code, f"{name} has failed to save. Its output is in {path}."
            self._display.show_last_output(index)
        if code and not self._plan.kind.keeps_state:
            if not (self._code and code == INTERRUPTED):
                self._end.codes[name] = code
            if not self._code and self._has_started and not self._end.has_failed:
                self._display.show_last_output(index)
            return
        if self._has_started:
            self._end.codes[name] = code
        if self._code or (not code and self._has_started):
            return
        if code == INTERRUPTED:
            self._failure = f"{name} was stopped by a signal, so the run is not finished."
        elif code:
            self._failure = f"{name} has ended with {describe_exit(code)}. Its output is in {path}."
        elif not self._plan.kind.wraps_optimizer:
            self._failure = (
                f"--ddp: {script} has ended on {name} without calling init_process_group(). Pass "
                "it the arguments with which it trains under torchrun, after --."
            )
        elif phase is Phase.STARTED:
            self._failure = (
                f"--script: {script} has ended on {name} without creating a DistributedOptimizer, "
                f"so the machines have not trained together. {WRAP}"
            )
        else:
            self._failure = (
                f"--script: {script} has ended on {name} without a step of its "
                'DistributedOptimizer. Train in "for batch in optimizer.batches(loader)".'
            )
        self._display.show_last_output(index)
        self._stop(max(code, 1) if code else ConfigError.exit_code)

    # -- The end ---------------------------------------------------------------------------------

    def _interrupt(self) -> None:
        self._is_interrupted = True

    def _has_failed_together(self) -> bool:
        """Return whether to stop what is left of a run that restarts no single machine."""
        if self._plan.kind.keeps_state:
            return False
        if not self._has_started:
            return bool(self._end.list_failed())
        return self._end.should_stop()  # until then, the links pass the failure on

    def _list_training(self) -> list[int]:
        """Return the machines to wait for. One that an ended machine has dropped may be frozen."""
        exited = (index for index, phase in enumerate(self.phases) if phase is Phase.EXITED)
        codes = {index: self._end.codes.get(self._plan.names[index]) for index in exited}
        witnesses = [index for index, code in codes.items() if code == 0 or self._code]
        dropped = set().union(*(self._dropped.get(index, ()) for index in witnesses))
        joined = (index for index, phase in enumerate(self.phases) if phase is Phase.JOINED)
        return [index for index in joined if index not in dropped]

    def _judge_failure(self) -> None:
        if self._plan.kind.keeps_state or self._code == INTERRUPTED:
            return
        if self._has_started:
            pairs = zip(self._plan.names, self.phases, strict=True)
            self._end.codes |= {name: None for name, phase in pairs if phase is Phase.JOINED}
        else:
            self._end.needs_all()
        if not self._end.has_failed:
            return
        self._code, name, text = self._end.judge()
        self._display.show_last_output(self._plan.names.index(name))
        self._failure = f"{text}. The output of {name} is in {self._plan.out / LOGS / name}.log."

    def _stop(self, code: int) -> None:
        if not self._code:
            self._code, self._kill_s = code, time.monotonic() + self._grace_s
            if self._emulator is not None:
                self._emulator.stop(has_failed=code != INTERRUPTED)
            is_ctrl_c = self._is_interrupted and not is_terminating()
            number = signal.SIGINT if is_ctrl_c else signal.SIGTERM
            for index in range(len(self.phases)):
                self.machines.call(index, MachineAgent.terminate, number)

    def _is_over(self) -> bool:
        """A machine that is still on its way back when the others end has nobody to join."""
        if self._list_training():
            return time.monotonic() > self._kill_s
        if not (self._code or self._plan.kind.keeps_state):  # the others may be restarting
            return 0 in self._end.codes.values() or self._end.has_failed
        return bool(self._code) or Phase.EXITED in self.phases

    def _note_cut_saves(self) -> None:
        """Fail if a script that has trained is about to be killed."""
        if running := ", ".join(self._plan.names[index] for index in self._list_training()):
            self._code = StorageError.exit_code if self._code == INTERRUPTED else self._code
            self._display.show_line(
                f"offbeat: the script of {running} has not ended within {self._grace_s:g} s of "
                "its signal and is killed, which may cut off a save. Raise --grace-s."
            )

    def _conclude(self) -> None:
        out, show = self._plan.out, self._display.show_line
        self._display.clear_progress()
        reasons = {0: "paused" if self._is_paused else FINISHED, INTERRUPTED: "interrupted"}
        reason = reasons.get(self._code, "failed")
        extra = {} if self._emulator is None else self._emulator.summarize()
        if (summary := self.records.finish(reason, extra)) is not None:
            print(describe_summary(summary, self.records.compute_means()), flush=True)
            if self._emulator is not None:
                print(self._emulator.describe_run(), flush=True)
            show(f"offbeat: to see the run, use: offbeat report {shlex.quote(str(out))}")
        elif not self._code:
            show("offbeat: the script has taken no step, so there are no records.")
        if not self._plan.is_local and (out / FILES).exists():
            show(f"offbeat: the files that the scripts have written are in {out / FILES}.")
        absent = self._name_machines_before(Phase.EXITED)
        if not self._plan.kind.keeps_state:
            absent = ", ".join(name for name in self._plan.names if self._end.codes.get(name) != 0)
            self._publish_last_state()
        if not self._code and absent:
            show(f"offbeat: the run has ended without {absent}, where the script has not finished.")
        if reason == FINISHED:
            self._folder.states.remove_older()
        elif (state := self._folder.states.find_newest()) is not None:
            show(f"offbeat: to continue at step {state.point.step}, run it again with --out {out}.")
        if self._failure:
            show(f"offbeat: {self._failure}")

    def _publish_last_state(self) -> None:
        """Keep what the machines have saved after a loss, unless the script has the model."""
        folders = {name: self._folder.states.find_folder(name) for name in self._plan.names}
        paths = {
            name: one / LAST_STATE for name, one in folders.items() if (one / LAST_STATE).exists()
        }
        codes = self._end.codes
        if not self._code:
            has_first = codes.get(self._plan.names[0]) == 0
            for name in [name for name in paths if has_first or codes.get(name) != 0]:
                paths.pop(name).unlink()
        if text := publish_last_state(list(paths.values()), self._plan.out):
            self._display.show_line(f"offbeat: {text}")

    # -- For people ------------------------------------------------------------------------------

    def _announce(self) -> None:
        plan, folder = self._plan, self._plan.code_folder
        kind = "plain processes" if plan.engine is None else "Ray actors"
        self._display.show_line(
            f"offbeat: starting a fleet of {len(plan.names)} as {kind}. The output of "
            f"{plan.names[0]} follows, and {plan.out / LOGS} has that of all."
        )
        if (state := self._folder.resumed) is not None:
            self._display.show_line(f"offbeat: the run continues at step {state.point.step}.")
        elif self._folder.has_records and not plan.kind.keeps_state:
            self._display.show_line(
                f"offbeat: the run in {plan.out} is not finished, so the script runs again. It "
                "resumes only from its own checkpoints."
            )
        elif self._folder.has_records:
            self._display.show_line(
                f"offbeat: {plan.out} has no state yet, so the run begins again."
            )
        if not plan.is_local and folder != Path.cwd():
            text = (
                f"offbeat: each machine runs in a copy of {folder}, so relative paths start there."
            )
            self._display.show_line(text)

    def _name_machines_before(self, phase: Phase) -> str:
        pairs = zip(self._plan.names, self.phases, strict=True)
        return ", ".join(name for name, own in pairs if own < phase)

    def _describe_progress(self) -> str:
        if self._code:
            return "stopping the scripts; Ctrl-C kills them"
        if not self._has_started:
            phase = Phase.PLACED if Phase.UNPLACED in self.phases else Phase.READY
            return f"waiting for {self._name_machines_before(phase)} to start"
        records, absent = self.records, self._name_machines_before(Phase.JOINED)
        text = describe_step(records.step, records.time_s, records.compute_means())
        if self._emulator is not None:
            text += f"; pace {self._emulator.pace:.3g}"
        return f"{text}; without {absent}" if absent and records.step else text
