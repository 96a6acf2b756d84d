"""Local update rules: what a worker computes in one job."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.work.contract import (
        WORK,
        Gradient,
        Kept,
        OwnLoop,
        Work,
        WorkerState,
        as_work,
        gradient,
        hears,
        own_loop,
        updated,
        width,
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
    from offbeat.workers.work.optimizers.contract import INNERS, Inner, InnerOptimizer
    from offbeat.workers.work.steps import LocalSteps, local_steps
else:
    __getattr__ = export_lazily(
        __name__, "steps", "optimizers.builtin", "optimizers.contract", "contract"
    )

__all__ = [
    "INNERS",
    "SGD",
    "WORK",
    "AdamW",
    "Gradient",
    "Inner",
    "InnerOptimizer",
    "Kept",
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
    "hears",
    "local_steps",
    "momentum",
    "muon",
    "orthogonal",
    "own_loop",
    "sgd",
    "updated",
    "width",
]
