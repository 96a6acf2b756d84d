"""Scaling rules: how the learning rate should follow batch size, worker count and compression.

Compagnoni, Islamov, Proske, Lucchi, Unbiased and Sign Compression in Distributed Learning:
Comparing Noise Resilience via SDEs, AISTATS 2025 (arXiv:2502.17009). Near a minimum, with
gradient noise sigma per coordinate, batch size B, n workers and d parameters, the stationary
losses are

    SGD    lr sigma^2 d / (4 B n)
    DCSGD  (1 + omega) times that
    sign   lr sigma d sqrt(pi / 2) / (4 n sqrt(B))       for the mean of signs, not a majority vote

They stay constant if lr (1 + omega) / (B n) does, or lr / (sqrt(B) n) for signs.

Adam follows a different rule. When B n / (1 + omega) grows by a factor f, then f steps merge
into one: lr and weight decay grow by sqrt(f), and 1 - beta1 and 1 - beta2 grow by f (Compagnoni,
Liu, Islamov, Proske, Orvieto, Lucchi, Adaptive Methods through the Lens of SDEs, ICLR 2025,
arXiv:2411.15958; Malladi, Lyu, Panigrahi, Arora, NeurIPS 2022, arXiv:2205.10287). The factor
sqrt(f) on weight decay keeps lr * decay per sample constant; it is UNVERIFIED against the paper.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from offbeat.core.errors import ConfigError

__all__ = ["NoiseSetting", "scaled", "scaled_adam", "stationary"]


@dataclass(frozen=True, kw_only=True)
class NoiseSetting:
    """The quantities that determine how much noise an aggregated gradient has.

    Args:
        batch: Number of samples per gradient, B.
        workers: Number of workers, n.
        omega: Variance parameter of the unbiased compressor; 0 without compression.
    """

    batch: float = 1.0
    workers: float = 1.0
    omega: float = 0.0

    @property
    def mean_of(self) -> float:
        """The effective batch size, B n / (1 + omega)."""
        return self.batch * self.workers / (1 + self.omega)


def scaled(lr: float, before: NoiseSetting, after: NoiseSetting, sign: bool = False) -> float:
    """Return the learning rate that keeps the stationary loss when the setting changes.

    >>> round(scaled(0.1, NoiseSetting(batch=32), NoiseSetting(batch=32, omega=3)), 4)
    0.025
    >>> scaled(0.1, NoiseSetting(batch=32), NoiseSetting(batch=128), sign=True)
    0.2

    Args:
        lr: The learning rate that was tuned for ``before``.
        before: The original setting.
        after: The new setting.
        sign: Use the rule for sign compression instead of the rule for SGD.
    """
    if sign:
        return lr * math.sqrt(after.batch / before.batch) * after.workers / before.workers
    return lr * after.mean_of / before.mean_of


def scaled_adam(
    options: Mapping[str, float], before: NoiseSetting, after: NoiseSetting
) -> dict[str, float]:
    """Return the ``adamw`` options that make the same progress per sample in a new setting.

    >>> adam = {"lr": 1e-3, "beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.1}
    >>> scaled = scaled_adam(adam, NoiseSetting(batch=32), NoiseSetting(batch=128))
    >>> {key: round(value, 12) for key, value in scaled.items()}
    {'lr': 0.002, 'beta1': 0.6, 'beta2': 0.996, 'eps': 5e-09, 'weight_decay': 0.2}

    Args:
        options: The tuned ``lr``, ``beta1``, ``beta2``, ``eps`` and ``weight_decay``.
        before: The setting for which they were tuned.
        after: The new setting.

    Raises:
        ConfigError: A scaled beta would be zero or negative.
    """
    f = after.mean_of / before.mean_of
    smaller_beta = min(options["beta1"], options["beta2"])
    if (1 - smaller_beta) * f >= 1:
        raise ConfigError(
            f"scale: merging {f:g} steps into one exceeds the averaging window of beta = "
            f"{smaller_beta}. Use a smaller batch."
        )
    return {
        "lr": options["lr"] * math.sqrt(f),
        "beta1": 1 - f * (1 - options["beta1"]),
        "beta2": 1 - f * (1 - options["beta2"]),
        "eps": options["eps"] / math.sqrt(f),
        "weight_decay": options["weight_decay"] * math.sqrt(f),
    }


def stationary(lr: float, sigma: float, d: int, setting: NoiseSetting, sign: bool = False) -> float:
    """Return the stationary excess loss that gradient noise causes near a minimum.

    Args:
        lr: The learning rate.
        sigma: Standard deviation of one sample's gradient in each coordinate.
        d: Number of parameters.
        setting: Batch size, worker count and compression.
        sign: Use the formula for sign compression instead of the one for SGD.
    """
    if sign:
        root = math.sqrt(setting.batch)
        return lr * sigma * d * math.sqrt(math.pi / 2) / (4 * setting.workers * root)
    variance = (1 + setting.omega) * sigma**2
    return lr * variance * d / (4 * setting.batch * setting.workers)
