"""The command ``scale``: step size, or Adam's options, for another batch, cohort or compressor."""

from typing import Annotated, Any

import typer

from offbeat.algorithms.scaling import NoiseSetting, scaled, scaled_adam
from offbeat.core.errors import ConfigError, nearest
from offbeat.core.registry import Spec
from offbeat.workers.work.contract import INNERS

KEYS = ("batch", "workers", "omega")


def setting(text: str) -> NoiseSetting:
    """What "batch=32 workers=8 omega=9" says.

    >>> setting("batch=32 omega=9")
    NoiseSetting(batch=32.0, workers=1.0, omega=9.0)
    >>> setting("bach=32")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: scale: no "bach" is known; did you mean "batch"?
    """
    options: dict[str, Any] = {}
    for word in text.split():
        key, _, value = word.partition("=")
        if key not in KEYS:
            raise ConfigError(f'scale: no "{key}" is known{nearest(key, KEYS)}')
        try:
            options[key] = float(value)
        except ValueError:
            raise ConfigError(f'scale: {key} is to be a number, not "{value}"') from None
        if not options[key] >= 0 or (key != "omega" and not options[key]):
            raise ConfigError(f"scale: {key} = {value} is not positive")
    return NoiseSetting(**options)


def scale(
    what: Annotated[
        str, typer.Argument(metavar="LR", help='What is right now: as 0.1, or "adamw(lr=1e-3)".')
    ],
    before: Annotated[str, typer.Option("--from", help='As "batch=32 workers=8 omega=0".')] = "",
    after: Annotated[str, typer.Option("--to", help="The same, as it will be.")] = "",
    sign: Annotated[bool, typer.Option(help="Updates are signs, and their mean is taken.")] = False,
) -> None:
    """Print the step size, or Adam's options, that leave noise where it was."""
    settings = setting(before), setting(after)
    try:
        lr = float(what)
    except ValueError:
        spec = INNERS.parse(what).spec
        assert spec is not None
        if "beta2" not in spec.options:
            raise ConfigError(f"scale: {spec.name} has no second moment; give its lr") from None
        if sign:
            raise ConfigError("scale: --sign goes with a step size, not with Adam") from None
        new = {k: float(f"{v:.6g}") for k, v in scaled_adam(spec.options, *settings).items()}
        typer.echo(Spec(spec.name, {**spec.options, **new}))
    else:
        typer.echo(f"{scaled(lr, *settings, sign):.6g}")
