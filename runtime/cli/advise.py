"""``offbeat advise``."""

from pathlib import Path
from typing import Annotated

import typer

from offbeat.core.errors import ConfigError
from offbeat.runtime.advice import advise as advising
from offbeat.runtime.api.shown import ProgressBar, build_table
from offbeat.runtime.cli.runs import INTERRUPTED, console, print_plain
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.experiment.overrides import apply_overrides


def advise(
    task: Annotated[
        str,
        typer.Argument(
            help="An experiment file, or a task such as torch:model.py, whose make() returns "
            "(model, loss, dataset)."
        ),
    ],
    fleet: Annotated[
        str | None,
        typer.Argument(
            help='The cluster, such as "8 stragglers=2x4 bandwidth=1.25e7" (bytes per second), or '
            "a fleet file."
        ),
    ] = None,
    optimizer: Annotated[
        str | None, typer.Option(help='Your optimiser. The default is "AdamW(lr=0.001)".')
    ] = None,
    scheduler: Annotated[
        str | None, typer.Option(help="Your schedule. The default is a warm-up and a cosine.")
    ] = None,
    steps: Annotated[int | None, typer.Option(help="The steps of your DDP run.")] = None,
    minutes: Annotated[float, typer.Option(help="The time budget.")] = advising.MINUTES,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Override a setting, as stop.epochs=3."),
    ] = None,
    out: Annotated[
        Path, typer.Option(help="The output folder. Trials that it has are not repeated.")
    ] = Path(advising.FOLDER),
) -> None:
    """Find the method and settings that train your model soonest on your cluster."""
    release_torch_threads()
    table = advising.read_settings(task)
    stop = None if steps is None else {"steps": steps}
    named = {"fleet": fleet, "optimizer": optimizer, "scheduler": scheduler, "stop": stop}
    given = {key: value for key, value in named.items() if value is not None}
    apply_overrides(table, given, overrides or [])
    if misplaced := table.keys() & {"minutes", "folder", "progress"}:
        raise ConfigError(f'"{min(misplaced)}" is no key of an experiment. Use --minutes or --out.')
    try:
        with ProgressBar("advise", console) as bar:
            advice = advising.advise(**table, minutes=minutes, folder=out, progress=bar)
    except KeyboardInterrupt:
        print_plain("interrupted; finished trials are saved. Run the same command to continue.")
        raise typer.Exit(INTERRUPTED) from None
    for note in advice.notes:
        console.print(note, style="yellow", highlight=False)
    headings, *rows = advice.tabulate()
    console.print(build_table(headings, rows, text_columns=2))
    print_plain(f"\n{advice.verdict}\n")
    if advice.command is not None:
        print_plain(f"Run it:\n{advice.command}\n")
    if advice.code is not None:
        print_plain(f"Or in your own script, in place of DistributedDataParallel:\n{advice.code}\n")
    if advice.experiment is not None:
        print_plain(f"experiment: {advice.experiment}")
    print_plain(f"page: {advice.page}")
