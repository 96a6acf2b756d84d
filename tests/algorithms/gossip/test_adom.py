"""ADOM and ADOM+: against numpy, what they end at, and rounds that grow like sqrt(L / mu)."""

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
EVERYONE = np.arange(8)


def qa(condition, n=8):
    return quadratic(20, workers=n, condition=condition, spread=5, axes=3)


def needed(task, method, graph=CHANGING, most=30_000):
    """Rounds until the squared distance of all nodes is 1e-8 of what it was; None: it grows."""
    made, far = rounds(task, method, graph), 8 * float(task.optimum @ task.optimum)
    while made.round < most:
        made._advance()
        left = float(((made.node.x - task.optimum) ** 2).sum())
        if left < 1e-8 * far:
            return made.round
        if left > 1e6 * far:
            return None
    raise AssertionError(f"{left / far:.1e} is left after {most} rounds")


@pytest.mark.parametrize("graph", [CHANGING, "matching"])
def test_adom_by_hand(graph):
    task, eta = canonical(), None
    made = rounds(task, adom(task.smoothness, 0.02, boost=5.0), graph)
    low, high = laplacian_range(made.network.topology)
    ratio = np.sqrt(0.02 / task.smoothness)
    eta, tau = 10 * low * np.sqrt(0.02 * task.smoothness) / (7 * high), 5 * low * ratio / (7 * high)
    z = zf = m = np.zeros((8, 20))
    for k in range(60):
        zg = tau * z + (1 - tau) * zf
        g = task.nearest(zg, 0 * zg, 0.0, EVERYONE)
        np.testing.assert_allclose(made.node.x, g, atol=1e-9)
        lap = np.eye(8) - made.network.topology.matrix(k).toarray()
        spread = lap @ (m - eta * g) / high
        m = m - eta * g - spread
        z = z + eta / (2 * task.smoothness) * (zg - z) + spread
        zf = zg - 0.02 / high * lap @ g
        made._advance()
        assert np.abs(made.node.z.sum(axis=0)).max() < 1e-10


def test_adom_plus_by_hand():
    """Its two equations for x and y solved by numpy."""
    task, mu = canonical(), 0.02
    made = rounds(task, adom_plus(task.smoothness, mu), CHANGING)
    smooth, (low, high) = task.smoothness, laplacian_range(made.network.topology)
    chi, nu, t2 = high / low, mu / 2, np.sqrt(mu / smooth)
    s2 = t2 / (16 * chi)
    t1, s1, eta = 1 / (1 / t2 + 0.5), 1 / (1 / s2 + 0.5), 1 / (smooth * t2)
    theta, gamma = nu / (4 * s2), nu / (14 * s2 * chi**2)
    x = xf = y = yf = z = zf = m = np.zeros((8, 20))
    system = [[1 + eta * nu, -eta], [theta, 1 + theta / (2 * smooth)]]
    for k in range(60):
        xg, yg, zg = (s * a + (1 - s) * f for s, a, f in ((t1, x, xf), (s1, y, yf), (s1, z, zf)))
        h = task.full(xg, EVERYONE)[1] - nu * xg
        right = x + eta * (nu * xg - h), y + theta * (h / (2 * smooth) - (yg + zg) / nu)
        new = np.linalg.solve(system, np.reshape(right, (2, -1))).reshape(2, 8, 20)
        xf, yf, x, y = xg + t2 * (new[0] - x), yg + s2 * (new[1] - y), *new
        lap = (np.eye(8) - made.network.topology.matrix(k + 1).toarray()) / high
        q = gamma * (yg + zg) / nu + m
        z, m = z + gamma / (17 * smooth) * (zg - z) - lap @ q, q - lap @ q
        zf = zg - lap @ (yg + zg) / 2
        made._advance()
        np.testing.assert_allclose(made.node.x, x, atol=1e-9)


@pytest.mark.wide
def test_duals_end_at_the_gradients_at_the_optimum():
    task = qa(10)
    made = rounds(task, adom(1.0, 0.1, boost=5.0), CHANGING)
    for _ in range(500):
        made._advance()
    everywhere = np.tile(task.optimum, (8, 1))
    np.testing.assert_allclose(made.node.x, everywhere, atol=1e-9)
    np.testing.assert_allclose(made.node.z, task.full(everywhere, EVERYONE)[1], atol=1e-9)


def growth(method, first, last, graph=CHANGING):
    """Factors between the rounds at kappa = 10^first, ..., 10^last."""
    known = [needed(qa(10**k), method(10.0**-k), graph) for k in range(first, last + 1)]
    return np.divide(known[1:], known[:-1])


@pytest.mark.wide
def test_rounds_grow_like_the_root_of_the_condition():
    """On a ring whose nodes change places every round; those of gradient tracking like it."""
    assert 3.0 < growth(lambda mu: adom(1.0, mu, boost=5.0), 1, 2)[0] < 4.7
    assert growth(lambda mu: dsgt(lr=1.0), 1, 2)[0] > 8


