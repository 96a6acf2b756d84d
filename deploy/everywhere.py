"""``offbeat doctor --from-all``: runs the checks on every host over ssh, and compares them.

All hosts listen at their nodes' ports, while each in turn checks itself and its connections to the
others. Then their versions, keys and settings are compared.
"""

import json
import re
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

from offbeat.deploy.bandwidth import MeasuredLink, receive_stream
from offbeat.deploy.doctor import (
    CONNECT_S,
    DOCTOR,
    Finding,
    Found,
    digest,
    fingerprint,
    get_mailbox_subfolder,
    list_listening_addresses,
    listening,
    public_keys,
    run_checks,
    versions,
)
from offbeat.deploy.logins import MAX_LOGINS, Login, is_dropped, iterate_tries, run_login
from offbeat.deploy.plan import word
from offbeat.runtime.network.hosts import Host, Hosts
from offbeat.runtime.network.routes.mailbox_store import Letters

LISTEN_S = 600.0  # how long a host listens at most, besides the time of the others' checks
SSH_S = 90.0  # timeout of one host's checks
SKEW_S = 1.0  # a larger clock difference gets a note; it only makes logs hard to read
SENT = "doctor.hosts.toml"  # the copy of the host file on each host


class HostReport(TypedDict):
    """What the doctor of one host prints as JSON."""

    findings: list[dict[str, Any]]
    versions: dict[str, str]
    keys: dict[str, dict[str, str]]
    settings: dict[str, object]
    links: dict[str, tuple[float, float | None]]


class HostChecks(NamedTuple):
    """The findings of all hosts, and the links between them by sender and receiver."""

    findings: list[Finding]
    links: dict[tuple[str, str], MeasuredLink]


def listen(hosts: Hosts, here: Host) -> None:
    """Listen where the nodes of ``here`` would, until standard input ends.

    It first prints its findings as a line of JSON, which tells the caller that it is listening.
    """
    notes = Found(here.name)
    with ExitStack() as stack:
        if hosts.mailbox:
            with suppress(Exception):  # the check of the mailbox reports any error of the store
                letters = Letters(hosts.through)
                stack.callback(letters.clear, get_mailbox_subfolder(here))
                letters.write({get_mailbox_subfolder(here): [(b"", [])]})
        for address in list_listening_addresses(hosts, here):
            server = stack.enter_context(listening(notes, address))
            if server is not None:
                threading.Thread(target=_serve_greetings, args=(server,), daemon=True).start()
        print(json.dumps([finding._asdict() for finding in notes.all]), flush=True)
        select.select([sys.stdin], [], [], LISTEN_S + SSH_S * len(hosts.hosts))


def _serve_greetings(server: socket.socket) -> None:
    """Greet each client and time what it sends, until the socket is closed."""
    while True:
        try:
            one, _ = server.accept()
        except OSError:  # the socket was closed
            return
        with one:
            one.settimeout(CONNECT_S)
            try:
                one.sendall(DOCTOR)
                receive_stream(one)
            except OSError:  # the client disconnected or timed out
                continue


def report(
    hosts: Hosts, here: Host, keys: Path | None, experiment: Path | None, *, bandwidth: bool = True
) -> str:
    """Return this host's findings, versions, public keys and settings as JSON."""
    found = run_checks(hosts, here, keys, experiment, bind=False, bandwidth=bandwidth)
    findings = found.all
    broken = any(one.check == "experiment" and one.state == "wrong" for one in findings)
    facts = {
        "findings": [finding._asdict() for finding in findings],
        "versions": versions(),
        "keys": public_keys(hosts, here, keys) if keys is not None else {},
        "settings": fingerprint(experiment) if experiment is not None and not broken else {},
        "links": found.links,
    }
    return json.dumps(facts, default=str)


def everywhere(
    hosts: Hosts, *, offbeat: str, folder: str, keys: str | None, experiment: str | None
) -> list[Finding]:
    """Run the checks on every host over ssh, and return all findings and differences.

    Args:
        hosts: The host file.
        offbeat: The name or path of the offbeat program on the hosts.
        folder: The run's folder on the hosts.
        keys: The key folder inside it, if the keys should be checked.
        experiment: The experiment file inside it, if that should be checked.
    """
    words = {"offbeat": offbeat, "dir": folder, "keys": keys, "experiment": experiment}
    for option, value in words.items():
        if value is not None:
            word(value, f"--{option}")  # they go into remote shell commands
    options = {"keys": keys, "experiment": experiment}
    flags = "".join(f" --{name} {path}" for name, path in options.items() if path is not None)
    logins = {host.name: Login(host.remote, offbeat) for host in hosts.hosts}
    return check_hosts(hosts, logins, folder, dict.fromkeys(logins, flags)).findings


