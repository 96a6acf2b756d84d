"""Makes a repeated option an error, where Click would silently keep its last value."""

from typing import Any

from typer.core import TyperGroup

from offbeat.core.errors import ConfigError


class StrictGroup(TyperGroup):
    """A command group whose commands reject a repeated option that takes only one value."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        _reject_repeats(self)

    def invoke(self, ctx: Any) -> Any:
        """Run the command. Click would report an ``EOFError`` only as "Aborted."."""
        try:
            return super().invoke(ctx)
        except EOFError as error:
            raise RuntimeError(f"a file or stream ended too soon: {error}") from error


def _reject_repeats(command: Any) -> None:
    for inner in getattr(command, "commands", {}).values():
        _reject_repeats(inner)
    make = command.make_parser

    def make_parser(ctx: Any) -> Any:
        parser = make(ctx)
        parse = parser.parse_args

        def parse_args(args: list[str]) -> Any:
            parsed = parse(args=args)
            order = parsed[2]
            for option in order:
                is_repeatable = option.param_type_name != "option" or option.multiple
                if not is_repeatable and not option.is_flag and order.count(option) > 1:
                    raise ConfigError(f"{option.opts[0]} is given more than once; keep only one")
            return parsed

        parser.parse_args = parse_args
        return parser

    command.make_parser = make_parser
