"""The least-squares task with outlier workers."""

import numpy as np

from offbeat.workers.tasks import least_squares


def test_outliers_have_their_minimisers_moved():
    plain = least_squares(4, workers=10)
    lopsided = least_squares(4, workers=10, outliers=0.2, shift=3.0)
    moves = [np.linalg.lstsq(a, b)[0] for a, b in zip(plain.a, lopsided.b - plain.b, strict=True)]
    np.testing.assert_allclose(moves, np.repeat([[3.0] * 4, [0.0] * 4], [2, 8], axis=0), atol=1e-12)
