"""torchao's optimisers, whose moments are subclasses of Tensor."""

import pytest
import torch
from fleets import launch_fleet
from gossip_ranks import N, flatten
from torch import nn

import offbeat
from offbeat.core.errors import PeerError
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
