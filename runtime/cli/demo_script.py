"""The main part of ``offbeat demo``: the scripts of ``offbeat new``, on an emulated cluster."""

import os
import shlex
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, chdir, closing, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path

import typer

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, OffbeatError, StorageError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.advice.choices import Choice
from offbeat.runtime.advice.script_study import choose_methods
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.new import DDP_SCRIPT, SCRIPT
from offbeat.runtime.cli.runs import INTERRUPTED, console, print_plain
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.engines.ray.start import start
from offbeat.runtime.forking.server import ForkServer
from offbeat.runtime.launch.fleet import supervised
from offbeat.runtime.launch.fleet.driver import FleetDriver, make_thread_variables
from offbeat.runtime.launch.fleet.emulator import Emulator
from offbeat.runtime.launch.fleet.folder import FleetFolder
from offbeat.runtime.launch.fleet.plan import FleetPlan, parse_engine
from offbeat.runtime.launch.start_method import PRELOADED
from offbeat.runtime.report.collection import RunCollection
from offbeat.runtime.report.recorded import read_runs
from offbeat.runtime.report.report import describe_collection, render_page
from offbeat.runtime.report.speedups import TIME
from offbeat.runtime.run import loop_folder
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.loop_evaluations import EVALUATIONS
from offbeat.runtime.studies.table import SPEEDUP, Target
from offbeat.workers.fleet.fleet import Outage

TITLE = "An unchanged DDP script, with a straggler and slow links"
FLEET = "4 20ms stragglers=1x4 bandwidth=1Mbit/s evaluations=free"
OUTAGE = Outage(worker=1, from_s=2.0, to_s=4.0)
EPOCHS = 5
OUTAGE_STEPS = 80
TARGET = Target(metric="val_loss", level=2.3)
CORE_METHODS = ("AsGrad", "delayed Nesterov", "MoTEF")  # as ``choose_methods`` labels them
WITH_OUTAGE = "ported with an outage"
DDP_FILE, PORTED_FILE = Path("train.py"), Path("ported.py")
PORTED_METHOD = "async-allreduce(compressor=int4)"
FOLDERS = {label: label.lower().replace(" ", "-") for label in ("ddp", *CORE_METHODS, WITH_OUTAGE)}
LOG, REPORT = "demo.log", "report.html"
RECORDS = (  # of one run
    *loop_folder.FILES_OF_OTHER_RUNS,
    *(loop_folder.MACHINES, loop_folder.EVENTS, loop_folder.TIMELINE, EVALUATIONS),
)
LIMITS = (
    "The times are emulated and the model is tiny (36 kB), so the gains on your cluster will "
    "differ. They come largely from sending fewer bytes and from giving the straggler less work, "
    "which offbeat's all-reduce can do too."
)


def race_script(folder: Path, on_ray: bool) -> None:
    """Train with ``ddp``, with each core method, and through an outage, into ``folder``."""
    print_plain(
        f"Four {'Ray actors' if on_ray else 'processes'} train a tiny language model for {EPOCHS} "
        "epochs with the script of offbeat new ddp, which does not import offbeat. A batch takes "
        "20 ms, but 80 ms on one straggler, and the links carry 1 Mbit/s. In the last run, the "
        "ported script of offbeat new script loses a worker.\n"
    )
    engine = parse_engine("ray" if on_ray else None)
    arguments = ["--epochs", str(EPOCHS)]
    base = FleetPlan(parse_fleet(FLEET), FLEET, engine, DDP_FILE, arguments, folder.resolve())
    with _claim_folder(folder), _start_cluster(base) as fork_server:
        _train_unchanged("ddp", Choice("ddp"), base, fork_server)
        choices = choose_methods(base.fleet, base.out / FOLDERS["ddp"])  # as offbeat advise does
        for label in CORE_METHODS:
            _train_unchanged(label, choices[label], base, fork_server)
        failing = replace(
            base,
            fleet=replace(base.fleet, outages=[OUTAGE], on_outage="lose"),
            fleet_text=f"{FLEET} outages=1",
            script=PORTED_FILE,
            arguments=[PORTED_METHOD, "--steps", str(OUTAGE_STEPS)],
            options={"save_every_s": 0},
        )
        words = ["--script", str(PORTED_FILE), "--", PORTED_METHOD]
        _train(WITH_OUTAGE, words, failing, fork_server)


