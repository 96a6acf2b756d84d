"""How a step size follows batch, workers and compression, and what noise leaves.

Compagnoni, Islamov, Proske, Lucchi, Unbiased and Sign Compression in Distributed Learning:
Comparing Noise Resilience via SDEs, AISTATS 2025 (arXiv:2502.17009).  Near a minimum of curvature h
with noise sigma a coordinate, batch B, n workers and d numbers the stationary losses are

    SGD    lr sigma^2 d / (4 B n)
    DCSGD  (1 + omega) times that
    sign   lr sigma d sqrt(pi / 2) / (4 n sqrt(B))       the mean of signs, not their vote

so that they stay where lr (1 + omega) / (B n), and for signs lr / (sqrt(B) n), do.

Adam follows another rule: of B n / (1 + omega) f times as large, lr and decay grow by sqrt(f), and
1 - beta1 and 1 - beta2 by f, as f steps become one (Compagnoni, Liu, Islamov, Proske, Orvieto,
Lucchi, Adaptive Methods through the Lens of SDEs, ICLR 2025, arXiv:2411.15958; Malladi, Lyu,
Panigrahi, Arora, NeurIPS 2022, arXiv:2205.10287).  The decay's sqrt(f) is that which keeps lr decay
a sample; UNVERIFIED in the text.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from offbeat.core.errors import ConfigError

__all__ = ["NoiseSetting", "scaled", "scaled_adam", "stationary"]


@dataclass(frozen=True, kw_only=True)
class NoiseSetting:
    """What noise is averaged over.

    Args:
        batch: B, samples of a gradient.
        workers: n.
        omega: of the compressor; 0: none.
    """

    batch: float = 1.0
    workers: float = 1.0
    omega: float = 0.0

    @property
    def mean_of(self) -> float:
        """B n / (1 + omega): samples in whose mean there is as much noise."""
        return self.batch * self.workers / (1 + self.omega)


def scaled(lr: float, before: NoiseSetting, after: NoiseSetting, sign: bool = False) -> float:
    """The step size that leaves the loss where it was.

    >>> round(scaled(0.1, NoiseSetting(batch=32), NoiseSetting(batch=32, omega=3)), 4)
    0.025
    >>> scaled(0.1, NoiseSetting(batch=32), NoiseSetting(batch=128), sign=True)
    0.2
    """
    if sign:
        return lr * math.sqrt(after.batch / before.batch) * after.workers / before.workers
    return lr * after.mean_of / before.mean_of


def scaled_adam(
    options: Mapping[str, float], before: NoiseSetting, after: NoiseSetting
) -> dict[str, float]:
    """The options of ``adamw`` that train as before, a sample.

    >>> adam = {"lr": 1e-3, "beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.1}
    >>> scaled = scaled_adam(adam, NoiseSetting(batch=32), NoiseSetting(batch=128))
    >>> {key: round(value, 12) for key, value in scaled.items()}
    {'lr': 0.002, 'beta1': 0.6, 'beta2': 0.996, 'eps': 5e-09, 'weight_decay': 0.2}

    Raises:
        ConfigError: 1 - beta would be 1 or more.
    """
    f = after.mean_of / before.mean_of
    if (1 - min(options["beta1"], options["beta2"])) * f >= 1:
        raise ConfigError(
            f"scale: {f:g} steps in one are more than a moment of beta "
            f"{min(options['beta1'], options['beta2'])} remembers; take a smaller batch"
        )
    return {
        "lr": options["lr"] * math.sqrt(f),
        "beta1": 1 - f * (1 - options["beta1"]),
        "beta2": 1 - f * (1 - options["beta2"]),
        "eps": options["eps"] / math.sqrt(f),
        "weight_decay": options["weight_decay"] * math.sqrt(f),
    }


def stationary(lr: float, sigma: float, d: int, setting: NoiseSetting, sign: bool = False) -> float:
    """The loss that noise leaves, above the minimum."""
    if sign:
        root = math.sqrt(setting.batch)
        return lr * sigma * d * math.sqrt(math.pi / 2) / (4 * setting.workers * root)
    spread = (1 + setting.omega) * sigma**2
    return lr * spread * d / (4 * setting.batch * setting.workers)
