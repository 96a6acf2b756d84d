"""A large node that compresses during its next gradient, against one that does so in its step."""

from copy import deepcopy
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from gossip_ranks import flatten, make_problem

import offbeat
from offbeat.runtime.distributed.comm import overlapping_node
from offbeat.runtime.distributed.steppers import group_gossip
from offbeat.runtime.gossip.node import formulas


def train(rank, method, graph, overlaps):
    """Return the weights after a stage of three steps for each of ``overlaps``, each resumed."""
    state, generator = None, torch.Generator().manual_seed(rank)
    for is_overlapping in overlaps:
        torch.manual_seed(0)
        model = torch.nn.Linear(400, 401)
        adamw = torch.optim.AdamW(model.parameters(), 0.01)
        can_overlap = group_gossip.can_overlap if is_overlapping else lambda network: False
        with patch.object(group_gossip, "can_overlap", can_overlap):
            optimizer = offbeat.DistributedOptimizer(model, adamw, method, graph)
            if state is not None:
                optimizer.load_state_dict(state)
        assert optimizer._replica.stepper.node.postpones == is_overlapping
        for _ in range(3):
            optimizer.zero_grad()
            (model(torch.randn(4, 400, generator=generator)) - rank).square().mean().backward()
            optimizer.step()
            with optimizer.averaged():
                pass
        state = deepcopy(optimizer.state_dict())
        weights, sent = model.weight.detach().clone(), optimizer.bytes_sent
        optimizer.close()
    return weights, sent


def compare_nodes(rank, method, graph):
    expected, expected_bytes = train(rank, method, graph, [False] * 4)
    weights, sent = train(rank, method, graph, [True, True, False, True])
    assert torch.equal(weights, expected)
    assert sent == expected_bytes


@pytest.mark.each(3)
@pytest.mark.parametrize("graph", ["ring", "one-peer-exponential"])
@pytest.mark.parametrize("method", ["motef-auto", "motef-auto(compressor=int1)", "motef"])
def test_overlapping_changes_no_bit_also_across_checkpoints(method, graph, pool):
    pool.run(compare_nodes, method, graph)


@pytest.mark.parametrize(
    ("method", "graph"),
    [("motef-pairs", None), ("motef-auto(compressor=rotated1)", "one-peer-exponential")],
)
def test_overlapping_changes_no_bit_of_rotated_signs(method, graph, pool):
    pool.run(compare_nodes, method, graph)


def train_tiny_model(rank, steps, states=None):
    model, inputs, targets = make_problem()
    adamw = torch.optim.AdamW(model.parameters(), 0.01)
    method = "motef-auto" if states else "motef-auto(rate=fixed)"  # which a stored state keeps
    with offbeat.DistributedOptimizer(model, adamw, method, "ring") as optimizer:
        if states is not None:
            optimizer.load_state_dict(torch.load(states, weights_only=True)[rank])
        for _ in range(optimizer.run_step, steps):
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(inputs[rank]), targets[rank]).backward()
            optimizer.step()
        return flatten(model)


def test_a_stored_state_of_format_5_continues(pool):
    """It is of this model after four steps of a node that overlaps."""
    states = Path(__file__).parents[2] / "compat/optimizer_states/format-5-overlap.pt"
    resumed = pool.run(train_tiny_model, 8, states)
    np.testing.assert_allclose(resumed, pool.run(train_tiny_model, 8), atol=1e-9)


def resume_with_sums(rank, steps, states):
    with patch.object(overlapping_node, "MIN_SUMMED_SIZE", 0):
        return train_tiny_model(rank, steps, states)


def test_a_stored_state_of_format_5_continues_with_a_sum_of_its_copies(pool):
    states = Path(__file__).parents[2] / "compat/optimizer_states/format-5-overlap.pt"
    resumed = pool.run(resume_with_sums, 8, states)
    np.testing.assert_allclose(resumed, pool.run(train_tiny_model, 8), atol=1e-5)


def train_with_hook(rank, slice_size, keeps_gradients):
    """Return the weights, and copies of the gradients that the optimiser got or has kept."""
    torch.manual_seed(0)
    model, seen = torch.nn.Linear(40, 41), []
    inner = torch.optim.AdamW(model.parameters(), 0.01)

    def note_and_change_gradient(*_):
        gradient = model.weight.grad.mul_(2)
        seen.append(gradient if keeps_gradients else gradient.clone())

    inner.register_step_pre_hook(note_and_change_gradient)
    generator = torch.Generator().manual_seed(rank)
    with (
        patch.object(formulas, "SLICE_SIZE", slice_size),
        offbeat.DistributedOptimizer(model, inner, "motef-auto", "ring") as optimizer,
    ):
        for _ in range(6):
            optimizer.zero_grad()
            (model(torch.randn(4, 40, generator=generator)) - rank).square().mean().backward()
            own = model.weight.grad.clone()
            optimizer.step()
            assert torch.equal(model.weight.grad, own)
        return np.append(flatten(model), torch.stack(seen))


@pytest.mark.parametrize("keeps_gradients", [False, True])
def test_a_step_in_the_memory_of_the_model_changes_no_bit(keeps_gradients, pool):
    whole = pool.run(train_with_hook, 10**6, keeps_gradients)
    np.testing.assert_array_equal(pool.run(train_with_hook, 100, keeps_gradients), whole)
