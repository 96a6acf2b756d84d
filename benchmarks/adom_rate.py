"""Measure how ADOM's rate depends on the condition number, using plain NumPy and not offbeat.

Eight nodes with quadratics that share their axes sit on a ring and are permuted every round. A
round is a linear map, so repeating it with rescaling gives the asymptotic rate: the distance
shrinks by e^-rate per round from any start. The theoretical bound on the rate falls by sqrt(10) for
each factor of ten in the condition number.
"""

from math import sqrt

import numpy as np
from common import arguments, finish, where

N = 8


def rate(condition: float, boost: float, rounds: int, seed: int) -> tuple[float, float]:
    """Return the measured rate and the theoretical tau."""
    draw = np.random.default_rng(seed)
    h, ring = np.geomspace(1 / condition, 1, 8), np.roll(np.eye(N), 1, axis=0)
    lap = (2 * np.eye(N) - ring - ring.T) / 3
    low, high = np.linalg.eigvalsh(lap)[[1, -1]].tolist()
    eta, tau = (boost * s * low / (7 * high) / sqrt(condition) for s in (2, 1))
    z, zf, m = draw.standard_normal((3, N, len(h)))
    shrunk = 0.0
    for k in range(rounds):
        if k % 50 == 0:  # rounding leaves a mean that never shrinks
            z, zf, m = (v - v.mean(axis=0) for v in (z, zf, m))
            size = np.sqrt((z**2 + zf**2 + m**2).sum(axis=0))
            z, zf, m = z / size, zf / size, m / size
            shrunk = shrunk + np.log(size) if k > rounds / 5 else 0 * h
        order = draw.permutation(N)
        now = lap[np.ix_(order, order)]
        zg = tau * z + (1 - tau) * zf
        g = zg / h
        u = m - eta * g
        s = now @ u / high
        m, z, zf = u - s, z + eta / 2 * (zg - z) + s, zg - now @ g / condition / high
    counted = 50 * ((rounds - 1) // 50 - int(rounds / 5) // 50)
    return float(-shrunk.max() / counted), tau


def main() -> None:
    options = arguments(str(__doc__))
    print(f"# {where()}")
    figures, targets = {}, {}
    decades, seeds = (3, 1) if options.quick else (4, 3)
    for boost in (1.0, 5.0):
        rates, shares = [], []
        for condition in (10.0**k for k in range(1, decades + 1)):
            found = [rate(condition, boost, int(1000 * sqrt(condition)), s) for s in range(seeds)]
            rates.append(np.mean([one for one, _ in found]))
            shares += [one / tau for one, tau in found]
            print(f"boost {boost:g}, condition {condition:g}: rate {rates[-1]:.2e}, "
                  f"{rates[-1] / found[0][1]:.2f} times the bound")  # fmt: skip
        grown = np.divide(rates[:-1], rates[1:])
        figures[f"boost {boost:g}"] = [round(float(one), 2) for one in grown]
        print(f"boost {boost:g}: x{', x'.join(f'{one:.1f}' for one in grown)} a decade")
        targets[f"boost {boost:g}: one to two times the bound"] = 1 < min(shares) < max(shares) < 2
    finish(figures, targets)


if __name__ == "__main__":
    main()