def check_hosts(
    hosts: Hosts,
    logins: Mapping[str, Login],
    folder: str,
    flags: Mapping[str, str],
    bandwidth: bool = True,
) -> HostChecks:
    """Like ``everywhere``, with a login and flags for each host. Those and ``folder`` are code.

    To measure the ``bandwidth``, the hosts take turns. Otherwise several are checked at once.
    """
    text = hosts.toml()

    def build_doctor_command(host: Host, options: str, preparation: str = "true") -> list[str]:
        login = logins[host.name]
        doctor = f"{login.offbeat} doctor {SENT} --host {host.name} {options}"
        return login.build_command(f"mkdir -p {folder} && cd {folder} && {preparation} && {doctor}")

    def check_host(host: Host) -> tuple[HostReport | None, list[Finding]]:
        findings: list[Finding] = []
        options = f"--json {flags[host.name]}{'' if bandwidth else ' --no-bandwidth'}"
        reply = _fetch_report(findings, host, build_doctor_command(host, options))
        if reply is not None:
            findings += [Finding(**finding) for finding in reply["findings"]]
        _check_clock(findings, host, logins[host.name])
        return reply, findings

    notes: list[Finding] = []
    replies: dict[str, HostReport] = {}
    with ExitStack() as stack:

        def open_listener(host: Host) -> tuple[bool, list[Finding]]:
            copy = f"{SENT}.{host.name}"  # hosts may share their home folder
            receive = f"head -c {len(text.encode())} >{copy} && mv -f {copy} {SENT}"
            return _open_listener(
                stack, host, build_doctor_command(host, "--listen", receive), text
            )

        with ThreadPoolExecutor(MAX_LOGINS) as pool:
            opened = list(pool.map(open_listener, hosts.hosts))
        notes += [finding for _, findings in opened for finding in findings]
        ready = [host for host, (listens, _) in zip(hosts.hosts, opened, strict=True) if listens]
        with ThreadPoolExecutor(1 if bandwidth else MAX_LOGINS) as pool:
            for host, (reply, findings) in zip(ready, pool.map(check_host, ready), strict=True):
                notes += findings
                if reply is not None:
                    replies[host.name] = reply
    compare(notes, replies)
    links = {
        (sender, receiver): MeasuredLink(*link)
        for sender, reply in replies.items()
        for receiver, link in reply.get("links", {}).items()
    }
    return HostChecks(notes, links)


def _find_reply(output: str, pattern: str) -> str:
    """Return the end of the last line, since a login script may print something before it."""
    found = re.search(f"({pattern})$", output.strip().rpartition("\n")[2])
    return found[1] if found else ""


def _open_listener(
    stack: ExitStack, host: Host, command: list[str], text: str
) -> tuple[bool, list[Finding]]:
    """Return whether a host listens until the ``stack`` closes, and its findings or why not."""
    for _ in iterate_tries():
        process = _start_listener(command, text)
        stack.callback(_stop_listener, process)
        if (findings := _wait_for_listener(process)) is not None:
            return True, findings
        with suppress(subprocess.TimeoutExpired):  # ssh closes its output before it ends
            process.wait(1)
        process.kill()
        assert process.stderr is not None
        errors = process.stderr.read().decode(errors="replace")
        if not is_dropped(process.wait(), errors):
            break
    failures: list[Finding] = []
    _add_ssh_failure(failures, host, errors)
    return False, failures


