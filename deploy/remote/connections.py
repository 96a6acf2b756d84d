"""Shares one ssh connection between all commands on a host, and one on a jump host.

Administrators limit the logins: sshd drops some above ten at once, and ``ufw limit`` refuses the
sixth in 30 seconds.
"""

import os
import re
import shlex
import shutil
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path

from offbeat.core.temp_folders import open_temp_folder
from offbeat.deploy.logins import SSH, SSH_FAILED, Login, run_login

IDLE_S = 30  # after which a connection ends by itself, as when this command was killed
CLOSE_S = 10.0
JUMP_S = 60.0
OPTIONS_SUFFIX = ".options"  # launch.sh reads DESTINATION.options, which has one word on each line


def read_ssh_settings(destination: str) -> dict[str, str]:
    """Return what the user's ssh configuration says of a host. It makes no connection."""
    if not shutil.which(SSH[0]):  # the first login reports that
        return {}
    done = subprocess.run(
        [*SSH, "-G", destination], stdin=subprocess.DEVNULL, capture_output=True, errors="replace"
    )
    return dict(re.findall(r"^(\w+) (.*)$", done.stdout, re.MULTILINE))


class SharedConnections:
    """The connections of one command. Several threads may use it at once."""

    def __init__(self) -> None:
        self.folder: Path | None = None
        self._resources = ExitStack()
        self._sockets: dict[str, Path] = {}
        self._jump_options: dict[str, tuple[str, ...]] = {}
        self._lock = threading.RLock()

    def share(self, login: Login) -> Login:
        """Return a login whose commands use one connection, unless the user has arranged that."""
        if login.local_home:
            return login
        settings = read_ssh_settings(login.destination)
        with self._lock:
            route = self._share_jump_host(settings.get("proxyjump", "none"))
            sharing = self._list_sharing_options(login.destination, settings)
            words = "".join(f"{word}\n" for word in (*route, *sharing))
            path = self._open_folder() / f"{login.destination}{OPTIONS_SUFFIX}"
            path.write_bytes(os.fsencode(words))
        return login._replace(route=route, sharing=sharing)

    def _open_folder(self) -> Path:
        if self.folder is None:  # TMPDIR may be too long for the path of a socket
            self.folder = self._resources.enter_context(open_temp_folder("ssh-", "/tmp"))
        return self.folder

    def _list_sharing_options(self, destination: str, settings: dict[str, str]) -> tuple[str, ...]:
        own_path = settings.get("controlpath", "none")
        is_master = settings.get("controlmaster", "false") != "false"
        if own_path != "none" and (is_master or os.path.exists(own_path)):
            return ()  # the user's connection may have passed a second factor
        path = self._open_folder() / str(len(self._sockets))
        path = self._sockets.setdefault(destination, path)
        return "-S", str(path), "-o", "ControlMaster=auto", "-o", f"ControlPersist={IDLE_S}"

    def _share_jump_host(self, jump: str) -> tuple[str, ...]:
        """Log in to a host's single jump host, and return the options that go through it."""
        if jump == "none" or "," in jump or "%" in jump:
            return ()
        if jump not in self._jump_options:
            destination = f"ssh://{jump}" if ":" in jump and "://" not in jump else jump
            sharing = self._list_sharing_options(destination, read_ssh_settings(destination))
            self._jump_options[jump] = ()
            if sharing and self._can_log_in([*SSH, *sharing, destination, "true"]):
                proxy = shlex.join([*SSH, *sharing, "-W", "[%h]:%p", destination])
                self._jump_options[jump] = "-o", f"ProxyCommand={proxy}"
        return self._jump_options[jump]

    def _can_log_in(self, command: list[str]) -> bool:
        """A failure shows again in the login to the host, with ssh's own message."""
        try:
            return run_login(command, JUMP_S).returncode != SSH_FAILED
        except subprocess.TimeoutExpired:
            return False

    def close(self) -> None:
        """End the connections."""
        for destination, path in reversed(self._sockets.items()):
            if path.exists():
                command = [*SSH, "-S", str(path), "-O", "exit", destination]
                subprocess.run(
                    command, stdin=subprocess.DEVNULL, capture_output=True, timeout=CLOSE_S
                )
        self._sockets.clear()
        self._resources.close()
        self.folder = None
