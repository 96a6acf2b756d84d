"""What clipped messages with Gaussian noise give away: an accountant of differential privacy.

A message clipped to length t has L2 sensitivity 2 t, whatever its worker keeps, so rounds compose
adaptively: with noise N(0, s^2) on each number, T messages of one worker are as private as one
Gaussian mechanism with u = 2 t sqrt(T) / s. That is (epsilon, delta)-private exactly when

    delta >= Phi(u / 2 - epsilon / u) - exp(epsilon) Phi(-u / 2 - epsilon / u)

with Phi the normal distribution function. No amplification by sampling is claimed.
"""

import math
from collections.abc import Callable

__all__ = ["noise_for", "paper_noise", "spent"]

BISECTIONS = 200  # more than a double has bits


def _compute_delta(epsilon: float, u: float) -> float:
    from scipy.special import log_ndtr  # slow to import

    likely = math.exp(log_ndtr(u / 2 - epsilon / u))
    return likely - math.exp(min(0.0, epsilon + log_ndtr(-u / 2 - epsilon / u)))


def _find_least(is_private: Callable[[float], bool], enough: float) -> float:
    """Return the least value up to ``enough`` that is private, rounded to the safe side."""
    low, high = 0.0, enough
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
    """Return the least epsilon of so many messages of one worker; infinite without noise.

    >>> round(spent(100, 1.0, 10.0, 1e-5), 2)
    10.0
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
    """Return the least s with which so many messages spend at most ``epsilon``.

    >>> round(spent(400, 1.0, noise_for(4.0, 400, 1.0, 1e-3), 1e-3), 9)
    4.0
    """
    sensitivity = 2 * clip * math.sqrt(messages)
    log = math.log(1 / delta)
    rho = (math.sqrt(log + epsilon) - math.sqrt(log)) ** 2
    bound = sensitivity / math.sqrt(2 * rho)
    return _find_least(lambda s: _compute_delta(epsilon, sensitivity / s) <= delta, bound)


def paper_noise(epsilon: float, messages: int, clip: float, delta: float) -> float:
    """s as the authors of Clip21-SGD2M set it, without a constant: it spends more than epsilon.

    >>> [round(spent(400, 1.0, paper_noise(e, 400, 1.0, 1e-3), 1e-3), 1) for e in (1, 4, 16)]
    [2.2, 13.4, 110.9]
    """
    return clip / epsilon * math.sqrt(messages * math.log(1 / delta))
