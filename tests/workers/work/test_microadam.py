"""MicroAdam against a plain loop of the paper's algorithm, and against Adam."""

import numpy as np
import pytest

import offbeat
from offbeat.workers.tasks import Quadratic, mlp
from offbeat.workers.work.optimizers.microadam import MicroAdam, read, write


def test_microadam_matches_a_numpy_loop():
    """Forty steps with a window of three, a quarter of the entries, and a partly filled bucket."""
    # The model is padded to 128 entries, of which k are kept.
    g = np.random.default_rng(0)
    d = 100
    m = 3
    k = 32
    rule = MicroAdam(0.01, 0.32, m, 0.9, 0.99, 1e-8, 0.0)
    y = g.standard_normal((1, d))
    x = None
    state = rule.blank(1, y[0])
    x = y[0].copy()
    e = np.zeros(128)
    window = []
    for t in range(1, 41):
        gradient = g.standard_normal(d)
        rule.step(y, gradient[None].copy(), np.array([[0.01]]), [t], *state.values())
        a = e + np.append(gradient, np.zeros(28))
        at = np.argsort(-np.abs(a), kind="stable")[:k]
        window = [*window, (at, a[at])][-m:]
        a[at] = 0
        low = a.reshape(2, 64).min(1, keepdims=True)
        high = a.reshape(2, 64).max(1, keepdims=True)
        unit = (high - low) / 15
        e = (np.floor((a.reshape(2, 64) - low) / unit + 0.5) * unit + low).ravel()
        first = np.zeros(128)
        second = np.zeros(128)
        for age, (at, v) in enumerate(window[::-1]):
            first[at] += 0.1 * 0.9**age * v / (1 - 0.9**t)
            second[at] += 0.01 * 0.99**age * v * v / (1 - 0.99**t)
        x -= 0.01 * (first / (np.sqrt(second) + 1e-8))[:d]
        np.testing.assert_allclose(y[0], x, rtol=1e-12, atol=1e-14)


def test_the_quantised_error_is_accurate_to_half_a_level():
    a = np.random.default_rng(1).standard_normal((2, 3, 64))
    rest = np.zeros((2, 3, 32), np.uint8)
    scales = np.zeros((2, 3, 2))
    write(a, rest, scales)
    difference = np.abs(read(rest, scales) - a).max(axis=2)
    assert (difference <= (a.max(axis=2) - a.min(axis=2)) / 30 * (1 + 1e-12)).all()


def test_microadam_needs_a_sixth_of_adams_memory():
    x = np.zeros(10**5, np.float32)
    kept = MicroAdam(1e-3, 0.01, 10, 0.9, 0.999, 1e-8, 0.0).blank(1, x)
    assert sum(row.nbytes for row in kept.values()) / len(x) == pytest.approx(1.23, abs=0.03)


@pytest.mark.wide
def test_microadam_with_a_tenth_of_the_entries_matches_adamw():
    """Its loss is 0.106 against AdamW's 0.127. A twentieth (0.143) is too little here."""
    task = mlp("digits", hidden=[32])
    options = {"stop": {"steps": 60}, "progress": False}
    losses = [
        offbeat.run(task, "sgd(lr=1.0)", 10, work=f"local-steps({inner}, steps=10)", **options)
        for inner in ("adamw(lr=0.003)", "microadam(lr=0.003, share=0.1)")
    ]
    adam, micro = (result.final["loss"] for result in losses)
    assert micro < 1.1 * adam


def test_every_tensor_gets_its_share_of_the_largest_entries():
    """The small tensors' gradients are a thousand times smaller than the large one's."""
    task = Quadratic(np.zeros((1, 1000)))
    task.tensors = [900, 60, 40]
    rule = MicroAdam(0.01, 0.05, 3, 0.9, 0.99, 1e-8, 0.0)
    y = np.zeros((1, 1000))
    g = np.random.default_rng(0).standard_normal(1000) * np.repeat([1, 1e-3, 1e-3], task.tensors)
    rule.rows(task, y, g[None].copy(), np.array([[0.01]]), [1], *rule.blank(1, y[0]).values())
    for part, kept in zip(task.parts.values(), (45, 3, 2), strict=True):
        assert set(np.flatnonzero(y[0, part])) == set(np.argsort(-np.abs(g[part]))[:kept])
