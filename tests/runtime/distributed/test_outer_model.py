"""A window of delayed Nesterov in one pass, against one update after another."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from offbeat.algorithms.server.method import StepSize
from offbeat.algorithms.server.outer import DelayedNesterov
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.delayed_nesterov import OuterModel


@pytest.mark.parametrize(
    ("beta", "n", "c"), [(0.9, 4, 0.0), (0.9, 3, 0.1), (0.0, 4, 0.0), (0.5, 1, 0)]
)
def test_a_window_equals_its_updates_one_by_one(beta, n, c):
    rng, lr = np.random.default_rng(0), 0.7
    method = SimpleNamespace(rules=[DelayedNesterov(beta, n, c), StepSize(lr)])
    parameters = LoopParameters(torch.nn.Linear(9, 3).double())
    outer = OuterModel(SimpleNamespace(server_method=method, parameters=parameters), replicas=5)
    x, m, total, t = outer.x.numpy().copy(), 0.0, 0.0, 0
    for updates in 1, 5, 4, 2, 4, 3, 1:
        mean, start, before = rng.standard_normal(30), outer.x, outer.x.clone()
        outer.apply_window(torch.tensor(mean), 5, updates, is_in_place=updates % 2 == 0)
        assert start is outer.x if updates % 2 == 0 else torch.equal(start, before)
        g = mean * 5 / updates
        for _ in range(updates):
            t, total = t + 1, total + g
            if t % n:
                x -= lr * (c * beta * m + g / n)
            else:
                m, total = beta * m + total / n, 0 * total
                x -= lr * ((1 - c * n + c) * beta * m + g / n)
        for found, expected in (outer.x, x), (outer.m, m), (outer.total, total):
            np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)
