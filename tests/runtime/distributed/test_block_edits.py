"""What a script does to its model inside ``averaged()``, against a run that does nothing there."""

import copy
from contextlib import suppress
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

import offbeat
from offbeat.core.errors import ConfigError


class Network(nn.Module):
    """A frozen matrix with an adapter that the script merges by itself, and a trained head."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.randn(6, 6), requires_grad=False)
        self.adapter = nn.Parameter(torch.zeros(6, 6))
        self.norm, self.head = nn.BatchNorm1d(6), nn.Linear(6, 6)

    def forward(self, inputs):
        return self.head(self.norm(inputs @ (self.base + self.adapter)))


def merge(model):
    model.base.add_(model.adapter)


def unmerge(model):
    model.base.sub_(model.adapter)


def merge_and_reset(model):
    merge(model)
    model.adapter.zero_()


def load_other_weights(model, **options):
    state = model.state_dict()
    model.load_state_dict({key: state[key] * (key == "base") for key in state}, **options)


def swap_in_average(model):
    model.backup = model.head.weight.data
    model.head.weight.data = torch.ones(6, 6)


def swap_back(model):
    model.head.weight.data = model.backup


def fail_halfway(model):
    model.half().head.weight.zero_()
    raise KeyError


def toggle_gradients(model):
    model.requires_grad_(False)
    for p in model.parameters():
        p.requires_grad_(p is not model.base)


def resize(model):
    model.head.weight.data = torch.ones(7, 6)


def do_nothing(model):
    pass


# What happens before the block, inside it and after it; and a part of the warning, if there is one.
HARMLESS = {
    "merge and unmerge": (do_nothing, lambda m: (merge(m), unmerge(m)), do_nothing, None),
    "edit of a buffer": (do_nothing, lambda m: m.norm.running_var.zero_(), do_nothing, None),
    "swap and back": (do_nothing, lambda m: (swap_in_average(m), swap_back(m)), do_nothing, None),
    "half and back": (do_nothing, lambda m: m.half().float(), do_nothing, None),
    "bfloat16": (do_nothing, lambda m: m.to(torch.bfloat16), do_nothing, None),
    "double": (do_nothing, lambda m: m.double(), do_nothing, None),
    "requires_grad and back": (do_nothing, toggle_gradients, do_nothing, None),
    "edit of a copy": (do_nothing, lambda m: merge_and_reset(copy.deepcopy(m)), do_nothing, None),
}
# The same, with a part of the error.
HARMFUL = {
    "edit of trained weights": (do_nothing, lambda m: m.adapter.mul_(2), do_nothing, "trains on"),
    "load_state_dict": (do_nothing, load_other_weights, do_nothing, "trains on"),
    "swap": (do_nothing, swap_in_average, do_nothing, "trains on"),
    "swap back afterwards": (do_nothing, swap_in_average, swap_back, "trains on"),
    "exception": (do_nothing, fail_halfway, do_nothing, "trains on"),
    "unmerge afterwards": (do_nothing, merge, unmerge, "changed back after it"),
    "merge beforehand": (merge, unmerge, do_nothing, "trains on"),
    "merge and reset": (do_nothing, merge_and_reset, do_nothing, "trains on"),
    "assign": (do_nothing, lambda m: load_other_weights(m, assign=True), do_nothing, "replaced"),
    "new module": (
        do_nothing,
        lambda m: setattr(m, "head", nn.Linear(6, 6)),
        do_nothing,
        "replaced",
    ),
    "no module": (do_nothing, lambda m: setattr(m, "norm", nn.Identity()), do_nothing, "removed"),
    "weight_norm": (
        do_nothing,
        lambda m: parametrizations.weight_norm(m.head),
        do_nothing,
        "replaced",
    ),
    "orthogonal": (
        do_nothing,
        lambda m: parametrizations.orthogonal(m.head),
        do_nothing,
        "trains on",
    ),
    "resize": (do_nothing, resize, do_nothing, "resized"),
    "unfreeze": (do_nothing, lambda m: m.requires_grad_(), do_nothing, "after unfreezing"),
}
# These stay, as they would without offbeat.
LASTING = {
    "edit of frozen weights": (lambda m: m.base.mul_(0.5), "training continues with that"),
    "mask": (lambda m: prune.custom_from_mask(m.head, "weight", torch.eye(6)), None),
    "freeze": (lambda m: m.norm.requires_grad_(False), None),
}


def train(rank, method, before, inside, after, error=None):
    """Return the model's tensors after steps around one block, and the warnings about that."""
    torch.manual_seed(0)
    model = Network()
    inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.05)
    graph = "ring" if method == "dsgd" else None
    optimizer = offbeat.DistributedOptimizer(model, inner, method, graph)
    inputs, targets = torch.randn(2, 8, 6, generator=torch.Generator().manual_seed(rank))

    def take_steps():
        for _ in range(4):
            optimizer.zero_grad(set_to_none=False)
            nn.functional.mse_loss(model(inputs), (targets + inputs.flip(1) * 5)).backward()
            optimizer.step()

    take_steps()
    with patch("offbeat.runtime.distributed.comm.connection.log") as log:
        with torch.no_grad():
            before(model)
        with suppress(KeyError), optimizer.averaged(), torch.no_grad():
            inside(model)
        with torch.no_grad():
            after(model)
    if error is not None:
        with pytest.raises(ConfigError, match=error):
            take_steps()
        return None
    take_steps()
    optimizer.close()
    return dict(model.state_dict()), [call.args[0] for call in log.warning.call_args_list]


