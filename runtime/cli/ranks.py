"""``offbeat run`` and ``resume`` under torchrun, where rank 0 alone writes files and prints."""

import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

import typer

from offbeat.core.errors import ConfigError, Diverged
from offbeat.runtime.api import api
from offbeat.runtime.cli.runs import (
    INTERRUPTED,
    choose_run_folder,
    list_compared_runs,
    locate_replaced_run,
    prepare_comparison,
    replace_run,
)
from offbeat.runtime.engines.torch import launcher
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.engines import ENGINES, Torch
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import read_toml


def run_under_torchrun(
    experiments: Sequence[Experiment],
    stem: str,
    out: Path | None,
    overwrite: bool,
    run_and_report: Callable[..., None],
) -> None:
    """Do this rank's part of ``offbeat run``. After a restart, continue in the same folder."""
    launcher.check_launched()
    if launcher.get_rank() != 0:
        follow_runs([partial(api.execute, experiment) for experiment in experiments])
        return
    key = f"command/{sys.argv[1:]}"
    if launcher.has_forgotten() and (out is None or overwrite):
        raise ConfigError(
            "torchrun has restarted the ranks without keeping its store, so the run's folder is "
            "not known. Pass --out, without --overwrite."
        )
    folder = out or Path(launcher.recall(key) or choose_run_folder(stem))
    launcher.remember(key, str(folder))
    with replace_run_once(folder) if overwrite else nullcontext():
        if len(experiments) == 1:
            label = str(experiments[0].algorithm.spec.called)  # type: ignore[union-attr]
            run_and_report({label: folder}, folder, experiments[0])
            return
        claimed = api.claim_folder(folder)
        parts = {part.name: part for part in list_compared_runs(folder)} if claimed else {}
        run_and_report(parts or prepare_comparison(experiments, folder), folder)


@contextmanager
def replace_run_once(folder: Path) -> Iterator[None]:
    """Like ``replace_run``, but after a restart leave the run that this job has begun.

    The old run is recognised by its folder's inode, since it returns if the new one fails early.
    """
    key = f"replaced/{folder.resolve()}"
    has_files = folder.is_dir() and any(folder.iterdir())
    inode = str(folder.stat().st_ino) if has_files else ""
    if launcher.recall(key) in (None, inode):
        launcher.remember(key, inode)
        with replace_run(folder):
            yield
    else:
        yield
        shutil.rmtree(locate_replaced_run(folder), ignore_errors=True)  # if rank 0 was killed


def is_following(folder: Path, engine: str | None) -> bool:
    """Return whether another rank leads the resumption of ``folder``, on its own or ``engine``."""
    path = folder / "experiment.toml"
    if launcher.get_rank() == 0 or not path.is_file():
        return False
    return isinstance(make_part(ENGINES, engine or read_toml(path).get("engine", "virtual")), Torch)


def follow_runs(runs: Sequence[Callable[[], api.Result]]) -> None:
    """Take part in the runs that rank 0 makes, and stop where it does."""
    for run in runs:
        try:
            result = run()
        except Diverged:  # rank 0 reports it, after the other runs of a comparison
            continue
        if result.reason == "interrupted":
            raise typer.Exit(INTERRUPTED)
