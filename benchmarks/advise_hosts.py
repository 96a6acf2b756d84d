"""Compare the gain that ``offbeat advise --hosts`` predicts with that of longer launches.

Three hosts have a real sshd each, in namespaces behind limited links. They train the sleeping model
of ``real_size.py`` with an unchanged DDP script, which times the longer launches itself.

It needs root on an idle Linux machine, with `sshd`, `ip`, `tc` and `nft`, and the tests' packages.
"""

import math
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "tests" / "support"))

import pytest  # noqa: E402
from common import ResultsTable, arguments, finish, where  # noqa: E402
from real_size_settings import LAYERS, PARAMETERS, STEP_S  # noqa: E402
from ssh_hosts import start_ssh_hosts  # noqa: E402

QUICK_PARAMETERS, QUICK_MBIT, QUICK_STEP_S = 1e6, 20, 0.3
BURST = "256kb"  # with less, the kernel's shaper would take much of the processors' time
DDP_STEPS, ADVISED_STEPS = 14, 28  # of the longer launches
ENDLESS = 10**6
MAX_ERROR, MAX_RACE_S = 0.1, 300


def run_offbeat(project: Path, *words: str) -> str:
    """Return the output of a command, and show it meanwhile."""
    lines = []
    with subprocess.Popen(
        [sys.executable, "-m", "offbeat", *words],
        cwd=project,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        for line in process.stdout:
            lines.append(line)
            print(line, end="", file=sys.stderr, flush=True)
    if process.returncode:
        raise SystemExit(f"offbeat {words[0]} has ended with exit code {process.returncode}.")
    return "".join(lines)


def find(pattern: str, output: str) -> str:
    if (found := re.search(pattern, output)) is None:
        raise SystemExit(f'The output above has no "{pattern}".')
    return found[1]


def main() -> None:
    args = arguments(
        __doc__,
        quick_help="1M parameters at 20 Mbit/s",
        mbit={"type": float, "default": 200, "help": "of each link, in each direction"},
        minutes={"type": float, "default": 4.5, "help": "for the race"},
    )
    parameters, mbit, step_s = PARAMETERS, args.mbit, STEP_S
    if args.quick:
        parameters, mbit, step_s = QUICK_PARAMETERS, QUICK_MBIT, QUICK_STEP_S
    sizes = [str(round(math.sqrt(parameters / LAYERS))), str(step_s)]
    print(f"{where()}, {parameters:,.0f} parameters, {mbit:g} Mbit/s", flush=True)
    with (
        tempfile.TemporaryDirectory() as folder,
        pytest.MonkeyPatch.context() as patch,
        start_ssh_hosts(Path(folder, "hosts"), patch) as hosts,
    ):
        for host in hosts.values():
            host.network.limit(f"{mbit:g}mbit", BURST)
        (project := Path(folder, "project")).mkdir()
        shutil.copy(HERE / "advise_hosts_training.py", project / "train.py")
        shared = ["--hosts", ",".join(hosts), "--ddp", "train.py"]
        shared += ["--env", f"PYTHONPATH={HERE}", "--env", "OMP_NUM_THREADS=1"]

        def time_launch(steps: int, *words: str) -> float:
            return float(find(r"mean step: (\S+) s", run_offbeat(project, *words, str(steps))))

        start_s = time.monotonic()
        words = ["advise", *shared, "--minutes", str(args.minutes), "--", *sizes, str(ENDLESS)]
        advice = run_offbeat(project, *words)
        race_s = time.monotonic() - start_s
        predicted = float(find(r"([\d.]+) times as fast", advice))
        advised = shlex.split(find(r"Run it:\noffbeat (.*)", advice))[:-1]
        advised_s = time_launch(ADVISED_STEPS, *advised)
        ddp_s = time_launch(DDP_STEPS, "launch", *shared, "--algorithm", "ddp", "--", *sizes)

    method, gain = find(r"On \S+, (.*) takes DDP's steps", advice), ddp_s / advised_s
    error = predicted / gain - 1
    table = ResultsTable("Advised", "Predicted gain", "Gain of the launches", "Error", "Race")
    table.add_row(method, f"{predicted:.2f}", f"{gain:.2f}", f"{error:+.1%}", f"{race_s:.0f} s")
    figures = {"predicted": predicted, "ddp_s": ddp_s, "advised_s": advised_s, "race_s": race_s}
    targets = {
        f"the predicted gain is within {MAX_ERROR:.0%}": abs(error) <= MAX_ERROR,
        f"the race takes under {MAX_RACE_S} s": race_s < MAX_RACE_S,
    }
    finish(figures, targets)


if __name__ == "__main__":
    main()
