"""The first logins to each host, which finds its offbeat, its GPUs and its address."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.deploy.logins import MAX_LOGINS, Login, run_login
from offbeat.deploy.remote.connections import read_ssh_settings
from offbeat.deploy.remote.variables import write_exports

PROBE_S = 90.0
OWN_OFFBEAT = (sys.executable, "-P", "-m", "offbeat")
DESCRIBE_HOST = """
echo
echo "offbeat-system $(uname -s)"
echo "offbeat-connection ${SSH_CONNECTION:-}"
echo "offbeat-cores $(nproc)"
echo "offbeat-threads ${OMP_NUM_THREADS:-}"
echo "offbeat-variables $(compgen -e | tr '\\n' ' ')"
count_gpus() { PATH=$PATH:/usr/lib/wsl/lib nvidia-smi -L 2>/dev/null </dev/null | grep -c '^GPU'; }
gpus=$(count_gpus)
[ -z "${CUDA_VISIBLE_DEVICES+set}" ] || echo "offbeat-visible $CUDA_VISIBLE_DEVICES"
"""
# A command under ssh has no virtual environment, so PATH alone would rarely do.
FIND_OFFBEAT = """
try() {
    [ -x "$1" ] && found=$("$1" --version </dev/null) || return 1
    printf 'offbeat-program %s\\noffbeat-version %s\\n' "$1" "${found##* }"
    [ "${found##* }" = "$wanted" ] && program=("$1")
}
try "$same_path" || try "$HOME/$below_home" || try "$(command -v offbeat)" ||
    try "$HOME/.local/bin/offbeat"
"""
# AMD's hosts have no nvidia-smi, and others have it only in a login shell. Importing torch takes
# seconds, so it is asked only if processes would share a GPU.
ASK_TORCH = """
if [ "$gpus" = 0 ] && [ -n "${program:-}" ]; then
    gpus=$("${program[@]}" count-gpus </dev/null | sed -n 's/^.*offbeat-gpus //p')
    [ "${gpus:-0}" != 0 ] ||
        gpus=$(bash -lc "$(declare -f count_gpus); echo; count_gpus" </dev/null | tail -n 1)
fi
"""
REPORT_GPUS = """
echo
echo "offbeat-gpus ${gpus:-0}"
"""
# The first login leaves a process behind, and the next one sees whether it has survived.
LEAVE_PROCESS = """
nohup sleep 60 </dev/null >/dev/null 2>&1 &
printf '\\noffbeat-process %s\\n' $!
"""
CHECK_PROCESS = """
sleep 0.3
[ -e "/proc/$process/cwd" ] && kill "$process" || echo "offbeat-logout kills"
"""


class HostFacts(NamedTuple):
    """What a login has shown.

    Attributes:
        login: With the host's offbeat.
        cores: Those that its processes share; 0 if the user has set OMP_NUM_THREADS there.
        gpus: The number of visible GPUs.
        ssh_address: The host name that the user's ssh configuration gives it.
        own_address: The address at which it has accepted the login. Behind NAT, that differs.
        client_address: The address from which it has seen this machine.
        variables: The names of the environment variables that its workers get.
    """

    login: Login
    cores: int
    gpus: int
    ssh_address: str = ""
    own_address: str = ""
    client_address: str = ""
    variables: Collection[str] = ()


def probe_hosts(
    logins: Mapping[str, Login],
    variables: Mapping[str, str] | None = None,
    crowded: Collection[Login] = (),
) -> dict[str, HostFacts]:
    """Return the facts of each host, or raise a ConfigError that names every unusable one.

    Args:
        logins: The way to each host, by its name.
        variables: The values of ``--env``.
        crowded: The logins of the hosts that get several processes.
    """
    with ThreadPoolExecutor(MAX_LOGINS) as pool:
        futures = {
            name: pool.submit(_probe_host, login, variables or {}, login in crowded)
            for name, login in logins.items()
        }
    errors = [future.exception() for future in futures.values()]
    if problems := [str(error) for error in errors if isinstance(error, ConfigError)]:
        raise make_host_error(problems)
    return {name: future.result() for name, future in futures.items()}


def make_host_error(problems: list[str]) -> ConfigError:
    """Return the error for checks that have failed."""
    return ConfigError("\n  ".join(["--hosts: nothing was started, because:", *problems]))


def _write_probe(login: Login, variables: Mapping[str, str], is_crowded: bool) -> str:
    program = Path(sys.executable).with_name("offbeat")
    below_home = os.path.relpath(program, Path.home())
    values = {"wanted": version("offbeat"), "same_path": str(program), "below_home": below_home}
    parts = [f"{name}={shlex.quote(value)}\n" for name, value in values.items()]
    parts += [write_exports(variables), DESCRIBE_HOST]
    parts.append(f"program=({shlex.join(OWN_OFFBEAT)})\n" if login.local_home else FIND_OFFBEAT)
    return "".join([*parts, ASK_TORCH if is_crowded else "", REPORT_GPUS])


def _probe_host(login: Login, variables: Mapping[str, str], is_crowded: bool) -> HostFacts:
    host, wanted = login.destination, version("offbeat")
    script, check = _write_probe(login, variables, is_crowded), ""
    if not login.local_home:  # a shared connection would put off the logout
        process = _run_probe(login._replace(sharing=()), LEAVE_PROCESS, "process")["process"]
        check = f"process={shlex.quote(process)}\n{CHECK_PROCESS}"
    facts = _run_probe(login, script + check, "gpus")
    if facts["system"] != "Linux":
        raise ConfigError(
            f"{host} runs {facts['system']}, but --hosts needs Linux there. To train on this "
            "machine alone, use --fleet 3."
        )
    if "logout" in facts:
        raise ConfigError(
            f"{host} ends a user's processes at logout, so its workers would stop. That is "
            "KillUserProcesses=yes in /etc/systemd/logind.conf. Ask its administrator to add you "
            "to KillExcludeUsers there."
        )
    if not login.local_home and facts.get("version") != wanted:
        with suppress(ConfigError):  # then the first reply explains what the host lacks
            in_login_shell = _run_probe(login, script, "gpus", shell="bash -l -s")
            if "version" in in_login_shell:
                facts, login = in_login_shell, login._replace(needs_login_shell=True)
    cores = 0 if facts["threads"] else int(facts["cores"])
    gpus, names = int(facts["gpus"]) if facts["gpus"].isdecimal() else 0, facts["variables"].split()
    if "visible" in facts:
        gpus = min(gpus, len([gpu for gpu in facts["visible"].split(",") if gpu not in ("", "-1")]))
    if login.local_home:
        login = login._replace(offbeat=shlex.join(OWN_OFFBEAT))
        return HostFacts(login, cores, gpus, variables=names)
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
    return HostFacts(login, cores, gpus, ssh_address, own, client, names)


def _run_probe(login: Login, script: str, needed: str, shell: str = "bash -s") -> dict[str, str]:
    """Return the facts that a script prints, or raise ConfigError if it lacks the ``needed``."""
    host, command = login.destination, login.build_command(shell)
    try:
        done = run_login(command, PROBE_S, script)
    except FileNotFoundError:
        raise ConfigError(f"{host} needs {command[0]} on this machine. Install it.") from None
    except subprocess.TimeoutExpired:
        why = f"no reply in {PROBE_S:g} s"
    else:
        facts = dict(re.findall(r"^offbeat-(\w+) (.*)$", done.stdout, re.MULTILINE))
        if needed in facts:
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
    """Return the HostName in the user's ssh configuration."""
    name = read_ssh_settings(destination).get("hostname", "").rstrip(".")
    return name or destination.rpartition("@")[2]
