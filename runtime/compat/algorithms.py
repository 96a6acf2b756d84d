"""Methods and update rules as the first release had them."""

import math
from copy import copy
from dataclasses import dataclass, field
from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.server import ALGORITHMS, Algorithm, Server, Update
from offbeat.algorithms.server.local_sgd import windows
from offbeat.algorithms.server.method import BarrierMean, Method, Rule, StepSize
from offbeat.algorithms.server.outer import Momentum
from offbeat.core.deprecation import warn_deprecated
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import Gradient, OwnLoop, Work
from offbeat.workers.work.steps import LocalSteps

# The first release ran these on single gradients, as a momentum method.
ONCE_TOOK_GRADIENTS = (
    "async-local-sgd",
    "decoupled-diloco",
    "delayed-nesterov",
    "diloco",
    "eager-diloco",
    "halos",
    "heloco",
    "look-ahead",
    "streaming-diloco",
)
OLD_WORKS = ("gradient", "local-steps", "own-loop", "compressed")  # all that the first release had
OLD_MULOCO_COMPRESSOR = "quantile(2)"


class _CountsBarrierMeans(type(BarrierMean)):  # type: ignore[misc]
    """Makes ``isinstance(rule, Round)`` true of the rule in the built-in methods, as it was."""

    def __instancecheck__(cls, instance: object) -> bool:
        return (BarrierMean if cls is Round else cls) in type(instance).__mro__


class Round(BarrierMean, metaclass=_CountsBarrierMeans):
    """``BarrierMean`` under its old name, with the arguments that either release took."""

    def __init__(self, count: Any = 0, total: Any = None, *rest: Any, **options: Any) -> None:
        if isinstance(count, int):
            super().__init__(count=count, total=total, **options)
        else:  # the second release's first argument, a function that replaces the mean
            super().__init__(count, [] if total is None else total, *rest, **options)

    def mean(self, server: Any = None) -> NDArray:
        return super().mean(server)


@dataclass
class ErrorFeedback(Rule):
    """Compress each update on the server, and add what that drops to the worker's next update."""

    compressor: Compressor
    error: dict[int, NDArray] = field(default_factory=dict)  # by worker, [d]
    index: int = 0  # messages so far

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        if update.worker in self.error:
            g = g + self.error[update.worker]
        generator = server.rng("compress", self.index) if self.compressor.draws else None
        self.index += 1
        sent: NDArray = self.compressor.compress(g, generator).dense()
        self.error[update.worker] = g - sent
        return sent


def build_muloco_with_compressor(
    lr: float, momentum: float, sample_shards: bool, compressor: str
) -> Method:
    """Return MuLoCo with compression on the server, which saves no traffic."""
    warn_deprecated(
        "muloco with a compressor, or with uncompressed work, is deprecated: it compresses on the "
        f'server and saves no traffic. Use work = \'compressed("{compressor}", '
        '"local-steps(muon)", feedback="ef14")\' and no compressor option.'
    )
    outer = Momentum(momentum, nesterov=True)
    rules = [ErrorFeedback(made(compressor)), BarrierMean(), outer, StepSize(lr)]
    method = Method(windows(math.inf, sample_shards=sample_shards), rules)
    method.compatible_work = ("local-steps(muon(fallback=true), steps=30)", *OLD_WORKS)
    return method


def adapt_to_old_work(method: Any, work: Work) -> Any:
    """Return a method that accepts ``work`` if the first release did; else ``method`` unchanged."""
    name = method.spec.name if method.spec else None
    if name == "muloco" and type(work) in (Gradient, LocalSteps, OwnLoop):
        options = dict(method.spec.options) | {"compressor": OLD_MULOCO_COMPRESSOR}
        return ALGORITHMS["muloco"](**options)
    sends_gradients = type(work) in (Gradient, Compressed) and innermost(work).is_plain_gradient
    if name not in ONCE_TOOK_GRADIENTS or not sends_gradients:
        return method
    warn_deprecated(
        f"{name} on single gradients is deprecated: it is a method of local steps. Leave work out, "
        'or use work = "local-steps(...)".'
    )
    adapted: Algorithm = copy(method)
    adapted.compatible_work = ()
    return adapted
