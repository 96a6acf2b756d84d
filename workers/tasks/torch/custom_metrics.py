"""The metrics that a user passes to ``TorchTask``, and how each of them has to be called.

An exception does not show whether a metric is wrong or only lacks a class in these samples, so its
type decides nothing. The rules are:

- A metric gets the model's whole output, or ``outputs["logits"]`` if it fails on that. Whichever
  works on the trial batch is used from then on. If neither does, each evaluation tries both.
- One that cannot take two arguments, or returns no numbers, is refused when the task is created.
- One that raises is evaluated on more samples, and is reported if it fails on those, too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import signature
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.core.errors import ConfigError

if TYPE_CHECKING:
    import torch
    from torch import Tensor


MetricFunction = Callable[[Any, Any], Any]  # of a batch's outputs and targets
GivenMetrics = Mapping[str, MetricFunction | str] | Sequence[str]

PERPLEXITY = "perplexity"
RESERVED = ("loss", "grad_norm", "accuracy", "step", "time_s", "gradients", "epoch", "bytes")


class _InvalidMetric(TypeError):
    """A metric has the wrong signature or type of result, which more samples cannot change."""


class CustomMetrics:
    """A task's metrics besides loss and accuracy.

    Args:
        given: The argument ``metrics`` of ``TorchTask``.
        prefixes: What the names of the metrics on other data sets begin with.

    Attributes:
        functions: The metric functions by name.
        perplexity: Whether exp(loss) is wanted.
        per_sample: The metrics that have one value per sample or token, whatever the other samples
            are. They are summed chunk by chunk. All others need the outputs for the whole set.

    Raises:
        ConfigError: A name is unknown or reserved.
    """

    def __init__(self, given: GivenMetrics | None, prefixes: tuple[str, ...]) -> None:
        if isinstance(given, str):
            given = [given]
        named = given if isinstance(given, Mapping) else {name: name for name in given or ()}
        for name, metric in named.items():
            if isinstance(metric, str) and (name, metric) != (PERPLEXITY, PERPLEXITY):
                raise ConfigError(
                    f'TorchTask: metrics has "{metric}", but only "perplexity" is built in. Pass a '
                    f'function, as in metrics={{"{name}": lambda outputs, targets: ...}}.'
                )
            if name in RESERVED or name.startswith(prefixes):
                raise ConfigError(
                    f'TorchTask: metrics cannot define "{name}", which the run reports itself. '
                    "Choose another name; for accuracy, pass accuracy=."
                )
        self.functions = {name: metric for name, metric in named.items() if callable(metric)}
        self.perplexity = len(self.functions) < len(named)
        self.per_sample: list[str] = []
        self._of_logits: set[str] = set()  # those that are passed outputs["logits"]
        self._undecided: set[str] = set()  # those that failed on the trial batch either way

    @property
    def names(self) -> list[str]:
        """The names of all of them."""
        return [*self.functions, *([PERPLEXITY] if self.perplexity else [])]

    @property
    def whole_set(self) -> list[str]:
        """The metrics that need the outputs for all samples at once."""
        return [name for name in self.functions if name not in self.per_sample]

    def to(self, device: torch.device) -> None:
        """Move the tensors of the metric functions."""
        from offbeat.workers.tasks.torch.model import move_function

        self.functions = {name: move_function(one, device) for name, one in self.functions.items()}

    def compute(self, name: str, outputs: object, targets: object) -> Tensor | None:
        """Return a metric's values as a flat float64 tensor on the host; None if it has none."""
        function = self.functions[name]
        if name in self._undecided:
            return _call_either_way(function, outputs, targets)[0]
        if name in self._of_logits and isinstance(outputs, Mapping):
            outputs = outputs["logits"]
        return _call_metric(function, outputs, targets)

    def inspect(self, outputs: Any, targets: Any, samples: int) -> None:
        """Find out from a batch of a few ``samples`` how each metric has to be called.

        Raises:
            ConfigError: A metric does not take outputs and targets, or returns no numbers.
        """
        for name in sorted(self.functions):
            try:
                _, takes_logits = _call_either_way(self.functions[name], outputs, targets)
            except _InvalidMetric as error:
                raise ConfigError(
                    f'TorchTask: the metric "{name}" must return a number, or one value per sample '
                    f"or class ({error})"
                ) from error
            except Exception:  # the first evaluation reports it, unless more samples help
                self._undecided.add(name)
                continue
            if takes_logits:
                self._of_logits.add(name)
            if self._is_per_sample(name, outputs, targets, samples):
                self.per_sample.append(name)

    def _is_per_sample(self, name: str, outputs: Any, targets: Any, samples: int) -> bool:
        """Return whether the values double with the batch, and are those of its two halves."""
        import torch

        from offbeat.workers.tasks.torch.joining import has_rows, join_trees, select_rows

        def try_metric(change: Callable[[Any], Any]) -> Tensor | None:
            try:
                return self.compute(name, change(outputs), change(targets))
            except Exception:  # it does not accept this batch, so the test is inconclusive
                return None

        values = self.compute(name, outputs, targets)
        if values is None:
            return False
        doubled = try_metric(lambda tree: join_trees([tree, tree], [samples] * 2, [1.0, 1.0]))
        if doubled is None:  # it reads something that cannot be joined
            return len(values) != 1
        if len(doubled) != 2 * len(values):
            return False
        if not has_rows([outputs, targets], samples):
            return True
        first, second = np.array_split(np.arange(samples), 2)
        one = try_metric(lambda tree: select_rows(tree, samples, first))
        other = try_metric(lambda tree: select_rows(tree, samples, second))
        if one is None or other is None:
            return True
        halves = torch.cat([one, other]).sort().values
        return len(halves) == len(values) and torch.allclose(
            halves, values.sort().values, rtol=1e-3, atol=1e-6, equal_nan=True
        )


def _call_metric(function: MetricFunction, outputs: object, targets: object) -> Tensor | None:
    import torch

    try:
        value = function(outputs, targets)
    except Exception as error:
        if _takes_two_arguments(function):
            raise
        raise _InvalidMetric(f"it cannot be called with outputs and targets: {error}") from error
    if value is None:
        return None
    if not isinstance(value, torch.Tensor):
        array = np.array(value)
        if array.dtype.kind not in "biuf":
            raise _InvalidMetric(f"it returned {type(value).__name__}")
        value = torch.from_numpy(array.astype(np.float64))
    return value.detach().cpu().double().reshape(-1)


def _call_either_way(
    function: MetricFunction, outputs: object, targets: object
) -> tuple[Tensor | None, bool]:
    """Return a metric's values, and whether it needed the logits instead of the whole output."""
    try:
        return _call_metric(function, outputs, targets), False
    except Exception as first:
        if not (isinstance(outputs, Mapping) and "logits" in outputs):
            raise
        try:
            return _call_metric(function, outputs["logits"], targets), True
        except Exception as second:
            second.add_note(f"That is for the logits. The whole output: {describe_error(first)}.")
            raise


def _takes_two_arguments(function: MetricFunction) -> bool:
    try:
        declared = signature(function, follow_wrapped=False)
    except TypeError, ValueError:  # built-in functions may have no signature
        return True
    try:
        declared.bind(None, None)
    except TypeError:
        return False
    return True


def describe_error(error: BaseException) -> str:
    """Return the type of an exception and the first line of its message."""
    reason = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {reason}"
