"""A plain DistributedDataParallel script, with the habits of real ones as options.

    torchrun --nproc-per-node 2 unchanged_script.py OUT [HABIT | KEY=VALUE]...

Each rank saves what it has ended with as OUT/RANK.pt. With patch=ARGUMENTS it calls patch_ddp.
"""

import json
import os
import signal
import sys
import time
from contextlib import nullcontext
from copy import deepcopy
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FEATURES, CLASSES, SAMPLES = 12, 4, 500
WRAPPERS = []  # plain torch can deadlock if it frees one just after destroy_process_group()


def make_data():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(SAMPLES + 200, FEATURES, generator=generator, dtype=torch.float64)
    scores = inputs @ torch.randn(FEATURES, CLASSES, generator=generator, dtype=torch.float64)
    noise = torch.randn(scores.shape, generator=generator, dtype=torch.float64)
    return inputs, (scores + noise).argmax(1)


def make_model(habits=()):
    layers = [nn.Linear(FEATURES, 16), nn.Tanh(), nn.Linear(16, CLASSES)]
    if "batch_norm" in habits:
        layers.insert(1, nn.BatchNorm1d(16))
    if "sync_batch_norm" in habits:
        layers.insert(1, nn.SyncBatchNorm(16))
    if "dropout" in habits:
        layers.insert(1, nn.Dropout(0.1))
    model = nn.Sequential(*layers).double()
    if "unused" in habits:
        model[0].spare = nn.Parameter(torch.ones(3, dtype=torch.float64))
    return model


def make_optimizers(model, habits):
    parameters = list(model.parameters())
    if "by_hand" in habits:
        return []
    if "two_optimizers" in habits:
        return [torch.optim.AdamW(parameters[:2], 0.01), torch.optim.SGD(parameters[2:], 0.1)]
    if "zero" in habits:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return [ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, lr=0.01)]
    if "outside" in habits:
        parameters.append(nn.Parameter(torch.ones(1, dtype=torch.float64)))
    if "sgd" in habits:
        return [torch.optim.SGD(parameters, 0.02, momentum=float(habits["sgd"] or 0.9))]
    return [torch.optim.AdamW(parameters, float(habits.get("lr", 0.01)), fused="fused" in habits)]


