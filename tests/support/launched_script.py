"""A user's script for torchrun and for offbeat launch: FOLDER NAME OPTIONS.

The test steers it by files in FOLDER, and reads its events from FOLDER/NAME.jsonl.
"""

import json
import os
import signal
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat

SAMPLES, BATCH = 200_000, 4
SIMULATION = ExitStack()


def make_data():
    inputs = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(0)).double()
    return TensorDataset(inputs, inputs[:, :3].sin(), torch.arange(SAMPLES))


def make_model(seed, width=7):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 3)).double()


def make_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)


def read_weights(model):
    tensors = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return torch.cat([one.detach().flatten()[:100] for one in tensors]).tolist()


def simulate_gpu():
    """Return a backend with NCCL's rules."""
    from strict_group import simulate_cuda, use_strict_backend

    SIMULATION.enter_context(simulate_cuda())
    return SIMULATION.enter_context(use_strict_backend("cuda"))


def main(folder, name, options):
    def report(event, **fields):
        with (folder / f"{name}.jsonl").open("a") as file:
            file.write(json.dumps({"event": event, "time_s": time.monotonic(), **fields}) + "\n")

    def is_ordered(order):
        with suppress(FileNotFoundError):
            return not dist.get_rank() and (folder / f"{name}.{order}").unlink() is None
        return False

    device = options.get("device", "cpu")
    dist.init_process_group("gloo" if device == "cpu" else simulate_gpu())
    model = make_model(options.get("seed", 0), options.get("width", 7)).to(device)
    if options.get("wrap") == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif options.get("wrap") == "shard":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    inner, scheduler = make_optimizer(model)
    method = options.get("method", "async-allreduce")
    local_steps = 5 if "diloco" in method else 1
    optimizer = offbeat.DistributedOptimizer(
        model, inner, method, options.get("topology"), local_steps=local_steps
    )
    if options.get("registers", True):
        optimizer.register_state(scheduler=scheduler)
    optimizer.log_to(folder / "records")
    data = make_data()
    sampler = offbeat.SharedBatchSampler(data, BATCH, shuffle=False)
    loader = DataLoader(
        data,
        batch_sampler=sampler,
        num_workers=options.get("workers", 0),
        multiprocessing_context=options.get("loader_context"),
    )
    checkpoint = folder / f"{name}.pt"
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        optimizer.load_state_dict(saved["optimizer"])
        scheduler.load_state_dict(saved["scheduler"])
    signal.signal(signal.SIGTERM, lambda *_: optimizer.request_stop())
    exec(options.get("code", ""))

    report("start", step=optimizer.run_step, pid=os.getpid(), weights=read_weights(model))
    for step in range(optimizer.run_step, options.get("steps", 10**6)):
        for inputs, targets, indices in optimizer.batches(loader):
            time.sleep(10**6 if is_ordered("hang") else options.get("batch_s", 0.02))
            if is_ordered("raise"):
                raise RuntimeError("CUDA error")
            if is_ordered("corrupt"):
                next(model.parameters()).data[0, 0] += 50
            optimizer.zero_grad()
            loss = (model(inputs.to(device)) - targets.to(device)).square().mean()
            report("step", number=int(indices[0]) // BATCH)
            (loss * float("nan") if is_ordered("nan") else loss).backward()
            optimizer.step()
            optimizer.record(loss=loss)
            rate = optimizer.param_groups[0]["lr"]
            report("batch", step=step, number=int(indices[0]) // BATCH, lr=rate)
        scheduler.step()
        if is_ordered("evaluate"):
            time.sleep(8)
            report("evaluated")
        if is_ordered("pause"):
            report("paused")
            while not is_ordered("resume"):
                time.sleep(0.1)
        if is_ordered("stop"):
            optimizer.request_stop()
        if (step + 1) % options.get("saves_every", 10**6) == 0:
            state = {
                "optimizer": optimizer.gather_state_dict(),
                "scheduler": scheduler.state_dict(),
            }
            if not dist.get_rank():
                torch.save(state, checkpoint.with_suffix(".new"))
                checkpoint.with_suffix(".new").rename(checkpoint)
            report("saved", step=step + 1, weights=read_weights(model))
        if optimizer.should_stop:
            break
    if options.get("closes", True):
        optimizer.close()
    with torch.no_grad():
        weights = read_weights(model)
        loss = float((model(data[-500:][0].to(device)).cpu() - data[-500:][1]).square().mean())
    report("end", weights=weights, loss=loss, steps=optimizer.stats().steps)
    dist.destroy_process_group()


if __name__ == "__main__":
    with SIMULATION:
        main(Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]) if sys.argv[3:] else {})
