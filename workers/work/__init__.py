"""Local update rules: what a worker computes in one job."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.work.contract import (
        WORK,
        Gradient,
        OwnLoop,
        Work,
        WorkerState,
        as_work,
        gradient,
        own_loop,
        updated,
    )
    from offbeat.workers.work.optimizers.builtin import (
        SGD,
        AdamW,
        MomentumSGD,
        Muon,
        adam,
        adamw,
        column,
        momentum,
        muon,
        orthogonal,
        sgd,
    )
    from offbeat.workers.work.optimizers.contract import INNERS, InnerOptimizer
    from offbeat.workers.work.steps import LocalSteps, local_steps
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "INNERS",
    "SGD",
    "WORK",
    "AdamW",
    "Gradient",
    "InnerOptimizer",
    "LocalSteps",
    "MomentumSGD",
    "Muon",
    "OwnLoop",
    "Work",
    "WorkerState",
    "adam",
    "adamw",
    "as_work",
    "column",
    "gradient",
    "local_steps",
    "momentum",
    "muon",
    "orthogonal",
    "own_loop",
    "sgd",
    "updated",
]
