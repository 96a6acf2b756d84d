"""torchao's optimisers, whose moments are subclasses of Tensor."""

import pytest
import torch
from fleets import launch_fleet
from gossip_ranks import N, flatten
from torch import nn

import offbeat
from offbeat.core.errors import ConfigError, PeerError
from offbeat.runtime.distributed.state.quantised_shards import SHARDS, load_quantised_shard
from offbeat.runtime.distributed.state.state_codec import decode_state, encode_state
from offbeat.runtime.distributed.state.trees import copy_tensor, is_finite

pytestmark = pytest.mark.soak
NAMES = ["AdamW8bit", "AdamW4bit", "AdamWFp8"]
SCRIPT = """
import sys, torch, offbeat, torchao.optim

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(128, 64)
inner = torchao.optim.AdamW8bit(model.parameters())
optimizer = offbeat.DistributedOptimizer(model, inner, "allreduce")
for step in range(optimizer.run_step, 60):
    for inputs in optimizer.batches(lambda: torch.ones(8, 128)):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
optimizer.close()
moment = inner.state[model.weight]["exp_avg"]
torch.save([model.weight.data, moment.codes], f"{sys.argv[1]}/{offbeat.get_rank()}.pt")
"""
# Over two processes, the first weight has two quantised shards, the second a plain and a quantised
# one, and the third two plain ones.
SHARDED_SCRIPT = """
import sys, torch, offbeat, torchao.optim
from torch.distributed.fsdp import fully_shard

folder, name, steps, pause = *sys.argv[1:3], *map(int, sys.argv[3:])
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
sizes = [(128, 64), (64, 129), (129, 2)]
model = fully_shard(torch.nn.Sequential(*(torch.nn.Linear(*size) for size in sizes)))
inner = getattr(torchao.optim, name)(model.parameters())
optimizer = offbeat.DistributedOptimizer(model, inner, "allreduce")
first = optimizer.run_step
for step in range(first, steps):
    for inputs in optimizer.batches(lambda: torch.ones(8, 128)):
        optimizer.zero_grad()
        (model(inputs) - step % 3).square().mean().backward()
        optimizer.step()
    if step == pause:
        optimizer.request_stop(resumable=True)
    if optimizer.should_stop:
        break
optimizer.close()
moments = [inner.state[layer.weight]["exp_avg_sq"].to_local() for layer in model]
tensors = [getattr(moment, "codes", moment).float() for moment in moments]
tensors += [p.detach().to_local() for p in model.parameters()]
kinds = [type(moment) is not torch.Tensor for moment in moments]
torch.save([first, kinds, tensors], f"{folder}/{offbeat.get_rank()}.pt")
"""


@pytest.fixture(autouse=True)
def torchao_optimizers(monkeypatch):
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")  # compiling their step takes minutes
    return pytest.importorskip("torchao.optim")


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(128, 64), nn.Linear(64, 128))


def take_steps(model, optimizer, seed=0):
    generator = torch.Generator().manual_seed(seed)
    with torch.compiler.set_stance("force_eager"):
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(8, 128, generator=generator)).square().mean().backward()
            optimizer.step()


@pytest.mark.parametrize("name", NAMES)
def test_a_decoded_state_continues_exactly(torchao_optimizers, name):
    models = build_model(), build_model()
    first, second = (getattr(torchao_optimizers, name)(one.parameters()) for one in models)
    take_steps(models[0], first)
    data = encode_state([models[0].state_dict(), first.state_dict()])
    assert len(data) < 2 * flatten(models[0]).nbytes  # the moments keep their few bits
    weights, state = decode_state(data)
    models[1].load_state_dict(weights)
    second.load_state_dict(state)
    take_steps(models[0], first)
    take_steps(models[1], second)
    assert flatten(models[0]).tobytes() == flatten(models[1]).tobytes()
    with pytest.raises(PeerError, match=r"torchay\.optim.*has not imported"):
        decode_state(data.tobytes().replace(b"torchao", b"torchay"))


@pytest.mark.parametrize("name", NAMES)
def test_a_copy_of_a_moment_is_independent_and_an_overflow_shows(torchao_optimizers, name):
    model = build_model()
    optimizer = getattr(torchao_optimizers, name)(model.parameters())
    take_steps(model, optimizer)
    moment = optimizer.state[model[0].weight]["exp_avg"]
    copy, values = copy_tensor(moment, torch.device("cpu")), moment.dequantize()
    moment.copy_(torch.full_like(values, torch.inf))
    assert torch.equal(copy.dequantize(), values)
    assert (is_finite(copy), is_finite(moment)) == (True, False)


