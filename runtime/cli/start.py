"""Where the program begins: its help needs nothing loaded, and what is called loads the rest."""

import os
import sys
from shutil import get_terminal_size
from textwrap import fill

from offbeat.runtime.cli import ABOUT

GROUPS = {  # of commands, and the first line of what each says of itself
    "First steps": {
        "demo": "Show the three core methods, with tables and pictures, in about a minute.",
        "new": "Write a starter experiment, or a custom method with its tests.",
    },
    "A run": {
        "run": "Run an experiment, from a file or from options, and draw it.",
        "resume": "Go on with a run that was stopped; it ends as if it had not been.",
        "replay": "Run a recorded run again from its trace and compare the models bit for bit.",
        "watch": "Follow a job that is running, until it ends or Ctrl-C.",
        "report": "Write one self-contained HTML page about runs or studies.",
        "export": "Write who worked when as a timeline for ui.perfetto.dev.",
    },
    "Many runs, or none yet": {
        "study": "Run the cells of a study that are not done yet; write its table and its report.",
        "whatif": "Predict the time to a target with other methods, graphs or workers from a "
        "recorded trace.",
        "plan": "Say how busy a fleet would be, what it would send, and until when; choose a "
        "setting.",
        "scale": "Print the step size, or Adam's options, that leave noise where it was.",
    },
    "What they are made of": {
        "list": "List what can be named.",
        "topology": "Print what is to know about a topology, and draw it.",
        "partition": "Print how a task's data are divided among workers, and draw who has what.",
    },
    "Machines": {
        "serve": "Serve an experiment to workers that join, or go on with one that was stopped.",
        "join": "Work for a server until its run is over; it is waited for, and found again.",
        "peer": "Be one node of a gossip run; started again, it returns to the run.",
        "relay": "Lead processes that can only dial out to each other; it cannot read what they "
        "say.",
        "status": "Show who works for a server, or whom a peer hears, and how it goes.",
        "keys": "Who may take part in a run over a network.",
        "deploy": "Write files that bring a run to other machines.",
        "doctor": "Say what stands in the way of a run on these machines, and what to mend; 2 if "
        "something.",
    },
}
COMMANDS = {name: about for group in GROUPS.values() for name, about in group.items()}
USAGE = """
Usage: offbeat COMMAND ...

  offbeat COMMAND --help   its options
  offbeat --version        the version
  offbeat --install-completion, --show-completion   for your shell"""


def main() -> None:
    """Entry point of the program."""
    words = sys.argv[1:]
    if words == ["--version"]:
        from importlib.metadata import version

        print(f"offbeat {version('offbeat')}")
    elif words in ([], ["--help"]) and "_OFFBEAT_COMPLETE" not in os.environ:  # of a shell
        _help()
    else:
        from offbeat.runtime.cli import commands as cli

        cli.main()


def _help() -> None:
    width = min(get_terminal_size().columns, 100)
    print(ABOUT, USAGE, sep="\n")
    for group, commands in GROUPS.items():
        print(f"\n{group}")
        for name, about in commands.items():
            print(fill(f"  {name:<11}{about}", width, subsequent_indent=" " * 13))


if __name__ == "__main__":
    main()
