"""Measures hosts for ``offbeat calibrate --hosts``, in a run of ``launch --hosts`` of its own.

The doctor's checks before the start measure the links. Then every machine times its batches, and
each host measures its rates. At the end the run's folder is deleted, here and on the hosts.
"""

import json
import math
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed, wait
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from offbeat.core import system
from offbeat.core.errors import ComputeError, ConfigError, StorageError
from offbeat.deploy.bandwidth import MeasuredLink, choose_targets
from offbeat.deploy.remote.driver import HostsDriver, PreparedHosts
from offbeat.deploy.remote.following import ERROR_BYTES, TICK_S, show_line
from offbeat.deploy.remote.launcher import (
    ALIVE,
    CLOSED,
    SUCCEEDED,
    ExitCode,
    HostError,
    NodeState,
    map_nodes,
)
from offbeat.deploy.remote.leftovers import open_temporary_runs_folder
from offbeat.deploy.remote.probing import HostFacts
from offbeat.deploy.remote.request import HostsRequest
from offbeat.deploy.remote.variables import write_wrapper_call
from offbeat.runtime.calibration.script_fleet import MachineTimes, summarize_machine
from offbeat.runtime.distributed.peers.fleet.timed import (
    TIMING_FILE,
    ScriptEnded,
    TimingEntry,
    read_entries,
)
from offbeat.runtime.launch.endings import SETTLE_S, RunEnd
from offbeat.runtime.network.hosts import Hosts

RATES_S = 300.0  # the timeout for a host's rates
RATES_PREFIX = "offbeat-rates "  # a login script may print other lines
MAX_RECONNECTS = 3


class HostMeasurements(NamedTuple):
    """The arguments of ``build_fleet_table``."""

    machines: dict[str, MachineTimes]
    slots: dict[str, int]
    links: dict[tuple[str, str], MeasuredLink]
    host_rates: list[dict[str, float]]


def measure_hosts(request: HostsRequest, seconds: float) -> HostMeasurements:
    """Time a script's batches for so many ``seconds`` on the hosts, and their links and rates.

    Raises:
        ConfigError: A host cannot be used, or the script has ended too soon.
        ComputeError: The script has failed.
        HostError: A host has stopped replying.
        KeyboardInterrupt: A signal has ended the command.
    """
    request = replace(request, forwarded={"time_batches": seconds})
    with driving_temporarily(MeasuringDriver, request) as driver:
        return driver.measure()


@contextmanager
def driving_temporarily[D: TemporaryDriver](kind: type[D], request: HostsRequest) -> Iterator[D]:
    """Yield a driver whose ``out`` is in a temporary folder, and clean the hosts afterwards."""
    system.require_posix("--hosts")
    with _handling_signals(_interrupt), open_temporary_runs_folder() as folder:
        driver = kind(replace(request, out=Path(folder, request.out.name)))
        try:
            driver.local_home.mkdir(parents=True)
            yield driver
        except OSError as error:
            raise StorageError(f"{error.filename or folder}: {error.strerror}") from error
        finally:
            with _handling_signals(_ask_for_patience), closing(driver.launcher):
                driver.launcher.cancel_calls()
                driver.clean_hosts()


