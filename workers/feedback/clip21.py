"""Clipped messages with noise for privacy: as they are, and Clip21-SGD2M, of a momentum.

Islamov, Horvath, Lucchi, Richtarik, Gorbunov, Double Momentum and Error Feedback for Clipping with
Fast Rates and Differential Privacy, 2025 (arXiv:2502.11682).  Clip21 itself is ``ef21`` of clip(t);
without feedback it is what DP-SGD sends (Abadi et al., CCS 2016, arXiv:1607.00133).

Of the run's seed, the noise is repeatable, and whoever knows the seed can take it away: it measures
what privacy costs, and protects nobody.
"""

from typing import Any

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.privacy import spent
from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, Positive, Share
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, beside

__all__ = ["DoubleMomentumClip", "NoisyClip", "clip21_sgd2m", "clip_noise"]


class NoisyClip(Feedback):
    """v = clip_t(u) + s N(0, I)."""

    def __init__(self, clip: float, noise: float, delta: float) -> None:
        self.clip, self.noise, self.delta = clip, noise, delta

    def facts(self, messages: int) -> dict[str, float]:
        """The privacy that is spent, where there is noise."""
        if not self.noise:
            return {}
        return {"epsilon": spent(messages, self.clip, self.noise, self.delta)}

    def check(self, compressor: Compressor, d: int) -> None:
        if compressor.alpha(d) != 1:
            raise ConfigError(
                f"compressed: {self.spec and self.spec.name} clips by itself; give it identity, "
                f"not {compressor}"
            )

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        return self.noised(clipped(u, self.clip), jobs)

    def noised(self, w: Any, jobs: Jobs) -> Any:
        """What travels of w."""
        return w + self.noise * beside(jobs.normal("privacy"), w) if self.noise else w


class DoubleMomentumClip(NoisyClip):
    """m <- (1 - beta) m + beta u ;  w = clip_t(m - g) ;  g <- g + b w ;  v = w + s N(0, I).

    h <- h + b c, with the noise; g is the worker's own, without it.
    """

    tracks = True
    names = "momentum", "own"

    def __init__(self, clip: float, beta: float, b: float, noise: float, delta: float) -> None:
        super().__init__(clip, noise, delta)
        self.beta, self.b = beta, b

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        m = rows["momentum"] = (1 - self.beta) * rows["momentum"] + self.beta * u
        w = clipped(m - rows["own"], self.clip)
        rows["own"] = rows["own"] + self.b * w
        return self.noised(w, jobs)

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Any, Any]:
        h = h + self.b * c
        return h, h


@FEEDBACK.register("clip-noise")
def clip_noise(clip: Positive = 1.0, *, noise: NonNegative = 0.0, delta: Share = 1e-5) -> NoisyClip:
    """Clipped updates with noise, as DP-SGD has them; arguments as of ``clip21-sgd2m``."""
    return NoisyClip(clip, noise, delta)


@FEEDBACK.register("clip21-sgd2m")
def clip21_sgd2m(
    *,
    clip: Positive = 1.0,
    beta: Share = 0.1,
    b: Share = 0.1,
    noise: NonNegative = 0.0,
    delta: Share = 1e-5,
) -> DoubleMomentumClip:
    """Clipped differences of a momentum, with noise.

    Args:
        clip: t, the length that a message can have before noise.
        beta: weight of the new update in the momentum.
        b: what of a message enters the estimates (the authors' beta hat).
        noise: s, of each number; ``algorithms.privacy.noise_for(epsilon, ...)`` says how much.
        delta: for which the metrics tell the ``epsilon`` that is spent.
    """
    return DoubleMomentumClip(clip, beta, b, noise, delta)
