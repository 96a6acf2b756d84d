"""With "allreduce", a loop gives what it gives with DistributedDataParallel."""

from contextlib import nullcontext
from unittest.mock import patch

import numpy as np
import pytest
import torch
from gossip_ranks import flatten
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import offbeat
from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.steppers import gradients

STEPS = 5


class Fail(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        raise MemoryError


class Net(nn.Module):
    def __init__(self, features):
        super().__init__()
        self.features = features
        self.first = nn.Linear(5, 6)
        self.middle = nn.Linear(6, 6)
        self.branch = nn.Linear(6, 6)
        self.last = nn.Linear(6, 2)

    def forward(self, x, uses_branch=True, fails=False):
        x = self.first(x).tanh()
        x = Fail.apply(x) if fails else x
        x = self.apply_layer(self.middle, x).tanh()
        return self.apply_layer(self.last, self.branch(x) if uses_branch else x)

    def apply_layer(self, layer, x):
        if "checkpoint" not in self.features:
            return layer(x)
        return checkpoint(layer, x, use_reentrant="reentrant" in self.features)


def build(make_model, make_optimizer, is_ddp, **ddp_options):
    """Return the module to call, its optimiser, and the object that has ``no_sync``."""
    torch.manual_seed(0)
    model = make_model()
    optimizer = make_optimizer(model.parameters())
    if is_ddp:
        model = DistributedDataParallel(model, **ddp_options)
        return model, optimizer, model
    with patch.object(gradients, "BUCKET_BYTES", 100):
        optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce")
    return model, optimizer, optimizer


def make_adamw(parameters):
    return torch.optim.AdamW(parameters, lr=0.05, eps=0.1)  # the gradient's scale matters


def train(rank, features, is_ddp):
    dtype = torch.float32 if "scaler" in features else torch.float64
    make_optimizer = make_adamw
    if "lbfgs" in features:
        make_optimizer = lambda parameters: torch.optim.LBFGS(parameters, lr=0.1, max_iter=2)  # noqa: E731
    model, optimizer, syncer = build(
        lambda: Net(features).to(dtype),
        make_optimizer,
        is_ddp,
        find_unused_parameters="unused" in features,
    )
    scaler = torch.amp.GradScaler("cpu", 256.0, growth_interval=2, enabled="scaler" in features)
    for step in range(STEPS):

        def compute_loss(part, step=step, **options):
            generator = torch.Generator().manual_seed(100 * step + 10 * part + rank)
            inputs = torch.randn(8, 5, generator=generator, dtype=dtype)
            skips = "unused" in features and (step == 1 or (step == 2 and rank == 1))
            loss = (model(inputs, not skips, **options) - rank).square().mean()
            return loss * np.inf if "scaler" in features and (step, rank) == (2, 3) else loss

        def closure(step=step):
            if "fails" in features and step == 2 and not is_ddp:  # DDP cannot continue after it
                with pytest.raises(MemoryError):
                    compute_loss(3, fails=True).backward()
            optimizer.zero_grad(set_to_none="zeros" not in features)
            for part in (1, 2) if "accumulate" in features else ():
                with syncer.no_sync() if "no_sync" in features else nullcontext():
                    scaler.scale(compute_loss(part)).backward()
            scaler.scale(loss := compute_loss(0)).backward()
            if "clip" in features:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            return loss

        if "closure" in features:
            optimizer.step(closure)
        else:
            closure()
            scaler.step(optimizer)
            scaler.update()
    return flatten(model), scaler.get_scale()


@pytest.mark.each(6)
@pytest.mark.parametrize(
    "features",
    [
        "accumulate no_sync clip unused",
        "plain",
        "clip",
        "scaler clip",
        "scaler",
        "accumulate",
        "fails zeros",
        "fails",
        "unused",
        "unused zeros",
        "zeros accumulate no_sync",
        "checkpoint",
        "checkpoint reentrant",
        "checkpoint reentrant accumulate zeros",
        "closure clip",
        "closure lbfgs",
    ],
)
def test_allreduce_equals_ddp(features, pool):
    ours, theirs = (pool.run(train, features.split(), is_ddp) for is_ddp in (False, True))
    tolerance = 1e-6 if "scaler" in features else 1e-12
    for (found, scale), (expected, expected_scale) in zip(ours, theirs, strict=True):
        np.testing.assert_array_equal(found, ours[0][0])
        np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance, equal_nan=False)
        assert scale == expected_scale


def train_embedding(rank, is_ddp):
    model, optimizer, _ = build(
        lambda: nn.Embedding(12, 3, sparse=True).double(), torch.optim.SparseAdam, is_ddp
    )
    for step in range(STEPS):
        optimizer.zero_grad()
        indices = [] if (step, rank) == (2, 1) else [rank, step + rank, rank]
        if indices or is_ddp:  # without a backward pass, it still gets a sparse gradient
            model(torch.tensor(indices, dtype=torch.int64)).square().sum().backward()
        optimizer.step()
    return flatten(model)


def test_sparse_gradients_stay_sparse_as_in_ddp(pool):
    ours, theirs = (pool.run(train_embedding, is_ddp) for is_ddp in (False, True))
    np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-12)


def hold_gradient(rank):
    model, optimizer, _ = build(lambda: Net([]), make_adamw, False)
    model(torch.ones(1, 5)).sum().backward()
    held, copy = model.first.weight.grad, model.first.weight.grad.clone()
    optimizer.step()
    optimizer.zero_grad()
    model(torch.randn(1, 5)).sum().backward()
    return torch.equal(held, copy)


def test_a_later_pass_does_not_overwrite_a_gradient_that_the_user_holds(pool):
    assert all(pool.run(hold_gradient))


def search_lines(rank):
    def make_optimizer(parameters):
        return torch.optim.LBFGS(parameters, max_iter=4, line_search_fn="strong_wolfe")

    def run(model, optimizer, shifts):
        def closure():
            optimizer.zero_grad()
            loss = sum((model(inputs + shift) - shift).square().mean() for shift in shifts)
            (loss := loss / len(shifts)).backward()
            return loss

        losses = [optimizer.step(closure).item() for _ in range(2)]
        return np.append(flatten(model), losses)

    inputs = torch.linspace(-1, 1, 20, dtype=torch.float64).view(4, 5)
    model, optimizer, _ = build(lambda: Net([]).double(), make_optimizer, False)
    torch.manual_seed(0)
    plain = Net([]).double()
    return run(model, optimizer, [rank]), run(plain, make_optimizer(plain.parameters()), range(4))


@pytest.mark.wide
def test_a_line_search_equals_that_on_the_merged_batch(pool):
    for found, expected in pool.run(search_lines):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-9)


def fail_on_one_rank(rank, steps_anyway):
    model, optimizer, _ = build(lambda: Net([]), make_adamw, False)
    with pytest.raises(MemoryError) if rank == 1 else nullcontext():
        model(torch.ones(1, 5) * rank, fails=rank == 1).sum().backward()
    if rank != 1 or steps_anyway:
        optimizer.step()
        return flatten(model)
    with pytest.raises(ComputeError, match="failed on this rank, but not on all"):
        model(torch.ones(1, 5)).sum().backward()
    with pytest.raises(ComputeError, match="failed on this rank, but not on all"):
        optimizer.step()
    return None


def test_a_backward_pass_that_fails_on_one_rank_never_leaves_different_models(pool):
    first, *others = pool.run(fail_on_one_rank, True)
    np.testing.assert_array_equal(others, [first] * 3)
    assert pool.run(fail_on_one_rank, False)[1] is None