@contextmanager
def _claim_folder(folder: Path) -> Iterator[None]:
    """Lock the folder, and remove an earlier demo's records. Any other file stays."""
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            if any(folder.iterdir()) and not (folder / LOG).exists():
                raise ConfigError(f"{folder}: has files that are not a demo's. Pass another --out.")
            (folder / LOG).touch()
            stack.enter_context(closing(RunLock(folder, "demo")))
            (folder / LOG).write_bytes(b"")
            records = [folder / run / name for run in FOLDERS.values() for name in RECORDS]
            for path in [folder / REPORT, *records]:
                path.unlink(missing_ok=True)
        except OSError as error:
            raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
        yield


@contextmanager
def _start_cluster(plan: FleetPlan) -> Iterator[str]:
    """Write the scripts, and start one Ray and one fork server for all runs.

    Yields:
        The fork server's address, or "" on a system that cannot fork.
    """
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch), ExitStack() as stack:
        DDP_FILE.write_text(DDP_SCRIPT, encoding="utf-8")
        PORTED_FILE.write_text(SCRIPT, encoding="utf-8")
        address = ""
        if plan.has_fork_server:
            variables = make_thread_variables(plan, system.count_usable_cores() / len(plan.names))
            server = ForkServer([*PRELOADED, supervised.__name__], os.environ | variables)
            address = stack.enter_context(closing(server)).address
        if plan.engine is not None:
            print_plain("Starting Ray.")
            os.environ.setdefault("RAY_worker_niceness", "0")  # RayMachines would set it too late
            stack.callback(start().stop)
        yield address


def _train_unchanged(label: str, choice: Choice, base: FleetPlan, fork_server: str) -> None:
    options = {"kind": ScriptKind.UNCHANGED, "metric": ["val loss"], "algorithm": choice.algorithm}
    words = ["--ddp", str(base.script), "--algorithm", choice.algorithm]
    if choice.is_balanced:
        options["balance"] = "batch-size"
        words += ["--balance", "batch-size"]
    _train(label, words, replace(base, options=options), fork_server)


def _train(label: str, words: list[str], base: FleetPlan, fork_server: str) -> None:
    """Do what ``offbeat launch --fleet`` does with these words, but write to the demo's log."""
    print_plain(f"[{list(FOLDERS).index(label) + 1}/{len(FOLDERS)}] {label}: {shlex.join(words)}")
    plan = replace(base, out=base.out / FOLDERS[label])
    with (
        (base.out / LOG).open("a", encoding="utf-8") as log,
        redirect_stdout(log),
        redirect_stderr(log),
        closing(FleetFolder(plan)) as run_folder,
        closing(Emulator(plan)) as emulator,
    ):
        code = FleetDriver(plan, run_folder, emulator, fork_server).run()
    if code == INTERRUPTED:
        raise typer.Exit(INTERRUPTED)
    if code:
        raise OffbeatError(f"the demo's script has failed. Its output is in {base.out / LOG}.")


def conclude_race(folder: Path) -> None:
    """Write the report of the runs in ``folder``, and print their table and their verdict."""
    labels = "ddp", *CORE_METHODS  # the ported script has another model
    runs = {label: read_runs(folder / FOLDERS[label])[0] for label in labels}
    for label, run in runs.items():
        run.axes = {"label.method": label}
    outage = _describe_outage(folder / FOLDERS[WITH_OUTAGE])
    collection = RunCollection(list(runs.values()), notes=[outage, LIMITS])
    collection.set_target(TARGET)
    data = describe_collection(collection, "offbeat demo")  # which adds the gains to the rows
    write_atomically(folder / REPORT, render_page(data).encode())

    headings = ["method", f"seconds to\n{TARGET.metric} {TARGET.level:g}", "times as\nfast as ddp"]
    rows = [[label, *_format_result(run.row)] for label, run in runs.items()]
    console.print(build_table([*headings, f"last\n{TARGET.metric}"], rows))
    print_plain(f"\n{data['answer']}\n\n{outage}\n\n{LIMITS}\n")


def _format_result(row: Mapping[str, float | None]) -> list[str]:
    """Return a run's seconds to the target, its gain over ``ddp``, and its last result."""
    seconds, gain = row.get(TIME), row.get(SPEEDUP)
    reached = f"{seconds:.1f}" if seconds else "not reached"
    return [reached, f"{gain:.1f}" if gain else "", f"{row[TARGET.metric]:.3f}"]


def _describe_outage(folder: Path) -> str:
    """Return when the lost machine of a run has left and rejoined."""
    left, *later = loop_folder.read_events(folder)
    text = "A lost machine ends a DDP script, but not a ported one. In the last run, worker "
    text += f"{left.machine} was killed after {left.time_s:.1f} s. The others trained on"
    for event in later:
        if (event.machine, event.event) == (left.machine, "joined"):
            steps = event.step - left.step
            return f"{text} for {steps} steps, and it rejoined at {event.time_s:.1f} s."
    return f"{text}, and finished before it could rejoin."
