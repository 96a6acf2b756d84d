"""What ``offbeat launch --hosts`` was asked to run, and the command of each machine."""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from offbeat.core.registry import FILE_REFERENCE
from offbeat.core.script_kinds import ScriptKind
from offbeat.deploy.remote.placement import NodeShare
from offbeat.deploy.remote.variables import write_wrapper_call
from offbeat.runtime.launch.method_options import METHOD_OPTIONS
from offbeat.runtime.launch.modules import MODULE_FLAG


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
            ``{"timeout_s": 20}``. True is a flag, a list repeats the option, and None or False
            leaves it out.
        kind: How the script was written.
        include: Further paths or patterns to copy.
        exclude: Patterns of paths to leave here.
        variables: The values of ``--env``.
    """

    hosts: str
    script: Path
    module: str
    arguments: Sequence[str]
    out: Path
    processes: int
    grace_s: float | None
    forwarded: Mapping[str, object]
    kind: ScriptKind = ScriptKind.PORTED
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)

    @property
    def root(self) -> Path:
        """The only folder that release 0.9 copied from, and in which it ran the script."""
        script, here = self.script.resolve(), Path.cwd()
        return here if self.module or script.is_relative_to(here) else script.parent

    def list_launch_words(self, without: str = "", workdir: Path | None = None) -> list[str]:
        """Return the arguments of ``offbeat launch`` that are the same on all machines."""

        def name_in_copy(found: re.Match[str]) -> str:
            path = Path(found[1].strip()).expanduser().resolve()
            return f"{os.path.relpath(path, workdir or self.root)}:{found[2]}"

        words = [] if self.processes == 1 else [f"--nproc-per-node={self.processes}"]
        for key, value in self.forwarded.items():
            if value is not None and value is not False and key != without:
                option = f"--{key.replace('_', '-')}"
                if key in METHOD_OPTIONS:
                    value = FILE_REFERENCE.sub(name_in_copy, str(value))
                values = value if isinstance(value, list | tuple) else [value]
                words += [option if one is True else f"{option}={one}" for one in values]
        script = self.module or os.path.relpath(self.script.resolve(), workdir or self.root)
        if self.kind is ScriptKind.UNCHANGED:
            words += ["--ddp", script]
        else:
            words += [MODULE_FLAG if self.module else "--script", script]
        return [*words, "--", *self.arguments]

    def build_node_command(
        self, node: str, share: NodeShare, workdir: Path | None = None, place: str = ""
    ) -> str:
        """Return the shell command that runs a node, from the run's folder on its host.

        ``place`` is that of the script's ``workdir`` within the copy.
        """
        folder = Path(f"work-{share.copy}", place)
        up = "/".join([".."] * len(folder.parts))
        environment = ["env", f"--chdir={folder}"]
        if share.threads:
            environment.append(f"OMP_NUM_THREADS={share.threads}")
        words = ["launch", f"{up}/hosts.toml", "--node", node, "--device", share.device]
        words += ["--keys", f"{up}/keys/{node}", "--out", f"{up}/run-{node}"]
        if not self.kind.keeps_state:
            words += ["--copy", f"{up}/work-{share.copy}"]
            words += [] if self.grace_s is None else [f"--grace-s={self.grace_s:g}"]
        words += self.list_launch_words("" if share.is_first else "metrics", workdir)  # one port
        wrapper = write_wrapper_call(node, share.login)
        return f"{wrapper} {shlex.join(environment)} {share.login.offbeat} {shlex.join(words)}"
