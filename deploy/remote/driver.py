"""Prepares the hosts and starts a run, or attaches to the run that ``--out`` already has."""

import hashlib
import math
import os
import re
import secrets
import shlex
import shutil
import tempfile
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.script_kinds import ScriptKind
from offbeat.core.toml_files import load_toml
from offbeat.deploy import render
from offbeat.deploy.doctor import Finding
from offbeat.deploy.everywhere import HostChecks, check_hosts
from offbeat.deploy.logins import Login
from offbeat.deploy.plan import Deployment
from offbeat.deploy.remote.following import RECIPE, RunFollower, show_line
from offbeat.deploy.remote.host_lists import read_host_list
from offbeat.deploy.remote.launcher import (
    ALIVE,
    CLOSED,
    MISSING,
    RUNNING,
    SUCCEEDED,
    UNREACHABLE,
    ExitCode,
    HostError,
    Launcher,
    NodeState,
    map_nodes,
)
from offbeat.deploy.remote.placement import NodeShare, list_logins, propose_host_files, share_hosts
from offbeat.deploy.remote.probing import HostFacts, make_host_error, probe_hosts
from offbeat.deploy.remote.project import Project
from offbeat.deploy.remote.request import HostsRequest
from offbeat.deploy.remote.script_files import ScriptFiles
from offbeat.deploy.remote.unchanged import UnchangedFollower
from offbeat.deploy.remote.variables import (
    WRAPPER,
    describe_uneven_variables,
    write_wrapper,
    write_wrapper_call,
)
from offbeat.deploy.remote.working_copy import CopyLayout, CopyUpdate
from offbeat.deploy.shipping import DIGEST_LENGTH, SHIPPED
from offbeat.runtime.allreduce.quorum.rounds import count_majority
from offbeat.runtime.distributed.peers.launch_settings import GRACE_S
from offbeat.runtime.formats.versions import HOSTS_LAUNCH_FORMAT, read_format
from offbeat.runtime.launch.fleet.records import METRICS
from offbeat.runtime.launch.fleet.shipping import PackedFile, make_keys, unpack_files
from offbeat.runtime.launch.machine_settings import check_machines
from offbeat.runtime.launch.project.files import MAX_NAMED
from offbeat.runtime.launch.run_folder import is_finished, make_finished_error
from offbeat.runtime.network.hosts import Hosts
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.loop_folder import FILES_OF_OTHER_RUNS

RECORD = "launch.toml"
HOST_FOLDER = "offbeat-runs"  # in the home folder of each host


class LaunchRecord(msgspec.Struct):
    """What a later command needs to know about the last start.

    Attributes:
        name: That of the run's folder on the hosts.
        nodes: Those that were started; none before the first start.
        min_replicas: How many of them the run needs.
        hosts: The host list, in a form that does not depend on its spelling.
        words: The options, the script and its arguments.
        code: A digest of the project's files.
        is_open: Whether nodes may be running, or have results that were not fetched.
        format: The version of this layout.
        root: The project's root at the first start, below which the hosts keep it.
        workdir: The script's working directory within a node's copy. Format 1 lacks this and
            ``root``, since the copy itself was that directory.
        is_beside_script: Whether that is the script's folder, and not that of the command.
    """

    name: str
    nodes: list[str] = []
    min_replicas: int = 1
    hosts: str = ""
    words: list[str] = []
    code: str = ""
    is_open: bool = False
    format: int = HOSTS_LAUNCH_FORMAT
    root: str = ""
    workdir: str = ""
    is_beside_script: bool = False

    @property
    def was_beside_script(self) -> bool:
        """Whether a script outside the working directory has run in its own folder so far."""
        return self.is_beside_script or bool(self.code and not self.root)


def read_launch_record(out: Path) -> LaunchRecord:
    """Return the record in a run folder, or that of a new run."""
    path = out / RECIPE / RECORD
    if not path.exists():
        stem = re.sub(r"[^a-z0-9]+", "-", out.name.lower())[:30]
        return LaunchRecord(f"{stem}-{secrets.token_hex(4)}".lstrip("-"))
    table = load_toml(path)
    read_format(path, table, "launch", HOSTS_LAUNCH_FORMAT)
    try:
        return msgspec.convert(table | {"format": HOSTS_LAUNCH_FORMAT}, LaunchRecord)
    except msgspec.ValidationError as error:
        raise StorageError(f"{path}: is damaged ({error}). Use another --out.") from None


def list_project(request: HostsRequest) -> int:
    """Print the files that a start would copy and the notes on the others, and return 0."""
    read_host_list(request.hosts, request.processes)
    record = read_launch_record(request.out)
    project = Project(request, record.was_beside_script)
    for path, status in sorted(project.listing.items()):
        if status is not None:
            print(os.path.relpath(path))
    for note in project.describe_copy(), *project.notes, "--dry-run: nothing was started.":
        show_line(note)
    return 0


