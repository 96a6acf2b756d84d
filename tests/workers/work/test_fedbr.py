"""FedBR: its loss terms, and which parameters minimise or maximise them."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import offbeat
from offbeat import ConfigError
from offbeat.workers.work.fedbr import TwoPartTask, fedbr


def two_parts(**options):
    torch.manual_seed(0)
    a = torch.randn(60, 6, dtype=torch.double)
    y = torch.arange(60) % 3
    features = nn.Sequential(nn.Linear(6, 5), nn.Tanh()).double()
    options = {"workers": 3, "batch": 8, "partition": "classes(1)", "pseudo": 4} | options
    head = nn.Linear(5, 3).double()
    return TwoPartTask(features, head, F.cross_entropy, TensorDataset(a, y), **options)


def run(task, work, steps=8):
    return offbeat.run(task, "local-sgd", 3, work=work, stop={"steps": steps}).x


@pytest.mark.wide
def test_fedbr_without_its_terms_is_local_sgd():
    task = two_parts()
    ours = run(task, "fedbr(0.1, mu=0.0, lam=0.0, steps=5)")
    np.testing.assert_array_equal(ours, run(task, "local-steps(sgd(0.1), steps=5)"))
    assert np.abs(run(task, "fedbr(0.1, steps=5)") - ours).max() > 1e-3


@pytest.mark.parametrize(("mu", "lam"), [(1.0, 0.0), (0.0, 1.0)])
def test_features_lower_a_term_and_the_projection_raises_the_contrast(mu, lam):
    """Compare with finite differences. The projection's gradient has the opposite sign."""
    task = two_parts()
    g = np.random.default_rng(0)
    start = task.initial(0)
    job = (np.array([1]), np.array([3]))
    y = start + 0.1 * g.standard_normal(task.dim)
    inputs = task.task_data.train.batch(task.rows(*job)[0])[0]

    def value(x):
        pieces = (task._split(torch.tensor(at)) for at in (x, start))
        contrast, even = task.terms(*pieces, inputs, 2.0)
        return mu * float(contrast) + lam * float(even)

    slope = task.bias(y[None], start[None], *job, mu, lam, 2.0)[0]
    own = np.repeat([n.startswith("projection") for n in task.tensor_names], task.tensors)
    for side, sign in ((own, -1), (~own, 1)):
        way = g.standard_normal(task.dim) * side
        difference = (value(y + 1e-6 * way) - value(y - 1e-6 * way)) / 2e-6
        assert sign * difference == pytest.approx(slope @ way, rel=1e-5, abs=1e-9)
    assert (np.abs(slope[own]).max() > 0) == (mu > 0)


def test_a_pseudo_input_is_the_mean_of_ten_training_samples_of_one_worker():
    data = TensorDataset(torch.eye(60, dtype=torch.double), torch.arange(60) % 3)
    parts = nn.Linear(60, 5).double(), nn.Linear(5, 3).double()
    task = TwoPartTask(*parts, F.cross_entropy, data, holdout=0.2, pseudo=6)
    assert task.pseudo.shape == (6, 60)
    task = task.for_run(3, 1)
    for number, pseudo in enumerate(task.pseudo.numpy()):
        assert sorted(pseudo)[-11:] == pytest.approx([0] + 10 * [0.1])
        assert set(np.flatnonzero(pseudo)) <= set(task.data_division.shards[number % 3])


def test_a_task_without_two_parts_is_refused():
    with pytest.raises(ConfigError, match="needs features and a classifier"):
        offbeat.run("quadratic", "local-sgd", 3, work="fedbr", stop={"steps": 2})


def test_a_step_is_that_of_plain_pytorch():
    """The projection ascends first, at the full rate. Input j is contrasted with pseudo input j."""
    task = two_parts(pseudo=8, hidden=2)
    job = (np.array([1]), np.array([0]))
    lr = 0.3
    mu = 0.5
    x = task.initial(0)
    _, update = fedbr(lr, steps=1, mu=mu).update(task, x[None], *job, np.array([1]), {})
    net = task.copy_trained(x, None)
    assert net["projection"][0].out_features == 10
    a, y = task.task_data.train.batch(task.rows(*job)[0])
    first = net["features"](task.pseudo).detach()

    def contrast():
        u, z, v = map(net["projection"], (net["features"](task.pseudo), first, net["features"](a)))
        near, far = ((2 * F.cosine_similarity(u, other)).exp() for other in (z, v))
        return -(near / (near + far)).log().mean()

    def descend(loss, *parts):
        optimizer = torch.optim.SGD([p for part in parts for p in net[part].parameters()], lr)
        net.zero_grad()
        loss.backward()
        optimizer.step()

    descend(-contrast(), "projection")
    even = -F.log_softmax(net(task.pseudo), dim=1).mean()
    descend(F.cross_entropy(net(a), y) + mu * contrast() + even, "features", "classifier")
    after = nn.utils.parameters_to_vector(net.parameters()).detach().numpy()
    np.testing.assert_allclose(update[0], x - after, atol=1e-12)
