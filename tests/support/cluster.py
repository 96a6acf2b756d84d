"""Debian's Slurm and OpenSSH as a cluster on this machine.

The daemons run in new network, mount, process and host-name namespaces. They cannot reach anything
else, and all processes end with the cluster. Each Slurm node has a /tmp of its own.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import psutil

PACKAGES = "slurmctld slurmd slurm-client munge openssh-server openssh-client iproute2"
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "sshd", "ssh", "ip", "unshare", "nsenter")
NAMESPACES = ("--net", "--mount", "--uts", "--pid")
NODES = ("node1", "node2", "node3")
PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"
WAIT_S = 400.0
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT")

SLURM_CONF = """
ClusterName=test
SlurmctldHost=head
SlurmUser=root
AuthInfo=socket=/run/munge.socket,cred_expire=10
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=bf_interval=2,sched_interval=2,batch_sched_delay=0
SlurmdParameters=config_overrides
MessageTimeout=60
ReturnToService=2
StateSaveLocation={folder}/state
SlurmdSpoolDir=/run/spool-%n
SlurmdPidFile=/run/slurmd-%n.pid
SlurmdLogFile={folder}/slurmd-%n.log
SlurmctldLogFile={folder}/slurmctld.log
NodeName=node[1-3] NodeHostname=head NodeAddr=127.0.0.1 Port=[17001-17003] CPUs=4 RealMemory=32000
PartitionName=all Nodes=ALL Default=YES State=UP
"""
SSHD_CONF = """
ListenAddress 127.0.0.1:2222
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/user_key.pub
PasswordAuthentication no
StrictModes no
UsePAM no
PidFile none
SetEnv OMP_NUM_THREADS=1 HOME={folder}
"""
SSH_CONF = """
HostName 127.0.0.1
Port 2222
IdentityFile {folder}/user_key
IdentitiesOnly yes
UserKnownHostsFile {folder}/known_hosts
StrictHostKeyChecking accept-new
LogLevel ERROR
"""
START = """
set -eu
hostname head
mount --bind hosts /etc/hosts
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add inner type veth peer name outer  # Slurm resolves no name without an address
ip address add 10.99.0.1/24 dev inner
ip link set inner up
ip link set outer up

mkdir /run/sshd state
ssh-keygen -q -t ed25519 -N '' -f host_key
ssh-keygen -q -t ed25519 -N '' -f user_key
"$(command -v sshd)" -D -e -f sshd.conf &

(umask 077 && head -c 128 /dev/urandom >munge.key)
munged -F -f --key-file="$PWD/munge.key" --socket=/run/munge.socket --pid-file=/run/munge.pid \\
    --seed-file=/run/munge.seed &
until [ -S /run/munge.socket ]; do sleep 0.1; done
slurmctld -D &
for node in {nodes}; do
    mkdir "/run/spool-$node" "tmp-$node"  # sockets are made in the first, so its path is short
    unshare --mount bash -euc '
        node=$1
        shift
        for shared in "$@"; do
            mkdir "tmp-$node/$shared"
            mount --bind "/tmp/$shared" "tmp-$node/$shared"
        done
        mount --rbind "tmp-$node" /tmp
        exec slurmd -D -N "$node"
    ' bash "$node" {shared} &
