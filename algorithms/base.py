"""The registries of methods and their parts, and defaults for user-defined methods."""

import re
from collections.abc import Mapping
from copy import copy
from typing import Literal, cast

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Registry, Spec

OptimizerUse = Literal["step", "outer", "mean", "tracked", "server"] | None
"""How a method treats the update of a run's ``optimizer``.

"step": the update is the local step itself, so the method's ``lr`` is set to 1. "outer": the
method's ``lr`` is that of an outer optimiser, and stays. "mean": the workers send plain gradients,
and the method applies its ``mean_optimizer`` to their all-reduced mean. "tracked": likewise, but
each node has an optimiser, which steps on its estimate of that mean. "server": the server's
optimiser steps on what the method passes to ``server.apply``. None: the method is its own.
"""

ALGORITHMS = Registry(
    "algorithm",
    group="offbeat.algorithms",
    has_catalog=True,
    aliases={
        "asynchronous-sgd": "pure",
        "asgd": "pure",
        "d-psgd": "dsgd",
        "gossip-sgd": "dsgd",
        "gradient-tracking": "dsgt",
        "sgp": "gradient-push",
        "choco-sgd": "choco",
        "proxskip": "scaffnew",
        "all-reduce": "allreduce",
        "ddp": "allreduce",
    },
    # Tuned with AdamW; see docs/choosing-a-method.md.
    presets={
        "dylu-tuned": Spec("dylu", {"lr": 1.0, "momentum": 0.3, "grace_s": 0.0}),
        "motef-tuned": Spec("motef-auto", {"compressor": "topk(0.1)"}),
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
        "as-grad": "asgrad",
        "async-sgd": "pure",
        "hogwild": "pure",
        "gossip": "dsgd",
        "decentralized-sgd": "dsgd",
        "decentralised-sgd": "dsgd",
    },
)
AGGREGATORS = Registry("aggregator", has_catalog=True)
ATTACKS = Registry("attack", has_catalog=True)
MANIFOLDS = Registry("manifold", has_catalog=True)


def get_method_name(method: object) -> str:
    """Return a method's registered name, or else the name of its class."""
    spec = getattr(method, "spec", None)
    return spec.name if spec else type(method).__name__


def is_torch_ddp(algorithm: object) -> bool:
    """Return whether a method is PyTorch's own DistributedDataParallel, with or without a hook."""
    if isinstance(algorithm, Mapping):
        algorithm = algorithm.get("name")
    return isinstance(algorithm, str) and bool(re.match(r"(?i)\s*ddp\s*($|[(:])", algorithm))


def find_default_work(method: object, takes_outer_optimizer: bool = False) -> str:
    """Return the spec string of the work that ``method`` gets when the run names none.

    Args:
        method: A server or gossip method. Its ``default_work`` is used, or else the first entry
            of its ``compatible_work``.
        takes_outer_optimizer: Whether the run has an ``optimizer`` and the method's jobs are
            several local steps. The work then leaves the inner optimiser unspecified.
    """
    if takes_outer_optimizer:
        return getattr(method, "work_with_optimizer", "local-steps")
    compatible = getattr(method, "compatible_work", ())
    return getattr(method, "default_work", None) or (compatible[0] if compatible else "gradient")


def completed[Base](given: object, base: type[Base]) -> Base:
    """Give a duck-typed object the default attributes and methods of ``base``.

    Args:
        given: A user's object, which need not derive from ``base``.
        base: The class that provides the defaults.

    Returns:
        ``given`` itself if it derives from ``base``. Otherwise a shallow copy whose class derives
        from both its own class and ``base``.

    Raises:
        ConfigError: The object lacks an abstract method, or the classes cannot be combined.
    """
    user_class = type(given)
    if base in user_class.__mro__:
        return cast(Base, given)
    namespace = {
        "__module__": user_class.__module__,
        "__qualname__": user_class.__qualname__,
        "__doc__": user_class.__doc__,
    }
    adapted = copy(given)
    base_name = f"{base.__module__}.{base.__name__}"
    metaclass: type = type(base)
    try:
        combined = metaclass(user_class.__name__, (user_class, base), namespace)
        object.__setattr__(adapted, "__class__", combined)
    except TypeError as error:  # the user's class has slots or its own metaclass
        raise ConfigError(
            f"{user_class.__name__} cannot be given default methods ({error}). "
            f"Derive it from {base_name}."
        ) from None
    missing = sorted(combined.__abstractmethods__)
    if missing:
        raise ConfigError(
            f"{user_class.__name__} has no {' and no '.join(missing)}. "
            f"Implement the abstract methods of {base_name}."
        )
    return cast(Base, adapted)
