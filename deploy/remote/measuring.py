"""Measures hosts for ``offbeat calibrate --hosts``, in a run of ``launch --hosts`` of its own.

The doctor's checks before the start measure the links. Then every machine times its batches, and
each host measures its rates. At the end the run's folder is deleted, here and on the hosts.
"""

import json
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed, wait
from contextlib import closing, contextmanager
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
from offbeat.deploy.remote.probing import HostFacts
from offbeat.deploy.remote.request import HostsRequest
from offbeat.deploy.remote.unchanged import SETTLE_S, find_cause
from offbeat.deploy.remote.variables import write_wrapper_call
from offbeat.runtime.calibration.script_fleet import MachineTimes, summarize_machine
from offbeat.runtime.distributed.peers.fleet.timed import ScriptEnded, TimingEntry, read_entries
from offbeat.runtime.network.hosts import Hosts

__all__: list[str] = []

RATES_S = 300.0  # the timeout for a host's rates
RATES_PREFIX = "offbeat-rates "  # a login script may print other lines
MAX_RECONNECTS = 3


class HostMeasurements(NamedTuple):
    """The arguments of ``build_fleet_table``."""

    machines: dict[str, MachineTimes]
    slots: dict[str, int]
    links: dict[tuple[str, str], MeasuredLink]
    host_rates: list[dict[str, float]]


def measure_hosts(
    hosts: str,
    script: Path,
    module: str,
    arguments: Sequence[str],
    seconds: float,
    is_unchanged: bool,
) -> HostMeasurements:
    """Time a script's batches for so many ``seconds`` on the ``hosts``, and their links and rates.

    Raises:
        ConfigError: A host cannot be used, or the script has ended too soon.
        ComputeError: The script has failed.
        HostError: A host has stopped replying.
        KeyboardInterrupt: A signal has ended the command.
    """
    system.require_posix("offbeat calibrate --hosts")
    with _handling_signals(_interrupt), tempfile.TemporaryDirectory(prefix="offbeat-") as folder:
        request = HostsRequest(
            hosts=hosts,
            script=script,
            module=module,
            arguments=arguments,
            out=Path(folder, "calibrate"),
            processes=1,
            grace_s=None,
            forwarded={"time_batches": seconds},
            is_unchanged=is_unchanged,
        )
        driver = MeasuringDriver(request)
        try:
            driver.local_home.mkdir(parents=True)
            return driver.measure()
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
        show_line("still removing the calibration from the hosts.")


class MeasuringDriver(HostsDriver):
    """Runs a request whose machines time their batches."""

    _measures_bandwidth = True

    def __init__(self, request: HostsRequest) -> None:
        super().__init__(request)
        self._pushed: Hosts | None = None
        self._started: list[str] = []
        self._timed: set[str] = set()  # the nodes of an unchanged script that may be stopped

    def measure(self) -> HostMeasurements:
        """Return the measurements. Call ``clean_hosts`` afterwards, also if this has failed."""
        self._open_run()
        prepared = self._prepare_hosts({})
        _check_links(prepared)
        show_line("timing the script's batches on each machine.")
        machines = self._time_machines(self._record.nodes)
        show_line("measuring the rates of compression and encryption on each host.")
        slots = {host.name: host.slots for host in prepared.hosts.hosts}
        rates = map_nodes(partial(self._measure_rates, prepared, machines), slots)
        return HostMeasurements(machines, slots, prepared.checks.links, list(rates.values()))

    def _push_recipe(self, hosts: Hosts, facts: Mapping[str, HostFacts]) -> None:
        self._pushed = hosts
        super()._push_recipe(hosts, facts)
        if any(not host.login.local_home for host in facts.values()):
            show_line("measuring the links, one at a time.")

    def _time_machines(self, nodes: list[str]) -> dict[str, MachineTimes]:
        self._started = nodes
        map_nodes(partial(self.launcher.call, "start"), nodes)
        pool = ThreadPoolExecutor(len(nodes))
        try:
            if self._request.is_unchanged:
                ends = {node: pool.submit(self._follow_to_end, node) for node in nodes}
                return self._await_all_machines(ends)
            futures = {node: pool.submit(self._await_machine, node) for node in nodes}
            for future in as_completed(futures.values()):
                future.result()  # the first failure ends the calibration
            return {node: future.result() for node, future in futures.items()}
        finally:
            pool.shutdown(wait=False)  # the other threads end when their nodes are stopped

    def _await_machine(self, node: str) -> MachineTimes:
        state, output = self._follow_to_end(node)
        entries = self._fetch_entries(node) if isinstance(state, ExitCode) else []
        if state != SUCCEEDED and not any(isinstance(entry, ScriptEnded) for entry in entries):
            raise ComputeError(
                f"--script: it has failed on {node}, where it ran alone with local steps. Its "
                f"output ends:\n{output}"
            )
        return summarize_machine(node, entries)

    def _await_all_machines(
        self, ends: Mapping[str, Future[tuple[NodeState, str]]]
    ) -> dict[str, MachineTimes]:
        """Stop an unchanged script on all nodes, once all are timed or one has failed."""
        while any(node not in self._timed and not end.done() for node, end in ends.items()):
            if any(end.done() and end.result()[0] != SUCCEEDED for end in ends.values()):
                wait(ends.values(), SETTLE_S)
                break
            time.sleep(TICK_S)
        states = {node: end.result()[0] for node, end in ends.items() if end.done()}
        entries = map_nodes(self._fetch_entries, ends)
        map_nodes(partial(self.launcher.call, "stop"), ends)
        # A guard that has ended one node has ended all.
        guards = [one for own in entries.values() for one in own if isinstance(one, ScriptEnded)]
        failures = {node: state for node, state in states.items() if state != SUCCEEDED}
        if failures and not guards:
            node = find_cause(failures)
            raise ComputeError(
                f"--ddp: it has failed on {node}, where it ran with local steps. Its output "
                f"ends:\n{ends[node].result()[1]}"
            )
        return {
            node: summarize_machine(node, [*own, *guards], is_unchanged=True)
            for node, own in entries.items()
        }

    def _fetch_entries(self, node: str) -> list[TimingEntry]:
        folder = self._recipe / "records" / node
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
            if not self._started:  # the calibration has ended
                break
        raise HostError(f"--hosts: {node} no longer replies: {problem}. Try again once ssh works.")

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
