"""``offbeat calibrate``."""

import json
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.api.ranks import is_follower
from offbeat.runtime.api.shown import ProgressBar, build_table
from offbeat.runtime.calibration.calibrate import (
    PASSES,
    SECONDS,
    Calibration,
    check_seconds,
    run_calibration,
)
from offbeat.runtime.calibration.experiments import build_experiments, read_experiment
from offbeat.runtime.calibration.output import check_output, write_fleet
from offbeat.runtime.calibration.rates import NCCL, measure_gpu_rates, measure_nccl, measure_rates
from offbeat.runtime.cli.launch import has_address
from offbeat.runtime.cli.options import Env, Exclude, Include
from offbeat.runtime.cli.runs import INTERRUPTED, console, print_plain
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.experiment.overrides import apply_overrides
from offbeat.runtime.launch.modules import find_ddp_script, find_script

if TYPE_CHECKING:
    from offbeat.deploy.remote.request import HostsRequest


def calibrate(
    file: Annotated[
        str | None, typer.Argument(help="An experiment file (TOML). With --hosts, leave it out.")
    ] = None,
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
    seconds: Annotated[
        float, typer.Option(help="How long each method, or a script after its warm-up, is timed.")
    ] = SECONDS,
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
    script: Annotated[
        Path | None, typer.Option(help="A script with DistributedOptimizer, to time on --hosts.")
    ] = None,
    hosts: Annotated[
        str | None, typer.Option(help="Its machines, as for launch: gpu1,gpu2 or a host file.")
    ] = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            help="The script's arguments, after --. {out} becomes a temporary folder, and {seed} 0."
        ),
    ] = None,
    ddp: Annotated[
        str | None,
        typer.Option(help="In place of --script, an unchanged script for torchrun, or a module."),
    ] = None,
    include: Include = None,
    exclude: Exclude = None,
    env: Env = None,
    rates_of: Annotated[
        str | None, typer.Option(help="Print this host's rates for a device.", hidden=True)
    ] = None,
) -> None:
    """Measure step times, links and methods' costs on real processes, and write a fleet file."""
    release_torch_threads()
    if rates_of is not None:
        _print_rates(rates_of, workers or 1)
        return
    if script is not None or ddp is not None or hosts is not None or include or exclude or env:
        # Without a file, the parser takes the script's first argument for one.
        words = [] if file is None else [file, *(arguments or ())]
        _check_script_options(
            algorithm=algorithm or None,
            task=task,
            workers=workers,
            engine=engine,
            passes=None if passes == PASSES else passes,
            set=overrides or None,
        )
        request = make_timing_request(script, ddp, hosts, words, include, exclude, env)
        _calibrate_script(request, seconds, out.expanduser(), overwrite)
        return
    if arguments:
        raise ConfigError(
            f'"{arguments[0]}" has no use. Give one experiment file, or --hosts and a script.'
        )
    table: dict[str, Any] = {} if file is None else read_experiment(Path(file))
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


def _check_script_options(**unused: object) -> None:
    """Raise ConfigError for what only an experiment takes."""
    if given := [option for option, value in unused.items() if value is not None]:
        raise ConfigError(
            f"--{given[0]} is for an experiment, and cannot be combined with a script or --hosts. "
            "Leave it out, or put it after -- if it is the script's."
        )


def make_timing_request(
    script: Path | None,
    ddp: str | None,
    hosts: str | None,
    words: list[str],
    include: list[str] | None,
    exclude: list[str] | None,
    env: list[str] | None,
) -> HostsRequest:
    """Return the request to time a script on the hosts. The ``words`` are positional."""
    from offbeat.deploy.remote.request import HostsRequest
    from offbeat.deploy.remote.variables import parse_variables

    if has_address(words):
        raise ConfigError(
            f'"{words[0]}" has no use beside a script and --hosts. Join the hosts by commas '
            "without spaces, as in gpu1,gpu2, and put the script's arguments after --."
        )
    if (script is None) == (ddp is None) or hosts is None:
        raise ConfigError(
            "--hosts goes with either --ddp or --script, as in --ddp train.py --hosts gpu1,gpu2. "
            'To measure two workers on this machine, pass --hosts "localhost slots=2".'
        )
    script, module = (find_script(script, ""), "") if ddp is None else find_ddp_script(ddp)
    return HostsRequest(
        hosts=hosts,
        script=script,
        module=module,
        arguments=words,
        out=Path("timing"),
        processes=1,
        grace_s=None,
        forwarded={},
        kind=ScriptKind.PORTED if ddp is None else ScriptKind.UNCHANGED,
        include=include or (),
        exclude=exclude or (),
        variables=parse_variables(env or ()),
    )


def _calibrate_script(request: HostsRequest, seconds: float, out: Path, overwrite: bool) -> None:
    from offbeat.deploy.remote.measuring import measure_hosts  # torch is slow to import
    from offbeat.runtime.calibration.script_fleet import build_fleet_table

    script, module, words = request.script, request.module, request.arguments
    check_seconds(seconds)
    check_output(out, overwrite)
    try:
        measured = measure_hosts(request, seconds)
    except KeyboardInterrupt:
        print_plain(f"interrupted; {out} was not written.")
        raise typer.Exit(INTERRUPTED) from None
    fleet, notes = build_fleet_table(*measured)
    write_fleet(out, fleet, f"with {script.name!r} on {', '.join(measured.slots)}", notes)

    rows = [
        [name, machine.model.device, f"{1000 * machine.batch_s:,.1f}", f"{machine.batches:,}"]
        for name, machine in measured.machines.items()
    ]
    header = ["machine", "device", "ms per batch", "timed batches"]
    console.print(build_table(header, rows, text_columns=2))
    if links := measured.links.values():
        latencies = _format_range([1000 * link.latency_s for link in links], "ms")
        rates = _format_range(
            [link.bandwidth / 125e3 for link in links if link.bandwidth], "Mbit/s"
        )
        print_plain(f"links: {latencies}, {rates}")
    print_plain(f"parameters: {fleet['parameters']:,}")
    for note in notes:
        console.print(note, style="yellow", markup=False, highlight=False)
    option = request.kind.option
    command = ["offbeat", "advise", option, module or _name_path(script), _name_path(out)]
    print_plain(f"fleet: {out}")
    if not request.kind.wraps_optimizer:  # the timed steps are too few to show what it prints
        command += ["--metric", "val loss"]
        print_plain(
            'To find the best method for it, run this. Replace "val loss" with the text that '
            "your script prints before its result."
        )
    else:
        print_plain("To find the best method for it, run:")
    command += ["--", *words] if words else []
    print_plain(shlex.join(command))


def _name_path(path: Path) -> str:
    """Return a path as a word that is short, and that no parser takes for an option."""
    path = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    return f"./{path}" if str(path).startswith("-") else str(path)


def _format_range(values: list[float], unit: str) -> str:
    ends = dict.fromkeys(f"{float(f'{end:.3g}'):,g}" for end in (min(values), max(values)))
    return f"{' to '.join(ends)} {unit}"


def _print_rates(device: str, ranks: int) -> None:
    from offbeat.deploy.remote.measuring import RATES_PREFIX

    rates = measure_rates(ranks) | ({} if device == "cpu" else measure_gpu_rates(device))
    if device == "cuda" and (bandwidth := measure_nccl(ranks)) is not None:
        rates[NCCL] = bandwidth
    print(RATES_PREFIX + json.dumps(rates))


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
