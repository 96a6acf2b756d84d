"""``offbeat scale``: rescales a learning rate for another batch size, cohort or compressor."""

from typing import TYPE_CHECKING, Annotated

import typer

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import Spec
from offbeat.workers.work.optimizers.contract import INNERS

if TYPE_CHECKING:
    from offbeat.algorithms.scaling import NoiseSetting

KEYS = ("batch", "workers", "omega")


def parse_setting(text: str) -> "NoiseSetting":
    """Parse a setting such as "batch=32 workers=8 omega=9".

    >>> parse_setting("batch=32 omega=9")
    NoiseSetting(batch=32.0, workers=1.0, omega=9.0)
    >>> parse_setting("bach=32")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: scale: unknown key "bach"; did you mean "batch"?
    """
    from offbeat.algorithms.scaling import NoiseSetting

    options: dict[str, float] = {}
    for word in text.split():
        key, _, value = word.partition("=")
        if key not in KEYS:
            raise ConfigError(f'scale: unknown key "{key}"{suggest_name(key, KEYS)}')
        try:
            options[key] = float(value)
        except ValueError:
            raise ConfigError(f'scale: {key} must be a number, not "{value}"') from None
        if not options[key] >= 0 or (key != "omega" and not options[key]):
            raise ConfigError(f"scale: {key} = {value} is not positive")
    return NoiseSetting(**options)


def scale(
    what: Annotated[
        str, typer.Argument(metavar="LR", help='The tuned value: 0.1, or "adamw(lr=1e-3)".')
    ],
    before: Annotated[
        str, typer.Option("--from", help='What it was tuned for: "batch=32 workers=8 omega=0".')
    ] = "",
    after: Annotated[str, typer.Option("--to", help="The new setting, in the same form.")] = "",
    sign: Annotated[bool, typer.Option(help="The method averages the signs of updates.")] = False,
) -> None:
    """Rescale a learning rate, or Adam's options, to keep the gradient noise the same."""
    from offbeat.algorithms.scaling import scaled, scaled_adam

    settings = parse_setting(before), parse_setting(after)
    try:
        lr = float(what)
    except ValueError:
        spec = INNERS.parse(what).spec
        assert spec is not None
        if "beta2" not in spec.options:
            raise ConfigError(f"scale: {spec.name} has no second moment; pass its lr") from None
        if sign:
            raise ConfigError("scale: --sign applies to a learning rate, not to Adam") from None
        new = {k: float(f"{v:.6g}") for k, v in scaled_adam(spec.options, *settings).items()}
        typer.echo(Spec(spec.name, {**spec.options, **new}))
    else:
        typer.echo(f"{scaled(lr, *settings, sign):.6g}")
