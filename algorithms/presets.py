"""Gives the papers' names of the core methods their presets' rules, beside a torch optimiser.

The papers' rates suit plain gradient steps, and not an optimiser that was tuned for
DistributedDataParallel. A rate among the options, as in "shuffled(lr=1)", selects the paper's form.
The tables of a study have all options, so they always do.
"""

from copy import deepcopy
from typing import Any

from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.registry import Spec

PRESETS = {
    **dict.fromkeys(["pure", "random", "shuffled", "shuffle-once"], "asgrad"),
    **dict.fromkeys(["delayed-nesterov", "dylu"], "delayed-nesterov-auto"),
    "motef": "motef-auto",
}
RATES = frozenset(["lr", "momentum", "lam"])


def is_bare(spec: Spec) -> bool:
    """Return whether it is the spec of a core method's paper form, which was given no rates."""
    return spec.name in PRESETS and "lr" in spec.options and not spec.given & RATES


def has_preset_rules(spec: Spec) -> bool:
    """Return whether it is the spec of what ``apply_preset`` has returned."""
    return spec.name in PRESETS and "lr" not in spec.options


def apply_preset(paper: Any) -> Any:
    """Return a new method with the preset's rules, and the name and the options of a bare one.

    Its spec has only the options that were given, so a run folder builds the same method again.
    """
    spec: Spec = paper.spec
    given = {key: value for key, value in spec.options.items() if key in spec.given}
    shared = {key: given[key] for key in ("compressor", "gamma") if key in given}
    method = ALGORITHMS[PRESETS[spec.name]](lr=1.0, **shared)
    if hasattr(method, "adopt_plan"):
        method.adopt_plan(deepcopy(paper), given)
    method.spec = Spec(spec.name, given, spec.given)
    return method
