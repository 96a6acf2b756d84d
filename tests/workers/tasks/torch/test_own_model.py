"""A custom model of an empirical risk may return a buffer that it reuses."""

import numpy as np

from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.logistic import Binary
from offbeat.workers.tasks.shards import Shards


class ReusesBuffer(Binary):
    out = np.empty((1, 3))

    def slopes(self, x, a, c):
        self.out[:] = super().slopes(x, a, c)
        return self.out


def test_chunked_gradients_do_not_overwrite_each_other():
    features = np.random.default_rng(0).standard_normal((8, 3))
    rows = np.arange(8)
    task = EmpiricalRisk(
        Shards(features, rows % 2, np.split(rows, 2), batch="full"), ReusesBuffer(3)
    )
    jobs = np.ones((2, 3)), np.arange(2), np.arange(2)
    np.testing.assert_array_equal(task.slopes(*jobs)[1], task.gradient(*jobs)[1])
