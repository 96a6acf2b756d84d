"""The names and shapes of a model's parameters as JSON, to check that two models match."""

import math
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from offbeat.core.errors import BadHeader

FILE = "shapes.json"  # in a run folder
MAX_RANK = 16
MAX_SHOWN = 4  # differences in an error message
Size = Annotated[int, Meta(ge=0, lt=2**53)]
Shape = Annotated[tuple[Size, ...], Meta(max_length=MAX_RANK)]
Shapes = list[tuple[str, Shape]]
_decoder = msgspec.json.Decoder(Shapes)
# what torch.compile and DataParallel add to names
COMPILED = "_orig_mod."
PARALLEL = "module."


def encode_shapes(shapes: Iterable[tuple[str, Iterable[int]]]) -> str:
    """Encode ``(name, shape)`` pairs as JSON.

    >>> decode_shapes(encode_shapes([("weight", (3, 2)), ("scale", ())]))
    [('weight', (3, 2)), ('scale', ())]
    """
    return msgspec.json.encode([(name, tuple(shape)) for name, shape in shapes]).decode()


def decode_shapes(text: str, dim: int | None = None) -> Shapes:
    """Decode ``(name, shape)`` pairs. An empty string gives an empty list.

    Args:
        text: The JSON.
        dim: The total number of parameters, if it is known and should be checked.

    Raises:
        BadHeader: The JSON is malformed, repeats a name or does not add up to ``dim``.
    """
    try:
        shapes: Shapes = _decoder.decode(text) if text else []
    except msgspec.MsgspecError as error:
        raise BadHeader(f"the shapes of a model cannot be read: {error}") from None
    if dim is not None:
        if len({name for name, _ in shapes}) < len(shapes):
            raise BadHeader("the shapes of a model name a parameter twice")
        if (size := sum(math.prod(shape) for _, shape in shapes)) != dim:
            raise BadHeader(f"the shapes of a model make {size} parameters, not {dim}")
    return shapes


def strip_wrapper_prefixes(names: Sequence[str]) -> dict[str, str]:
    """Map each name to itself without the prefixes of ``torch.compile`` and ``DataParallel``.

    >>> strip_wrapper_prefixes(["module.a._orig_mod.b"]), strip_wrapper_prefixes(["module.a", "b"])
    ({'module.a._orig_mod.b': 'a.b'}, {'module.a': 'module.a', 'b': 'b'})
    """
    names_of = {name: name.replace(COMPILED, "") for name in names}
    if all(name.startswith(PARALLEL) for name in names_of.values()):
        return {name: full_name.removeprefix(PARALLEL) for name, full_name in names_of.items()}
    return names_of


def unwrap_shapes(shapes: Shapes) -> Shapes:
    """Return ``shapes`` with wrapper prefixes removed from the names."""
    called = strip_wrapper_prefixes([name for name, _ in shapes])
    return [(called[name], shape) for name, shape in shapes]


def describe_difference(here: Shapes, there: Shapes) -> str:
    """Describe how the parameters of two models differ; "" if they do not.

    >>> describe_difference([("a", (3,)), ("b", (2,))], [("a", (4,)), ("c", ())])
    'a is [3] here, [4] there; b [2] is only here; c [] is only there'
    """
    mine = dict(unwrap_shapes(here))
    theirs = dict(unwrap_shapes(there))
    lines = [
        f"{name} is {list(shape)} here, {list(theirs[name])} there"
        for name, shape in mine.items()
        if name in theirs and theirs[name] != shape
    ]
    lines += [f"{name} {list(s)} is only here" for name, s in mine.items() if name not in theirs]
    lines += [f"{name} {list(s)} is only there" for name, s in theirs.items() if name not in mine]
    rest = f"; and {len(lines) - MAX_SHOWN} more" if len(lines) > MAX_SHOWN else ""
    return "; ".join(lines[:MAX_SHOWN]) + rest


def find_mismatch(text: str, known: str, dim: int) -> str:
    """Return why a worker's model does not match the run's, or "" if it does.

    Args:
        text: The worker's encoded shapes.
        known: The run's encoded shapes; "" if they are not known yet.
        dim: The run's number of parameters.
    """
    try:
        theirs = decode_shapes(text, dim)
    except BadHeader as error:
        return str(error)
    ours = decode_shapes(known)
    if ours and unwrap_shapes(theirs) != unwrap_shapes(ours):
        return f"its model differs from the run's: {describe_difference(theirs, ours)}"
    return ""
