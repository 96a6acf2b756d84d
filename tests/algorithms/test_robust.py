"""Robust aggregators, attacks, and the methods that use them."""

from types import SimpleNamespace

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.attacks import ATTACKS, Overheard
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.robust import AGGREGATORS
from offbeat.algorithms.server.marina import ByzMarina
from offbeat.algorithms.server.ranked import Ranking
from offbeat.core.randomness import rng
from offbeat.workers.tasks import LeastSquares, Quadratic, quadratic

N = 9
ROBUST = [
    "coordinate-median",
    "trimmed-mean(2)",
    "geometric-median",
    "krum(2)",
    "centred-clip(1.0, 20)",
    "bucketing(2, trimmed-mean(2))",
    "bucketing(2, geometric-median)",
]
EACH_AGGREGATOR = pytest.mark.parametrize("text", [*ROBUST, "mean"])


def rows(m=N, d=6, seed=0):
    return np.random.default_rng(seed).standard_normal((m, d))


def apply_aggregator(text, v, seed=0):
    aggregate = AGGREGATORS.parse(text)
    aggregate.check(len(v))
    return aggregate(v, np.random.default_rng(seed))


def test_every_aggregator_is_tested():
    assert {text.split("(")[0] for text in [*ROBUST, "mean"]} == set(AGGREGATORS)


@EACH_AGGREGATOR
def test_aggregators_are_translation_equivariant_and_bounded(text):
    v = rows()
    shift = 3 * rows(1)[0]
    np.testing.assert_allclose(
        apply_aggregator(text, v + shift), apply_aggregator(text, v) + shift, atol=1e-9
    )
    assert np.linalg.norm(apply_aggregator(text, v)) <= np.linalg.norm(v, axis=1).max()
    np.testing.assert_allclose(apply_aggregator(text, np.tile(v[0], (N, 1))), v[0], rtol=1e-12)
    assert apply_aggregator(text, v.astype(np.float32)).dtype == np.float32


@EACH_AGGREGATOR
@pytest.mark.parametrize("size", [1e9, np.finfo(float).max])
def test_two_outliers_of_nine_cannot_move_a_robust_aggregate_far(text, size):
    """This includes values whose squares and sums overflow, in one bucket or in two."""
    honest = rows(N - 2)
    malicious = np.full((2, 6), size)
    with np.errstate(over="ignore"):
        for seed in range(20 if "bucketing" in text else 1):
            found = apply_aggregator(text, np.concatenate([honest, malicious]), seed) - honest.mean(
                axis=0
            )
            away = np.linalg.norm(found)
            assert (away > 1e8) if text == "mean" else (away < np.linalg.norm(honest, axis=1).max())


@pytest.mark.parametrize("v", [rows(), [[5, 3], [6, 3.2], [5.2, 4]]])
def test_the_geometric_median_is_where_unit_vectors_cancel(v):
    """In the second case the search starts at a data point, the coordinate-wise median."""
    spread = v - apply_aggregator("geometric-median(200)", np.array(v))
    directions = spread / np.linalg.norm(spread, axis=1)[:, None]
    assert np.abs(directions.sum(axis=0)).max() < 1e-6


def test_medians_need_buckets_where_workers_differ():
    """The median of four ones and eight zeros is far from their mean (Karimireddy et al.)."""
    v = np.repeat([1.0, 0.0], [4, 8])[:, None]
    assert apply_aggregator("coordinate-median", v) == 0
    buckets = [apply_aggregator("bucketing(3, coordinate-median)", v, seed) for seed in range(200)]
    assert np.mean(buckets) == pytest.approx(1 / 3, rel=0.1)


@pytest.mark.parametrize(("text", "needed"), [("trimmed-mean(2)", 5), ("krum(2)", 7)])
def test_too_few_updates_are_refused(text, needed):
    AGGREGATORS.parse(text).check(needed)
    AGGREGATORS.parse(f"bucketing(2, {text})").check(2 * needed - 1)
    for aggregate in (text, f"bucketing(2, {text})"):
        with pytest.raises(ConfigError, match="f = 2"):
            AGGREGATORS.parse(aggregate).check(needed - 1)


# -- Attackers -------------------------------------------------------------------------------------


