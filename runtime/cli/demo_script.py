"""The first part of ``offbeat demo``: the script of ``offbeat new``, on an emulated cluster."""

import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from offbeat.core import system
from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.runtime.cli.new import SCRIPT
from offbeat.runtime.cli.runs import print_plain
from offbeat.runtime.run.loop_folder import is_loop_folder

TITLE = "A PyTorch script, with a straggler and slow links"
FLEET = "4 20ms stragglers=1x4 bandwidth=1Mbit/s evaluations=free"
RUNS = {  # the script's arguments, by the name of the run's folder
    "ddp": ["ddp"],
    "balanced-allreduce": ["allreduce(compressor=int4)", "--balance"],
    "delayed-nesterov": ["delayed-nesterov-auto(compressor=int4)"],
}


def race_script(folder: Path, on_ray: bool) -> None:
    """Launch the script with each method into ``folder``, and print which learns first."""
    from offbeat.runtime.report.report import collect_data

    try:
        system.require_posix("This part")
    except ConfigError as error:
        print_plain(str(error))
        return
    print_plain(
        f"Four {'Ray actors' if on_ray else 'processes'} run the script of offbeat new script, on "
        "links of 1 Mbit/s. One is four times slower. The first run is timed as PyTorch's DDP."
    )
    options = ["--fleet", FLEET, *(["--engine", "ray"] if on_ray else []), "--script", "train.py"]
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "train.py").write_text(SCRIPT, encoding="utf-8")
        for name, arguments in RUNS.items():
            if is_loop_folder(folder / name):
                shutil.rmtree(folder / name)
            print_plain(f"$ offbeat launch {shlex.join([*options, '--', *arguments])}")
            out = ["--out", str(folder.resolve() / name), "--save-every-s", "0"]
            print_plain(_launch([*options, *out, "--", *arguments], scratch))
    print_plain(collect_data([folder / name for name in RUNS])["answer"])


def _launch(words: list[str], cwd: str) -> str:
    """Run ``offbeat launch``, and return the first line of its summary."""
    command = [sys.executable, "-P", "-m", "offbeat", "launch", *words]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    summary = [line for line in done.stdout.splitlines() if line.startswith("finished: ")]
    if done.returncode or not summary:
        raise OffbeatError(f"the demo's script has failed. Its output:\n{done.stderr}")
    return summary[-1]
