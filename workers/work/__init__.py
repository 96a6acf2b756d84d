"""Local update rules: what a worker computes in one job."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.work.contract import (
        INNERS,
        SGD,
        WORK,
        AdamW,
        Gradient,
        Inner,
        Kept,
        LocalSteps,
        MomentumSGD,
        Muon,
        OwnLoop,
        Work,
        adam,
        adamw,
        column,
        gradient,
        hears,
        local_steps,
        momentum,
        muon,
        orthogonal,
        own_loop,
        sgd,
        updated,
        width,
    )
else:
    __getattr__ = export_lazily(__name__, "contract")

__all__ = [
    "INNERS",
    "SGD",
    "WORK",
    "AdamW",
    "Gradient",
    "Inner",
    "Kept",
    "LocalSteps",
    "MomentumSGD",
    "Muon",
    "OwnLoop",
    "Work",
    "adam",
    "adamw",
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