def test_attacks_match_their_formulas():
    honest = rows()
    x = np.ones(6)
    start = np.zeros(6)
    u = np.full(6, 7.0)
    draws = np.random.default_rng(0)
    for text, expected in {
        "sign-flip": -u,
        "alie(2.0)": honest.mean(axis=0) - 2 * honest.std(axis=0),
        "ipm(0.3)": -0.3 * honest.mean(axis=0),
        "shift-back": start - x,
    }.items():
        attacked = ATTACKS.parse(text)(u, Overheard(honest, True, x, start), draws)
        np.testing.assert_allclose(attacked, expected, rtol=1e-12)
    assert ATTACKS.parse("shift-back")(u, Overheard(honest, False, x, start), draws) is u
    assert 0.2 < np.std(ATTACKS.parse("noise(0.5)")(np.zeros(100), None, draws)) < 0.8


def test_fleet_attackers_equal_the_attacking_update_rule():
    task = quadratic(5, workers=6, noise=0.2)
    method = "qsr(2, alpha=0)"
    steps = "local-steps(sgd(0.1), steps=2)"
    stop = {"steps": 30}
    fleet = offbeat.Fleet(workers=6, attackers=[1, 4], attack="sign-flip")
    work = f"attacking([1, 4], 'sign-flip', '{steps}')"
    seen = offbeat.run(task, method, fleet, work=steps, stop=stop)
    alone = offbeat.run(task, method, 6, work=work, stop=stop)
    np.testing.assert_array_equal(seen.x, alone.x)
    assert seen.final["bad_majorities"] == 0
    assert not np.array_equal(alone.x, offbeat.run(task, method, 6, work=steps, stop=stop).x)
    assert str(offbeat.Fleet.parse(str(fleet))) == str(fleet)


@pytest.mark.each(2)
@pytest.mark.parametrize("method", ["local-sgd", "scaffold(0.1, steps=3)"])
def test_a_median_withstands_two_attackers_on_homogeneous_data(method):
    task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
    steps = "scaffold(0.1, steps=3)" if "scaffold" in method else "local-steps(sgd(0.1), steps=3)"
    work = f"attacking([2, 5], noise, '{steps}')"
    stop = {"steps": 80}
    clip = "" if "scaffold" in method else ", clip=2.0"
    for text, exact in {
        method: False,
        f"robust('{method}', coordinate-median{clip})": True,
        f"robust('{method}', coordinate-median)": True,
        f"robust('{method}', mean)": False,
    }.items():
        final = offbeat.run(task, text, N, work=work, stop=stop).final
        assert (final["distance2"] < 1e-12) == exact, text


@pytest.mark.wide
def test_rounds_with_too_few_workers_move_nothing():
    """While one of five workers is absent, four updates are too few for Krum."""
    away = [{"worker": 1, "from_s": 4.5, "to_s": 20.0}]
    fleet = {"workers": 5, "on_outage": "lose", "outages": away}
    task = quadratic(5, workers=5, spread=1.0)
    method = "robust('local-sgd(lr=0.1)', krum(1))"
    result = offbeat.run(task, method, fleet, stop={"steps": 30}, evaluate={"steps": 1})
    moved = np.diff(result.column("loss")) != 0
    assert moved[:4].all()
    assert not moved[4:19].any()
    assert moved[20:].all()


@pytest.mark.parametrize("pace", [0.3, 1.0])
def test_ranked_withstands_a_majority_of_attackers_unlike_a_median(pace):
    task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
    work = "attacking([1, 2, 3, 5, 7, 8], noise, 'local-steps(sgd(0.1), steps=3)')"
    ours, median = (
        offbeat.run(task, text, N, work=work, stop={"steps": 80}).final["distance2"]
        for text in (f"ranked(local-sgd, 3, pace={pace})", "robust(local-sgd, coordinate-median)")
    )
    assert ours < 1e-12 < 1e-3 < median


def test_ratings_are_a_moving_average_over_rounds():
    """At pace 0.3, scores 3, 2, 1 and then 1, 2, 3 turn the ratings 1, .5, 0 into .7, .5, .3."""
    server = SimpleNamespace(x=np.zeros(1), n=4, shards=4, loss=lambda x, shard: float(x[0]))
    combine = Ranking(1, 0, 1.0, 0.3)
    rows = np.array([[3.0], [2.0], [1.0]])
    assert combine(server, rows, [4, 5, 6]) == 3
    assert combine(server, rows[::-1], [4, 5, 6]) == 1  # worker 4 is still rated best
    assert combine.rating == pytest.approx({4: 0.7, 5: 0.5, 6: 0.3})


