"""Two ranks that hold one model by DDP or ``fully_shard`` equal one node with both batches."""

import time
from contextlib import nullcontext
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import make_problem, save_and_load
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.allreduce import buckets, deadlines
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.peers.island import MachineProcesses
from offbeat.runtime.distributed.rounds import outer_updates
from offbeat.runtime.distributed.steppers import gradients

pytestmark = pytest.mark.wide

METHODS = {
    "dsgd": ("dsgd(order=combine-then-adapt)", "ring"),
    "allreduce": ("allreduce", None),
    "diloco": ("diloco(allreduce=ring)", None),
    "motef": ("motef(lr=0.05, gamma=0.3, compressor='topk(0.25)')", "ring"),
    "dsgt": ("dsgt(lr=0.05)", "ring"),
}
_meshes = {}


def get_mesh():
    from torch.distributed.device_mesh import init_device_mesh

    if not _meshes:
        _meshes[0] = init_device_mesh("cpu", (2, 2), mesh_dim_names=("gossip", "island"))
    return _meshes[0]


def wrap(model, kind):
    if kind == "ddp":
        return DistributedDataParallel(model, process_group=get_mesh().get_group("island"))
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model[0], mesh=get_mesh()["island"])
        fully_shard(model, mesh=get_mesh()["island"])
    return model


