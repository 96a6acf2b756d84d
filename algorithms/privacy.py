"""Differential privacy accounting for clipped messages with Gaussian noise.

A message clipped to norm t has L2 sensitivity 2 t regardless of its worker's state, so rounds
compose adaptively. With noise N(0, s^2) in each coordinate, T messages of one worker are as
private as one Gaussian mechanism with u = 2 t sqrt(T) / s. That mechanism is (epsilon,
delta)-private exactly when

    delta >= Phi(u / 2 - epsilon / u) - exp(epsilon) Phi(-u / 2 - epsilon / u)

where Phi is the standard normal distribution function. Amplification by sampling is not used.
"""

import math
from collections.abc import Callable

__all__ = ["noise_for", "paper_noise", "spent"]

BISECTIONS = 200  # more than a double has bits


def _compute_delta(epsilon: float, u: float) -> float:
    from scipy.special import log_ndtr  # slow to import

    likely = math.exp(log_ndtr(u / 2 - epsilon / u))
    return likely - math.exp(min(0.0, epsilon + log_ndtr(-u / 2 - epsilon / u)))


def _find_least(is_private: Callable[[float], bool], upper_bound: float) -> float:
    """Return the least value up to ``enough`` that is private, rounded to the safe side."""
    low = 0.0
    high = upper_bound
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        if middle in (low, high):
            break
        if is_private(middle):
            high = middle
        else:
            low = middle
    return high


def spent(messages: int, clip: float, noise: float, delta: float) -> float:
    """Return the smallest epsilon that one worker's messages satisfy; infinite without noise.

    >>> round(spent(100, 1.0, 10.0, 1e-5), 2)
    10.0

    Args:
        messages: Number of messages that the worker sends.
        clip: Norm to which each message is clipped.
        noise: Standard deviation of the noise in each coordinate.
        delta: The delta of (epsilon, delta)-privacy.
    """
    if not noise:
        return math.inf
    u = 2 * clip * math.sqrt(messages) / noise
    if not u or _compute_delta(0.0, u) <= delta:
        return 0.0
    # The bound of zero-concentrated privacy (Bun, Steinke, TCC 2016, arXiv:1605.02065).
    bound = u**2 / 2 + u * math.sqrt(2 * math.log(1 / delta))
    return _find_least(lambda epsilon: _compute_delta(epsilon, u) <= delta, bound)


def noise_for(epsilon: float, messages: int, clip: float, delta: float) -> float:
    """Return the smallest noise standard deviation that achieves (epsilon, delta)-privacy.

    >>> round(spent(400, 1.0, noise_for(4.0, 400, 1.0, 1e-3), 1e-3), 9)
    4.0

    Args:
        epsilon: The privacy budget.
        messages: Number of messages that one worker sends.
        clip: Norm to which each message is clipped.
        delta: The delta of (epsilon, delta)-privacy.
    """
    sensitivity = 2 * clip * math.sqrt(messages)
    log = math.log(1 / delta)
    rho = (math.sqrt(log + epsilon) - math.sqrt(log)) ** 2
    bound = sensitivity / math.sqrt(2 * rho)
    return _find_least(lambda s: _compute_delta(epsilon, sensitivity / s) <= delta, bound)


def paper_noise(epsilon: float, messages: int, clip: float, delta: float) -> float:
    """Return the noise level of the Clip21-SGD2M paper: clip sqrt(messages ln(1/delta)) / epsilon.

    The authors omit a constant factor, so this noise spends more than ``epsilon``:

    >>> [round(spent(400, 1.0, paper_noise(e, 400, 1.0, 1e-3), 1e-3), 1) for e in (1, 4, 16)]
    [2.2, 13.4, 110.9]
    """
    return clip / epsilon * math.sqrt(messages * math.log(1 / delta))
