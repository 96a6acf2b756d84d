"""The one list of methods, of servers and of gossip, and what one's own need not say."""

from copy import copy
from typing import Any, Literal

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Registry

__all__ = ["completed"]

OptimizerUse = Literal["step", "outer"] | None
"""How a method treats the update of a run's ``optimizer``.

"step": the update is the local step itself, so the method's ``lr`` is set to 1. "outer": the
method's ``lr`` is that of an outer optimiser, and stays. None: the method is its own optimiser.
"""

ALGORITHMS = Registry(
    "algorithm",
    group="offbeat.algorithms",
    aliases={
        "asynchronous-sgd": "pure",
        "asgd": "pure",
        "d-psgd": "dsgd",
        "gossip-sgd": "dsgd",
        "gradient-tracking": "dsgt",
        "sgp": "gradient-push",
        "choco-sgd": "choco",
        "proxskip": "scaffnew",
    },
    # Related methods, which differ in a detail or need an option: suggested, never substituted.
    elsewhere={
        "clipped-differences": "robust",
        "byz-vr-marina-pp": "byz-marina",
        "marina": "page",
        "svrg": "l-svrg",
        "diging": "dsgt",
        "push-sum": "gradient-push",
        "d2": "exact-diffusion",
        "lead": "cedas",
        "adam": "fedadam",
    },
)


def find_default_work(method: object, takes_outer_optimizer: bool = False) -> str:
    """Return the spec string of the work that ``method`` gets when the run names none.

    Args:
        method: A server or gossip method. Its ``default_work`` counts, or else its first ``needs``.
        takes_outer_optimizer: Whether the run has an ``optimizer`` and the method applies an outer
            step to what it moves. The work then leaves the choice of the inner optimiser open.
    """
    if takes_outer_optimizer:
        return getattr(method, "work_with_optimizer", "local-steps")
    needs = getattr(method, "needs", ())
    return getattr(method, "default_work", None) or (needs[0] if needs else "gradient")


def completed(given: Any, base: type) -> Any:
    """``given``, which need not be derived from ``base``, with the defaults that ``base`` has.

    Raises:
        ConfigError: it lacks what ``base`` has no default for.
    """
    own = type(given)
    if base in own.__mro__:
        return given
    named = {"__module__": own.__module__, "__qualname__": own.__qualname__, "__doc__": own.__doc__}
    whole_copy, whole = copy(given), f"{base.__module__}.{base.__name__}"
    try:
        kind: Any = type(base)(own.__name__, (own, base), named)
        object.__setattr__(whole_copy, "__class__", kind)
    except TypeError as error:  # it has slots, or a metaclass
        raise ConfigError(
            f"{own.__name__} cannot be completed ({error}); derive it from {whole}"
        ) from None
    if lacking := sorted(kind.__abstractmethods__):
        raise ConfigError(f"{own.__name__} has no {' and no '.join(lacking)}; see {whole}")
    return whole_copy
