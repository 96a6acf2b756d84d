"""How long five gloo ranks take with a straggler that moves between them.

A sleep stands in for the GPU. One rank is four times slower, and every two seconds it is the
next. If nobody ever waited, the ranks would together do the work of 4.25. The figures are
seconds from the first batch to the end of the last, relative to that. The plain loop, the Hugging
Face Trainer and Lightning each run both asynchronous methods, and "allreduce" in lock step.

Then one of five equal ranks stalls for ten seconds under "async-allreduce".
"""

import contextlib
import logging
import os
import tempfile
import time
from multiprocessing import get_context

import numpy as np
import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from common import arguments, finish, where
from lightning.pytorch import LightningModule, Trainer
from torch import nn
from torch.utils.data import DataLoader
from transformers import TrainingArguments

import offbeat
from offbeat.integrations.lightning import DistributedStrategy
from offbeat.integrations.transformers import DistributedTrainer

RANKS = 5
SLOWDOWN = 4
STEP_S = 0.1
MOVE_S = 2.0
BATCH = 8
EPOCHS = 2
TARGET = 1.3
STALL_S = 10.0
STALL_AT, SETTLED_AT, STALL_STEPS = 50, 150, 200  # steps of the run
MAX_STALL_DELAY = 2  # steps
METHODS = {
    "async-allreduce": {"algorithm": "async-allreduce"},
    "async-diloco": {"algorithm": "async-diloco", "local_steps": 10},
    "lock_step": {"algorithm": "allreduce"},
}


class Network(nn.Linear):
    """A linear model whose forward pass sleeps, and notes when it began and ended."""

    def __init__(self):
        """Create the weights."""
        super().__init__(16, 1)
        self.times_s = []

    def forward(self, inputs, labels):
        """Return the loss. A batch changes its speed if the straggler moves meanwhile."""
        began_s = end_s = time.monotonic()
        work_s = STEP_S
        while work_s > 1e-6:
            turn = int(end_s // MOVE_S)
            slowdown = SLOWDOWN if turn % RANKS == dist.get_rank() else 1
            span_s = min(work_s * slowdown, (turn + 1) * MOVE_S - end_s)
            work_s -= span_s / slowdown
            end_s += span_s
        time.sleep(end_s - began_s)
        self.times_s.append((began_s, time.monotonic()))
        return {"loss": nn.functional.mse_loss(super().forward(inputs), labels)}


def train_plainly(model, data, method):
    """Run the loop over ``optimizer.batches``."""
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))
    inner = torch.optim.AdamW(model.parameters())
    with offbeat.DistributedOptimizer(model, inner, **method) as optimizer:
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
        for step in range(optimizer.run_step, EPOCHS * len(loader)):
            for batch in optimizer.batches(loader):
                optimizer.zero_grad()
                loss = model(**batch)["loss"]
                loss.backward()
                optimizer.step()
                optimizer.record(loss=loss)
            scheduler.step()
            if step % 10 == 0:
                print(optimizer.stats().means)


def train_with_trainer(model, data, method):
    """Run the Trainer, which logs every ten steps."""
    settings = TrainingArguments(
        "trainer",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        logging_steps=10,
        report_to="none",
        use_cpu=True,
    )
    DistributedTrainer(model, settings, train_dataset=data, **method).train()


