"""Runs a plain DDP script under torchrun, under ``patch_ddp`` and under ``launch --ddp``."""

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

import torch
from forks import run_forked
from ports import find_free_ports
from processes import command

SCRIPT = Path(__file__).with_name("unchanged_script.py")
LIMIT_S = 600


class Run(NamedTuple):
    """A finished command, whose script has written to ``out``."""

    folder: Path
    code: int
    output: str

    @property
    def out(self):
        return self.folder / "out"

    @property
    def ranks(self):
        """What each rank of ``unchanged_script.py`` has saved."""
        assert self.code == 0, self.output
        return [torch.load(path) for path in sorted(self.out.glob("[0-9].pt"))]

    @property
    def summary(self):
        assert self.code == 0, self.output
        return json.loads((self.folder / "run" / "summary.json").read_text())


def run_command(parent, words, **options):
    folder = Path(mkdtemp(dir=parent))
    done = run_forked(
        list(map(str, words)),
        cwd=folder,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LIMIT_S,
        **options,
    )
    return Run(folder, done.returncode, done.stdout)


def run_torchrun(parent, habits="", ranks=2, script=SCRIPT, **patch):
    """Run the script with plain DDP, or with these arguments of ``patch_ddp``."""
    words = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    words += ["--master-addr=127.0.0.1", f"--master-port={find_free_ports(1)[0]}"]
    words += [script, "out", *habits.split(), *([f"patch={json.dumps(patch)}"] if patch else [])]
    return run_command(parent, words)


def run_launch(parent, habits="", fleet="2 50ms", script=SCRIPT, **options):
    """Run the script under ``offbeat launch --ddp``. The option "method" is ``--algorithm``."""
    flags = [
        f"--{'algorithm' if key == 'method' else key.replace('_', '-')}={value}"
        for key, value in options.items()
    ]
    words = ["launch", "--fleet", fleet, "--ddp", script, "--out", "run", *flags]
    return run_command(parent, command(*words, "--", "out", *habits.split()))


LAUNCHERS = {"patch_ddp": run_torchrun, "launch": run_launch}


def assert_same_weights(first, second, tolerance=1e-9):
    torch.testing.assert_close(first, second, rtol=0, atol=tolerance)