def build(rank, kind, name, names_group, dtype=torch.float64):
    model = wrap(make_problem(seed=rank // 2)[0].to(dtype), kind)
    inner = torch.optim.AdamW(model.parameters(), lr=0.05, eps=0.1)
    group = get_mesh().get_group("gossip") if names_group else None
    inner = None if name in ("motef", "dsgt") else inner
    return model, offbeat.DistributedOptimizer(model, inner, *METHODS[name], group=group)


def read(model):
    tensors = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([tensor.detach().flatten() for tensor in tensors]).numpy()


def train(rank, kind, name, names_group, scales):
    """Return the mean model, its outputs, and the own model."""
    dtype = torch.float32 if scales else torch.float64
    inputs, targets = (data.to(dtype) for data in make_problem()[1:])
    rows = [rank] if kind else [rank // 2 * 2, rank // 2 * 2 + 1]
    model, optimizer = build(rank, kind, name, names_group, dtype)
    scaler = torch.amp.GradScaler("cpu", 256.0, enabled=scales and bool(kind))
    for step in range(6 if name == "allreduce" else 6 - rank // 2):  # one island ends early
        if step == 3 and kind:
            state = save_and_load(optimizer.state_dict())
            optimizer.load_state_dict(state)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs[rows]), targets[rows])
        scaler.scale(loss).backward()
        if scales and step == 1:
            if kind and (rank == 2 or (rank, kind) == (3, "ddp")):  # in one shard of one island
                gradient = next(model.parameters()).grad
                (gradient.to_local() if kind == "fsdp" else gradient)[0] = np.inf
            if not kind and (rank > 1 or name == "allreduce"):
                optimizer.zero_grad()  # a step without gradients changes nothing
        scaler.step(optimizer)
        scaler.update()
    with optimizer.averaged(), torch.no_grad():
        mean = read(model)
        outputs = model(inputs[0]).flatten().numpy()
    return np.concatenate([mean, outputs, read(model)])


def compare(rank, kind, name, names_group, scales):
    return train(rank, kind, name, names_group, scales), train(rank, None, name, True, scales)


@pytest.mark.each(20)
@pytest.mark.parametrize(
    ("kind", "name", "names_group", "scales"),
    [
        ("ddp", "dsgd", False, False),
        ("ddp", "motef", True, False),
        ("ddp", "diloco", False, False),
        ("ddp", "allreduce", True, False),
        ("ddp", "dsgd", True, True),
        ("ddp", "allreduce", False, True),
        ("fsdp", "dsgd", False, False),
        ("fsdp", "dsgt", True, False),
        ("fsdp", "diloco", True, False),
        ("fsdp", "allreduce", False, False),
        ("fsdp", "dsgd", True, True),
        ("fsdp", "allreduce", False, True),
    ],
)
def test_an_island_is_one_node(kind, name, names_group, scales, pool):
    results = pool.run(compare, kind, name, names_group, scales)
    for rank, (found, expected) in enumerate(results):
        tolerance = 1e-5 if scales else 1e-12
        np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance, equal_nan=False)
        np.testing.assert_array_equal(found, results[rank ^ 1][0])


def accumulate_in_island(rank, name):
    """Return DDP's all-reduces in two steps of three passes, by the passes inside ``no_sync``."""
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

    def count_all_reduce(group, bucket):
        counts[local_passes] += 1
        return allreduce_hook(group, bucket)

    inputs, counts, models = make_problem()[1], {0: 0, 2: 0, 3: 0}, []
    for local_passes in counts:
        model, optimizer = build(rank, "ddp", name, False)
        model.register_comm_hook(model.process_group, count_all_reduce)
        for _ in range(2):
            optimizer.zero_grad()
            for index in range(3):
                with optimizer.no_sync() if index < local_passes else nullcontext():
                    model(inputs[rank] + index).square().mean().backward()
            optimizer.step()
        optimizer.close()
        models.append(read(model))
    np.testing.assert_allclose(models[1:], [models[0]] * 2, rtol=0, atol=1e-12)
    return counts


@pytest.mark.parametrize("name", ["allreduce", "diloco", "motef"])
def test_no_sync_reaches_ddp_and_does_not_change_the_model(name, pool):
    assert pool.run(accumulate_in_island, name) == [{0: 6, 2: 2, 3: 0}] * 4


def scatter_to_shards(rank, layout):
    """Return the largest allocation, in models. The first layer has fewer rows than ranks."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(31, 3), *(nn.Linear(31, 31) for _ in range(8)))
    whole = read(model)
    meshes = {"hybrid": get_mesh(), "half": get_mesh()["island"]}
    for layer in model[:-1]:
        fully_shard(layer, mesh=meshes.get(layout) or init_device_mesh("cpu", (4,)))
    parameters = LoopParameters(model)
    processes = MachineProcesses(parameters)
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        local = processes.scatter_vector(None if rank else whole, len(whole), to_device=True)
    assert torch.equal(local, parameters.read_parameters())
    return max(one.nbytes() for one in profile.kineto_results.events()) / whole.nbytes


@pytest.mark.parametrize("layout", ["flat", "hybrid", "half"])
def test_under_launch_a_process_gets_only_its_shard_of_the_mean(layout, pool):
    assert all(0.25 < models < 0.6 for models in pool.run(scatter_to_shards, layout))


def mix_up_shards(rank):
    crossed, _ = dist.new_subgroups_by_enumeration([[0, 3], [1, 2]])
    model = wrap(make_problem()[0], "fsdp")
    with pytest.raises(ConfigError, match=r"the shard of the model is \[[01]\] on rank"):
        offbeat.DistributedOptimizer(model, None, "dsgd", "ring", group=crossed)
    _, optimizer = build(rank, "fsdp", "dsgt", False)
    states = [None] * 4
    dist.all_gather_object(states, optimizer.state_dict())
    with pytest.raises(ConfigError, match="the shard of the model was") as error:
        optimizer.load_state_dict(states[rank ^ 1])
    return str(error.value)


@pytest.mark.wide
def test_different_shards_neither_gossip_nor_load_each_others_state(pool):
    assert all(pool.run(mix_up_shards))


def make_mistake_in_one_group(rank):
    model = wrap(make_problem()[0], "ddp")
    with pytest.raises(ConfigError) as error:
        offbeat.DistributedOptimizer(
            model, None, "dsgd", "ring", seed=int(rank == 3), group=get_mesh().get_group("gossip")
        )
    return str(error.value)


@pytest.mark.wide
def test_a_mistake_in_one_gossip_group_fails_in_the_other_too(pool):
    for text in pool.run(make_mistake_in_one_group):
        assert "seed is 0 on rank 1, but 1 on rank 3" in text


def send_shares(rank, method, kind):
    """Return the model after some steps, and the models that this rank has sent in each."""
    _, inputs, targets = make_problem()
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Linear(inputs.shape[-1], 256), nn.Tanh(), nn.Linear(256, 256)).double()
    model = wrap(plain, kind)
    options = {"local_steps": 2} if "diloco" in method else {}
    options |= {} if kind else {"group": get_mesh().get_group("gossip")}
    with (
        patch.object(buckets, "BUCKET_BYTES", 1),
        patch.object(gradients, "BUCKET_BYTES", 1),
        # Two runs are equal only if nobody is late, and no clock decides on the local steps.
        patch.multiple(deadlines, NOISE_S=60.0, MIN_SLACK_S=60.0),
        patch.object(outer_updates, "MIN_SLACK_S", 60.0),
    ):
        inner = torch.optim.SGD(model.parameters(), lr=0.05)
        optimizer = offbeat.DistributedOptimizer(model, inner, method, **options)
        if "diloco" in method:
            optimizer._replica.stepper.pacer.fix_counts(2, 0)
        rows = [rank] if kind else [rank // 2 * 2, rank // 2 * 2 + 1]
        for step in range(6):
            if step == 4:
                optimizer.load_state_dict(save_and_load(optimizer.state_dict()))
            time.sleep(0.2 * (step == 2 and rank == 0))  # as on a busy machine
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs[rows]).mean(-1), targets[rows].mean(-1)).backward()
            optimizer.step()
        optimizer.close()
    return read(model), optimizer.bytes_sent


@pytest.mark.parametrize("compressor", ["identity", "int4"])
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "async-diloco"])
def test_a_machine_with_ddp_inside_sends_one_copy(method, compressor, pool):
    method = f"{method}(compressor={compressor})"
    models, sent = zip(*pool.run(send_shares, method, "ddp"), strict=True)
    (expected, one_copy), *_ = pool.run(send_shares, method, None)
    np.testing.assert_array_equal(models, [models[0]] * 4)
    np.testing.assert_allclose(models[0], expected, rtol=0, atol=1e-12)
    assert sent[0] + sent[1] == pytest.approx(one_copy, rel=0.03)