@pytest.mark.wide
@pytest.mark.parametrize("condition", [10, 100])
def test_nodes_get_nearer_at_one_to_two_times_the_rate_of_theory(condition):
    """Which falls by sqrt(10) a decade; how much faster they are is benchmarks/adom_rate.py's."""
    for seed in range(2):
        task = quadratic(20, workers=8, condition=condition, spread=5, axes=3, seed=seed)
        made, away = rounds(task, adom(boost=5.0), f"permuted(ring(8), seed={seed})"), []
        for _ in range(int(150 * condition**0.5)):
            made._advance()
            away.append(np.linalg.norm(made.node.x - task.optimum))
        near, nearer = (np.argmax(np.array(away) < share * away[0]) for share in (1e-3, 1e-9))
        rate = np.log(away[near] / away[nearer]) / (nearer - near)
        assert 1 < rate / made.method.tau < 2


@pytest.mark.soak
def test_rounds_grow_like_the_root_up_to_a_condition_of_ten_thousand():
    """10^1 to 10^4: 940, 2,541, 8,309, 26,233 rounds; boost = 5: 148, 681, 2,409, 7,933."""
    slow = growth(lambda mu: adom(1.0, mu), 1, 4)
    fast = growth(lambda mu: adom(1.0, mu, boost=5.0), 2, 4)
    assert ((slow > 2.5) & (slow < 3.5)).all()
    assert ((fast > 3.0) & (fast < 3.8)).all()


@pytest.mark.wide
@pytest.mark.parametrize(
    ("graph", "boost", "known"),
    [("complete", 1, 372), ("complete", 5, 105), ("matching", 1, 653), ("complete", 20, None)],
)
def test_rounds_at_a_condition_of_a_hundred(graph, boost, known):
    found = needed(qa(100), adom(1.0, 0.01, boost=float(boost)), graph)
    assert found is known if known is None else known / 1.5 < found < known * 1.5


@pytest.mark.wide
def test_where_only_single_nodes_are_ill_conditioned_tracking_wins():
    """Each in axes of its own: kappa of the f_i is 100, that of their mean is not."""
    task = least_squares(spread=5, condition=100)
    assert task.smoothness == pytest.approx(1)
    assert task.convexity == pytest.approx(0.01)
    assert needed(task, dsgt(lr=1.0)) * 3 < needed(task, adom(boost=5.0))


@pytest.mark.wide
def test_logistic_regression_with_l2():
    task = logistic("iris", workers=8, batch="full", l2=0.5, dtype="float64")
    methods = "adom(boost=5.0)", "dsgt(lr=0.5)"
    dual, primal = (
        offbeat.run(task, one, 8, topology="complete", stop={"steps": 60}) for one in methods
    )
    np.testing.assert_allclose(dual.x, primal.x, atol=1e-7)
    assert dual.final["consensus"] < 1e-7


def test_the_range_of_a_graph():
    for text in ("complete:8", "complete:1"):
        assert laplacian_range(TOPOLOGIES.parse(text)) == pytest.approx((1, 1))
    ring = (2 - 2 * np.cos(np.pi / 4)) / 3, 4 / 3
    for text in ("ring:8", CHANGING):
        assert laplacian_range(TOPOLOGIES.parse(text)) == pytest.approx(ring)
    low, high = laplacian_range(TOPOLOGIES.parse("matching:8"))
    assert low == pytest.approx(4 / 7, rel=0.2)
    assert high == pytest.approx(1)


def test_refusals():
    run = {"topology": "ring", "stop": {"steps": 3}}
    with pytest.raises(ConfigError, match=r'adom: its workers must do "dual\(\)", not "gradient'):
        offbeat.run(qa(10), "adom", 8, work="gradient", **run)
    with pytest.raises(ConfigError, match="half of another method than dsgd"):
        offbeat.run(qa(10), "dsgd", 8, work="dual", **run)
    with pytest.raises(ConfigError, match="equally many rounds"):
        offbeat.run(qa(10), "adom", 8, mode="asynchronous", **run)
    with pytest.raises(ConfigError, match="logistic does not provide exact minimisers"):
        offbeat.run(logistic("iris", workers=8), "adom(1.0, 0.1)", 8, **run)
    for task, method in ((logistic, "adom-plus"), (mlp, "adom-plus"), (logistic, "adom(1, 2)")):
        with pytest.raises(ConfigError, match="adom needs curvature bounds 0 < mu <= smooth"):
            offbeat.run(task("iris", workers=8), method, 8, **run)
    with pytest.raises(ConfigError, match="adom needs low <= high"):
        offbeat.run(qa(10), "adom(low=2.0)", 8, **run)
    with pytest.raises(ConfigError, match="never reach each other"):
        offbeat.run(qa(10), "adom", 8, topology="dropout(ring(8), p=1.0)", stop={"steps": 3})
