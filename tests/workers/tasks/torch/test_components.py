"""Task wrappers, probes, clusters, routing and low-rank steps on torch models."""

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import offbeat
from offbeat import ConfigError
from offbeat.workers.probes import PROBES
from offbeat.workers.probes.dropout import thinned
from offbeat.workers.tasks import TASKS, Paths, TorchTask, mlp
from offbeat.workers.tasks.noisy import noisy
from offbeat.workers.tasks.noisy_softmax import noisy_softmax
from offbeat.workers.tasks.target_projection import target_projection
from offbeat.workers.tasks.wasserstein import wasserstein

PIXELS, DIGITS = load_digits(return_X_y=True)
INPUTS = torch.tensor(PIXELS[:400] / 16)
LABELS = torch.tensor(DIGITS[:400])
JOB = np.array([1]), np.array([3])
WRAPPERS = [noisy, noisy_softmax, target_projection, wasserstein]


class Functional(nn.Module):
    """A chain of layers that is not an ``nn.Sequential``."""

    def __init__(self, skips=False):
        super().__init__()
        self.first = nn.Linear(64, 8)
        self.second = nn.Linear(8, 8)
        self.last = nn.Linear(8, 10)
        self.skips = skips

    def forward(self, a):
        h = torch.tanh(self.first(a))
        following = torch.tanh(self.second(h))
        return self.last(h + following if self.skips else following)


def convolutional():
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)),
        nn.Conv2d(1, 4, 3),
        nn.ReLU(),
        nn.Conv2d(4, 6, 3),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(96, 10),
    )


def make_task(make=Functional, data=None, **options):
    torch.manual_seed(0)
    data = data or TensorDataset(INPUTS, LABELS)
    return TorchTask(make().double(), F.cross_entropy, data, **{"workers": 2, **options})


def make_twins():
    """Return the same network and data as a NumPy task and a torch task, and a model."""
    options = {"workers": 2, "batch": "full", "partition": "contiguous"}
    arrays = mlp(hidden=[8, 8], activation="tanh", dtype="float64", **options)
    data = TensorDataset(torch.tensor(arrays.shards.features), torch.tensor(arrays.shards.labels))
    return arrays, make_task(data=data, **options), arrays.initial(0)


def to_torch(arrays, x):
    layers = arrays.model.layers(x[None])
    return np.concatenate([part for w, b in layers for part in (w[0].T.ravel(), b.ravel())])


@pytest.mark.parametrize(
    "wrap",
    [
        lambda task: wasserstein(task, 3.0, ascent=4),
        lambda task: target_projection(task, seed=2),
        lambda task: target_projection(task, norm="l1"),
    ],
)
def test_gradients_are_those_of_the_closed_form_in_numpy(wrap):
    arrays, module, x = make_twins()
    loss, gradient = wrap(arrays).gradient(x[None], *JOB)
    wrapped = wrap(module)
    y = to_torch(arrays, x)[None]
    for found in (wrapped.gradient(y, *JOB), wrapped.full(y, JOB[0])):
        np.testing.assert_allclose(found[0], loss, rtol=1e-10)
        np.testing.assert_allclose(found[1][0], to_torch(arrays, gradient[0]), atol=1e-12)
    assert wrapped.evaluate(y[0]) == module.evaluate(y[0])


def noisy_loss(net, a, y):
    return F.cross_entropy(net(a + 0.25 * torch.randn_like(a)), y)


def noisy_softmax_loss(net, a, y):
    h = torch.tanh(net.second(torch.tanh(net.first(a))))
    w = net.last.weight[y]
    margin = w.norm(dim=1) * h.norm(dim=1) * (1 - F.cosine_similarity(w, h))
    lost = 0.1 * torch.randn(len(y), dtype=a.dtype).abs() * margin
    return F.cross_entropy(net.last(h) - F.one_hot(y, 10) * lost[:, None], y)


