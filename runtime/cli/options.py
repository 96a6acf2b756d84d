"""Command-line options that several of the network commands share."""

from pathlib import Path
from typing import Annotated

import typer

from offbeat.core.logs import FORMAT_VARIABLE

Keys = Annotated[
    Path | None,
    typer.Option("--keys", envvar="OFFBEAT_KEYS", help="A folder of keys; see offbeat keys."),
]
LogFormat = Annotated[
    str,
    typer.Option(
        "--log", envvar=FORMAT_VARIABLE, help="text, or json: one object per line on stderr."
    ),
]
FailedSaves = Annotated[
    int | None, typer.Option(help="How many checkpoints in a row may fail before the run ends.")
]
JobTimeout = Annotated[
    float | None, typer.Option(help="Replace a process whose job takes longer than these seconds.")
]
FailOnDivergence = Annotated[
    bool, typer.Option(help="Exit with 7 if the loss ends far above its start.")
]
Metrics = Annotated[str, typer.Option(help="Serve Prometheus metrics at this port, or host:port.")]
Address = Annotated[str, typer.Argument(help="The server: tcp://host:5555, or its mailbox.")]
Folder = Annotated[
    Path, typer.Option("--keys", envvar="OFFBEAT_KEYS", help="The folder of the keys.")
]
Name = Annotated[str, typer.Argument(help="The node's name.")]

Include = Annotated[
    list[str] | None,
    typer.Option(help="With --hosts, also copy this path or pattern. It may be repeated."),
]
Exclude = Annotated[
    list[str] | None,
    typer.Option(help="With --hosts, do not copy what matches this line of a .gitignore."),
]
Env = Annotated[
    list[str] | None,
    typer.Option(help="With --hosts, give all workers this variable: NAME or NAME=VALUE."),
]
