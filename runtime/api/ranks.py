"""Makes a run one call of all ranks of a torchrun job, which continues after a restart."""

from collections.abc import Callable
from dataclasses import fields
from pathlib import Path

from offbeat.core.errors import StorageError
from offbeat.runtime.api.result import Result
from offbeat.runtime.engines.torch import launcher
from offbeat.runtime.engines.torch.group import RankGroup
from offbeat.runtime.experiment.engines import Torch
from offbeat.runtime.experiment.experiment import Experiment


def is_follower(experiment: Experiment) -> bool:
    """Return whether another rank drives the run, writes its files and shows its progress."""
    return isinstance(experiment.engine, Torch) and launcher.get_rank() != 0


def run_on_ranks(experiment: Experiment, drive: Callable[[RankGroup], Result]) -> Result:
    """Call ``drive`` on rank 0 while the others train for it, and return its result on all."""
    launcher.check_launched()
    from offbeat.runtime.engines.torch.job import TorchrunJob  # torch is slow to import

    assert isinstance(experiment.engine, Torch)
    job = TorchrunJob(experiment, experiment.engine.device)
    with job.running():
        if job.rank != 0:
            return Result(experiment=experiment, **job.follow())
        result = drive(job)
        names = {field.name for field in fields(Result)} - {"experiment"}
        job.finish({name: getattr(result, name) for name in names})
        return result


def claim_folder(folder: Path) -> bool:
    """Return whether the job began a run in ``folder`` before torchrun restarted its ranks.

    If not, and the folder is new, it is recorded as this job's.
    """
    key = f"folder/{folder.resolve()}"
    try:
        is_empty = not folder.exists() or not any(folder.iterdir())
    except OSError as error:
        raise StorageError(f"{folder}: cannot be read ({error.strerror})") from None
    if is_empty:
        launcher.remember(key, "")
        return False
    if launcher.has_forgotten():
        return (folder / "experiment.toml").exists() and not (folder / "summary.json").exists()
    return launcher.recall(key) is not None
