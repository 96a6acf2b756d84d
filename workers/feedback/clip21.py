"""Clipping with Gaussian noise for differential privacy: DP-SGD and Clip21-SGD2M.

Islamov, Horvath, Lucchi, Richtarik, Gorbunov, Double Momentum and Error Feedback for Clipping with
Fast Rates and Differential Privacy, 2025 (arXiv:2502.11682). Plain Clip21 is ``ef21`` with the
compressor clip(t). ``clip-noise`` is what DP-SGD sends (Abadi et al., CCS 2016, arXiv:1607.00133).

The noise comes from the operating system's entropy, so no seed or stored value reproduces it. The
reported epsilon covers a worker's messages, and so the model. It does not cover the recorded losses
or the workers' private state in a checkpoint.
"""

import os

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.privacy import spent
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, Positive, Share
from offbeat.core.tensors import dtype_of
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, beside


def draw_secret_normal(rows: int, d: int) -> NDArray:
    """Return standard normal noise ``[rows, d]`` that no generator's state predicts."""
    from scipy.special import ndtri  # slow to import

    bits = np.frombuffer(os.urandom(8 * rows * d), np.uint64).reshape(rows, d)
    noise: NDArray = ndtri(((bits >> np.uint64(12)) + 0.5) * 2.0**-52)
    return noise


class NoisyClip(Feedback):
    """Sends the clipped update plus Gaussian noise: v = clip_t(u) + s N(0, I)."""

    is_seeded = False

    def __init__(self, clip: float, noise: float, delta: float, seeded: bool = False) -> None:
        self.clip = clip
        self.noise = noise
        self.delta = delta
        if seeded:  # stored runs have a digest of the other attributes
            self.is_seeded = True

    def facts(self, messages: int) -> dict[str, float]:
        """Return the privacy budget ``epsilon`` spent so far, if there is secret noise."""
        if not self.noise or self.is_seeded:
            return {}
        return {"epsilon": spent(messages, self.clip, self.noise, self.delta)}

    def check(self, compressor: Compressor, d: int) -> None:
        if compressor.alpha(d) != 1:
            raise ConfigError(
                f"compressed: {self.spec and self.spec.name} clips by itself. Use the compressor "
                f"identity, not {compressor}."
            )

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        return self.noised(clipped(u, self.clip), jobs)

    def noised(self, w: Array, jobs: Jobs) -> Array:
        """Return ``w`` plus the privacy noise."""
        if not self.noise:
            return w
        if self.is_seeded:
            normal = jobs.normal("privacy")
        else:
            normal = draw_secret_normal(len(w), jobs.d).astype(dtype_of(jobs.x))
        return w + self.noise * beside(normal, w)


class DoubleMomentumClip(NoisyClip):
    """Clip21-SGD2M: error feedback on the clipped difference to a momentum, with noise.

    m <- (1 - beta) m + beta u ;  w = clip_t(m - g) ;  g <- g + b w ;  v = w + s N(0, I). Both
    ends set h <- h + b c, which includes the noise. g is the worker's private, noise-free
    counterpart.
    """

    tracks = True
    names = "momentum", "own"

    def __init__(
        self, clip: float, beta: float, b: float, noise: float, delta: float, seeded: bool = False
    ) -> None:
        super().__init__(clip, noise, delta, seeded)
        self.beta = beta
        self.b = b

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        m = (1 - self.beta) * rows["momentum"] + self.beta * u
        rows["momentum"] = m
        w = clipped(m - rows["own"], self.clip)
        rows["own"] = rows["own"] + self.b * w
        return self.noised(w, jobs)

    def receive(self, h: Array, c: Array, jobs: Jobs) -> tuple[Array, Array]:
        """Return the update for the method, and the new error-feedback sum."""
        h = h + self.b * c
        return h, h


@FEEDBACK.register("clip-noise")
def clip_noise(
    clip: Positive = 1.0, *, noise: NonNegative = 0.0, delta: Share = 1e-5, seeded: bool = False
) -> NoisyClip:
    """Clip each update and add Gaussian noise, as in DP-SGD.

    Args:
        clip: Norm to which an update is clipped.
        noise: Standard deviation of the noise in each coordinate.
        delta: The delta for which the metric ``epsilon`` is reported.
        seeded: Derive the noise from the run's seed, so that a study can be repeated. Anyone can
            then remove it, so no ``epsilon`` is reported.
    """
    return NoisyClip(clip, noise, delta, seeded)


@FEEDBACK.register("clip21-sgd2m")
def clip21_sgd2m(
    *,
    clip: Positive = 1.0,
    beta: Share = 0.1,
    b: Share = 0.1,
    noise: NonNegative = 0.0,
    delta: Share = 1e-5,
    seeded: bool = False,
) -> DoubleMomentumClip:
    """Clip21-SGD2M: send clipped, noisy differences of a momentum.

    Args:
        clip: Norm t to which a message is clipped before noise is added.
        beta: Weight of the new update in the momentum.
        b: Weight with which a message enters the estimates; the authors' beta hat.
        noise: Standard deviation s of the noise. ``offbeat.algorithms.privacy.noise_for``
            computes it for a given epsilon.
        delta: The delta for which the metric ``epsilon`` is reported.
        seeded: Derive the noise from the run's seed, and report no ``epsilon``.
    """
    return DoubleMomentumClip(clip, beta, b, noise, delta, seeded)
