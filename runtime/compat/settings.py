"""Targets as the first release wrote them: a metric's name and its level under separate keys."""

from collections.abc import Mapping
from typing import Any

from offbeat.core.deprecation import warn_deprecated
from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.settings import Stop


def convert_stop_metric(rules: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``Stop`` with ``metric=NAME, loss=LEVEL`` as ``NAME=LEVEL``."""
    converted = dict(rules)
    metric = converted.pop("metric", "loss")
    level = converted.pop("loss", None)
    if not isinstance(metric, str):
        raise ConfigError(f"stop.metric must be the name of a metric, not {metric!r}.")
    if level is not None and converted.setdefault(metric, level) != level:
        raise ConfigError(f"stop.metric and stop.{metric} set two levels. Remove stop.metric.")
    if "metric" in rules:
        warn_deprecated(
            f"stop.metric is deprecated. Use the metric's name as the key: stop.{metric} = LEVEL."
        )
    return converted


def get_stop_metric(stop: Stop) -> str:
    """Return the name of the first target."""
    warn_deprecated("Stop.metric is deprecated. Use Stop.targets.")
    return next(iter(stop.targets), "loss")


def get_stop_loss(stop: Stop) -> float | None:
    """Return the level of the first target, or None."""
    warn_deprecated("Stop.loss is deprecated. Use Stop.targets.")
    return next(iter(stop.targets.values()), None)


def convert_target_level(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a study's ``[target]`` with ``metric = NAME, level = LEVEL`` as ``NAME = LEVEL``."""
    converted = dict(table)
    metric = str(converted.pop("metric", "loss"))
    level = converted.pop("level")
    if converted:
        raise ConfigError(
            f"target: level cannot be combined with {', '.join(converted)}. Write one metric and "
            f"its level, as [target] {metric} = {level}."
        )
    warn_deprecated(f"[target] metric and level are deprecated. Write [target] {metric} = {level}.")
    return {metric: level}


def convert_whatif_loss(loss: float, target: str | None) -> str:
    """Return the value of ``--target`` that ``--loss`` stands for."""
    if target is not None:
        raise ConfigError("--loss cannot be combined with --target. Remove --loss.")
    warn_deprecated(f"--loss is deprecated. Use --target loss={loss}.")
    return f"loss={loss}"