def test_an_update_with_non_finite_loss_ranks_last():
    server = SimpleNamespace(x=np.zeros(1), n=4, shards=4)
    server.loss = lambda x, shard: float(abs(x[0])) if abs(x[0]) < 9 else np.nan
    assert Ranking(1, 0, 1.0, 0.3)(server, np.array([[3.0], [50.0], [2.0]]), [0, 1, 2]) == 2


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"algorithm": "pure"}, r"for pure use work = \"attacking\(\[3\], sign-flip\)\""),
        ({"algorithm": "dsgd", "topology": "ring"}, "for dsgd use work"),
        ({"algorithm": "scaffold"}, "updates of scaffold are not models; use sign-flip"),
        ({"fleet": {"workers": 3, "attackers": [3], "attack": "ipm"}}, "there is no worker 3"),
        ({"fleet": {"workers": 4, "attackers": [3]}}, "attackers and attack belong together"),
        ({"algorithm": "robust(tamuna)"}, "does not compute one"),
        ({"algorithm": "robust(scaffold, clip=1.0)"}, "robust with a clip needs updates that"),
        ({"algorithm": "robust(l-svrg, clip=1.0)"}, "robust with a clip needs updates that"),
        ({"algorithm": "robust('ranked(local-sgd)')"}, "has already been replaced"),
        ({"algorithm": "ranked(scaffold)"}, "ranked needs updates that are plain"),
        ({"algorithm": "ranked(local-sgd, 4)"}, "best = 4 below the 4 workers"),
        ({"algorithm": "ranked(local-sgd, 2, shard=4)"}, "shard = 4 must be below 4"),
        ({"algorithm": "robust(local-sgd, 'krum(3)')"}, "krum: f = 3 needs more than 8 updates"),
        ({"work": "compressed(topk, 'attacking([4], noise)')"}, r"no worker 4; they are 0\.\.3"),
        (
            {"work": "attacking([3], shift-back)"},
            "shift-back needs to see the other workers' updates",
        ),
        ({"work": "attacking([3], sign-flip, compressed)"}, "cannot wrap compressed work"),
    ],
)
def test_invalid_combinations_are_refused(options, expected):
    fleet = {"workers": 4, "attackers": [3], "attack": "shift-back"}
    if "work" in options or "(" in options.get("algorithm", ""):
        fleet = 4
    with pytest.raises(ConfigError, match=expected):
        offbeat.run(**{"task": "quadratic", "algorithm": "qsr", "fleet": fleet} | options)


# -- Byz-VR-MARINA-PP ------------------------------------------------------------------------------


def make_homogeneous(dtype=np.float64):
    """Return twenty workers that share one quadratic with L = 1."""
    return Quadratic(np.tile(np.arange(1, 11, dtype=dtype), (20, 1)), np.geomspace(0.1, 1, 10))


ATTACKED_FLEET = {"workers": 20, "attackers": [0, 1, 2, 3, 4], "attack": "shift-back"}


@pytest.mark.wide
def test_clipped_marina_withstands_rounds_with_an_attacking_majority():
    """With 5 attackers among 20, a cohort of 4 has at least 3 of them in 3.2% of the rounds."""
    text = "byz-marina(lr=0.5, p=0.02, cohort=4, clip={})"
    stop = {"steps": 500}
    final = offbeat.run(make_homogeneous(), text.format(1.0), ATTACKED_FLEET, stop=stop).final
    assert final["distance2"] < 1e-20
    assert 0.02 < final["bad_majorities"] < 0.05
    with pytest.raises(offbeat.Diverged):
        offbeat.run(
            make_homogeneous(np.float32), text.format(None), ATTACKED_FLEET, stop={"steps": 2000}
        )


def make_heterogeneous(spread):
    """Return twenty workers with their own data, whose optima have the spread ``spread``."""
    g = np.random.default_rng(0)
    a = g.standard_normal((20, 30, 10)) / 30**0.5
    exact = g.standard_normal(10) + spread * g.standard_normal((20, 10))
    return LeastSquares(a, np.matvec(a, exact))


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "min_error"),
    [("byz-marina(0.3, p=0.05, cohort=4{})", 1e-2), ("robust('sampled-sgd(3, batch=4)'{})", 1e-3)],
)
def test_clipping_limits_the_harm_of_occasional_attacking_majorities(method, min_error):
    """The limit is exact if the workers share an optimum, and near it otherwise."""
    found = {
        (spread, clip): offbeat.run(
            make_heterogeneous(spread), method.format(clip), ATTACKED_FLEET,
            stop={"steps": 700}, evaluate={"steps": 10}
        ).column("distance2")[-20:].max()
        for spread in (0.0, 0.3) for clip in ("", ", clip=3.0")
    }  # fmt: skip
    assert found[0.0, ", clip=3.0"] < 1e-20
    assert found[0.0, ""] > min_error
    assert 1e-4 < found[0.3, ", clip=3.0"] < 0.2