@pytest.mark.parametrize(
    ("wrap", "loss"), [(noisy, noisy_loss), (noisy_softmax, noisy_softmax_loss)]
)
def test_noisy_gradients_are_those_of_plain_pytorch(wrap, loss):
    task = wrap(make_task())
    _, found = task.gradient(task.initial(0)[None], *JOB)
    rows = task.rows(*JOB)[0]
    torch.manual_seed(task.numbers(*JOB)[0])
    expected = torch.autograd.grad(
        loss(task.module, INPUTS[rows], LABELS[rows]), [*task.module.parameters()]
    )
    np.testing.assert_allclose(found[0], torch.cat([g.ravel() for g in expected]), atol=1e-10)


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.parametrize(
    "options",
    [
        {"work": "local-steps(adamw(0.01), steps=15)"},
        {"work": "local-steps(steps=15)", "optimizer": "adamw(lr=0.01)"},
    ],
)
def test_wrapped_networks_train_and_resume(wrap, options, tmp_path):
    def run(task, steps, **more):
        stop = {"steps": steps}
        return offbeat.run(task, "local-sgd", 2, stop=stop, evaluate={}, **options, **more)

    task = (
        wasserstein(make_task(convolutional), 10.0, ascent=2)
        if wrap is wasserstein
        else wrap(make_task(convolutional))
    )
    whole = run(task, 30)
    assert whole.final["accuracy"] > 0.5
    assert not np.array_equal(whole.x, run(make_task(convolutional), 30).x)
    run(task, 11, folder=tmp_path)
    np.testing.assert_array_equal(
        offbeat.resume(tmp_path, task=task, overrides=["stop.steps=30"]).x, whole.x
    )


def test_the_ascent_leaves_batch_statistics_alone():
    def make():
        return nn.Sequential(nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))

    result = offbeat.run(
        wasserstein(make_task(make), 10.0),
        "local-sgd",
        2,
        work="local-steps(steps=3)",
        stop={"steps": 1},
    )
    assert result.model()[1].num_batches_tracked == 3


def make_token_task():
    data = TensorDataset((INPUTS * 16).long(), LABELS)
    return make_task(lambda: nn.Sequential(nn.EmbeddingBag(17, 8), nn.Linear(8, 10)), data)


def make_regression():
    return TorchTask(nn.Linear(64, 1).double(), F.mse_loss, TensorDataset(INPUTS, INPUTS[:, :1]))


def make_skipping():
    return make_task(lambda: Functional(skips=True))


def measure_dropout(task):
    x = task.initial(0)
    return PROBES.parse("dropout-stability").measure(task, x, x[None])


@pytest.mark.parametrize(
    ("use", "make", "message"),
    [
        (wasserstein, make_token_task, r"one floating-point tensor, but the inputs are int64"),
        (noisy, make_token_task, "Token ids cannot be perturbed"),
        (noisy_softmax, make_regression, r"needs scores of shape \[batch, classes\]"),
        (target_projection, make_skipping, '"last" is not fed by "second" alone'),
        (measure_dropout, make_skipping, "dropout-stability needs .* one chain"),
        (measure_dropout, make_regression, "no hidden neurons"),
        (
            noisy,
            lambda: wasserstein(make_task()),
            "cannot wrap a torch task that wasserstein wraps",
        ),
    ],
)
def test_unsuitable_models_are_refused(use, make, message):
    with pytest.raises(ConfigError, match=message):
        use(make())


def test_dropout_stability_is_that_of_the_numpy_network():
    arrays, module, x = make_twins()
    np.testing.assert_array_equal(
        thinned(module, to_torch(arrays, x), 0.4), to_torch(arrays, thinned(arrays, x, 0.4))
    )


def test_dropout_stability_drops_channels():
    task = make_task(convolutional)
    net = task.module
    h = INPUTS
    for layer in net:
        h = layer(h)
        if isinstance(layer, nn.ReLU):
            half = h.shape[1] // 2
            h = torch.cat([2 * h[:, :half], 0 * h[:, half:]], dim=1)
    expected = F.cross_entropy(h, LABELS) - F.cross_entropy(net(INPUTS), LABELS)
    assert measure_dropout(task)["dropout"] == pytest.approx(expected.item(), abs=1e-12)


