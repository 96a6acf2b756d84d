"""A DDP script with the fewest changes that make it a port, and the habits that such scripts keep.

python ported_scripts.py HABIT METHOD
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import offbeat

SAMPLES, BATCH, EPOCHS, RATE = 240, 4, 2, 0.01


def wrap(method, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    plain = torch.optim.AdamW(model.parameters(), RATE)
    if method == "async-diloco":
        options["local_steps"] = 2
    if method == "motef-auto":
        options["topology"] = "complete"
    return model, offbeat.DistributedOptimizer(model, plain, method, **options)


def take_step(model, optimizer, indices):
    optimizer.zero_grad()
    model(indices[:, None] / SAMPLES).square().mean().backward()
    optimizer.step()


def make_loader():
    data = torch.arange(SAMPLES)
    return DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))


def step_scheduler_in_epoch(method, pause=lambda: None):
    """Return each batch's step, rate and samples, and the scheduler's last step."""
    (model, optimizer), loader, rows = wrap(method), make_loader(), []
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    for _ in range(EPOCHS):
        for indices in optimizer.epoch(loader):
            rows.append((optimizer.run_step, optimizer.param_groups[0]["lr"], indices.tolist()))
            pause()
            take_step(model, optimizer, indices)
            scheduler.step()
    optimizer.close()
    return rows, scheduler.last_epoch


def seed_by_torchs_rank(method):
    model, optimizer = wrap(method)
    torch.manual_seed(dist.get_rank())
    for _ in range(30):
        for indices in optimizer.batches(lambda: torch.randint(SAMPLES, (BATCH,))):
            take_step(model, optimizer, indices)
    optimizer.close()


def read_unsplit_data(kind):
    """As with a data library that splits by torch's rank, which the script never mentions."""
    model, optimizer = wrap("allreduce")
    samples = [0] * SAMPLES if kind == "constant" else range(SAMPLES)
    loader = DataLoader(samples, BATCH)
    for _ in range(10):
        for indices in optimizer.batches(loader):
            take_step(model, optimizer, indices)
    optimizer.close()
    return optimizer.run_step


def load_after_wrapping(method):
    (model, optimizer), loader = wrap(method), make_loader()
    for part, state in zip((model, optimizer), torch.load("ddp.pt"), strict=True):
        part.load_state_dict(state)
    optimizer.resume_at(50, loader, batches=50)
    for _ in range(optimizer.run_step, 66):
        for indices in optimizer.batches(loader):
            take_step(model, optimizer, indices)
    optimizer.close()
    return model.bias.item(), int(optimizer.state[model.bias]["step"])


def log_on_main(method):
    (model, optimizer), loader = wrap(method), make_loader()
    if optimizer.is_main:
        log = Path("log").open("a", buffering=1)  # noqa: SIM115
        print("opened by", offbeat.get_rank(), file=log)
    for step in range(optimizer.run_step, 40):
        for indices in optimizer.batches(loader):
            take_step(model, optimizer, indices)
        if optimizer.is_main:
            print(step, file=log)
    optimizer.close()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    result = globals()[sys.argv[1]](sys.argv[2])
    Path(f"result-{offbeat.get_rank()}.json").write_text(json.dumps(result))