@pytest.mark.wide
def test_a_clipped_mean_is_exact_under_shift_back_with_different_optima():
    """The attackers are honest while in the minority, and a mean lacks the bias of a median."""
    text = "byz-marina(0.3, p=0.05, cohort=4, clip=3.0, aggregator={})"
    mean, median = (
        offbeat.run(
            make_heterogeneous(0.3), text.format(aggregator), ATTACKED_FLEET, stop={"steps": 700}
        ).final
        for aggregator in ("mean", "bucketing")
    )
    assert mean["bad_majorities"] > 0.02
    assert mean["distance2"] < 1e-20 < 1e-4 < median["distance2"]


def test_attacker_state_is_resumed_and_replayed(tmp_path):
    """It holds the initial model and the count of rounds with an attacking majority."""
    task = "least-squares(4, spread=0.0)"
    text = "byz-marina(0.2, p=0.1, cohort=3, clip=3.0)"
    whole, left = (
        offbeat.run(task, text, ATTACKED_FLEET, stop={"steps": steps}, folder=tmp_path / f"{steps}")
        for steps in (80, 40)
    )
    assert 0 < left.final["bad_majorities"] != whole.final["bad_majorities"]
    again = offbeat.resume(tmp_path / "40", overrides=["stop.steps=80"])
    for same in (again, offbeat.replay(tmp_path / "80")):
        np.testing.assert_array_equal(same.x, whole.x)
        assert same.final["bad_majorities"] == whole.final["bad_majorities"]


def test_marina_is_gradient_descent_where_every_round_is_full():
    task = quadratic(6, workers=5, condition=5)
    x = np.zeros(6)
    ours = offbeat.run(task, "byz-marina(0.4, p=1.0, aggregator=mean)", 5, stop={"steps": 30})
    for _ in range(30):
        x = x - 0.4 * task.full(np.tile(x, (5, 1)), np.arange(5))[1].mean(axis=0)
    np.testing.assert_array_equal(ours.x, x)


def test_marina_matches_a_numpy_loop():
    """Half of the rounds use full gradients, and the others the batches of the workers' jobs."""
    task = quadratic(6, workers=5, noise=0.5)
    n = 5
    steps = 30
    ours = offbeat.run(task, "byz-marina(0.2, p=0.5, aggregator=mean)", n, stop={"steps": steps})
    who = np.arange(n)
    x = np.zeros(6)
    before = None
    g = None
    for k in range(steps + 1):
        if g is not None:
            before = x
            x = x - 0.2 * g
        full = g is None or rng(0, "coin", 0, k).random() < 0.5
        here = np.tile(x, (n, 1))
        if full:
            g = task.full(here, who)[1].mean(axis=0)
        else:
            there = np.tile(before, (n, 1))
            draw = np.full(n, k)
            v = task.gradient(here, who, draw)[1] - task.gradient(there, who, draw)[1]
            g = g + v.mean(axis=0)
    np.testing.assert_allclose(ours.x, x, rtol=1e-12)


class Bounded(ByzMarina):
    """Asserts the bound on the change of g in every round."""

    def close(self, server, got):
        before = self.known
        moved = server.x - self.anchor if self.round else 0
        super().close(server, got)
        if not self.full:  # the coordinate-wise median has F = sqrt(d)
            most = 10**0.5 * self.clip * np.linalg.norm(moved)
            assert np.linalg.norm(self.known - before) <= most


def test_clipping_bounds_the_change_of_g_even_if_all_workers_attack():
    method = Bounded(0.1, p=0.1, clip=2.0, cohort=4)
    fleet = {"workers": 20, "attackers": list(range(20)), "attack": "noise(1000.0)"}
    assert (
        offbeat.run(make_homogeneous(), method, fleet, stop={"steps": 50}).final["bad_majorities"]
        == 1
    )


def test_marina_counts_the_bytes_that_it_sends():
    method = "byz-marina(0.1, p=0.3, cohort=4, compressor='randk(2, unbiased=true)')"
    result = offbeat.run(make_homogeneous(), method, 20, stop={"steps": 40})
    full = [k == 0 or rng(0, "coin", 0, k).random() < 0.3 for k in range(40)]
    row = np.ones((1, 10))
    draws = [np.random.default_rng(0)]
    whole, short = (
        COMPRESSORS.parse(text).compress(row, draws).nbytes
        for text in ("identity", "randk(2, unbiased=true)")
    )
    assert result.final["bytes"] == sum(20 * whole if one else 4 * short for one in full)
