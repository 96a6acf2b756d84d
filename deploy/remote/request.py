"""What ``offbeat launch --hosts`` was asked to run, and the command of each machine."""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from offbeat.core import defaults
from offbeat.deploy.remote.placement import NodeShare
from offbeat.runtime.launch.modules import name_script

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class HostsRequest:
    """The options of the command.

    Attributes:
        hosts: The value of ``--hosts``.
        script: The training script.
        module: Its name if it runs as under ``python -m``; otherwise "".
        arguments: The script's arguments.
        out: The run folder on this machine.
        processes: The value of ``--nproc-per-node``.
        grace_s: From SIGTERM to SIGKILL, if the user has set it.
        forwarded: The options that each machine's ``offbeat launch`` gets, such as
            ``{"timeout_s": 20}``. True is a flag, and None or False leaves the option out.
    """

    hosts: str
    script: Path
    module: str
    arguments: Sequence[str]
    out: Path
    processes: int
    grace_s: float | None
    forwarded: Mapping[str, object]

    @property
    def root(self) -> Path:
        """The folder whose copy is the working directory on the machines."""
        script, here = self.script.resolve(), Path.cwd()
        return here if self.module or script.is_relative_to(here) else script.parent

    def list_launch_words(self, without: str = "") -> list[str]:
        """Return the arguments of ``offbeat launch`` that are the same on all machines."""
        words = [] if self.processes == 1 else [f"--nproc-per-node={self.processes}"]
        for key, value in self.forwarded.items():
            if value is not None and value is not False and key != without:
                option = f"--{key.replace('_', '-')}"
                words.append(option if value is True else f"{option}={value}")
        if self.module:
            words += name_script(self.script, self.module)
        else:
            words += ["--script", str(self.script.resolve().relative_to(self.root))]
        return [*words, "--", *self.arguments]

    def build_node_command(self, node: str, share: NodeShare) -> str:
        """Return the shell command that runs a node, from the run's folder on its host."""
        environment = ["env", f"--chdir=work-{node}"]
        if share.threads:
            environment.append(f"OMP_NUM_THREADS={share.threads}")
        if defaults.get_release() != defaults.CURRENT:
            environment.append(f"{defaults.VARIABLE}={defaults.get_release()}")
        words = ["launch", "../hosts.toml", "--node", node, "--device", share.device]
        words += ["--keys", f"../keys/{node}", "--out", f"../run-{node}"]
        words += self.list_launch_words(without="" if share.is_first else "metrics")  # one port
        return f"{shlex.join(environment)} {share.login.offbeat} {shlex.join(words)}"
