"""The program's entry point. It prints ``--help`` and ``--version`` without slow imports."""

import os
import sys
from shutil import get_terminal_size
from textwrap import fill

from offbeat.runtime.cli import ABOUT

GROUPS = {  # heading -> command -> the first line of its help, which a test keeps in step
    "Train": {
        "launch": "Run a training script as one machine of a run, or on a whole fleet of machines.",
        "run": "Run an experiment from a file or from options, and plot its results.",
    },
    "First steps": {
        "demo": "Race the methods with stragglers, slow links and a failure, in about two minutes.",
        "new": "Write a training script with its study, an experiment, or a custom method.",
        "advise": "Find the method and settings that train your model soonest on your cluster.",
    },
    "Recorded runs": {
        "resume": "Continue a stopped run from its last checkpoint.",
        "replay": "Recompute a run from its trace, and check that the model is bitwise identical.",
        "watch": "Show the progress of a run or study, until it ends or you press Ctrl-C.",
        "report": "Write a self-contained HTML report of runs or studies.",
        "plot": "Plot one metric for a paper, as the mean and standard deviation over seeds.",
        "table": "Tabulate the mean and standard deviation over seeds, as CSV, Markdown or LaTeX.",
        "export": "Export the workers' timelines for ui.perfetto.dev.",
    },
    "Sweeps and planning": {
        "study": "Run or continue a sweep of a script or a task, and write its table and report.",
        "whatif": "Predict the time to a target with other methods, graphs or workers from a "
        "recorded trace.",
        "calibrate": "Measure step times, links and methods' costs on real processes, and write "
        "a fleet file.",
        "plan": "Predict a cluster's utilisation, traffic and run time, and recommend a setting.",
        "scale": "Rescale a learning rate, or Adam's options, to keep the gradient noise the same.",
    },
    "Components": {
        "list": "List the available methods, tasks, topologies and other components.",
        "topology": "Print a topology's spectral gap and other properties, and draw it.",
        "partition": "Print how a task's data are partitioned, and draw each worker's classes.",
    },
    "Clusters": {
        "serve": "Start or resume a parameter server that workers join.",
        "join": "Work for a server until its run ends, reconnecting if needed.",
        "peer": "Run one node of a gossip run. After a restart it rejoins the run.",
        "relay": "Forward encrypted traffic between machines that cannot accept connections.",
        "status": "Show the progress of a server and its workers, or of a peer and its neighbours.",
        "keys": "Create and authorise the keys of a networked run.",
        "deploy": "Write the files that launch a run on a cluster.",
        "doctor": "Check hosts, ports, keys and versions before a run; exit with 2 on a problem.",
    },
}
COMMANDS = {name: about for group in GROUPS.values() for name, about in group.items()}
USAGE = """
Usage: offbeat launch --fleet "4 20ms stragglers=1x4" --script train.py
       offbeat run --task mlp:digits --algorithm motef-auto --topology ring:16
       offbeat COMMAND --help"""
FLAGS = "\nAlso: offbeat --version, --install-completion and --show-completion"


def main() -> None:
    """Run the command in ``sys.argv``."""
    words = sys.argv[1:]
    if words == ["--version"]:
        from importlib.metadata import version

        print(f"offbeat {version('offbeat')}")
    elif words in ([], ["--help"]) and "_OFFBEAT_COMPLETE" not in os.environ:
        _print_help()
    else:
        from offbeat.runtime.cli import commands

        commands.main()


def _print_help() -> None:
    width = min(get_terminal_size().columns, 100)
    lines = [ABOUT, USAGE]
    for group, commands in GROUPS.items():
        lines.append(f"\n{group}")
        for name, about in commands.items():
            lines.append(fill(f"  {name:<11}{about}", width, subsequent_indent=" " * 13))
    sys.stdout.write("\n".join([*lines, FLAGS]) + "\n")


if __name__ == "__main__":
    main()