class StridedSampler:
    """A sampler of the script's own, which does not show its rank."""

    def __init__(self):
        self.set_epoch(0)

    def set_epoch(self, epoch):
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch)).tolist()
        size = dist.get_world_size()
        self.indices = order[dist.get_rank() : SAMPLES // size * size : size]

    def __iter__(self):
        return iter(self.indices)

    def __len__(self):
        return len(self.indices)


def read_ahead(loader):
    batches = iter(loader)
    current = next(batches)
    for following in batches:
        yield current
        current = following
    yield current


def iterate_epoch(loader, habits):
    if "no_loader" in habits:
        return (loader.dataset[torch.randint(SAMPLES, (16,))] for _ in range(len(loader)))
    if "by_length" in habits:
        batches = iter(loader)
        return (next(batches) for _ in range(len(loader)))
    return read_ahead(loader) if "read_ahead" in habits else loader


def compute_loss(wrapper, inputs, targets, habits):
    if "sleep" in habits and dist.get_rank() == 0:
        # Within the forward pass, since only that, the backward pass and the loader are timed.
        seconds = float(habits["sleep"]) * len(inputs)
        hook = wrapper.module.register_forward_hook(lambda *_: time.sleep(seconds) or hook.remove())
    if "memory" in habits and len(inputs) > 16:
        raise torch.OutOfMemoryError("out of memory")
    if "two_forwards" in habits:
        outputs = torch.cat([wrapper(half) for half in inputs.chunk(2)])
    else:
        outputs = wrapper(inputs)
    if "features" in habits:
        dist.all_gather([torch.empty_like(outputs) for _ in range(dist.get_world_size())], outputs)
    return nn.functional.cross_entropy(outputs, targets)


def flatten(tensors):
    return nn.utils.parameters_to_vector(tensors).detach()


def misbehave(step, habits):
    """Fail on the last rank, unless this is a restart."""
    is_last = dist.get_rank() == dist.get_world_size() - 1
    if step == 5 and is_last and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        if "raise" in habits:
            raise ValueError("a bad batch")
        if "kill" in habits or "freeze" in habits:
            os.kill(os.getpid(), signal.SIGKILL if "kill" in habits else signal.SIGSTOP)


def train(out, habits):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    inputs, targets = make_data()
    data = TensorDataset(inputs[:SAMPLES], targets[:SAMPLES])
    sampler = StridedSampler() if "own_sampler" in habits else DistributedSampler(data)
    if "own_data" in habits:
        data = TensorDataset(*(tensor[rank :: dist.get_world_size()] for tensor in data.tensors))
        sampler = DistributedSampler(data, 1, 0)
    workers = int(habits.get("workers", 0))
    loader = DataLoader(data, int(habits.get("batch", 16)), sampler=sampler, num_workers=workers)

    model = make_model(habits)
    optimizers = [] if "late_optimizer" in habits else make_optimizers(model, habits)
    if "fsdp" in habits:
        from torch.distributed.fsdp import fully_shard

        torch.manual_seed(0)
        wrapper = model = fully_shard(make_model(habits))
        optimizers = make_optimizers(model, habits)
    else:
        inner = torch.compile(model, backend="aot_eager") if "compile_inside" in habits else model
        wrapper = DistributedDataParallel(
            inner,
            device_ids=[torch.device("cpu")] if "cpu_id" in habits else None,
            find_unused_parameters="unused" in habits,
            static_graph="static" in habits,
        )
        assert type(wrapper) is DistributedDataParallel
        assert wrapper.module is inner
    WRAPPERS.append(wrapper)
    if "hook" in habits:
        wrapper.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if "compile" in habits:
        wrapper = torch.compile(wrapper, backend="aot_eager")
    if "late_optimizer" in habits:
        optimizers = make_optimizers(model, habits)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(one, 0.99) for one in optimizers]
    scaler = torch.amp.GradScaler("cpu", enabled="scaler" in habits)
    average, first_epoch = deepcopy(model.state_dict()), 0
    if "resume" in habits:
        saved = torch.load(habits["resume"])
        model.load_state_dict(saved["model"])
        for one, state in zip([*optimizers, *schedulers], saved["states"], strict=True):
            one.load_state_dict(state)
        first_epoch = saved["epoch"]

    accumulate, step, seen = int(habits.get("accumulate", 1)), 0, []
    for epoch in range(first_epoch, int(habits.get("epochs", 3))):
        model.train()
        sampler.set_epoch(epoch)
        if "unfreeze" in habits and epoch == 1:
            optimizers = make_optimizers(model, habits)
        for index, batch in enumerate(iterate_epoch(loader, habits)):
            is_last = (index + 1) % accumulate == 0 or index + 1 == len(loader)
            if "flag" in habits:
                wrapper.require_backward_grad_sync = is_last
            before = [p.detach().clone() for p in model.parameters()]

            def compute_gradient(batch=batch, is_last=is_last, step=step, before=before):
                with nullcontext() if is_last or "flag" in habits else wrapper.no_sync():
                    loss = compute_loss(wrapper, *batch, habits) / accumulate
                if "ahead" in habits:
                    seen.append((flatten(before), flatten(model.parameters())))
                overflows = "overflow" in habits and step == 3 and rank == 1
                scaler.scale(loss * (float("inf") if overflows else 1)).backward()
                return loss

            if "closure" in habits:
                loss = optimizers[0].step(compute_gradient)
            else:
                loss = compute_gradient()
            if not is_last:
                continue
            if "clip" in habits:
                for optimizer in optimizers:
                    scaler.unscale_(optimizer)
                norm = nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            is_skipped = "skip" in habits and not norm.isfinite()
            for optimizer in () if "closure" in habits or is_skipped else optimizers:
                scaler.step(optimizer)
            scaler.update()
            with torch.no_grad():
                for p in model.parameters() if "by_hand" in habits else ():
                    p.sub_(p.grad, alpha=0.1).grad = None
                if "clamp" in habits:
                    model[0].weight.clamp_(-0.29, 0.29)  # its first values are within that
                for key, value in model.state_dict().items() if "average" in habits else ():
                    average[key] = 0.9 * average[key] + 0.1 * value
            for optimizer in optimizers:
                optimizer.zero_grad()
            for scheduler in schedulers:
                scheduler.step()
            if "log_loss" in habits:
                dist.all_reduce(loss.detach().clone())
            if "lengths" in habits:
                seen.append(float((flatten(model.parameters()) - flatten(before)).norm()))
            elif "ahead" not in habits:
                seen.append(len(batch[0]))
            step += 1
            if "rank_zero_alone" in habits and rank == 0 and step % 3 == 0:
                evaluate_and_save(model, optimizers, schedulers, out / "alone.pt", epoch)
                model.train()
            misbehave(step, habits)
        if rank == 0 and "fsdp" not in habits and "zero" not in habits:
            evaluate_and_save(
                model, optimizers, schedulers, out / f"epoch-{epoch + 1}.pt", epoch + 1
            )

    weights = {
        key: value.full_tensor() if "fsdp" in habits else value
        for key, value in model.state_dict().items()
    }
    loss = nn.functional.cross_entropy(model.eval()(inputs[SAMPLES:]), targets[SAMPLES:])
    result = {"model": weights, "seen": seen, "loss": loss.item(), "scale": scaler.get_scale()}
    torch.save(result | ({"average": average} if "average" in habits else {}), out / f"{rank}.pt")
    if "no_destroy" not in habits:
        dist.destroy_process_group()


def evaluate_and_save(model, optimizers, schedulers, path, epoch):
    inputs, targets = make_data()
    with torch.no_grad():
        loss = nn.functional.cross_entropy(model.eval()(inputs[SAMPLES:]), targets[SAMPLES:])
    print(f"val loss {loss:.6f}")
    states = [one.state_dict() for one in (*optimizers, *schedulers)]
    torch.save({"model": model.state_dict(), "states": states, "epoch": epoch}, path)


def train_spawned(rank, out, habits):
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    os.environ |= {"MASTER_PORT": habits["spawn"], "TORCHELASTIC_RESTART_COUNT": "0"}
    train(out, habits)


def main():
    out = Path(sys.argv[1])
    out.mkdir(exist_ok=True)
    habits = dict(word.partition("=")[::2] for word in sys.argv[2:])
    if "patch" in habits:
        import offbeat

        offbeat.patch_ddp(**json.loads(habits["patch"]))
    if "spawn" in habits:
        torch.multiprocessing.spawn(train_spawned, (out, habits), 2)
    else:
        train(out, habits)


if __name__ == "__main__":
    main()