done
touch started
wait
"""


def find_obstacle():
    """Return why no cluster can be started here, or ""."""
    if missing := [name for name in PROGRAMS if not shutil.which(name, path=PATH)]:
        return f"not installed: {', '.join(missing)} (Debian: apt install {PACKAGES})"
    if subprocess.run(["unshare", *NAMESPACES, "--fork", "true"], capture_output=True).returncode:
        return "Slurm runs in namespaces of its own, which need root"
    return ""


def wait_for(condition, describe=str):
    """Return the first true result of ``condition``; ``describe`` explains a timeout."""
    end_s = time.monotonic() + WAIT_S
    while not (found := condition()):
        assert time.monotonic() < end_s, describe()
        time.sleep(0.5)
    return found


class Cluster:
    """Runs commands in the cluster, whose first process is ``init``."""

    def __init__(self, folder, init, environment):
        self.folder = folder
        self.init = init
        self.environment = environment

    def run(self, *words, cwd="/", check=True):
        """Run a command, and return its output."""
        enter = ["nsenter", f"--target={self.init.pid}", *NAMESPACES, "env", f"--chdir={cwd}"]
        done = subprocess.run(
            [*enter, *map(str, words)],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done.stdout

    def find_processes(self, *words):
        """Return the Python processes in the cluster whose command lines have all ``words``."""
        found = []
        for process in self.init.children(recursive=True):
            try:
                command = process.cmdline()
            except psutil.NoSuchProcess:
                continue
            if command and "python" in command[0] and set(words) <= set(command):
                found.append(process)
        return found

    def list_secret_files(self):
        """Return what jobs have left in the nodes' own /tmp."""
        return [path for node in NODES for path in self.folder.glob(f"tmp-{node}/offbeat-*")]

    def submit(self, recipe):
        """Submit the Slurm recipe in the folder ``recipe``."""
        number = self.run("sbatch", "--parsable", "offbeat.sbatch", cwd=recipe).strip()
        return Job(self, number, recipe)


class Job:
    """A submitted Slurm job."""

    def __init__(self, cluster, number, folder):
        self.cluster = cluster
        self.number = number
        self.folder = folder

    def show(self, field):
        """Return a field of ``scontrol show job``, for each component of the job."""
        text = self.cluster.run("scontrol", "show", "job", self.number)
        return re.findall(rf"\b{field}=(\S+)", text)

    def read_log(self):
        return "".join(path.read_text() for path in self.folder.glob(f"*-{self.number}.log"))

    def wait_for(self, condition):
        """Wait for ``condition``, which must hold before the job ends."""

        def check():
            assert self.show("JobState")[0] not in ENDED, self.read_log()
            return condition()

        return wait_for(check, self.read_log)

    def wait(self):
        """Wait until the job has ended, and return its state."""
        wait_for(lambda: set(self.show("JobState")) <= set(ENDED), self.read_log)
        return self.show("JobState")[0]


def write_program(path, *command):
    path.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    path.chmod(0o755)


@contextmanager
def start_cluster(folder):
    """Start the daemons with their files in ``folder``, and yield the ``Cluster``."""
    (folder / "hosts").write_text(f"127.0.0.1 localhost head {' '.join(NODES)}\n")
    for name, text in (("slurm", SLURM_CONF), ("sshd", SSHD_CONF), ("ssh", SSH_CONF)):
        (folder / f"{name}.conf").write_text(text.format(folder=folder))
    (folder / "bin").mkdir()
    write_program(folder / "bin" / "offbeat", sys.executable, "-m", "offbeat")
    write_program(folder / "bin" / "ssh", shutil.which("ssh"), "-F", folder / "ssh.conf")
    needed = [Path(place) for place in (folder, __file__, sys.executable, *sys.path)]
    needed += [path.resolve() for path in needed]
    shared = {path.parts[2] for path in needed if path.exists() and Path("/tmp") in path.parents}
    script = START.format(nodes=" ".join(NODES), shared=shlex.join(shared))
    environment = os.environ | {
        "PATH": f"{folder / 'bin'}:{PATH}",
        "SLURM_CONF": str(folder / "slurm.conf"),
    }
    command = ["unshare", *NAMESPACES, "--mount-proc", "--kill-child", "bash", "-c", script]
    log = folder / "daemons.log"
    with log.open("w") as output:
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=output, stderr=output
        )
    try:
        wait_for(lambda: (folder / "started").exists() or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        (init,) = psutil.Process(process.pid).children()
        cluster = Cluster(folder, init, environment)
        states = "sinfo", "--noheader", "--format=%D %t"
        wait_for(lambda: cluster.run(*states, check=False) == "3 idle\n", log.read_text)
        yield cluster
    finally:
        process.kill()
        process.wait()
