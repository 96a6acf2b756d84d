"""The training script of test_seeded_faults.py. Its argument is the drawn job, as JSON."""

import json
import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import offbeat

SAMPLES, BATCH = 8192, 8  # no run gets through an epoch of shared data


def die_once(job, place):
    """Kill this process if it is the job's victim, and has not died at that place yet."""
    if job["dies"] == [offbeat.get_rank(), place] and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Counter:
    """A registered object that counts the steps. A machine can die while it loads a copy of it."""

    def __init__(self, job):
        self.job, self.steps = job, 0

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        if state["steps"]:
            die_once(self.job, "copy")
        self.steps = state["steps"]


def train(job):
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES, 16)
    targets = inputs @ torch.randn(16, 1) / 4
    model, rank = torch.nn.Linear(16, 1), offbeat.get_rank()

    def compute_loss(rows=slice(None)):
        return (model(inputs[rows]) - targets[rows]).square().mean()

    first_loss, accumulate = compute_loss().item(), job["accumulate"]
    if job["shares_data"]:
        sampler = offbeat.SharedBatchSampler(range(SAMPLES), BATCH, shuffle=False)
        loader = DataLoader(range(SAMPLES), batch_sampler=sampler)
    else:
        loader = DataLoader(range(rank, SAMPLES, offbeat.get_world_size()), BATCH)
    adam = torch.optim.AdamW(model.parameters(), 0.04)
    optimizer = offbeat.DistributedOptimizer(model, adam, job["method"], **job["options"])
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, job["steps"])
    counter = Counter(job)
    optimizer.register_state(scheduler=scheduler, counter=counter)
    for step in range(optimizer.run_step, job["steps"]):
        for share in optimizer.batches(loader, accumulate=accumulate):
            with open("batches.txt", "a") as file:
                file.write("".join(f"{rank} {os.getpid()} {rows[0] // BATCH}\n" for rows in share))
            optimizer.zero_grad()
            for index, rows in enumerate(share):
                with optimizer.no_sync() if index < len(share) - 1 else nullcontext():
                    (compute_loss(rows) / accumulate).backward()
            optimizer.step()
        scheduler.step()
        counter.steps += 1
        if job["evaluate_every"] and (step + 1) % job["evaluate_every"] == 0:
            with optimizer.averaged():
                die_once(job, "evaluation")
                optimizer.record(val_loss=compute_loss())
            if job["gathers"]:
                optimizer.all_gather(step)
        if step == job["stop_at"] and rank == 1:
            optimizer.request_stop()
        if optimizer.should_stop:
            break
    optimizer.close()
    end = {
        "pid": os.getpid(),
        "weights": model.weight.tolist(),
        "loss": compute_loss().item() / first_loss,
        "steps": [scheduler.last_epoch, counter.steps],
    }
    Path(f"{rank}.end").write_text(json.dumps(end))


if __name__ == "__main__":
    drawn = json.loads(sys.argv[1])
    exec(drawn.get("planted_fault", ""))
    train(drawn)
