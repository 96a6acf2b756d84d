"""Optional task methods: exact gradients, Hessian-vector products and proximal points."""

import numpy as np
import pytest
import torch
from modules import linear, made
from scipy.sparse import csr_array

from offbeat import ConfigError
from offbeat.workers.tasks import least_squares, lm, logistic, mlp, quadratic
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.shards import SparseRows, stretch

ALL_WORKERS = np.arange(3)
DOUBLE = {"workers": 3, "dtype": "float64"}


def module(**options):
    """Return a small torch task in float64."""
    inputs = torch.from_numpy(np.random.default_rng(0).standard_normal((60, 6)))
    data = torch.utils.data.TensorDataset(inputs, torch.arange(60) % 3)
    layers = torch.nn.Sequential(linear(6, 5), torch.nn.Tanh(), linear(5, 3))
    return made(layers.double(), data=data, **options)


TASKS = {
    "quadratic": lambda batch: quadratic(6, workers=3, condition=50, axes=1, noise=1.0),
    "least-squares": lambda batch: least_squares(6, workers=3, rows=9, noise=1.0),
    "binary": lambda batch: logistic("breast_cancer", batch=batch, l2=0.01, **DOUBLE),
    "multinomial": lambda batch: logistic(
        "iris", batch=batch, l2=0.1, nonconvex=0.1, partition="dirichlet(1.0)", **DOUBLE
    ),
    "samples": lambda batch: logistic(
        "iris", batch=batch, l2=0.1, partition="quantity(1.0)", mean="samples", **DOUBLE
    ),
    "mlp": lambda batch: mlp("iris", hidden=[4], batch=batch, **DOUBLE),
    "module": lambda batch: module(batch=batch),
    "module-samples": lambda batch: module(batch=batch, partition="quantity(1.0)", mean="samples"),
}
CLOSED_FORM = ["quadratic", "least-squares", "binary", "multinomial", "samples"]
EACH_TASK = pytest.mark.parametrize("name", TASKS)


def draw_points(task, *more):
    return 0.3 * np.random.default_rng(2).standard_normal((*more, 3, task.dim))


@EACH_TASK
def test_exact_gradients_equal_full_batch_gradients(name):
    task = TASKS[name](4)
    whole = TASKS[name]("full")
    x = np.tile(draw_points(task)[0], (3, 1))
    losses, gradients = task.full(x, ALL_WORKERS)
    norm = np.linalg.norm(gradients.mean(axis=0))
    assert task.evaluate(x[0])["grad_norm"] == pytest.approx(norm, rel=1e-9)
    if not hasattr(task, "noise"):
        again = whole.gradient(x, ALL_WORKERS, np.zeros(3, int))
        np.testing.assert_allclose(losses, again[0], rtol=1e-12)
        np.testing.assert_allclose(gradients, again[1], atol=1e-12)


@pytest.mark.parametrize("name", sorted({*TASKS} - {"mlp"}))
def test_hessians_are_derivatives_of_the_samples_gradients(name):
    task = TASKS[name](4)
    draw = np.array([5, 0, 2])
    x, v = draw_points(task, 2)
    ahead, behind = (task.gradient(x + h * v, ALL_WORKERS, draw)[1] for h in (1e-5, -1e-5))
    product = task.hessian(x, v, ALL_WORKERS, draw)
    np.testing.assert_allclose(product, (ahead - behind) / 2e-5, atol=1e-7)
    alone = [part[1:2] for part in (x, v, ALL_WORKERS, draw)]
    np.testing.assert_array_equal(task.hessian(*alone)[0], product[1])


def test_hessian_vector_products_work_through_attention():
    task = lm(length=8, workers=2, batch=2)
    x = task.initial(0)[None]
    at = (np.array([1]), np.array([3]))
    v = np.random.default_rng(0).standard_normal(x.shape, np.float32) / task.dim**0.5
    ahead, behind = (task.gradient(x + h * v, *at)[1] for h in (0.05, -0.05))
    product = task.hessian(x, v, *at)
    assert np.linalg.norm(product - (ahead - behind) / 0.1) < 0.03 * np.linalg.norm(product)


@pytest.mark.parametrize("rho", [0.0, 0.7])
@pytest.mark.parametrize("name", CLOSED_FORM)
def test_the_proximal_point_is_stationary(name, rho):
    task = TASKS[name](4)
    z, y = draw_points(task, 2)
    v = task.prox(z, y, rho, ALL_WORKERS)
    left = task.full(v, ALL_WORKERS)[1] - z + rho * (v - y)
    assert np.abs(left).max() < 1e-11


@pytest.mark.parametrize("name", CLOSED_FORM)
def test_curvature_is_within_its_bounds(name):
    task = TASKS[name]("full")
    for seed in range(20):
        x, v = np.random.default_rng(seed).standard_normal((2, 3, task.dim))
        for _ in range(5):  # power iteration towards the largest curvature
            v /= np.linalg.norm(v, axis=1, keepdims=True)
            product = task.hessian(x, v, ALL_WORKERS, ALL_WORKERS)
            curvature = np.vecdot(v, product)
            v = product
            assert (curvature <= task.smoothness_of * (1 + 1e-12)).all()
            assert (curvature >= task.convexity * (1 - 1e-12)).all()
    assert task.smoothness == task.smoothness_of.max()


def test_sparse_and_dense_inputs_have_the_same_stretch():
    a = np.random.default_rng(0).standard_normal((9, 4))
    assert stretch(SparseRows.of(csr_array(a), 1)) == pytest.approx(stretch(a[None]))


class MutatingTask:
    """A custom task that modifies its input."""

    workers = 3
    dim = 2

    def full(self, x, worker):
        x += 1
        return x[:, 0], x


def test_unsupported_task_methods_are_refused():
    x = np.zeros((3, 6))
    flat = least_squares(6, workers=3, rows=3)
    with pytest.raises(ConfigError, match=r"an f_i has no unique minimiser\. Set rows"):
        flat.prox(x, x, 0.0, ALL_WORKERS)
    assert flat.prox(x, x, 0.1, ALL_WORKERS).shape == (3, 6)
    for task, name in ((logistic("iris", workers=3), "prox"), (module(), "prox")):
        x = np.zeros((3, task.dim))
        with pytest.raises(
            ConfigError, match=r"minimisers .* Use quadratic, least-squares, relu-convex, or"
        ):
            getattr(task, name)(x, x, 0.0, ALL_WORKERS)
    with pytest.raises(ConfigError, match="mlp does not provide Hessian-vector products"):
        mlp("iris").hessian(x, x, ALL_WORKERS, ALL_WORKERS)


def test_a_custom_task_receives_copies_of_the_models():
    x = np.zeros((3, 2))
    task = guarded(MutatingTask())
    np.testing.assert_array_equal(task.full(x, ALL_WORKERS)[1], np.ones((3, 2)))
    assert not x.any()
    with pytest.raises(
        ConfigError, match=r"MutatingTask does not provide exact minimisers .* \(prox\)"
    ):
        task.prox(x, x, 0.0, ALL_WORKERS)