def run_on_hosts(request: HostsRequest) -> int:
    """Run a script on all hosts, and return the exit code of the command."""
    driver, out = HostsDriver(request), request.out
    found = [name for name in (*FILES_OF_OTHER_RUNS, "machine.txt") if (out / name).exists()]
    if found and not (out / RECIPE / RECORD).exists():
        raise ConfigError(
            f"--out: {out} holds a run that --hosts has not started (it has {found[0]}). Use "
            "another folder, or remove this one."
        )
    try:
        driver.local_home.mkdir(parents=True, exist_ok=True)
        with closing(RunLock(out, "driver")), closing(driver.launcher):
            return driver.run()
    except OSError as error:
        raise StorageError(f"{error.filename or out}: {error.strerror}") from error


class PreparedHosts(NamedTuple):
    """The host file with which a run can start, and what the checks of its hosts have found."""

    hosts: Hosts
    facts: Mapping[str, HostFacts]
    checks: HostChecks


class HostsDriver:
    """Runs a ``request``. It keeps the ssh recipe of the run in the run folder."""

    _record: LaunchRecord
    _project: Project
    _layout: CopyLayout
    _code: str
    _measures_bandwidth = False

    def __init__(self, request: HostsRequest) -> None:
        self._request = request
        self._recipe = request.out / RECIPE
        self.local_home = self._recipe.absolute() / "local"  # launch.sh knows that name
        self.launcher = Launcher(self._recipe)
        self._listed = read_host_list(request.hosts, request.processes)
        self._logins = list_logins(self._listed, self.local_home)

    def run(self) -> int:
        """Return the exit code, once the run has ended and its files are fetched."""
        self._open_run()
        record = self._record
        states = map_nodes(self.launcher.read_state, record.nodes)
        if self._should_attach(states):
            show_line(f"attaching to the run in {self._request.out}.")
            if record.root and record.code != self._code:
                show_line(
                    "files have changed here, but the run has those that it was started with. To "
                    "apply the changes, run the command again after Ctrl-C or the run's end."
                )
            stopped = [node for node, state in states.items() if isinstance(state, ExitCode)]
            is_over = SUCCEEDED in states.values() or CLOSED in states.values()
            to_start = stopped if self._request.kind.keeps_state and not is_over else []
        else:
            self._check_not_finished(states)
            self._prepare_hosts(states)
            self._restore_files()
            states, to_start = dict.fromkeys(record.nodes, RUNNING), record.nodes
        follower = (RunFollower if self._request.kind.keeps_state else UnchangedFollower)(
            self.launcher, self._request.out, states, record.min_replicas, record.workdir
        )
        code = follower.run(to_start)
        record.is_open = not follower.has_fetched_all
        self._write_record()
        if any(not login.local_home for login in self._logins.values()):
            show_line(f"each host keeps its state in ~/{self._folder}, until you remove that.")
        return code

    @property
    def _folder(self) -> str:
        return f"{HOST_FOLDER}/{self._record.name}"

    def _write_record(self) -> None:
        write_atomically(self._recipe / RECORD, msgspec.toml.encode(self._record))

    def _describe_hosts(self) -> str:
        if isinstance(self._listed, Hosts):
            return self._listed.toml()
        return ",".join(f"{host} slots={count}" for host, count in self._listed.items())

    def _should_attach(self, states: Mapping[str, NodeState]) -> bool:
        """Return whether to follow the last start, or raise ConfigError if it is in the way."""
        record = self._record
        running = [node for node, state in states.items() if state in ALIVE]
        has_same_hosts = record.hosts == self._describe_hosts()
        if has_same_hosts and record.words == self._request.list_launch_words(
            workdir=self._project.workdir
        ):
            return bool(running) or (record.is_open and SUCCEEDED in states.values())
        if running:
            other = shlex.join(record.words) if has_same_hosts else "other --hosts"
            raise ConfigError(
                f"--out: the run in {self._request.out} is still going on {', '.join(running)}, "
                f"with {other}. Repeat its command to attach, use another --out, or stop it: "
                f"{shlex.quote(str(self.launcher.path))} stop"
            )
        return False

    def _check_not_finished(self, states: Mapping[str, NodeState]) -> None:
        """A ported script goes on from its saved state, but an unchanged one would begin again."""
        was_unchanged = ScriptKind.UNCHANGED.option in self._record.words
        has_finished = SUCCEEDED in states.values() or is_finished(self._request.out)
        if has_finished and (was_unchanged or not self._request.kind.keeps_state):
            raise make_finished_error(self._request.out)

    def _restore_files(self) -> None:
        if not self._request.kind.keeps_state:
            files = ScriptFiles(self.launcher, self._request.out, self._record.workdir)
            if count := files.restore(self._record.nodes):
                show_line(f"the hosts get {count:,} fetched files of a host that is gone.")

    def _open_run(self) -> None:
        """Read the record and the project, and prepare the shared connections."""
        self._remove_staged_files()  # those of a command that was killed
        record = self._record = read_launch_record(self._request.out)
        project = self._project = Project(self._request, record.was_beside_script)
        root = Path(record.root or project.root)
        is_moved = not (root.exists() or project.root.is_relative_to(root))
        self._layout = CopyLayout(root, project.root if is_moved else root)
        stamps = sorted(
            (self._layout.place(path), status.st_size, status.st_mtime_ns)
            for path, status in project.listing.items()
            if status is not None
        )
        self._code = hashlib.blake2b(repr(stamps).encode()).hexdigest()[:DIGEST_LENGTH]
        self._logins = map_nodes(self._share_connection, self._logins)

    def _share_connection(self, name: str) -> Login:
        return self.launcher.connections.share(self._logins[name])

    def _list_crowded_logins(self) -> list[Login]:
        """Return the logins of the hosts that get several processes, which need a GPU each."""
        listed, processes = self._listed, self._request.processes
        if isinstance(listed, Hosts):
            counts = [host.slots * processes for host in listed.hosts if host.slots]
        else:
            counts = list(listed.values())
        totals: Counter[Login] = Counter()
        for login, count in zip(self._logins.values(), counts, strict=True):
            totals[login] += count
        return [login for login, total in totals.items() if total > 1]

    # -- Before a start ----------------------------------------------------------------------------

    def _prepare_hosts(self, states: Mapping[str, NodeState]) -> PreparedHosts:
        """Check the hosts, and give them the files and new keys. No node is running."""
        request, record = self._request, self._record
        show_line(f"checking {', '.join(self._logins)}.")
        facts = probe_hosts(self._logins, request.variables, self._list_crowded_logins())
        candidates = propose_host_files(self._listed, facts, request.processes)
        nodes = [node.name for node in candidates[0].nodes()]
        given = request.forwarded.get("min_replicas")
        default = count_majority(len(nodes)) if request.kind.keeps_state else len(nodes)
        record.min_replicas = given if isinstance(given, int) else default
        check_machines(len(nodes), record.min_replicas, has_mailbox=False)
        self._check_can_continue(nodes, states)
        self._describe_copy(facts)
        record.is_open = False
        record.nodes = [node for node in record.nodes if node in nodes]
        self._write_record()  # so that another try uses the same folder on the hosts
        problems: list[str] = []
        for hosts in candidates:
            self._push_recipe(hosts, facts)
            checks = self._run_doctor(hosts, facts)
            if not (wrong := list(filter(_prevents_start, checks.findings))):
                break
            problems += map(_describe_finding, wrong)
        else:
            raise make_host_error(list(dict.fromkeys(problems)))
        for finding in checks.findings:
            if finding.state == "note" and finding.check == "versions":
                show_line(_describe_finding(finding))
        for note in share_hosts(hosts, facts, request.processes)[1]:
            show_line(note)
        record.nodes, record.code, record.is_open = nodes, self._code, True
        workdir = self._project.workdir
        record.hosts = self._describe_hosts()
        record.words = request.list_launch_words(workdir=workdir)
        self._write_record()
        return PreparedHosts(hosts, facts, checks)

    def _check_can_continue(self, nodes: list[str], states: Mapping[str, NodeState]) -> None:
        """Raise ConfigError if the run would silently begin at step 0, or start twice."""
        unknown = [node for node in nodes if states.get(node) == UNREACHABLE]
        if unknown and self._record.is_open and self._record.hosts == self._describe_hosts():
            problem = f"{unknown[0]} has not replied, and may still be running. Try again."
            raise make_host_error([problem])
        may_have_trained = self._record.is_open or (self._request.out / METRICS).exists()
        may_have_trained &= self._request.kind.keeps_state  # else it gets its fetched files back
        if may_have_trained and all(states.get(node, MISSING) == MISSING for node in nodes):
            raise ConfigError(
                f"--out: {self._request.out} has a run of {', '.join(states)}, but none of these "
                f"machines has its state in {self._folder}. List a host of that run with the same "
                "slots, or use another --out to begin at step 0."
            )

    def _describe_copy(self, facts: Mapping[str, HostFacts]) -> None:
        project = self._project
        names = {name: host.variables for name, host in facts.items()}
        warnings = describe_uneven_variables(project.listing, names)
        for note in project.describe_copy(), *project.notes, *warnings:
            show_line(note)

    def _push_recipe(self, hosts: Hosts, facts: Mapping[str, HostFacts]) -> None:
        request = self._request
        shares, _ = share_hosts(hosts, facts, request.processes, request.kind)
        plan = Deployment(
            name=self._record.name,
            text="# The settings of this run are in its script.\n",
            peers=True,
            engine="zmq",
            participants=tuple(shares),
            hosts=hosts,
            launch_options={"min_replicas": str(self._record.min_replicas)},
            kind=request.kind,
            grace_s=max(math.ceil(GRACE_S if request.grace_s is None else request.grace_s), 1),
        )
        workdir, layout = self._project.workdir, self._layout
        owners = {node: share.copy for node, share in shares.items() if share.copy != node}
        places = render.CopyPlaces(layout.place(workdir), layout.place(request.root), owners)
        files = render.render_ssh_launcher(
            plan,
            self._folder,
            logins={node: share.login for node, share in shares.items()},
            commands={
                node: request.build_node_command(node, share, workdir, places.place)
                for node, share in shares.items()
            },
            code=places,
        )
        render.write(files, self._recipe, overwrite=True)
        try:
            self._stage_files(shares)
            map_nodes(partial(self.launcher.call, "push"), shares)
        finally:  # this machine may be one of the hosts, and must not keep the others' secrets
            self._remove_staged_files()
        record = self._record
        record.root, record.workdir = str(layout.root), places.place
        record.is_beside_script = workdir != Path.cwd()
        self._write_record()
        self._describe_kept_files(map_nodes(partial(self._update_copy, shares), shares))

    def _stage_files(self, shares: Mapping[str, NodeShare]) -> None:
        """Write each node's keys, and the wrapper with its environment."""
        places = list(map(self._layout.place, self._project.list_import_folders()))
        (self._recipe / "keys").mkdir(mode=0o700)
        for node, keys in zip(shares, make_keys(list(shares)), strict=True):
            folders = [f"work-{shares[node].copy}/{place}" for place in places]
            wrapper = os.fsencode(write_wrapper(self._request.variables, folders))
            unpack_files(
                {**keys, WRAPPER: PackedFile(wrapper, 0o600)}, self._recipe / "keys" / node
            )

    def _update_copy(self, shares: Mapping[str, NodeShare], node: str) -> list[Path]:
        """Send a node the files that it lacks, and return those that the run has written there."""
        listing = self._project.listing if shares[node].copy == node else {}
        update = CopyUpdate(listing, self._layout, self.launcher.read_listing(node))
        with tempfile.TemporaryFile(dir=self._recipe) as archive:
            update.write_archive(archive)
            if b"offbeat-updated" not in self.launcher.call("update", node, archive):
                raise HostError(f"{node} has lost the run's folder")
        return update.kept

    def _describe_kept_files(self, kept: Mapping[str, list[Path]]) -> None:
        nodes = [node for node, paths in kept.items() if paths]
        names = sorted({os.path.relpath(path) for paths in kept.values() for path in paths})
        if names:
            more = f" and {len(names) - MAX_NAMED:,} more" if len(names) > MAX_NAMED else ""
            show_line(
                f"the run has written {', '.join(names[:MAX_NAMED])}{more} on {', '.join(nodes)}, "
                "so the version of this machine is not sent. To send it, delete the run's in "
                f"{self._folder}/work-NODE/{self._record.workdir} on the host."
            )

    def _remove_staged_files(self) -> None:
        for folder in self._recipe / "keys", self._recipe / SHIPPED:
            if folder.exists():
                shutil.rmtree(folder)

    def _run_doctor(self, hosts: Hosts, facts: Mapping[str, HostFacts]) -> HostChecks:
        if all(host.login.local_home for host in facts.values()):
            return HostChecks([], {})
        logins, flags, script = {}, {}, self._project.script
        for host in hosts.hosts:
            login, node = facts[host.name].login, host.nodes()[0].name
            offbeat = f"{write_wrapper_call(node, login)} {login.offbeat}"
            logins[host.name] = login._replace(offbeat=offbeat)
            words = ["--keys", "keys"]
            if not self._request.module and script.suffix == ".py":
                words += ["--experiment", f"work-{node}/{self._layout.place(script)}"]
            flags[host.name] = shlex.join(words)
        return check_hosts(hosts, logins, self._folder, flags, self._measures_bandwidth)


def _is_port_taken(finding: Finding) -> bool:
    return finding.check == "bind" and finding.said.endswith("is in use")


def _prevents_start(finding: Finding) -> bool:
    """All doctors listen and no node runs, so a closed or taken port is a problem too."""
    is_closed = finding.check == "reach" and finding.state == "note"
    return finding.state == "wrong" or is_closed or _is_port_taken(finding)


def _describe_finding(finding: Finding) -> str:
    fix = finding.mend
    if _is_port_taken(finding):
        fix = "stop the run that uses it, or pass a hosts.toml with another port"
    elif finding.check == "reach":
        fix = "open that port between the hosts, or pass a hosts.toml with other addresses or ports"
    return f"on {finding.host}, {finding.said}. Fix: {fix}."
