"""Asynchronous and decentralised training of PyTorch models, simulated or on real machines.

>>> import offbeat
>>> result = offbeat.run("logistic:digits", "shuffled(lr=0.5)", "16 lognormal(1.0)",
...                      stop={"steps": 500})
>>> result.final["accuracy"] > 0.8
True
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from offbeat.core.errors import (
        ComputeError,
        ConfigError,
        Diverged,
        Fenced,
        OffbeatError,
        PeerError,
        Refused,
        StorageError,
    )
    from offbeat.runtime.advice.advise import advise
    from offbeat.runtime.advice.result import Advice
    from offbeat.runtime.api.api import replay, resume, run
    from offbeat.runtime.api.callbacks import Callback, StopTraining
    from offbeat.runtime.api.result import Result
    from offbeat.runtime.calibration.calibrate import calibrate
    from offbeat.runtime.distributed.balanced_sampler import BalancedBatchSampler
    from offbeat.runtime.distributed.data.sampler import SharedBatchSampler
    from offbeat.runtime.distributed.optimizer import DistributedOptimizer
    from offbeat.runtime.distributed.place import get_rank, get_world_size
    from offbeat.runtime.experiment.experiment import Experiment
    from offbeat.runtime.experiment.settings import Evaluate, Stop
    from offbeat.runtime.join.run import join
    from offbeat.runtime.report.studied import StudyResult, study
    from offbeat.runtime.run.weights import weights
    from offbeat.runtime.unchanged.patch import patch_ddp
    from offbeat.workers.fleet.fleet import Fleet, Outage
    from offbeat.workers.schedules import LRSchedule
    from offbeat.workers.tasks.torch.task import TorchTask

    __version__: str

# Imported on first use, so that a worker process loads no more than it needs.
_EXPORTS = {
    "offbeat.runtime.advice.advise": ("advise",),
    "offbeat.runtime.advice.result": ("Advice",),
    "offbeat.runtime.api.api": ("replay", "resume", "run"),
    "offbeat.runtime.api.result": ("Result",),
    "offbeat.runtime.calibration.calibrate": ("calibrate",),
    "offbeat.core.errors": (
        "ComputeError",
        "ConfigError",
        "Diverged",
        "Fenced",
        "OffbeatError",
        "PeerError",
        "Refused",
        "StorageError",
    ),
    "offbeat.runtime.distributed.balanced_sampler": ("BalancedBatchSampler",),
    "offbeat.runtime.distributed.data.sampler": ("SharedBatchSampler",),
    "offbeat.runtime.distributed.optimizer": ("DistributedOptimizer",),
    "offbeat.runtime.distributed.place": ("get_rank", "get_world_size"),
    "offbeat.runtime.unchanged.patch": ("patch_ddp",),
    "offbeat.runtime.experiment.experiment": ("Experiment",),
    "offbeat.runtime.join.run": ("join",),
    "offbeat.runtime.report.studied": ("StudyResult", "study"),
    "offbeat.runtime.api.callbacks": ("Callback", "StopTraining"),
    "offbeat.runtime.run.weights": ("weights",),
    "offbeat.runtime.experiment.settings": ("Evaluate", "Stop"),
    "offbeat.workers.fleet.fleet": ("Fleet", "Outage"),
    "offbeat.workers.schedules": ("LRSchedule",),
    "offbeat.workers.tasks.torch.task": ("TorchTask",),
}

__all__ = [
    "Advice",
    "BalancedBatchSampler",
    "Callback",
    "ComputeError",
    "ConfigError",
    "DistributedOptimizer",
    "Diverged",
    "Evaluate",
    "Experiment",
    "Fenced",
    "Fleet",
    "LRSchedule",
    "OffbeatError",
    "Outage",
    "PeerError",
    "Refused",
    "Result",
    "SharedBatchSampler",
    "Stop",
    "StopTraining",
    "StorageError",
    "StudyResult",
    "TorchTask",
    "advise",
    "calibrate",
    "get_rank",
    "get_world_size",
    "join",
    "patch_ddp",
    "replay",
    "resume",
    "run",
    "study",
    "weights",
]


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return import_module("importlib.metadata").version("offbeat")
    for module, names in _EXPORTS.items():
        if name in names:
            return getattr(import_module(module), name)
    raise AttributeError(f"module 'offbeat' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
