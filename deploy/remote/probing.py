"""The first login to each host, which finds its offbeat, its GPUs and its address."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.deploy.logins import MAX_LOGINS, SSH, Login

__all__: list[str] = []

PROBE_S = 90.0
DESCRIBE_HOST = """
echo
echo "offbeat-system $(uname -s)"
echo "offbeat-connection ${SSH_CONNECTION:-}"
echo "offbeat-cores $(nproc)"
echo "offbeat-threads ${OMP_NUM_THREADS:-}"
echo "offbeat-gpus $(nvidia-smi -L 2>/dev/null </dev/null | grep -c '^GPU')"
[ -z "${CUDA_VISIBLE_DEVICES+set}" ] || echo "offbeat-visible $CUDA_VISIBLE_DEVICES"
"""
# A command under ssh has no virtual environment, so PATH alone would rarely do.
FIND_OFFBEAT = """
try() {
    [ -x "$1" ] && found=$("$1" --version </dev/null) || return 1
    printf 'offbeat-program %s\\noffbeat-version %s\\n' "$1" "${found##* }"
    [ "${found##* }" = "$wanted" ]
}
try "$same_path" || try "$HOME/$below_home" || try "$(command -v offbeat)" ||
    try "$HOME/.local/bin/offbeat" ||
    try "$(bash -lc 'command -v offbeat' </dev/null | tail -n 1)"
"""


class HostFacts(NamedTuple):
    """What a login has shown.

    Attributes:
        login: With the host's offbeat.
        cores: Those that its processes share; 0 if the user has set OMP_NUM_THREADS there.
        gpus: The number of visible NVIDIA GPUs.
        ssh_address: The host name that the user's ssh configuration gives it.
        own_address: The address at which it has accepted the login. Behind NAT, that differs.
        client_address: The address from which it has seen this machine.
    """

    login: Login
    cores: int
    gpus: int
    ssh_address: str = ""
    own_address: str = ""
    client_address: str = ""


def probe_hosts(logins: Mapping[str, Login]) -> dict[str, HostFacts]:
    """Return the facts of each host, or raise a ConfigError that names every unusable one."""
    with ThreadPoolExecutor(MAX_LOGINS) as pool:
        futures = {name: pool.submit(_probe_host, login) for name, login in logins.items()}
    errors = [future.exception() for future in futures.values()]
    if problems := [str(error) for error in errors if isinstance(error, ConfigError)]:
        raise make_host_error(problems)
    return {name: future.result() for name, future in futures.items()}


def make_host_error(problems: list[str]) -> ConfigError:
    """Return the error for checks that have failed."""
    return ConfigError("\n  ".join(["--hosts: nothing was started, because:", *problems]))


def _probe_host(login: Login) -> HostFacts:
    host, wanted = login.destination, version("offbeat")
    program = Path(sys.executable).with_name("offbeat")
    below_home = os.path.relpath(program, Path.home())
    variables = {"wanted": wanted, "same_path": str(program), "below_home": below_home}
    script = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    facts = _run_probe(login, script + DESCRIBE_HOST + ("" if login.local_home else FIND_OFFBEAT))
    if facts["system"] != "Linux":
        raise ConfigError(
            f"{host} runs {facts['system']}, but --hosts needs Linux there. To train on this "
            "machine alone, use --fleet 3."
        )
    cores, gpus = 0 if facts["threads"] else int(facts["cores"]), int(facts["gpus"])
    if "visible" in facts:
        gpus = min(gpus, len([gpu for gpu in facts["visible"].split(",") if gpu not in ("", "-1")]))
    if login.local_home:
        offbeat = shlex.join([sys.executable, "-P", "-m", "offbeat"])
        return HostFacts(login._replace(offbeat=offbeat), cores, gpus)
    if facts.get("version") != wanted:
        found = "no offbeat that ssh finds"
        if "version" in facts:
            found = f"offbeat {facts['version']} in {facts['program']}"
        raise ConfigError(
            f"{host} has {found}. Install {wanted} there, from the same source or wheel as here. "
            "Unless it is then on the PATH, link it: mkdir -p ~/.local/bin && ln -sf "
            "ENVIRONMENT/bin/offbeat ~/.local/bin/"
        )
    ssh_address = _resolve_alias(host)
    client, _, own, _ = facts["connection"].split() or ["", "", ssh_address, ""]
    login = login._replace(offbeat=shlex.quote(facts["program"]))
    return HostFacts(login, cores, gpus, ssh_address, own, client)


def _run_probe(login: Login, script: str) -> dict[str, str]:
    host, command = login.destination, login.build_command("bash -s")
    try:
        done = subprocess.run(
            command, input=script, capture_output=True, errors="replace", timeout=PROBE_S
        )
    except FileNotFoundError:
        raise ConfigError(f"{host} needs {command[0]} on this machine. Install it.") from None
    except subprocess.TimeoutExpired:
        why = f"no reply in {PROBE_S:g} s"
    else:
        facts = dict(re.findall(r"^offbeat-(\w+) (.*)$", done.stdout, re.MULTILINE))
        if "gpus" in facts:
            return facts
        why = done.stderr.strip().rpartition("\n")[2] or "no reply"
    if "Host key verification" in why:
        fix = f"Run ssh {host} once, and check and accept its key."
    elif "Permission denied" in why:
        fix = f"Allow a login without a password, with ssh-copy-id {host} or ssh-add."
    else:
        fix = f'Check its name and ~/.ssh/config until "ssh {host} true" works, or leave it out.'
    raise ConfigError(f"{host} cannot be reached ({why}). {fix}")


def _resolve_alias(destination: str) -> str:
    """Return the HostName in the user's ssh configuration. It makes no connection."""
    done = subprocess.run(
        [*SSH, "-G", destination], stdin=subprocess.DEVNULL, capture_output=True, errors="replace"
    )
    found = re.search(r"^hostname (\S+?)\.?$", done.stdout, re.MULTILINE)
    return found[1] if found else destination.rpartition("@")[2]
