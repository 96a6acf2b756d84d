"""Builds ``torch.optim`` optimisers from a class, a factory, a spec string or a mapping."""

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Any

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.workers.work.optimizers.factories import describe_factory, find_class, read_factory

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer


def gains_from_feedback(optimizer_class: object) -> bool:
    """Return whether two bits should feed back the errors of an optimiser's gradients.

    SGD and Muon add up their gradients before they scale them, so a late error does no harm. Adam
    ends worse with it.
    """
    from torch.optim import SGD, Muon

    return isinstance(optimizer_class, type) and issubclass(optimizer_class, SGD | Muon)


class OptimizerFactory:
    """Builds an optimiser for a model.

    Args:
        optimizer: A ``torch.optim`` class; a function of the parameters or of the model; text
            such as "AdamW(lr=1e-3)"; or a table. Text and tables may have ``groups``, a list of
            tables that each have ``params``, patterns such as "*.bias", and their own options.

    Raises:
        ConfigError: It names no optimiser.
    """

    def __init__(self, optimizer: str | Mapping[str, Any] | Callable[..., Any]) -> None:
        self._given = read_factory(optimizer, "optimizer", "torch.optim.")
        spec, function = self._given
        self._groups: Sequence[Mapping[str, Any]] = ()
        if spec is None:
            assert function is not None
            self._factory: Callable[..., Any] = function
            return
        options = dict(spec.options)
        self._groups = options.pop("groups", ())
        if function is None:
            import torch

            function = find_class(torch.optim, torch.optim.Optimizer, spec.name, "optimizer")
        self._factory = partial(function, **_as_tuples(options))

    @property
    def portable(self) -> bool:
        """Whether a worker elsewhere can build it from its table, without running a user's code."""
        return self._given.function is None

    @property
    def is_plain_sgd(self) -> bool:
        """Whether it is known to build torch's SGD, whose steps are as small as their gradients."""
        from torch.optim import SGD

        return getattr(self._factory, "func", self._factory) is SGD

    @property
    def gains_from_feedback(self) -> bool:
        """Whether it is known to build an optimiser for which two bits feed their errors back."""
        return gains_from_feedback(getattr(self._factory, "func", self._factory))

    def table(self) -> dict[str, Any]:
        """Return its form in an experiment file."""
        return describe_factory(self._given)

    def build(self, module: "nn.Module", parameters: Mapping[str, "Tensor"]) -> "Optimizer":
        """Return a new optimiser for the trainable ``parameters`` of ``module``, given by name."""
        import torch

        arguments = self._make_groups(parameters) if self._groups else list(parameters.values())
        failures = []
        for argument in [arguments] if self.portable else [arguments, module]:
            try:
                optimizer = self._factory(argument)
            except (TypeError, AttributeError, ValueError, KeyError, RuntimeError) as error:
                failures.append(f"{type(error).__name__}: {error}")
                continue
            if not isinstance(optimizer, torch.optim.Optimizer):
                raise ConfigError(
                    f"optimizer must return a torch optimiser, not {type(optimizer).__name__}."
                )
            return optimizer
        both = "; from the model instead of its parameters: ".join(dict.fromkeys(failures))
        raise ConfigError(f"optimizer cannot be made: {both}")

    def _make_groups(self, parameters: Mapping[str, "Tensor"]) -> list[dict[str, Any]]:
        """Put each parameter in the first group that matches it; the rest form the last group."""
        ungrouped = dict(parameters)
        groups = []
        for group in self._groups:
            if not isinstance(group, Mapping) or "params" not in group:
                raise ConfigError(
                    'optimizer: each of groups needs "params", as in '
                    '{"params": "*.bias", "weight_decay": 0.0}.'
                )
            members = []
            patterns = group["params"]
            for pattern in [patterns] if isinstance(patterns, str) else patterns:
                if not any(fnmatchcase(name, pattern) for name in parameters):
                    raise ConfigError(
                        f'optimizer: "{pattern}" in groups matches no trainable parameter'
                        f"{suggest_name(pattern, parameters)}"
                    )
                members += [
                    ungrouped.pop(name) for name in list(ungrouped) if fnmatchcase(name, pattern)
                ]
            groups.append(_as_tuples(group) | {"params": members})
        return [*groups, {"params": list(ungrouped.values())}] if ungrouped else groups

    def check_groups(self, optimizer: "Optimizer") -> None:
        """Raise ConfigError if a group has an option that the optimiser would ignore."""
        for group in self._groups:
            for key in group.keys() - optimizer.defaults.keys() - {"params"}:
                raise ConfigError(
                    f'optimizer: a group has the unknown option "{key}"'
                    f"{suggest_name(key, optimizer.defaults)}"
                )


def _as_tuples(options: Mapping[str, Any]) -> dict[str, Any]:
    """Files have lists where torch expects tuples, as for ``betas``."""
    return {k: tuple(value) if isinstance(value, list) else value for k, value in options.items()}