def _start_listener(command: list[str], text: str) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(
        command,
        bufsize=0,  # select does not see buffered lines
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert process.stdin is not None
    with suppress(BrokenPipeError):  # reported when its reply is awaited
        process.stdin.write(text.encode())
        process.stdin.flush()
    return process


def _wait_for_listener(process: subprocess.Popen[bytes]) -> list[Finding] | None:
    """Return a host's findings once it listens; None if it does not."""
    assert process.stdout is not None
    while select.select([process.stdout], [], [], SSH_S)[0] and (line := process.stdout.readline()):
        if reply := _find_reply(line.decode(errors="replace"), r'\[\]|\[\{"host".*'):
            try:
                return [Finding(**finding) for finding in json.loads(reply)]
            except ValueError, TypeError:
                break
    return None


def _stop_listener(process: subprocess.Popen[bytes]) -> None:
    with suppress(BrokenPipeError, subprocess.TimeoutExpired):
        process.communicate(timeout=CONNECT_S)
    process.kill()
    process.communicate()


def _fetch_report(notes: list[Finding], host: Host, command: list[str]) -> HostReport | None:
    try:
        done = run_login(command, SSH_S)
        reply: HostReport = json.loads(_find_reply(done.stdout, r'\{"findings".*'))
    except subprocess.TimeoutExpired:
        _add_ssh_failure(notes, host, f"no reply in {SSH_S:g} s")
    except ValueError:
        _add_ssh_failure(notes, host, done.stderr)
    else:
        return reply
    return None


def _add_ssh_failure(notes: list[Finding], host: Host, why: str) -> None:
    last = (why.strip() or "no output").splitlines()[-1]
    text = f"{host.remote}: the checks cannot run there ({last})"
    fix = f"allow ssh {host.remote} without a password, and install offbeat (or --offbeat PATH)"
    notes.append(Finding(host.name, "ssh", "wrong", text, fix))


def _check_clock(notes: list[Finding], host: Host, login: Login) -> None:
    """Compare a host's clock with this one's, to within the round-trip time."""
    before = time.time()
    done = run_login(login.build_command('date "+ %s.%N"'), SSH_S)
    after = time.time()
    try:
        remote_s = float(_find_reply(done.stdout, r"[\d.]+"))
    except ValueError:
        return _add_ssh_failure(notes, host, done.stderr)
    skew_s = max(before - remote_s, remote_s - after, 0.0)
    if skew_s > SKEW_S:
        text = f"its clock differs from this machine's by {skew_s:,.1f} s"
        fix = "run chrony or ntpd; only the times in logs depend on it"
        notes.append(Finding(host.name, "clock", "note", text, fix))
    return None


def compare(notes: list[Finding], heard: Mapping[str, HostReport]) -> None:
    """Add a finding for each host whose versions, keys or settings differ from the majority's.

    Args:
        notes: The findings so far.
        heard: What ``report`` returned on each host, decoded, by host name.
    """
    if not heard:
        return
    for package in next(iter(heard.values()))["versions"]:
        have = {name: reply["versions"][package] for name, reply in heard.items()}
        usual = max(have.values(), key=list(have.values()).count)
        state = "wrong" if package == "offbeat" else "note"
        notes += [
            Finding(
                name,
                "versions",
                state,
                f"{package} {number}; others have {usual}",
                _describe_install(package, usual),
            )
            for name, number in have.items()
            if number != usual
        ]
    own = {node: ring[node] for reply in heard.values() for node, ring in reply["keys"].items()}
    notes += [
        Finding(
            name,
            "keys",
            "wrong",
            f"{node} has an outdated public key of {other}",
            f"copy the keys to {node} again, or: offbeat keys authorize {other} {own[other]!r}",
        )
        for name, reply in heard.items()
        for node, ring in reply["keys"].items()
        for other, key in ring.items()
        if own.get(other, key) != key
    ]
    digests = {
        name: digest(reply["settings"]) for name, reply in heard.items() if reply["settings"]
    }
    usual = max(digests.values(), key=list(digests.values()).count, default="")
    usual_settings: dict[str, Any] = next(
        (heard[name]["settings"] for name, host_digest in digests.items() if host_digest == usual),
        {},
    )
    for name, host_digest in digests.items():
        if host_digest != usual:
            settings = heard[name]["settings"]
            keys = sorted(
                k for k in {*usual_settings, *settings} if usual_settings.get(k) != settings.get(k)
            )
            first = f"{keys[0]} is {settings.get(keys[0])}, elsewhere {usual_settings.get(keys[0])}"
            file = "the script" if keys[0].endswith(".py") else "experiment.toml"
            reply = f"{file} is {host_digest}, others have {usual}: {first}"
            notes.append(Finding(name, "experiment", "wrong", reply, "copy the same file to all"))


def _describe_install(package: str, number: str) -> str:
    """Return how to get that version of one of the programs that the doctor compares."""
    if package == "offbeat":  # an index may have a stranger's package of that name
        return f"install offbeat {number} from the source or wheel that the others have"
    if package in ("python", "libzmq"):
        return f"install {package} {number}"
    return f"pip install {package}=={number}"
