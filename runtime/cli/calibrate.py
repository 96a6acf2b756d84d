"""``offbeat calibrate``."""

from pathlib import Path
from typing import Annotated, Any

import typer

from offbeat.runtime.api.ranks import is_follower
from offbeat.runtime.api.shown import ProgressBar, build_table
from offbeat.runtime.calibration.calibrate import PASSES, SECONDS, Calibration, run_calibration
from offbeat.runtime.calibration.experiments import build_experiments, read_experiment
from offbeat.runtime.cli.runs import console, print_plain
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.experiment.overrides import apply_overrides


def calibrate(
    file: Annotated[Path | None, typer.Argument(help="An experiment file (TOML).")] = None,
    algorithm: Annotated[
        list[str] | None,
        typer.Option(help="A method to measure instead of the file's. Repeat it for several."),
    ] = None,
    task: Annotated[str | None, typer.Option(help="The task, such as torch:model.py.")] = None,
    workers: Annotated[
        int | None, typer.Option(help="How many to measure. The default is the experiment's.")
    ] = None,
    engine: Annotated[
        str | None,
        typer.Option(help='zmq (the default), "ray(address=auto)", or torch under torchrun.'),
    ] = None,
    seconds: Annotated[float, typer.Option(help="How long each method is timed.")] = SECONDS,
    passes: Annotated[
        int, typer.Option(help="How often the methods take turns within those seconds.")
    ] = PASSES,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Override a setting, as topology=ring."),
    ] = None,
    out: Annotated[Path, typer.Option(help="The fleet file to write.")] = Path("fleet.toml"),
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace an earlier calibration in --out.")
    ] = False,
) -> None:
    """Measure step times, links and methods' costs on real processes, and write a fleet file."""
    release_torch_threads()
    table: dict[str, Any] = {} if file is None else read_experiment(file)
    given = {key: value for key, value in (("task", task), ("algorithm", algorithm)) if value}
    apply_overrides(table, given, overrides or [])
    experiments, notes = build_experiments(table, engine, workers)
    with ProgressBar("calibrate", console) as bar:
        found = run_calibration(
            experiments, notes, seconds, out, overwrite, bar, print_plain, passes
        )
    if not is_follower(experiments[0]):
        _print_calibration(found)
        print_plain(f"fleet: {out}")


def _print_calibration(found: Calibration) -> None:
    rows = []
    for name, fit in found.fits.items():
        own_s = max(0.0, fit.simulated_s - fit.jobs_s - fit.transfers_s)
        times_s = fit.real_s, fit.jobs_s, fit.transfers_s, own_s
        cells = [f"{1000 * seconds:,.2f}" for seconds in times_s]
        spread = found.fleet["costs"]["methods"][name].get("spread")
        rows.append([name, *cells, "" if spread is None else f"{spread:.0%}"])
    header = ["ms per job", "real", "computing", "transfers", "own costs", "spread"]
    console.print(build_table(header, rows))
    links = found.fleet["links"]
    print_plain(
        f"links: {1000 * links['latency_s']:.3g} ms, {links['bandwidth']:.3g} bytes per second"
    )
    for note in found.notes:
        console.print(note, style="yellow", markup=False)
