"""ADOM and ADOM+: NumPy references, fixed points, and round counts that grow like sqrt(L / mu)."""

import numpy as np
import pytest
from canonical import canonical, rounds

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.gossip import adom, adom_plus, dsgt
from offbeat.topologies import TOPOLOGIES
from offbeat.topologies.spectral import laplacian_range
from offbeat.workers.tasks import least_squares, logistic, mlp, quadratic

CHANGING = "permuted(ring(8))"
ALL_NODES = np.arange(8)


def make_quadratic(condition, n=8):
    return quadratic(20, workers=n, condition=condition, spread=5, axes=3)


def count_rounds(task, method, graph=CHANGING, max_rounds=30_000):
    """Return the rounds until the squared error has fallen by 1e-8, or None if it diverges."""
    loop = rounds(task, method, graph)
    far = 8 * float(task.optimum @ task.optimum)
    while loop.round < max_rounds:
        loop._advance()
        left = float(((loop.node.x - task.optimum) ** 2).sum())
        if left < 1e-8 * far:
            return loop.round
        if left > 1e6 * far:
            return None
    raise AssertionError(f"{left / far:.1e} is left after {max_rounds} rounds")


@pytest.mark.each(2)
@pytest.mark.parametrize("graph", [CHANGING, "matching"])
def test_adom_matches_a_numpy_loop(graph):
    task = canonical()
    eta = None
    loop = rounds(task, adom(task.smoothness, 0.02, boost=5.0), graph)
    low, high = laplacian_range(loop.network.topology)
    ratio = np.sqrt(0.02 / task.smoothness)
    eta = 10 * low * np.sqrt(0.02 * task.smoothness) / (7 * high)
    tau = 5 * low * ratio / (7 * high)
    z = zf = m = np.zeros((8, 20))
    for k in range(60):
        zg = tau * z + (1 - tau) * zf
        g = task.prox(zg, 0 * zg, 0.0, ALL_NODES)
        np.testing.assert_allclose(loop.node.x, g, atol=1e-9)
        lap = np.eye(8) - loop.network.topology.matrix(k).toarray()
        spread = lap @ (m - eta * g) / high
        m = m - eta * g - spread
        z = z + eta / (2 * task.smoothness) * (zg - z) + spread
        zf = zg - 0.02 / high * lap @ g
        loop._advance()
        assert np.abs(loop.node.z.sum(axis=0)).max() < 1e-10


def test_adom_plus_matches_a_numpy_loop():
    """The reference solves the two implicit equations for x and y as a linear system."""
    task = canonical()
    mu = 0.02
    loop = rounds(task, adom_plus(task.smoothness, mu), CHANGING)
    smooth = task.smoothness
    (low, high) = laplacian_range(loop.network.topology)
    chi = high / low
    nu = mu / 2
    t2 = np.sqrt(mu / smooth)
    s2 = t2 / (16 * chi)
    t1 = 1 / (1 / t2 + 0.5)
    s1 = 1 / (1 / s2 + 0.5)
    eta = 1 / (smooth * t2)
    theta = nu / (4 * s2)
    gamma = nu / (14 * s2 * chi**2)
    x = xf = y = yf = z = zf = m = np.zeros((8, 20))
    system = [[1 + eta * nu, -eta], [theta, 1 + theta / (2 * smooth)]]
    for k in range(60):
        xg, yg, zg = (s * a + (1 - s) * f for s, a, f in ((t1, x, xf), (s1, y, yf), (s1, z, zf)))
        h = task.full(xg, ALL_NODES)[1] - nu * xg
        right = x + eta * (nu * xg - h), y + theta * (h / (2 * smooth) - (yg + zg) / nu)
        new = np.linalg.solve(system, np.reshape(right, (2, -1))).reshape(2, 8, 20)
        xf, yf, x, y = xg + t2 * (new[0] - x), yg + s2 * (new[1] - y), *new
        lap = (np.eye(8) - loop.network.topology.matrix(k + 1).toarray()) / high
        q = gamma * (yg + zg) / nu + m
        z = z + gamma / (17 * smooth) * (zg - z) - lap @ q
        m = q - lap @ q
        zf = zg - lap @ (yg + zg) / 2
        loop._advance()
        np.testing.assert_allclose(loop.node.x, x, atol=1e-9)


@pytest.mark.wide
def test_duals_converge_to_the_gradients_at_the_optimum():
    task = make_quadratic(10)
    loop = rounds(task, adom(1.0, 0.1, boost=5.0), CHANGING)
    for _ in range(500):
        loop._advance()
    everywhere = np.tile(task.optimum, (8, 1))
    np.testing.assert_allclose(loop.node.x, everywhere, atol=1e-9)
    np.testing.assert_allclose(loop.node.z, task.full(everywhere, ALL_NODES)[1], atol=1e-9)


def measure_growth(method, first, last, graph=CHANGING):
    """Return the ratios of successive round counts at kappa = 10^first, ..., 10^last."""
    expected = [
        count_rounds(make_quadratic(10**k), method(10.0**-k), graph) for k in range(first, last + 1)
    ]
    return np.divide(expected[1:], expected[:-1])


