"""A process-wide lock for task code that is not thread-safe."""

import threading
from collections.abc import Callable
from functools import wraps

_LOCK = threading.RLock()


def synchronized[**Params, Result](method: Callable[Params, Result]) -> Callable[Params, Result]:
    """Decorate ``method`` so that one thread at a time runs any synchronized function.

    A peer evaluates in one thread while it computes a job in another. With torch, both load
    parameters into the same module and seed the global generators. A user's task may be no safer.
    """

    @wraps(method)
    def call(*args: Params.args, **kwargs: Params.kwargs) -> Result:
        with _LOCK:
            return method(*args, **kwargs)

    return call
