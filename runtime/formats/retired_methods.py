"""Builds the methods of stored runs whose settings a new run may no longer have.

Those are MuLoCo with compression on the server, and the DiLoCo family on single gradients.
"""

import math
from dataclasses import dataclass, field
from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import Compressor, made
from offbeat.algorithms.server import ALGORITHMS, Server, Update
from offbeat.algorithms.server.method import BarrierMean, Method, Rule, StepSize
from offbeat.algorithms.server.outer import Momentum
from offbeat.core.registry import Spec
from offbeat.runtime.experiment.components import make_part
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import WORK, Gradient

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
FIRST_WORKS = ("gradient", "local-steps", "own-loop", "compressed")  # all that release 0.1 had


@dataclass
class ErrorFeedback(Rule):
    """Compresses each update on the server, and adds what that drops to the worker's next one."""

    compressor: Compressor
    error: dict[int, NDArray] = field(default_factory=dict)  # by worker, [d]
    index: int = 0  # messages so far

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        """Return the decoded message."""
        if update.worker in self.error:
            g = g + self.error[update.worker]
        generator = server.rng("compress", self.index) if self.compressor.draws else None
        self.index += 1
        sent: NDArray = self.compressor.compress(g, generator).dense()
        self.error[update.worker] = g - sent
        return sent


def restore_retired_method(table: dict[str, Any]) -> dict[str, Any]:
    """Return a run folder's settings, with the method already built if it is a retired one."""
    settings = table.get("algorithm")
    if not isinstance(settings, dict):
        return table
    if settings.get("name") == "muloco" and "compressor" in settings:
        return table | {"algorithm": _build_muloco(settings)}
    if settings.get("name") in ONCE_TOOK_GRADIENTS and "optimizer" not in table:
        work = make_part(WORK, table.get("work", "local-steps"), seed=0)
        if type(work) in (Gradient, Compressed) and innermost(work).is_plain_gradient:
            method = make_part(ALGORITHMS, settings)
            method.compatible_work = ()
            return table | {"algorithm": method}
    return table


def _build_muloco(settings: dict[str, Any]) -> Method:
    from offbeat.algorithms.server.local_sgd import windows  # a paper is loaded only when used

    options = {key: value for key, value in settings.items() if key != "name"}
    rules = [
        ErrorFeedback(made(options["compressor"])),
        BarrierMean(),
        Momentum(options["momentum"], nesterov=True),
        StepSize(options["lr"]),
    ]
    method = Method(windows(math.inf, sample_shards=options.get("sample_shards", False)), rules)
    method.compatible_work = ("local-steps(muon(fallback=true), steps=30)", *FIRST_WORKS)
    method.spec = Spec("muloco", options)
    return method
