"""Update rules that train a subspace or submodel: what they minimise and what they send."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError, PeerError
from offbeat.algorithms.compression import decode
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.low_rank import Basis, Link
from offbeat.testing import ServerMethod
from offbeat.workers.tasks import Quadratic, mlp, quadratic
from offbeat.workers.work.sketched import low_rank, mast

LINK = "low-rank(2, 'local-steps(sgd(lr=1.0), steps=1)', chain={})"


def run(task, method, work, steps, **more):
    return offbeat.run(task, method, task.workers, work=work, stop={"steps": steps}, **more)


def one_job(work, task, x, draw):
    job = np.array([0]), np.array([draw]), np.array([work.steps])
    return work.coded(task, x[None], *job, {})


@pytest.mark.wide
def test_a_chain_of_low_rank_updates_converges_and_a_single_one_does_not():
    """With one fixed B, most of x is out of reach and the distance stays at 3.7."""
    task = quadratic(12, workers=4, condition=2, spread=2, axes=1)
    ends = [run(task, "local-sgd", LINK.format(c), 300).final for c in ("true", "false")]
    assert ends[0]["distance2"] < 1e-11
    assert ends[1]["distance2"] > 1


def test_a_low_rank_update_is_a_projected_step_shared_by_synchronous_workers():
    """It is x - lr H grad f, where H is an orthogonal projection of rank r with mean r / m."""
    task = quadratic(9, workers=2, spread=1)
    x = np.ones(9)
    g = task.gradient(np.ones((2, 9)), np.arange(2), np.zeros(2, int))[1]
    work = low_rank(3, "local-steps(sgd(lr=0.1), steps=1)")
    total = np.zeros((9, 9))
    for draw in range(400):
        basis = work.restrict_task(task, x, 0, draw)[1](np.zeros((1, 3))).basis
        h = np.array([basis.place(basis.take(row)) for row in np.eye(9)])
        total += h / 400
    np.testing.assert_allclose(h @ h, h, atol=1e-12)
    np.testing.assert_allclose(total, np.eye(9) / 3, atol=0.08)
    jobs = np.arange(2), np.full(2, 399), np.ones(2, int)
    np.testing.assert_allclose(work.update(task, np.ones((2, 9)), *jobs, {})[1], 0.1 * g @ h)


def test_low_rank_trains_only_matrices_and_sends_only_their_factors():
    task = mlp("digits", workers=2, hidden=[16])
    work = "low-rank(4, 'local-steps(sgd(lr=1.0), steps=5, fresh=true)')"
    result = run(task, "local-sgd", work, 40, seed=3)
    assert result.final["loss"] < 0.5 * result.metrics[0]["loss"]
    for name, part in task.parts.items():
        still = np.array_equal(result.x[part], task.initial(3)[part])
        assert still == name.endswith("bias")
    a = 4 * (4 * 16 + 4 * 10)
    overhead = 8 + 16 + 2 * 12 + 8
    assert result.final["bytes"] == 2 * 40 * (a + overhead)


def test_corrupt_low_rank_frames_are_refused():
    sent = Link(Basis(7, [(2, 4, 3)], 2, 20), Dense(np.arange(6.0)[None]))
    (frame,) = sent.encode()
    assert len(frame) == sent.nbytes
    np.testing.assert_array_equal(decode([frame], 20).dense(), sent.dense()[0])
    corruptions = {16: 0, 24: 30, 28: 0, 32: 5}  # byte -> value: rank, first entry, rows, columns
    for at, value in corruptions.items():
        with pytest.raises(PeerError):
            decode([frame[:at] + bytes([value]) + frame[at + 1 :]], 20)


@pytest.mark.wide
@pytest.mark.parametrize("sketch", ["randk", "permk", "bernoulli"])
def test_mast_is_sgd_on_the_loss_of_submodels(sketch):
    """Its mean update is E[S A S] x - A c.

    With independent coordinates, E[S A S] = A + (d / K - 1) diag A.
    """
    d = 6
    k = 3
    task = quadratic(d, workers=1, condition=5, axes=2)
    x = np.linspace(-1, 1, d)
    work = mast(0.5, sketch=sketch)
    jobs = np.arange(8000)
    updates = work.coded(task, np.tile(x, (8000, 1)), 0 * jobs, jobs, 0 * jobs + 1, {})[1]
    a = np.array([task.gradient(row[None], [0], [0])[1][0] for row in np.eye(d)])
    slope = task.gradient(np.zeros((1, d)), [0], [0])[1][0]
    a -= slope
    off = 1 if sketch == "bernoulli" else d / k * (k - 1) / (d - 1)
    expected = (off * a + (d / k - off) * np.diag(np.diag(a))) @ x + slope
    assert np.linalg.norm(updates.mean(axis=0) - expected) < 0.03 * np.linalg.norm(expected)


@pytest.mark.wide
def test_mast_noise_falls_with_the_square_root_of_the_workers():
    """The noise is the stationary spread of x, on a task where no one submodel is optimal."""
    work = mast(0.5)
    spread = []
    for n in (1, 16):
        task = quadratic(10, workers=n, condition=5, spread=0, axes=2)
        seen = []
        task.centers += 1
        jobs = np.arange(n)
        x = np.zeros(10)
        for k in range(500):
            job = jobs, 0 * jobs + k, 0 * jobs + 1
            x = x - 0.1 * work.coded(task, np.tile(x, (n, 1)), *job, {})[1].mean(axis=0)
            seen.append(x)
        spread.append(np.linalg.norm(np.std(seen[100:], axis=0)))
    assert spread[0] / spread[1] == pytest.approx(4, rel=0.25)


def test_permk_covers_each_coordinate_once_and_bernoulli_may_draw_none():
    """With permk, the mean of the m updates is the full gradient."""
    task = quadratic(7, workers=4, spread=0.0)
    jobs = np.arange(4)
    x = task.initial(0)
    whole = task.gradient(x[None], jobs[:1], jobs[:1])[1][0]
    work = mast(0.25, sketch="permk")
    updates = work.coded(task, np.tile(x, (4, 1)), jobs, 0 * jobs + 5, 0 * jobs + 1, {})[1]
    np.testing.assert_allclose(updates.mean(axis=0), whole, rtol=1e-12)
    few = mast(0.2, sketch="bernoulli")
    small = Quadratic(np.ones((4, 3)))
    sizes = [len(few.draw_coordinates(3, 0, draw)[0]) for draw in range(2000)]
    assert np.mean(sizes) == pytest.approx(0.6, rel=0.1)
    assert np.mean(np.equal(sizes, 0)) == pytest.approx(0.8**3, rel=0.1)
    x = small.initial(0)
    ones = np.ones(4, int)
    for k in range(9):  # half of these messages are empty
        x = x - 0.1 * few.coded(small, np.tile(x, (4, 1)), jobs, k * ones, ones, {})[1].mean(axis=0)
    ours = run(small, "local-sgd(lr=0.1)", few, 9)
    np.testing.assert_allclose(ours.x, x, rtol=1e-12)


def test_mast_is_sgd_with_all_coordinates_and_converges_to_the_submodel_optimum():
    task = quadratic(5, workers=4, noise=0.1)
    runs = [run(task, "minibatch(lr=0.1)", work, 50) for work in ("mast(1.0)", "gradient")]
    np.testing.assert_array_equal(runs[0].x, runs[1].x)
    alike = Quadratic(np.tile(np.arange(5.0), (4, 1)))
    result = run(alike, "minibatch(lr=0.1)", "mast(0.4)", 300)
    np.testing.assert_allclose(result.x, 0.4 * np.arange(5.0), atol=1e-9)  # not the optimum x*


@pytest.mark.wide
@pytest.mark.parametrize(
    "part",
    [
        LINK.format("true"),
        f"mast({[0.4, 1.0] * 4})",
        "mast(0.5, sketch=permk)",
        "extragradient(0.1, momentum=-0.2)",
        "personal('3:5', fit=exact)",
    ],
)
def test_subspace_update_rules_resume_and_replay(part, tmp_path):
    class Here(ServerMethod):
        method = "local-sgd(lr=0.1)"
        work = part

    # It has its own assertions.
    assert Here().test_resumes_and_replays_to_the_same_bits(tmp_path) is None


def test_invalid_combinations_are_refused():
    with pytest.raises(ConfigError, match=r"trains another subspace. Set fresh = true"):
        low_rank(2, "local-steps(adamw)")
    with pytest.raises(ConfigError, match="already sends small updates"):
        mast(0.5, "compressed")
    with pytest.raises(ConfigError, match=r"Set share = 1 / m, not 0\.4"):
        mast(0.4, sketch="permk")
    with pytest.raises(ConfigError, match=r"2 shares for 5 workers. Pass one each"):
        run(quadratic(3, workers=5), "minibatch", "mast([0.5, 1.0])", 1)
