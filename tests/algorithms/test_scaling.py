"""The rule that rescales Adam's hyperparameters for another batch size."""

import numpy as np
import pytest

from offbeat import ConfigError
from offbeat.algorithms.scaling import NoiseSetting, scaled_adam
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.contract import WORK


def measure_final_loss(noise, steps, **options):
    """Return the final loss, averaged over 4000 coordinates of curvature 1."""
    task = quadratic(100, workers=40, spread=0, noise=noise)
    given = ", ".join(f"{key}={value!r}" for key, value in options.items())
    work = WORK.parse(f"local-steps(adamw({given}), steps={steps})")
    x = np.zeros((40, 100))
    jobs = np.arange(40)
    moved = work.update(task, x, jobs, 0 * jobs, 0 * jobs + steps, work.init_state(40, x[0]))[1]
    return float((moved * moved).mean())


@pytest.mark.wide
def test_scaled_adam_keeps_the_noise_floor_at_four_times_the_batch():
    """The floors are 4.85e-3 and 4.83e-3. Without scaling, the second would be half as high."""
    one = {"lr": 0.01, "beta1": 0.9, "beta2": 0.99, "eps": 1e-8, "weight_decay": 0.0}
    four = scaled_adam(one, NoiseSetting(), NoiseSetting(batch=4))
    assert measure_final_loss(0.5, 400, **four) == pytest.approx(
        measure_final_loss(1.0, 1600, **one), rel=0.1
    )


def test_scaling_beyond_the_memory_of_a_moment_is_refused():
    one = {"lr": 0.01, "beta1": 0.9, "beta2": 0.99, "eps": 1e-8, "weight_decay": 0.0}
    with pytest.raises(ConfigError, match="merging 20 steps into one exceeds"):
        scaled_adam(one, NoiseSetting(), NoiseSetting(workers=20))
