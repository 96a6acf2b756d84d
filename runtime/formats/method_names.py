"""Recognises a script's method in a stored state, where the same spec string now builds another."""

from collections.abc import Mapping
from typing import Any

from offbeat.algorithms.presets import has_preset_rules
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Spec, parse_call

DERIVED_OPTIONS = "rate", "gamma"  # which a resume may change
LAM = "the momentum's lam"


def parse_algorithm(text: str) -> tuple[str, dict[str, Any]]:
    """Return the name and the options of the method in ``Setup.settings``."""
    try:
        name, _, options = parse_call(text, "algorithm")
    except ConfigError:  # an object, which has only a description
        name, options = text, {}
    return name, {key: value for key, value in options.items() if value is not None}


def has_gained_preset(saved: Spec, now: Spec) -> bool:
    """Return whether a paper's form was saved, and its bare name now has a preset's rules."""
    if saved.name == "motef" and now.name == "motef-auto":  # "motef-tuned" up to release 0.10
        kept = now.options.keys() & {"compressor", "lam"}
        return saved.options.get("gamma") == 0.5 and _agree(saved.options, now.options, kept)
    is_converted = has_preset_rules(now) and not has_preset_rules(saved)
    return is_converted and saved.name == now.name and _agree(saved.options, now.options, None)


def _agree(saved: Mapping[str, Any], now: Mapping[str, Any], keys: set[str] | None) -> bool:
    return all(saved.get(key) == now[key] for key in (now if keys is None else keys))


def upgrade_method(saved: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return a script's ``saved`` settings, with those of ``now`` if its method continues them."""
    before, after = (Spec(*parse_algorithm(one["algorithm"])) for one in (saved, now))
    old, new = (
        (spec.name, {key: one for key, one in spec.options.items() if key not in DERIVED_OPTIONS})
        for spec in (before, after)
    )
    replaced = ["algorithm"] if old == new else []
    if has_gained_preset(before, after):
        replaced = ["algorithm", "local_steps"]  # whose default is the preset's
    upgraded = {**saved, **{key: now[key] for key in replaced if key in now}}
    if LAM not in now:  # the optimiser keeps its momentum, since its trial steps show none
        upgraded.pop(LAM, None)
    return upgraded
