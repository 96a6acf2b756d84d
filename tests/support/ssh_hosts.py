"""Hosts with a real sshd, each in network, mount and process namespaces of its own."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
from cluster import PATH, wait_for, write_program
from namespaces import Net

SSHD = shutil.which("sshd", path=PATH)
SSHD_CONF = """
ListenAddress {address}
HostKey {shared}/host_key
AuthorizedKeysFile {shared}/user_key.pub
PasswordAuthentication no
StrictModes no
UsePAM no
PidFile none
SetEnv TMPDIR={folder}
"""
SSH_CONF = """
Host *
IdentityFile {shared}/user_key
IdentitiesOnly yes
UserKnownHostsFile {shared}/known_hosts
StrictHostKeyChecking accept-new
RequestTTY force
LogLevel ERROR
"""
BOOT = """
set -eu
mount -t tmpfs tmpfs /run
mkdir /run/sshd
mount --bind passwd /etc/passwd
mount --bind offbeat "$2"
"$1" -D -e -f "$PWD/sshd.conf" &
wait
"""


class SshHost:
    """One host. Its ``program`` is what it has in the place of this environment's offbeat."""

    def __init__(self, folder, network):
        self.folder, self.network = folder, network
        self.home, self.program = folder / "home", folder / "offbeat"
        self.home.mkdir(parents=True)
        (self.home / ".bashrc").write_text("echo Welcome\n")
        users = f"root:*:0:0::{self.home}:/bin/bash\nsshd:*:101:65534::/run/sshd:/bin/false\n"
        (folder / "passwd").write_text(users)
        settings = SSHD_CONF.format(address=network.address, shared=folder.parent, folder=folder)
        (folder / "sshd.conf").write_text(settings)
        write_program(self.program, sys.executable, "-P", "-m", "offbeat")
        self.boot()

    def boot(self):
        unshare = "unshare", "--mount", "--pid", "--mount-proc", "--kill-child"
        arguments = SSHD, Path(sys.executable).with_name("offbeat")
        log = self.folder / "sshd.log"
        with self.network.entered(), log.open("w") as output:
            self.process = subprocess.Popen(
                [*unshare, "bash", "-c", BOOT, "boot", *arguments], cwd=self.folder, stderr=output
            )
        wait_for(lambda: "listening" in log.read_text() or self.process.poll() is not None)
        assert self.process.poll() is None, log.read_text()

    def kill(self):
        """Kill every process of the host at once."""
        self.process.kill()
        self.process.wait()

    def count_user_processes(self):
        """Return the number of processes besides the first one and the listening sshd."""
        return len(psutil.Process(self.process.pid).children(recursive=True)) - 2


@contextmanager
def start_ssh_hosts(folder, monkeypatch):
    """Yield gpu1 to gpu3, which only ssh knows by name. The caller is on a fourth machine."""
    (folder / "bin").mkdir(parents=True)
    for name in "host_key", "user_key":
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", folder / name], check=True)
    write_program(folder / "bin" / "ssh", shutil.which("ssh"), "-F", folder / "ssh.conf")
    monkeypatch.setenv("PATH", f"{folder / 'bin'}:{os.environ['PATH']}")
    with Net(4) as net, ExitStack() as stack:
        aliases = "".join(f"Host gpu{n}\nHostName {net[n].address}\n" for n in (1, 2, 3))
        (folder / "ssh.conf").write_text(aliases + SSH_CONF.format(shared=folder))
        hosts = {}
        for number in 1, 2, 3:
            host = hosts[f"gpu{number}"] = SshHost(folder / f"gpu{number}", net[number])
            stack.callback(host.kill)
        with net[0].entered():
            yield hosts
