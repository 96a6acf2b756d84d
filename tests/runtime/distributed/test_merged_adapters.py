"""Adapters that are merged into frozen weights for an evaluation, against a run without merging."""

import io
import json
import shutil

import pytest
import torch
from forked_launches import launch_functions
from gossip_ranks import N
from merging_layers import MergedInEval
from torch import nn

import offbeat
from offbeat.core.errors import ConfigError


def build_model(library, merges):
    """Return a model, a function that merges its adapter, and one that takes it out."""
    torch.manual_seed(0)
    if library == "loralib":
        model = nn.Sequential(MergedInEval(merges)).double()
        return model, model.eval, model.train
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(nn.Sequential(nn.Linear(6, 6)), LoraConfig(r=2, target_modules=["0"]))
    calls = (model.merge_adapter, model.unmerge_adapter) if merges else (tuple, tuple)
    return model.double(), *calls


def fine_tune(rank, library, method, merges, merges_inside, unmerges_inside):
    """Return the outputs at each evaluation and after ``close``, and the frozen weights' change."""
    model, merge, unmerge = build_model(library, merges)
    frozen = next(p for p in model.parameters() if not p.requires_grad)
    pretrained, probe = frozen.clone(), torch.eye(6).double()
    inputs, targets = torch.randn(N, 2, 8, 6).double()[rank]
    inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.05)
    graph = "ring" if method == "dsgd" else None
    optimizer = offbeat.DistributedOptimizer(model, inner, method, graph)
    outputs = []
    for _ in range(3):
        for _ in range(5):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
        if not merges_inside:
            merge()
        with optimizer.averaged():
            if merges_inside:
                merge()
            outputs.append(model(probe).detach())
            if unmerges_inside:
                unmerge()
        if not unmerges_inside:
            unmerge()
    merge()
    optimizer.close()
    outputs.append(model(probe).detach())
    unmerge()
    return torch.stack(outputs), (frozen - pretrained).abs().max().item()


@pytest.mark.parametrize("library", ["loralib", pytest.param("peft", marks=pytest.mark.soak)])
@pytest.mark.parametrize("merges_inside", [False, True])
@pytest.mark.parametrize("unmerges_inside", [False, True])
def test_merging_changes_neither_the_training_nor_the_frozen_weights(
    pool, library, merges_inside, unmerges_inside
):
    if library == "peft":
        pytest.importorskip("peft")
    places = merges_inside, unmerges_inside
    expected, _ = pool.run(fine_tune, library, "dsgd", False, *places)[0]
    for outputs, change in pool.run(fine_tune, library, "dsgd", True, *places):
        assert change < 1e-12
        torch.testing.assert_close(outputs, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "asgrad", "async-diloco"])
@pytest.mark.parametrize("merges_inside", [False, True])
def test_frozen_weights_survive_with_other_methods(pool, method, merges_inside):
    for _, change in pool.run(fine_tune, "loralib", method, True, merges_inside, False):
        assert change < 1e-12


def wrap(model, method):
    inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.05)
    return offbeat.DistributedOptimizer(model, inner, method, "ring" if method == "dsgd" else None)


def take_steps(rank, model, optimizer, before_batch=tuple):
    inputs, targets = torch.randn(2, 8, 6, generator=torch.Generator().manual_seed(rank)).double()
    for _ in range(5):
        for _ in optimizer.batches(lambda: 0):
            before_batch()
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()


def unmerge_only_in_the_next_batch(rank, method):
    model, merge, unmerge = build_model("loralib", merges=True)
    pretrained, optimizer = model[0].weight.clone(), wrap(model, method)
    for _ in range(3):
        take_steps(rank, model, optimizer, before_batch=unmerge)
        with optimizer.averaged():
            merge()
    optimizer.close()
    unmerge()
    return (model[0].weight - pretrained).abs().max().item()


@pytest.mark.parametrize("method", ["async-allreduce", "asgrad", "async-diloco"])
def test_an_adapter_may_stay_merged_until_the_next_batch(pool, method):
    assert max(pool.run(unmerge_only_in_the_next_batch, method)) < 1e-12


def resume_from_merged_state(rank, library):
    """Return the outputs of a whole run, and of one from a checkpoint of merged weights."""
    model, merge, unmerge = build_model(library, merges=True)
    optimizer, file = wrap(model, "dsgd"), io.BytesIO()
    take_steps(rank, model, optimizer)
    with optimizer.averaged():
        merge()
        torch.save([model.state_dict(), optimizer.state_dict()], file)
    unmerge()
    take_steps(rank, model, optimizer)
    optimizer.close()
    resumed, *_ = build_model(library, merges=True)
    optimizer = wrap(resumed, "dsgd")
    weights, state = torch.load(io.BytesIO(file.getvalue()))
    resumed.load_state_dict(weights)
    optimizer.load_state_dict(state)
    take_steps(rank, resumed, optimizer)
    optimizer.close()
    return [one(torch.eye(6).double()).detach() for one in (model, resumed)]


@pytest.mark.parametrize("library", ["loralib", pytest.param("peft", marks=pytest.mark.soak)])
def test_a_checkpoint_with_a_merged_adapter_resumes_exactly(pool, library):
    if library == "peft":
        pytest.importorskip("peft")
    for expected, outputs in pool.run(resume_from_merged_state, library):
        torch.testing.assert_close(outputs, expected, rtol=0, atol=1e-10)


def export_merged_model(rank, trains_on):
    model, *_ = build_model("peft", merges=True)
    optimizer, probe = wrap(model, "dsgd"), torch.eye(6).double()
    take_steps(rank, model, optimizer)
    with optimizer.averaged():
        expected = model(probe).detach()
        if trains_on or rank == 0:
            model = model.merge_and_unload()
    if trains_on:
        with pytest.raises(ConfigError, match=r"merge_and_unload.*copy\.deepcopy\(model\)"):
            take_steps(rank, model, optimizer)
    optimizer.close()
    torch.testing.assert_close(model(probe).detach(), expected, rtol=0, atol=1e-10)


@pytest.mark.soak
@pytest.mark.parametrize("trains_on", [False, True])
def test_merge_and_unload_exports_the_mean_and_ends_the_training(pool, trains_on):
    pytest.importorskip("peft")
    pool.run(export_merged_model, trains_on)


@pytest.mark.wide
def test_a_state_that_launch_saves_and_copies_has_no_merged_adapter(tmp_path):
    for steps in (3, 6):
        shutil.rmtree(tmp_path / "b", ignore_errors=True)
        options = {"steps": steps}
        codes = launch_functions(tmp_path, "merging_layers.fine_tune", options, options)
        assert codes == [0, 0]
    for name in "ab":
        first_step, change = json.loads((tmp_path / f"{name}.json").read_text())
        assert first_step == 3
        assert change < 1e-12
