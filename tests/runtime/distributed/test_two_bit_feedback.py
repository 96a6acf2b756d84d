"""Two bits feed back the errors of SGD's and Muon's parameters, and of no others."""

import numpy as np
import pytest
import torch
from gossip_ranks import N, flatten, make_problem
from plain_two_bits import PlainRotatedMean
from torch import nn

import offbeat
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.unchanged.replicated import _make_stand_in

STEPS = 6
# The optimisers of the weights and of the biases, and whether each feeds its errors back.
CASES = {"SGD": ("SGD", "SGD"), "Muon first": ("Muon", "AdamW"), "SGD last": ("AdamW", "SGD")}


def make_optimizers(model, case):
    names, parameters = CASES[case], list(model.parameters())
    groups = [parameters] if names[0] == names[1] else [parameters[::2], parameters[1::2]]
    return [getattr(torch.optim, name)(own, 0.01) for name, own in zip(names, groups, strict=False)]


def train_plainly(case):
    model, inputs, targets = make_problem()
    optimizers, parameters = make_optimizers(model, case), list(model.parameters())
    sizes, fed_back = [p.numel() for p in parameters], [name != "AdamW" for name in CASES[case]] * 2
    average = PlainRotatedMean("rotated2", sizes, case != "SGD", fed_back)
    for _ in range(STEPS):
        losses = [nn.functional.mse_loss(model(inputs[i]), targets[i]) for i in range(N)]
        rows = [nn.utils.parameters_to_vector(torch.autograd.grad(f, parameters)) for f in losses]
        for p, piece in zip(parameters, average(rows).split(sizes), strict=True):
            p.grad = piece.view_as(p)
        for optimizer in optimizers:
            optimizer.step()
    return flatten(model)


def train_on_rank(rank, case):
    model, inputs, targets = make_problem()
    method = "allreduce(compressor=rotated2)"
    wrappers = [
        offbeat.DistributedOptimizer(model, one, method) for one in make_optimizers(model, case)
    ]
    for _ in range(STEPS):
        model.zero_grad()
        nn.functional.mse_loss(model(inputs[rank]), targets[rank]).backward()
        for wrapper in wrappers:
            wrapper.step()
    return flatten(model)


@pytest.mark.parametrize("case", CASES)
def test_a_loop_equals_a_plain_one_with_feedback_for_those_parameters(case, pool):
    expected = train_plainly(case)
    for found in pool.run(train_on_rank, case):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("case", [*CASES, "AdamW"])
def test_an_unchanged_script_has_the_rules_of_its_own_optimizers(case):
    model = make_problem()[0]
    names = CASES.get(case, (case, case))
    optimizers = (
        make_optimizers(model, case) if case in CASES else [torch.optim.AdamW(model.parameters())]
    )
    parameters = LoopParameters(model)
    parameters.note_optimizer(_make_stand_in(model, optimizers))
    assert parameters.fed_back == [name != "AdamW" for name in names] * 2
