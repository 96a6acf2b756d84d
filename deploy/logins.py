"""How the doctor and the ssh launcher run a command on a host."""

import shlex
from typing import NamedTuple

__all__: list[str] = []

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


class Login(NamedTuple):
    """The way to one host.

    Attributes:
        destination: Its name for ssh, such as user@host.
        offbeat: The shell words that start offbeat there.
        local_home: If the host is this machine and needs no ssh, where commands start.
    """

    destination: str
    offbeat: str = "offbeat"
    local_home: str = ""

    def build_command(self, text: str) -> list[str]:
        """Return the command that runs a line of shell code on the host."""
        if self.local_home:
            return ["bash", "-c", f"cd {shlex.quote(self.local_home)} && {text}"]
        return [*SSH, self.destination, text]
