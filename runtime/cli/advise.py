"""``offbeat advise``."""

from pathlib import Path
from typing import Annotated

import typer

from offbeat.core.errors import ConfigError
from offbeat.runtime.advice import advise as advising
from offbeat.runtime.advice.result import Advice
from offbeat.runtime.advice.script_study import make_request
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.advise_script import advise_script
from offbeat.runtime.cli.calibrate import make_timing_request
from offbeat.runtime.cli.options import Env, Exclude, Include
from offbeat.runtime.cli.race_summary import MIN_WIDTH
from offbeat.runtime.cli.runs import console, print_plain
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.experiment.overrides import apply_overrides
from offbeat.runtime.launch.modules import find_ddp_script

ARGUMENTS = {"minutes", "folder", "progress", "device", "within"}


def advise(
    context: typer.Context,
    task: Annotated[
        str | None,
        typer.Argument(
            help="A file such as model.py, whose make() returns (model, loss, dataset); another "
            "task; an experiment file; or a count of parameters, such as 7B. With --ddp or "
            "--script, leave it out."
        ),
    ] = None,
    fleet: Annotated[
        str | None,
        typer.Argument(
            help="The cluster: its workers, their time per step, and more, as in "
            '"8 50ms stragglers=2x4 bandwidth=1Gbit/s"; or a fleet file.'
        ),
    ] = None,
    optimizer: Annotated[
        str | None, typer.Option(help='Your optimiser. The default is "AdamW(lr=0.001)".')
    ] = None,
    scheduler: Annotated[
        str | None, typer.Option(help="Your schedule. The default is a warm-up and a cosine.")
    ] = None,
    steps: Annotated[int | None, typer.Option(help="The steps of your DDP run.")] = None,
    minutes: Annotated[
        float | None,
        typer.Option(
            help="The budget of the race; the same command continues it. For a model, the default "
            "is 10, and 0 gives only the quick answer.",
            min=0,
        ),
    ] = None,
    within: Annotated[
        str | None,
        typer.Option(
            metavar="SHARE",
            help="How much worse than DDP a method may end, as a share of DDP's result. It may "
            "also lack at most five times that share of DDP's progress. The default is 1%.",
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Override a setting, as stop.epochs=3."),
    ] = None,
    out: Annotated[
        Path,
        typer.Option(
            help="The output folder. Runs that it has are not repeated. For a script train.py, "
            "the default is runs/train-advice."
        ),
    ] = Path(advising.FOLDER),
    device: Annotated[
        str | None,
        typer.Option(
            help="What the cluster trains on, such as cuda. By default as this machine, and cuda "
            "for a count of parameters. For a script, the fleet's device comes first."
        ),
    ] = None,
    ddp: Annotated[
        str | None,
        typer.Option(
            metavar="SCRIPT",
            help="An unchanged script or module that trains under torchrun, to emulate with each "
            "method.",
        ),
    ] = None,
    metric: Annotated[
        list[str] | None,
        typer.Option(
            metavar="TEXT",
            help='With --ddp, the text before a number in rank 0\'s output, such as "val loss", or '
            "a regular expression. It may be repeated, and the first compares the methods.",
        ),
    ] = None,
    script: Annotated[
        Path | None,
        typer.Option(help="A script with DistributedOptimizer, to emulate with each method."),
    ] = None,
    length: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBER",
            help="For a script, the value of {length} in its arguments, such as your epochs. A "
            "method that ends worse than DDP gets longer runs.",
        ),
    ] = None,
    tune: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=A,B",
            help="The candidates for {NAME} in a script's arguments, or for a model's lr, which "
            "all methods try. Repeat it for several names.",
        ),
    ] = None,
    also: Annotated[
        list[str] | None,
        typer.Option(
            metavar="METHOD",
            help='A further method to race, such as "rule.py:MyRule". It may be repeated.',
        ),
    ] = None,
    only: Annotated[
        list[str] | None,
        typer.Option(
            metavar="METHODS",
            help="Race only these rivals of DDP, such as allreduce,motef-pairs, and those of "
            "--also. ddp stands for PyTorch's hooks.",
        ),
    ] = None,
    hosts: Annotated[
        str | None,
        typer.Option(help="In place of a fleet, time the script on these machines: gpu1,gpu2."),
    ] = None,
    include: Include = None,
    exclude: Exclude = None,
    env: Env = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            help="The script's arguments, after --. {out} becomes each run's own folder, and "
            "{seed} its seed."
        ),
    ] = None,
) -> None:
    """Find the method and settings that train your model soonest on your cluster."""
    release_torch_threads()
    if hosts is not None or include or exclude or env:
        from offbeat.runtime.cli.advise_hosts import advise_hosts

        # The parser takes the script's first arguments for the task and the fleet.
        words = [word for word in (task, fleet, *(arguments or ())) if word is not None]
        on_hosts = make_timing_request(script, ddp, hosts, words, include, exclude, env)
        advise_hosts(on_hosts, context)
        return
    if task is None:
        raise ConfigError(
            'say what to advise on: a script with a fleet ("8 50ms" --ddp train.py) or with its '
            "machines (--hosts gpu1,gpu2 --ddp train.py), or a model and a fleet."
        )
    if ddp is not None and script is not None:
        raise ConfigError(
            "--ddp is for an unchanged script, and --script for a ported one. Keep one."
        )
    if metric and ddp is None:
        raise ConfigError(
            "--metric reads the output of an unchanged script. Pass that with --ddp. For a ported "
            "one, choose an evaluation with --set advice.metric=NAME."
        )
    option = "--script"
    if ddp is not None:
        path, module = find_ddp_script(ddp)
        option, script = "--ddp", Path(module or path)
    if script is not None:
        unused = {"optimizer": optimizer, "scheduler": scheduler, "steps": steps}
        if options := [key for key, value in unused.items() if value is not None]:
            raise ConfigError(
                f"--{options[0]} cannot be combined with {option}, which decides that itself. If "
                "it is an argument of the script, put it after --."
            )
        if task.startswith("-"):
            raise ConfigError(
                f'{option} needs a fleet before --, such as "16 1s bandwidth=1Gbit/s".'
            )
        # Without a task, the parser takes the fleet for it, and the first argument for the fleet.
        words = [] if fleet is None else [fleet, *(arguments or ())]
        out_source = context.get_parameter_source("out")
        folder = None if out_source is None or out_source.name == "DEFAULT" else out
        metrics = None if ddp is None else metric or []
        request = make_request(
            script.expanduser(),
            words,
            task,
            device,
            length,
            tune or [],
            also or [],
            metrics,
            within,
            only or [],
        )
        advise_script(request, folder, overrides or [], minutes)
        return
    if length is not None:
        raise ConfigError("--length is for --script or --ddp. For a model, pass --steps.")
    if tune and (len(tune) > 1 or tune[0].partition("=")[0].strip() != "lr"):
        raise ConfigError("--tune: for a model, only lr can be tuned, as in --tune lr=0.001,0.004.")
    if arguments:
        raise ConfigError(
            f'"{arguments[0]}" has no use, since a model takes no arguments. Put the fleet in '
            "quotes, or pass a script with --ddp."
        )
    minutes = advising.MINUTES if minutes is None else minutes
    table = advising.read_settings(task)
    stop = None if steps is None else {"steps": steps}
    named = {"fleet": fleet, "optimizer": optimizer, "scheduler": scheduler, "stop": stop}
    given = {key: value for key, value in named.items() if value is not None}
    apply_overrides(table, given, overrides or [])
    if misplaced := table.keys() & ARGUMENTS:
        raise ConfigError(
            f'"{min(misplaced)}" is no key of an experiment. Use --minutes, --out or --device.'
        )
    quick, race = advising.prepare_advice(
        table, out, minutes, device, within, tune or [], also or [], only or []
    )
    if race is None:
        _print_quick_answer(quick)
        return
    print_plain(f"By timing alone: {quick.verdict.partition('\n')[0]}")
    for note in quick.assumptions:
        print_plain(note)
    if not advise_script(race, out, [], minutes):
        print_plain("\nUntil then, this is the quick answer.")
        _print_quick_answer(quick)


def _print_quick_answer(advice: Advice) -> None:
    print_plain(f"{advice.verdict}\n")
    console.print(build_table(*advice.table), width=max(console.width, MIN_WIDTH))
    print_plain("")
    for note in advice.notes:
        print_plain(note)