@contextmanager
def _handling_signals(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Handle Ctrl-C, a kill and a closed terminal, unless they are ignored as under nohup."""
    numbers = system.list_ending_signals()
    handled = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, handler) for number in handled}
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def _ask_for_patience(number: int, frame: FrameType | None) -> None:
    if number == signal.SIGINT:
        show_line("still removing the measurement from the hosts.")


class TemporaryDriver(HostsDriver):
    """Runs a request whose machines time the script, and removes it from the hosts again."""

    def __init__(self, request: HostsRequest) -> None:
        super().__init__(request)
        self._pushed: Hosts | None = None
        self._started: list[str] = []
        self._timed: set[str] = set()  # the nodes that may be stopped

    def _push_recipe(self, hosts: Hosts, facts: Mapping[str, HostFacts]) -> None:
        self._pushed = hosts
        super()._push_recipe(hosts, facts)

    @contextmanager
    def _starting_nodes(self) -> Iterator[ThreadPoolExecutor]:
        """Start all nodes, and yield a thread for each."""
        nodes = self._started = self._record.nodes
        self._timed = set()
        map_nodes(partial(self.launcher.call, "start"), nodes)
        pool = ThreadPoolExecutor(len(nodes))
        try:
            yield pool
        finally:
            pool.shutdown(wait=False)  # the threads end when their nodes are stopped

    def _time_together(self, deadline_s: float = math.inf) -> dict[str, list[TimingEntry]]:
        """Run the script until all nodes are timed, and return their entries.

        Raises:
            ComputeError: It has failed. The message begins with "it has failed on".
        """
        with self._starting_nodes() as pool:
            ends = {node: pool.submit(self._follow_to_end, node) for node in self._started}
            while any(node not in self._timed and not end.done() for node, end in ends.items()):
                if any(end.done() and end.result()[0] != SUCCEEDED for end in ends.values()):
                    wait(ends.values(), SETTLE_S)
                    break
                if time.monotonic() > deadline_s:
                    break
                time.sleep(TICK_S)
            states = {node: end.result()[0] for node, end in ends.items() if end.done()}
            entries = map_nodes(self._fetch_entries, ends)
            map_nodes(partial(self.launcher.call, "stop"), ends)
            wait(ends.values(), SETTLE_S)
        # A guard that has ended one node has ended all.
        guards = [one for own in entries.values() for one in own if isinstance(one, ScriptEnded)]
        run_end = RunEnd(list(ends), len(ends))
        run_end.codes = {
            node: one if isinstance(one, int) else None for node, one in states.items()
        }
        if run_end.has_failed and not guards:
            node = run_end.judge().machine
            output = ends[node].result()[1]
            raise ComputeError(f"it has failed on {node}. Its output ends:\n{output}")
        return {node: [*own, *guards] for node, own in entries.items()}

    def _fetch_entries(self, node: str) -> list[TimingEntry]:
        folder = self._recipe / "records" / node
        (folder / TIMING_FILE).unlink(missing_ok=True)  # that of an earlier run
        self.launcher.fetch("records", node, folder)
        return read_entries(folder)

    def _follow_to_end(self, node: str) -> tuple[NodeState, str]:
        """Return a node's last state, and the end of its output."""
        tail, offset, problem = b"", 0, "connection lost"
        for _ in range(1 + MAX_RECONNECTS):
            try:
                for part in self.launcher.follow(node, offset):
                    tail, offset = (tail + part.data)[-ERROR_BYTES:], part.offset + len(part.data)
                    if part.state == CLOSED:
                        self._timed.add(node)
                    elif part.state not in ALIVE:
                        return part.state, tail.decode(errors="replace").strip()
            except HostError as error:
                problem = str(error)
            if not self._started:  # the measurement has ended
                break
        raise HostError(f"--hosts: {node} no longer replies: {problem}. Try again once ssh works.")

    def clean_hosts(self) -> None:
        """End the run's processes and delete its folders, and name any host where that fails."""
        started, self._started = self._started, []
        if self._pushed is None or not self.launcher.path.exists():
            return
        map_nodes(partial(self._try_call, "stop"), started)  # so that they remove their own files
        hosts = {host.nodes()[0].name: host.name for host in self._pushed.hosts}
        for node, problem in map_nodes(partial(self._try_call, "remove"), hosts).items():
            if problem:
                show_line(f"{problem}. Delete ~/{self._folder} on {hosts[node]} yourself.")

    def _try_call(self, command: str, node: str) -> str:
        """Return why a command has failed, or ""."""
        try:
            self.launcher.call(command, node)
        except HostError as error:
            return str(error)
        return ""


class MeasuringDriver(TemporaryDriver):
    """Runs a request whose machines time their batches."""

    _measures_bandwidth = True

    def measure(self) -> HostMeasurements:
        """Return the measurements. Call ``clean_hosts`` afterwards, also if this has failed."""
        self._open_run()
        prepared = self._prepare_hosts({})
        _check_links(prepared)
        show_line("timing the script's batches on each machine.")
        machines = self._time_machines()
        show_line("measuring the rates of compression and encryption on each host.")
        slots = {host.name: host.slots for host in prepared.hosts.hosts}
        rates = map_nodes(partial(self._measure_rates, prepared, machines), slots)
        return HostMeasurements(machines, slots, prepared.checks.links, list(rates.values()))

    def _push_recipe(self, hosts: Hosts, facts: Mapping[str, HostFacts]) -> None:
        super()._push_recipe(hosts, facts)
        if any(not host.login.local_home for host in facts.values()):
            show_line("measuring the links, one at a time.")

    def _time_machines(self) -> dict[str, MachineTimes]:
        if self._request.kind.has_global_ranks:
            try:
                entries = self._time_together()
            except ComputeError as error:
                raise ComputeError(f"--ddp: with local steps, {error}") from None
            return {
                node: summarize_machine(node, own, self._request.kind)
                for node, own in entries.items()
            }
        with self._starting_nodes() as pool:
            futures = {node: pool.submit(self._await_machine, node) for node in self._started}
            for future in as_completed(futures.values()):
                future.result()  # the first failure ends the calibration
            return {node: future.result() for node, future in futures.items()}

    def _await_machine(self, node: str) -> MachineTimes:
        state, output = self._follow_to_end(node)
        entries = self._fetch_entries(node) if isinstance(state, ExitCode) else []
        if state != SUCCEEDED and not any(isinstance(entry, ScriptEnded) for entry in entries):
            raise ComputeError(
                f"--script: it has failed on {node}, where it ran alone with local steps. Its "
                f"output ends:\n{output}"
            )
        return summarize_machine(node, entries)

    def _measure_rates(
        self, prepared: PreparedHosts, machines: Mapping[str, MachineTimes], name: str
    ) -> dict[str, float]:
        host = next(host for host in prepared.hosts.hosts if host.name == name)
        login, ranks = prepared.facts[name].login, host.slots * (host.nproc_per_node or 1)
        device = machines[host.nodes()[0].name].model.device
        words = shlex.join(["calibrate", "--rates-of", device, "--workers", str(ranks)])
        offbeat = f"{write_wrapper_call(host.nodes()[0].name, login)} {login.offbeat}"
        command = login.build_command(f"cd {self._folder} && exec {offbeat} {words}")
        try:
            done = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                errors="replace",
                timeout=RATES_S,
            )
        except subprocess.TimeoutExpired:
            why = f"no reply in {RATES_S:g} s"
        else:
            if RATES_PREFIX in done.stdout:
                line = done.stdout.rpartition(RATES_PREFIX)[2].splitlines()[0]
                return dict(json.loads(line))
            why = done.stderr.strip().rpartition("\n")[2] or "no reply"
        raise HostError(f"--hosts: the rates of {name} could not be measured ({why}).")


def _check_links(prepared: PreparedHosts) -> None:
    """Raise ConfigError if a probe of a link has failed."""
    if all(host.login.local_home for host in prepared.facts.values()):
        return
    names = [host.name for host in prepared.hosts.hosts]
    for index, sender in enumerate(names):
        targets = choose_targets(names, index)
        for receiver in names[:index] + names[index + 1 :]:
            link = prepared.checks.links.get((sender, receiver))
            if link is None or (link.bandwidth is None and receiver in targets):
                raise ConfigError(
                    f"--hosts: the link from {sender} to {receiver} could not be measured. Check "
                    "that it carries large packets (ping -s 1472), and try again."
                )