def make_blobs(count, seed):
    """Return four distant blobs with a different labelling rule in each, and the blob ids."""
    generator = torch.Generator().manual_seed(seed)
    blob = torch.arange(count) % 4
    noise = torch.randn(count, 4, generator=generator, dtype=torch.double)
    labels = (noise[torch.arange(count), (blob + 1) % 4] > 0).long()
    return TensorDataset(0.1 * noise + 2 * F.one_hot(blob, 4), labels), blob


def test_clusters_divide_a_torch_task_and_new_inputs_are_routed():
    (train, blobs) = make_blobs(200, 0)
    (test, new_blobs) = make_blobs(80, 1)
    net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)).double()
    task = Paths(TorchTask(net, F.cross_entropy, train, test=test, partition="clusters"), [2, 2])
    owned = [set(blobs[task.task.rows(np.array([p]), np.array([0]))[0]].tolist()) for p in range(4)]
    assert sorted(map(sorted, owned)) == [[0], [1], [2], [3]]
    paths = task.route(test.tensors[0])
    assert all(blob in owned[path] for blob, path in zip(new_blobs.tolist(), paths, strict=True))
    result = offbeat.run(
        task, "dipaco", 2, work="path-steps('local-steps(steps=2, fresh=true)')", stop={"steps": 4}
    )
    scores = torch.zeros(80, 2, dtype=torch.double)
    for path in range(4):
        nn.utils.vector_to_parameters(torch.tensor(task.along(result.x, path)), net.parameters())
        scores[paths == path] = net(test.tensors[0][paths == path]).detach()
    assert result.final["test_loss"] == pytest.approx(
        F.cross_entropy(scores, test.tensors[1]).item()
    )
    assert result.final["test_accuracy"] == pytest.approx(
        (scores.argmax(1) == test.tensors[1]).double().mean()
    )


def test_held_out_rows_are_routed_in_numpy():
    inner = mlp("iris", workers=4, hidden=[5], partition="clusters", holdout=0.2, dtype="float64")
    task = Paths(inner, [2, 2])
    x = np.random.default_rng(0).standard_normal(task.dim)
    (a, y) = inner.shards.test
    centres = np.array(
        [inner.shards.features[inner.shards.draws.share(p)].mean(0) for p in range(4)]
    )
    paths = np.linalg.norm(a[:, None] - centres, axis=2).argmin(axis=1)
    hits = [
        inner.model.logits(task.along(x, p), row[None]).argmax()
        for p, row in zip(paths, a, strict=True)
    ] == y
    assert task.evaluate(x)["accuracy"] == hits.mean()
    assert task.splits["accuracy"] == "held-out"


@pytest.mark.wide
def test_a_language_model_is_clustered_and_routed(tmp_path):
    (tmp_path / "text.txt").write_text(("abcd " * 200 + "WXYZ-" * 200) * 3)
    inner = f'lm("{tmp_path / "text.txt"}", partition=clusters, length=16, holdout=0.3, workers=2)'
    task = Paths(TASKS.parse(inner), [2])
    paths = task.route(torch.tensor([list(b"bcd abcd abcd ab"), list(b"XYZ-WXYZ-WXYZ-WX")]))
    assert sorted(paths) == [0, 1]
    work = "path-steps('local-steps(adamw(0.01), steps=10, fresh=true)')"
    result = offbeat.run(task, "dipaco", 2, work=work, stop={"steps": 4}, evaluate={})
    assert result.final["test_perplexity"] < 0.1 * result.metrics[0]["test_perplexity"]


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(8, 6, batch_first=True)
        self.head = nn.Linear(6, 10)

    def forward(self, a):
        return self.head(self.gru(a.view(-1, 8, 8))[0][:, -1])


@pytest.mark.parametrize("make", [convolutional, Recurrent])
def test_low_rank_steps_move_every_weight_with_that_rank(make):
    task = make_task(make)
    x = offbeat.run(
        task, "local-sgd", work="low-rank(2, 'local-steps(steps=3, fresh=true)')", stop={"steps": 1}
    ).x
    moved = x - task.initial(0)
    for name, shape in task.shapes:
        matrix = moved[task.parts[name]].reshape(shape[0], -1)
        assert np.linalg.matrix_rank(matrix, 1e-12) == (2 if len(shape) > 1 else 0), name
