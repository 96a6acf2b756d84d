"""What a run wants from an evaluation of a torch task, beyond the model vector.

It is passed as a context and not as arguments, so that subclasses that override
``evaluate(x)``, and probes that call ``correct_predictions`` and ``full``, see the same buffers.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from numpy.typing import NDArray


class EvaluationScope(NamedTuple):
    """The defaults describe a direct call of ``evaluate``: all data, and the gradient norm.

    Args:
        train_samples: The size of the fixed subset of the training data; None for all.
        test_samples: The same for test and held-out data; 0 leaves them out.
        grad_norm: Whether to compute the gradient norm, which needs a backward pass.
        buffers: The model's buffers; None for the initial ones.
        train_shards: The number of workers whose training data count, a fixed random choice; None
            for all.
        only_split: If given, only the loss on ``train_samples`` samples of this split is measured.
    """

    train_samples: int | None = None
    test_samples: int | None = None
    grad_norm: bool = True
    buffers: NDArray | None = None
    train_shards: int | None = None
    only_split: str | None = None


SCOPE: ContextVar[EvaluationScope | None] = ContextVar("evaluation scope", default=None)


@contextmanager
def use_scope(scope: EvaluationScope) -> Iterator[None]:
    """Within the block, torch tasks evaluate as ``scope`` specifies."""
    token = SCOPE.set(scope)
    try:
        yield
    finally:
        SCOPE.reset(token)
