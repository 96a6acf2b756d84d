"""``max_grad_norm`` takes the steps of a script that calls ``clip_grad_norm_``."""

import math

import pytest
import torch
from torch import nn

from offbeat import ConfigError, DistributedOptimizer

MAX_NORM = 0.05


def train(rank, method, loop, clipping):
    """Return the weights, after clipping by "argument", by "hand" or not at all."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))
    parts = [model[0], model[2]] if "two optimisers" in loop else [model]
    options = {"max_grad_norm": MAX_NORM} if clipping == "argument" else {}
    options |= {"topology": "ring"} if method in ("motef-auto", "dsgd") else {}
    optimizers = [
        DistributedOptimizer(model, torch.optim.SGD(part.parameters(), 0.5), method, **options)
        for part in parts
    ]
    scaler = torch.amp.GradScaler("cpu", enabled="scaler" in loop)
    torch.manual_seed(1 + rank)

    def compute():
        model.zero_grad()
        scaler.scale((model(torch.randn(4, 8)) - 1).square().mean()).backward()
        if clipping == "hand":
            for optimizer in optimizers:
                scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)

    for _ in range(5):
        if loop == "closure":
            optimizers[0].step(compute)
            continue
        compute()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
    for optimizer in optimizers:
        optimizer.close()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.each(5)
@pytest.mark.parametrize("loop", ["plain", "closure", "scaler", "two optimisers with a scaler"])
@pytest.mark.parametrize("method", ["allreduce", "diloco(allreduce=ring)", "motef-auto"])
def test_the_argument_clips_like_the_script(method, loop, pool):
    if method == "motef-auto" and "two" in loop:
        method = "dsgd"  # MoTEF takes only one optimiser
    ours, by_hand, unclipped = (
        pool.run(train, method, loop, clipping)[0] for clipping in ("argument", "hand", None)
    )
    torch.testing.assert_close(ours, by_hand)
    assert (ours - unclipped).norm() > 0.1


def test_async_allreduce_clips_its_mean_as_ddp_does(pool):
    ours = pool.run(train, "async-allreduce", "plain", "argument")[0]
    torch.testing.assert_close(ours, pool.run(train, "allreduce", "plain", "hand")[0])


@pytest.mark.parametrize("value", [0, -1.0, math.nan, math.inf, "1", True])
def test_a_norm_that_is_not_a_positive_number_is_refused(value, pool):
    def create(rank):
        model = nn.Linear(2, 2)
        with pytest.raises(ConfigError, match="max_grad_norm must be a positive number"):
            DistributedOptimizer(
                model, torch.optim.SGD(model.parameters()), "allreduce", max_grad_norm=value
            )

    pool.run(create)
