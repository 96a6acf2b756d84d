"""What a custom class declares about itself, so that the runtime may use faster paths."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """Fast paths that are safe for a custom class.

    Set it as the class attribute ``capabilities`` of a gossip method, inner optimiser, work,
    feedback, compressor or task. A subclass does not inherit it. Without a declaration, a short
    trial decides whether nodes are stacked; with one, the runtime follows the declaration.
    ``offbeat.testing.verify_capabilities`` checks a declaration.

    >>> class Mine:
    ...     capabilities = Capabilities(batch_invariant=True)
    >>> class Derived(Mine): ...
    >>> get_declared(Mine()).batch_invariant, get_declared(Derived())
    (True, None)

    Args:
        batch_invariant: The class may be given several nodes or jobs at once, as rows ``[k, d]``,
            and computes for each row what it would compute for that row alone.
        elementwise: An inner optimiser's ``step`` treats each coordinate separately, so it may be
            given blocks of columns, which stay in the CPU cache. Built-in gossip methods declare
            it too; for a custom one it has no effect.
        mutates_inputs: A gossip method may change arrays in place, so it is given copies.
    """

    batch_invariant: bool = False
    elementwise: bool = False
    mutates_inputs: bool = True


def get_declared(part: object) -> Capabilities | None:
    """Return the capabilities that the class of ``part`` declares itself, or None."""
    declared = vars(type(part)).get("capabilities")
    return declared if isinstance(declared, Capabilities) else None


def find_custom_parts(part: object) -> list[object]:
    """Return ``part`` if its class is a user's, or else the custom components that it wraps."""
    if type(part).__module__.split(".")[0] != "offbeat":
        return [part]
    found: dict[int, object] = {}
    for held in vars(part).values():
        for inner in held if isinstance(held, list | tuple) else (held,):
            if _is_component(inner):
                found |= {id(one): one for one in find_custom_parts(inner)}
    return list(found.values())


def _is_component(value: object) -> bool:
    """Return whether ``value`` is a work, an inner optimiser, a feedback or a compressor."""
    signatures = (
        ("keep", "update"),
        ("init_state", "update"),
        ("blank", "step"),
        ("send", "receive"),
        ("compress", "omega"),
    )
    return any(all(hasattr(value, name) for name in names) for names in signatures)
