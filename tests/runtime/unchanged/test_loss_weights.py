"""The gradients of unequal batches add up to DDP's, or the loss is refused."""

from contextlib import closing

import pytest
import torch
import torch.distributed as dist
from ranks import RankPool
from torch import nn
from torch.nn import functional

from offbeat import ConfigError
from offbeat.runtime.unchanged.loaders import BatchSize
from offbeat.runtime.unchanged.loss_weights import LossWeights

GIVEN, TOKENS = 6, 5
RESIZED = [9, 7, 6, 2]


@pytest.fixture(scope="module")
def pool():
    with closing(RankPool(len(RESIZED))) as ranks:
        yield ranks


class FusedLoss(torch.autograd.Function):
    @staticmethod
    def forward(context, scores):
        context.shape = scores.shape
        return scores.sum()

    @staticmethod
    def backward(context, gradient):
        return gradient.expand(context.shape)


def each(scores, labels, **options):
    return functional.cross_entropy(scores.transpose(1, 2), labels, reduction="none", **options)


def flat(scores, labels, **options):
    return functional.cross_entropy(scores.flatten(0, 1), labels.flatten(), **options)


def hide(labels):
    return labels.where(labels > 0, -100)


def count_all(labels):
    dist.all_reduce(count := (labels > 0).sum())
    return count


EXACT = {
    "mean": lambda s, y, w: flat(s, y),
    "smoothed": lambda s, y, w: flat(s, y, label_smoothing=0.1),
    "sum": lambda s, y, w: flat(s, y, reduction="sum"),
    "mean times the length": lambda s, y, w: flat(s, y) * len(y),
    "divided before the sum": lambda s, y, w: (each(s, y) / len(y)).sum(),
    "sum of means": lambda s, y, w: each(s, y).mean(1).sum(),
    "mean of sums": lambda s, y, w: each(s, y).sum(1).mean(),
    "mean over the batch first": lambda s, y, w: each(s, y).mean(0).sum(),
    "weighted mean": lambda s, y, w: (each(s, y) * (1 + y.sum(1, keepdim=True))).mean(),
    "all ranks' tokens": lambda s, y, w: flat(s, hide(y), reduction="sum") / count_all(y),
    "selected tokens": lambda s, y, w: each(s, y)[y > 0].sum() / count_all(y),
    "chunks": lambda s, y, w: sum(part.sum() for part in each(s, y).flatten().split(8)),
    "stacked terms": lambda s, y, w: torch.stack([flat(s, y), s.abs().mean()]).sum(),
    "divergence": lambda s, y, w: functional.kl_div(s, s.detach().exp(), reduction="batchmean"),
    "a detector": lambda s, y, w: flat(s, y) + (s.abs().sum(2) * (y > 0)).sum() / count_all(y),
    "a penalty": lambda s, y, w: flat(s, y, reduction="sum") + (w @ w.T).square().mean(),
    "a learned factor": lambda s, y, w: flat(s, y) * (-w[0, 0]).exp() + w[0, 0],
    "a term times zero": lambda s, y, w: flat(s, y) + 0 * s.sum(),
    "a sum of the scores": lambda s, y, w: flat(s, y) + s[:, 0].sum(),
    "a stacked mixture": lambda s, y, w: torch.stack([flat(s, y), s.abs().sum()]).mean(),
    "a critic": lambda s, y, w: s[:, 0].mean() - s[:, 1].mean(),
}
REFUSED = {
    "a root": (lambda s, y, w: flat(s, y).sqrt(), "neither a mean nor a sum"),
    "a batch's statistic": (lambda s, y, w: s.mean(0).square().sum(), "neither a mean nor a sum"),
    "a root of the length": (lambda s, y, w: each(s, y).sum() / len(y) ** 0.5, "neither a mean"),
    "pairs": (lambda s, y, w: (s[:, 0] @ s[:, 1].T).square().mean(), "compares the samples"),
    "a function": (lambda s, y, w: FusedLoss.apply(s), "function FusedLoss hides"),
    "a learned mixture": (lambda s, y, w: flat(s, y) + w[0, 0] * s.sum(), "both a mean and a sum"),
}


def compute_gradient(rank, loss, sizes, weights=None, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 4)).double()
    inputs, labels = torch.randn(24, TOKENS, 3).double(), torch.randint(4, (24, TOKENS))
    inputs, labels = (one.split(sizes)[rank] for one in (inputs, labels))
    root = loss(model(inputs), labels, model[0].weight)
    if weights is None:
        root.backward()
    else:
        size = BatchSize(sizes[rank], GIVEN)
        with weights.weighting([root], [torch.ones_like(root)], size) as gradients:
            root.backward(*gradients)
        weights.end_step()
    gradient = nn.utils.parameters_to_vector(p.grad for p in model.parameters())
    dist.all_reduce(gradient)
    return gradient


def measure_errors(rank, name):
    weights, errors = LossWeights(), []
    weights.request_comparison()
    for seed in range(4):  # the last steps use what the first have found
        resized = compute_gradient(rank, EXACT[name], RESIZED, weights, seed)
        expected = compute_gradient(rank, EXACT[name], [GIVEN] * 4, seed=seed)
        errors.append(float((resized - expected).norm() / expected.norm()))
    return errors, weights.is_due


@pytest.mark.parametrize("name", EXACT)
def test_resized_batches_have_ddps_gradient(name, pool):
    for errors, is_due in pool.run(measure_errors, name):
        assert max(errors) < 1e-12
        assert not is_due


def grow_term(rank, name):
    """Return the errors of a loss whose second term counts only after some steps."""

    def compute(scores, labels, _):
        term = scores.square()
        if name == "factor":
            return flat(scores, labels) + max(step - 11, 0) * term.sum()
        return flat(scores, labels) + (term * (labels[..., None] * (step > 11) > 0)).sum()

    weights, errors = LossWeights(), []
    weights.request_comparison()
    for step in range(16):
        resized = compute_gradient(rank, compute, RESIZED, weights, step)
        expected = compute_gradient(rank, compute, [GIVEN] * 4, seed=step)
        errors.append(float((resized - expected).norm() / expected.norm()))
    return max(errors), weights.is_due


@pytest.mark.parametrize("name", ["factor", "mask"])
def test_a_term_that_is_zero_at_first_is_weighted_later(name, pool):
    error, is_due = pool.run(grow_term, name)[0]
    assert error < 1e-12
    assert not is_due


def find_refusal(rank, losses):
    weights, roots = LossWeights(), []
    try:
        for loss in losses:
            weights.request_comparison()
            torch.manual_seed(0)
            model = nn.Linear(3, 4).double()
            scores = model(torch.randn(RESIZED[rank], TOKENS, 3).double()).tanh()
            roots = [loss(scores, torch.ones(RESIZED[rank], TOKENS).long(), model.weight)]
            with weights.weighting(roots, [torch.ones_like(roots[0])], BatchSize(len(scores), 6)):
                weights.end_step()
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("name", REFUSED)
def test_a_loss_that_cannot_be_weighted_is_refused(name, pool):
    loss, reason = REFUSED[name]
    assert reason in pool.run(find_refusal, [loss])[0]


def test_a_term_that_changes_its_divisor_is_refused(pool):
    losses = [lambda s, y, w: each(s, y).sum() / len(y), lambda s, y, w: each(s, y).sum() / 6]
    assert "no longer a mean" in pool.run(find_refusal, losses)[0]