def train_by_gossip(rank, is_sharded):
    from torch.distributed.fsdp import fully_shard
    from torchao.optim import AdamW8bit

    model = build_model()
    if is_sharded:
        mesh = torch.distributed.init_device_mesh("cpu", (N, 1), mesh_dim_names=("all", "own"))
        fully_shard(model, mesh=mesh["own"])
    inner = AdamW8bit(model.parameters())
    optimizer = offbeat.DistributedOptimizer(model, inner, "motef-auto", "ring")
    take_steps(model, optimizer, seed=rank)
    optimizer.close()
    return model[0].weight.full_tensor().detach() if is_sharded else model[0].weight.detach()


def test_sharded_moments_are_not_taken_for_master_weights(pool):
    torch.testing.assert_close(pool.run(train_by_gossip, True), pool.run(train_by_gossip, False))


def test_a_returning_machine_gets_the_quantised_moments(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    fleet = "3 100ms outages=[{worker=2, from_s=1, to_s=3}]"
    with launch_fleet(tmp_path, "--fleet", fleet, script=script, is_cold=True) as run:
        run.check_end(0)
    assert [row["event"] for row in run.read_rows("events.jsonl")] == ["left", "joined"]
    first, _, returned = (torch.load(tmp_path / f"{rank}.pt") for rank in range(3))
    torch.testing.assert_close(returned, first, rtol=0, atol=0)


def train_sharded(folder, name, steps, fleet="2 100ms", pause=-1, processes=2, code=0):
    folder.mkdir(exist_ok=True)
    (script := folder / "train.py").write_text(SHARDED_SCRIPT)
    options = "--fleet", fleet, "--nproc-per-node", processes
    arguments = [folder, name, steps, pause]
    with launch_fleet(folder, *options, script=script, arguments=arguments, is_cold=True) as run:
        run.check_end(code)
    return run


def read_results(folder, machine):
    """Return the first step, whether each moment is quantised, and the tensors of two processes."""
    return zip(*(torch.load(folder / f"{2 * machine + rank}.pt") for rank in (0, 1)), strict=True)


@pytest.mark.parametrize("name", NAMES)
def test_a_returning_machine_gets_the_shards_of_quantised_moments(tmp_path, name):
    run = train_sharded(tmp_path, name, 60, "3 100ms outages=[{worker=2, from_s=1, to_s=3}]")
    assert [row["event"] for row in run.read_rows("events.jsonl")] == ["left", "joined"]
    first_steps, kinds, returned = read_results(tmp_path, 2)
    assert min(first_steps) > 0
    assert kinds == ([True, False, False], [True, True, False])
    torch.testing.assert_close(returned, list(read_results(tmp_path, 0))[2], rtol=0, atol=0)


def test_saved_shards_of_quantised_moments_continue_exactly(tmp_path):
    whole, halves = tmp_path / "whole", tmp_path / "halves"
    train_sharded(whole, "AdamW8bit", 12)
    train_sharded(halves, "AdamW8bit", 12, pause=3)
    train_sharded(halves, "AdamW8bit", 12)
    first_steps, _, resumed = read_results(halves, 0)
    assert 3 < min(first_steps) < 12
    torch.testing.assert_close(resumed, list(read_results(whole, 0))[2], rtol=0, atol=0)


def test_moments_that_are_sharded_in_another_way_are_refused(torchao_optimizers):
    model = build_model()
    optimizer = torchao_optimizers.AdamW8bit(model.parameters())
    take_steps(model, optimizer)
    shard = torch.from_numpy(encode_state(optimizer.state[model[0].weight]["exp_avg"]))
    with pytest.raises(ConfigError, match=r"sharded over 2 processes.*same nproc_per_node"):
        load_quantised_shard({SHARDS: [shard, shard]}, model[0].weight)


def train_in_stages(rank, name):
    import torchao.optim

    model = build_model()
    inner = getattr(torchao.optim, name)(model.parameters())
    for method, graph in ("dsgd", "ring"), ("allreduce", None):
        optimizer = offbeat.DistributedOptimizer(model, inner, method, graph)
        optimizer.run_step  # noqa: B018  # it looks for moments of earlier steps
        take_steps(model, optimizer, seed=rank)
    return flatten(model).tobytes()


@pytest.mark.parametrize("name", NAMES)
def test_an_all_reduce_after_gossip_begins_with_equal_quantised_moments(pool, name):
    assert len(set(pool.run(train_in_stages, name))) == 1
