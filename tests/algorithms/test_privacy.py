"""The privacy accountant is exact for composed Gaussian mechanisms."""

import numpy as np
import pytest
from scipy import integrate, stats

from offbeat.algorithms.privacy import noise_for, spent


@pytest.mark.parametrize(("messages", "noise", "delta"), [(100, 10.0, 1e-5), (4, 30.0, 1e-3)])
def test_epsilon_meets_the_definition_of_differential_privacy(messages, noise, delta):
    """Integrate the excess of one density over exp(epsilon) times its neighbour's."""
    epsilon = spent(messages, 1.0, noise, delta)
    shift = 2 * np.sqrt(messages) / noise
    outputs = np.linspace(-12, 16, 400_001)
    excess = stats.norm.pdf(outputs - shift) - np.exp(epsilon) * stats.norm.pdf(outputs)
    assert integrate.trapezoid(excess.clip(0), outputs) == pytest.approx(delta, rel=1e-6)


@pytest.mark.parametrize("epsilon", [0.01, 1.0, 300.0, 1e5])
def test_noise_for_inverts_the_accountant(epsilon):
    assert spent(50, 2.0, noise_for(epsilon, 50, 2.0, 1e-5), 1e-5) == pytest.approx(epsilon)


def test_epsilon_is_zero_without_messages_and_infinite_without_noise():
    assert (spent(0, 1.0, 1.0, 1e-5), spent(1, 1.0, 0.0, 1e-5)) == (0.0, np.inf)