@pytest.mark.wide
@pytest.mark.brief
def test_rounds_grow_with_the_square_root_of_the_condition_number():
    """On a ring that is permuted every round. Gradient tracking needs linearly many rounds."""
    assert 3.0 < measure_growth(lambda mu: adom(1.0, mu, boost=5.0), 1, 2)[0] < 4.7
    assert measure_growth(lambda mu: dsgt(lr=1.0), 1, 2)[0] > 8


@pytest.mark.wide
@pytest.mark.parametrize("condition", [10, 100])
def test_convergence_is_one_to_two_times_as_fast_as_the_theoretical_rate(condition):
    """That rate falls by sqrt(10) per decade of kappa. See also benchmarks/adom_rate.py."""
    for seed in range(2):
        task = quadratic(20, workers=8, condition=condition, spread=5, axes=3, seed=seed)
        loop = rounds(task, adom(boost=5.0), f"permuted(ring(8), seed={seed})")
        distances = []
        for _ in range(int(150 * condition**0.5)):
            loop._advance()
            distances.append(np.linalg.norm(loop.node.x - task.optimum))
        near, nearer = (
            np.argmax(np.array(distances) < share * distances[0]) for share in (1e-3, 1e-9)
        )
        rate = np.log(distances[near] / distances[nearer]) / (nearer - near)
        assert 1 < rate / loop.method.tau < 2


@pytest.mark.soak
def test_square_root_growth_holds_up_to_a_condition_number_of_ten_thousand():
    """10^1 to 10^4: 940, 2,541, 8,309, 26,233 rounds; boost = 5: 148, 681, 2,409, 7,933."""
    slow = measure_growth(lambda mu: adom(1.0, mu), 1, 4)
    fast = measure_growth(lambda mu: adom(1.0, mu, boost=5.0), 2, 4)
    assert ((slow > 2.5) & (slow < 3.5)).all()
    assert ((fast > 3.0) & (fast < 3.8)).all()


@pytest.mark.wide
@pytest.mark.parametrize(
    ("graph", "boost", "expected"),
    [("complete", 1, 372), ("complete", 5, 105), ("matching", 1, 653), ("complete", 20, None)],
)
def test_round_counts_at_a_condition_number_of_a_hundred(graph, boost, expected):
    found = count_rounds(make_quadratic(100), adom(1.0, 0.01, boost=float(boost)), graph)
    assert found is expected if expected is None else expected / 1.5 < found < expected * 1.5


@pytest.mark.wide
def test_tracking_wins_if_only_the_local_objectives_are_ill_conditioned():
    """Each f_i has kappa = 100 along its own axes, so their mean is well conditioned."""
    task = least_squares(spread=5, condition=100)
    assert task.smoothness == pytest.approx(1)
    assert task.convexity == pytest.approx(0.01)
    assert count_rounds(task, dsgt(lr=1.0)) * 3 < count_rounds(task, adom(boost=5.0))


@pytest.mark.wide
def test_adom_agrees_with_dsgt_on_regularised_logistic_regression():
    task = logistic("iris", workers=8, batch="full", l2=0.5, dtype="float64")
    methods = "adom(boost=5.0)", "dsgt(lr=0.5)"
    dual, primal = (
        offbeat.run(task, one, 8, topology="complete", stop={"steps": 60}) for one in methods
    )
    np.testing.assert_allclose(dual.x, primal.x, atol=1e-7)
    assert dual.final["consensus"] < 1e-7


def test_laplacian_range_of_known_graphs():
    for text in ("complete:8", "complete:1"):
        assert laplacian_range(TOPOLOGIES.parse(text)) == pytest.approx((1, 1))
    ring = (2 - 2 * np.cos(np.pi / 4)) / 3, 4 / 3
    for text in ("ring:8", CHANGING):
        assert laplacian_range(TOPOLOGIES.parse(text)) == pytest.approx(ring)
    low, high = laplacian_range(TOPOLOGIES.parse("matching:8"))
    assert low == pytest.approx(4 / 7, rel=0.2)
    assert high == pytest.approx(1)


def test_invalid_adom_setups_are_refused():
    run = {"topology": "ring", "stop": {"steps": 3}}
    with pytest.raises(ConfigError, match=r'adom: its workers must do "dual\(\)", not "gradient'):
        offbeat.run(make_quadratic(10), "adom", 8, work="gradient", **run)
    with pytest.raises(ConfigError, match="half of another method than dsgd"):
        offbeat.run(make_quadratic(10), "dsgd", 8, work="dual", **run)
    with pytest.raises(ConfigError, match="equally many rounds"):
        offbeat.run(make_quadratic(10), "adom", 8, mode="asynchronous", **run)
    with pytest.raises(ConfigError, match="logistic does not provide exact minimisers"):
        offbeat.run(logistic("iris", workers=8), "adom(1.0, 0.1)", 8, **run)
    for task, method in ((logistic, "adom-plus"), (mlp, "adom-plus"), (logistic, "adom(1, 2)")):
        with pytest.raises(ConfigError, match="adom needs curvature bounds 0 < mu <= smooth"):
            offbeat.run(task("iris", workers=8), method, 8, **run)
    with pytest.raises(ConfigError, match="adom needs low <= high"):
        offbeat.run(make_quadratic(10), "adom(low=2.0)", 8, **run)
    with pytest.raises(ConfigError, match="never reach each other"):
        offbeat.run(
            make_quadratic(10), "adom", 8, topology="dropout(ring(8), p=1.0)", stop={"steps": 3}
        )
