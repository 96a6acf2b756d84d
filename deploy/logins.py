"""How the doctor and the ssh launcher run a command on a host."""

import random
import re
import shlex
import subprocess
import time
from collections.abc import Iterator
from typing import NamedTuple

MAX_LOGINS = 8  # at a time; by default, sshd drops connections beyond ten
# Everything else comes from the user's ssh configuration.
SSH_OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=10",  # so that a dead connection ends
    "RequestTTY=no",  # a terminal would corrupt the files that are copied
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
)
SSH = ("ssh", *(word for option in SSH_OPTIONS for word in ("-o", option)))
MAX_TRIES = 5  # of a login that is dropped
FIRST_PAUSE_S = 0.5
SSH_FAILED = 255
# What ssh says if a busy sshd closes a connection before the login.
DROPPED = re.compile(r"exchange_identification|during banner exchange|Connection (closed|reset) by")


def is_dropped(code: int | None, errors: str) -> bool:
    """Return whether ssh has ended before it could log in, so that its command has not run."""
    return code == SSH_FAILED and bool(DROPPED.search(errors))


def iterate_tries() -> Iterator[bool]:
    """Yield for each try of a login whether it is the last, with growing pauses in between."""
    for number in range(MAX_TRIES):
        if number:
            time.sleep(FIRST_PAUSE_S * 2 ** (number - 1) * random.uniform(1, 2))
        yield number == MAX_TRIES - 1


def run_login(
    command: list[str], timeout_s: float, text: str = ""
) -> "subprocess.CompletedProcess[str]":
    """Run a command with ``text`` as its input, and again if the host drops the login."""
    for _ in iterate_tries():
        done = subprocess.run(
            command, input=text, capture_output=True, errors="replace", timeout=timeout_s
        )
        if not is_dropped(done.returncode, done.stderr):
            break
    return done


class Login(NamedTuple):
    """The way to one host.

    Attributes:
        destination: Its name for ssh, such as user@host.
        offbeat: The shell words that start offbeat there.
        local_home: If the host is this machine and needs no ssh, where commands start.
        needs_login_shell: Whether its offbeat works only with the environment of a login shell.
        route: The options of ssh for a shared connection to its jump host.
        sharing: The options of ssh for a shared connection to the host itself.
    """

    destination: str
    offbeat: str = "offbeat"
    local_home: str = ""
    needs_login_shell: bool = False
    route: tuple[str, ...] = ()
    sharing: tuple[str, ...] = ()

    def build_command(self, text: str) -> list[str]:
        """Return the command that runs a line of shell code on the host. tcsh may read it."""
        if self.local_home:
            return ["bash", "-c", f"cd {shlex.quote(self.local_home)} && {text}"]
        return [*SSH, *self.route, *self.sharing, self.destination, text]