def train_with_lightning(model, data, method):
    """Run Lightning, which logs the ranks' mean loss in each step and saves after each epoch."""

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch, index):
            loss = self.model(**batch)["loss"]
            self.log("loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            inner = torch.optim.AdamW(self.parameters())
            return offbeat.DistributedOptimizer(self, inner, **method)

    trainer = Trainer(
        strategy=DistributedStrategy(), accelerator="cpu", devices=RANKS, max_epochs=EPOCHS
    )
    trainer.fit(Module(), DataLoader(data, BATCH, shuffle=True))


LOOPS = {"plain": train_plainly, "trainer": train_with_trainer, "lightning": train_with_lightning}


def measure_loop(train, method, steps):
    """Return the seconds of that many steps, relative to those if nobody ever waited."""
    torch.manual_seed(0)
    inputs = torch.randn(steps // EPOCHS * RANKS * BATCH, 16)
    model = Network()
    with (
        open(os.devnull, "w") as nowhere,
        contextlib.redirect_stdout(nowhere),
        contextlib.redirect_stderr(nowhere),
    ):
        train(model, [{"inputs": x, "labels": x[:1]} for x in inputs], method)
    by_rank = [None] * RANKS
    dist.all_gather_object(by_rank, model.times_s)
    starts_s, ends_s = zip(*(pair for times_s in by_rank for pair in times_s), strict=True)
    assert len(starts_s) == steps * RANKS
    ideal_s = steps * RANKS * STEP_S / (RANKS - 1 + 1 / SLOWDOWN)
    return round((max(ends_s) - min(starts_s)) / ideal_s, 3)


def measure_stall():
    """Return by how many steps a stall delays this rank, and the late gradients afterwards."""
    model = nn.Linear(16, 1)
    inner = torch.optim.AdamW(model.parameters())
    loader = torch.randn(10, BATCH, 16)
    steps, ends_s = [], []
    stall_s = STALL_S if dist.get_rank() == RANKS - 1 else 0.0
    with offbeat.DistributedOptimizer(model, inner, "async-allreduce") as optimizer:
        for step in range(STALL_STEPS):
            for inputs in optimizer.batches(loader):
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                time.sleep(STEP_S)
                if step >= STALL_AT:
                    time.sleep(stall_s)
                    stall_s = 0.0
                optimizer.step()
                steps.append(step)
                ends_s.append(time.monotonic())
            if step == SETTLED_AT:
                late = sum(optimizer.stats().late)
    durations_s = np.diff(ends_s)
    is_affected = np.isin(steps[1:], range(STALL_AT, SETTLED_AT))
    delays = durations_s[is_affected] / durations_s[~is_affected].mean() - 1
    return {
        "total_delay": round(float(delays.sum()), 2),
        "longest_delay": round(float(delays.max()), 2),
        "late_afterwards": sum(optimizer.stats().late) - late,
    }


def run_rank(rank, folder, steps, results):
    """Measure every loop as one rank of a torchrun job."""
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS}
    variables |= {"GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": "none", "OMP_NUM_THREADS": 1}
    variables |= {"MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    os.environ.update({name: str(value) for name, value in variables.items()})
    os.chdir(folder)
    torch.set_num_threads(1)
    logging.disable(logging.INFO)
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=RANKS, rank=rank)
    figures = {}
    for name, train in LOOPS.items():
        row = {kind: measure_loop(train, method, steps[kind]) for kind, method in METHODS.items()}
        figures[name] = row
        if rank == 0:
            print(f"| {name} |", *(f"{one:.2f} |" for one in row.values()), flush=True)
    figures["stall"] = measure_stall()
    if rank == 0:
        results.put(figures)
    dist.destroy_process_group()


def main():
    """Print the table and the JSON line."""
    is_quick = arguments(__doc__).quick
    steps = dict.fromkeys(METHODS, 80 if is_quick else 200) | {"lock_step": 10 if is_quick else 50}
    print(f"{where()}\n\n| Loop | {' | '.join(METHODS)} |\n|---|---|---|---|", flush=True)
    results = get_context("fork").SimpleQueue()
    with tempfile.TemporaryDirectory() as folder:
        mp.start_processes(run_rank, (folder, steps, results), RANKS, start_method="fork")
    figures = results.get()
    shared = [kind for kind in METHODS if kind != "lock_step"]
    targets = {
        f"{name}, {kind}": figures[name][kind] <= TARGET for name in LOOPS for kind in shared
    }
    stall = figures["stall"]
    targets["a stall costs under two steps"] = stall["total_delay"] < MAX_STALL_DELAY
    targets["in phase after it"] = not stall["late_afterwards"]
    finish(figures, targets)


if __name__ == "__main__":
    main()