def assert_warned(warnings, text):
    assert [text in warning for warning in warnings] == ([] if text is None else [True])


@pytest.mark.parametrize("method", ["dsgd", pytest.param("allreduce", marks=pytest.mark.wide)])
def test_training_continues_as_if_the_block_had_done_nothing(pool, method):
    expected, _ = pool.run(train, method, do_nothing, do_nothing, do_nothing)[0]
    for name, (*actions, warning) in HARMLESS.items():
        for tensors, warnings in pool.run(train, method, *actions):
            torch.testing.assert_close(tensors, expected, msg=f"{name}: {{}}".format)
            assert_warned(warnings, warning)


def shares_memory_after_a_swap_of_equal_weights(rank):
    model = nn.Linear(6, 6)
    inner = torch.optim.SGD(model.parameters(), 0.1)
    with offbeat.DistributedOptimizer(model, inner, "dsgd", "ring") as optimizer:
        nn.init.ones_(model.weight)
        average = model.weight.detach().clone()
        average, model.weight.data = model.weight.data, average
        with optimizer.averaged():
            average, model.weight.data = model.weight.data, average
        return average.data_ptr() == model.weight.data_ptr()


def test_an_average_that_still_equals_the_weights_keeps_its_own_memory(pool):
    assert not any(pool.run(shares_memory_after_a_swap_of_equal_weights))


@pytest.mark.each(3)
@pytest.mark.parametrize("name", HARMFUL)
def test_an_edit_that_is_only_half_undone_stops_the_next_step(pool, name):
    pool.run(train, "dsgd", *HARMFUL[name])


@pytest.mark.wide
@pytest.mark.parametrize("name", LASTING)
def test_other_edits_stay_as_if_they_had_followed_the_block(pool, name):
    action, warning = LASTING[name]
    expected, _ = pool.run(train, "dsgd", do_nothing, do_nothing, action)[0]
    for tensors, warnings in pool.run(train, "dsgd", do_nothing, action, do_nothing):
        torch.testing.assert_close(tensors, expected, rtol=0, atol=0)
        assert_warned(warnings, warning)


@pytest.mark.wide
@pytest.mark.parametrize("actions", [(merge, unmerge, do_nothing), (do_nothing, merge, unmerge)])
def test_with_one_model_a_merge_may_cross_the_edge_of_the_block(pool, actions):
    expected, _ = pool.run(train, "allreduce", do_nothing, do_nothing, do_nothing)[0]
    tensors, _ = pool.run(train, "allreduce", *actions)[0]
    torch.testing.assert_close(tensors, expected, rtol=0, atol=1e-3)


def load_best_and_close(rank, method, loaders, options):
    torch.manual_seed(0)
    model = Network()
    best = copy.deepcopy(model.state_dict())
    inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.05)
    optimizer = offbeat.DistributedOptimizer(model, inner, method, **options)
    for _ in range(5):
        for inputs in optimizer.batches(lambda: torch.randn(8, 6) + rank):
            optimizer.zero_grad()
            (model(inputs) - 1).square().mean().backward()
            optimizer.step()
    with optimizer.averaged():
        if loaders == "all" or rank == 0:
            model.load_state_dict(best)
    optimizer.close()
    torch.testing.assert_close(model.state_dict(), best)


@pytest.mark.parametrize("loaders", ["all", "rank 0"])
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("allreduce", {}),
        ("async-allreduce", {}),
        ("asgrad", {}),
        ("delayed-nesterov-auto", {}),
        ("async-diloco", {"local_steps": 2}),
        ("motef-auto", {"topology": "ring"}),
    ],
)
def test_weights_that_are_loaded_in_the_last_block_are_the_final_model(
    pool, method, options, loaders
):
    pool.run(load_best_and_close, method, loaders, options)
