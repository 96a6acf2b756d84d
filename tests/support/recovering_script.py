"""A script whose model, optimiser and objects have awkward states: FOLDER NAME OPTIONS.

It has no code for checkpoints. As with ``launched_script``, files in FOLDER steer it.
"""

import json
import os
import random
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, Dataset

import offbeat

SAMPLES, BATCH, DECAY = 100_000, 4, 0.999
MODELS = "batch-norm", "resized", "frozen"
OPTIMIZERS = "adamw", "noisy", "added-group"
OBJECTS = "scheduler", "average", "counter"


class Samples(Dataset):
    def __init__(self, unreadable=None, is_fatal=False):
        self.inputs = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(0))
        self.unreadable, self.is_fatal = unreadable, is_fatal

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index == self.unreadable:
            if self.is_fatal:
                os.kill(os.getpid(), signal.SIGKILL)
            raise OSError("the image file is truncated")
        return self.inputs[index], self.inputs[index, :3].sin(), index


class Stream:
    """A loader that can save its place, but cannot skip ahead."""

    def __init__(self, data):
        self.data, self.taken = data, offbeat.get_rank()  # equal first batches are refused

    def __iter__(self):
        while True:
            rows = [self.data[self.taken * BATCH + k] for k in range(BATCH)]
            self.taken += 1
            yield torch.utils.data.default_collate(rows)

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.taken = state["taken"]


class Standardise(nn.Module):
    """Its buffers and its extra state exist only after ``fit``."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.empty(0))
        self.register_buffer("deviation", None)
        self.factor = 1.0

    def fit(self, inputs):
        self.mean, self.deviation, self.factor = inputs.mean(0), inputs.std(0), 0.9

    def get_extra_state(self):
        return {"factor": self.factor}

    def set_extra_state(self, state):
        self.factor = state["factor"]

    def forward(self, inputs):
        return self.factor * (inputs - self.mean) / self.deviation


class NoisySGD(torch.optim.SGD):
    """Draws from two global generators and from one of its own."""

    def __init__(self, parameters):
        super().__init__(parameters, 0.01, 0.9)
        self.generator = torch.Generator().manual_seed(1)

    @torch.no_grad()
    def step(self):
        super().step()
        for p in self.param_groups[0]["params"]:
            noise = torch.randn_like(p) + torch.randn(p.shape, generator=self.generator)
            p.add_(noise, alpha=1e-4 * random.random())


class Counter:
    """Counts the passes of the loop, and can be told to fail."""

    def __init__(self, entries, is_ordered):
        self.passes, self.table, self.is_ordered = 0, torch.zeros(entries), is_ordered

    def state_dict(self):
        if self.is_ordered("fail to copy"):
            raise MemoryError("there is no memory")
        return {"passes": self.passes, "table": self.table}

    def load_state_dict(self, state):
        self.passes = state["passes"]
        self.table.copy_(state["table"])


def make_model(kind, seed, frozen_rows, width=8):
    torch.manual_seed(seed)
    random.seed(0)
    layers = [nn.Linear(6, width), nn.Tanh(), nn.Dropout(0.1), nn.Linear(width, 3)]
    model = nn.Sequential(nn.Identity(), *layers)
    if kind == "batch-norm":
        model[0] = nn.BatchNorm1d(6)
    elif kind == "resized":
        model[0] = Standardise()
    elif kind == "frozen":  # the second differs between seeds, although its sum does not
        model.table = nn.Parameter(torch.ones(frozen_rows, 256), requires_grad=False)
        model.order = nn.Parameter(torch.randperm(50), requires_grad=False)
    torch.manual_seed(0)
    return model


def make_optimizer(kind, model):
    trainable = [p for p in model.parameters() if p.requires_grad]
    if kind == "noisy":
        return NoisySGD(trainable)
    optimizer = torch.optim.AdamW(trainable[2:] if kind == "added-group" else trainable, 0.01)
    if kind == "pickled":
        optimizer.register_step_post_hook(lambda *_: optimizer.state[trainable[0]].update(p=model))
    return optimizer


def main(folder, name, options):
    def report(event, **fields):
        with (folder / f"{name}.jsonl").open("a") as file:
            file.write(json.dumps({"event": event, **fields}) + "\n")

    def is_ordered(order):
        with suppress(FileNotFoundError):
            return not dist.get_rank() and (folder / f"{name}.{order}").unlink() is None
        return False

    dist.init_process_group("gloo")
    kind, method = options.get("optimizer", "adamw"), options.get("method", "async-allreduce")
    sizes = options.get("rows", 4), options.get("width", 8)
    model = make_model(options.get("model"), options.get("seed", 0), *sizes)
    inner = make_optimizer(kind, model)
    wrapped = nn.parallel.DistributedDataParallel(model) if dist.get_world_size() > 1 else model
    local_steps = 5 if "diloco" in method else 1
    optimizer = offbeat.DistributedOptimizer(wrapped, inner, method, local_steps=local_steps)
    objects, wanted = {}, options.get("objects", OBJECTS)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, DECAY)
    counter = Counter(options.get("entries", 1), is_ordered)
    average = AveragedModel(model[-1])
    inner.register_step_post_hook(lambda *_: average.update_parameters(model[-1]))
    objects = dict(zip(OBJECTS, (scheduler, average, counter), strict=True))
    objects = {key: one for key, one in objects.items() if key in wanted}
    optimizer.register_state(**objects)
    data = Samples(options.get("unreadable"), options.get("is_fatal", False))
    if options.get("loader") == "stream":
        loader = Stream(data)
    elif options.get("loader") == "plain":
        loader = DataLoader(data, BATCH)
    else:
        sampler = offbeat.SharedBatchSampler(data, BATCH, shuffle=False)
        context = options.get("context")
        workers = {"num_workers": 1, "multiprocessing_context": context} if context else {}
        loader = DataLoader(data, batch_sampler=sampler, **workers)
    report("ready")
    while (folder / f"{name}.hold").exists():
        time.sleep(0.1)

    first = optimizer.run_step
    report("start", step=first, pid=os.getpid())
    for step in range(first, options.get("steps", 10**6)):
        if step == 0 and isinstance(model[0], Standardise):
            model[0].fit(data.inputs)
        if step == 10 and kind == "added-group":
            optimizer.synchronize()
            members = [p for p in model.parameters() if p.requires_grad][:2]
            optimizer.add_param_group({"params": members, "lr": 0.003})
        for inputs, targets, indices in optimizer.batches(loader):
            time.sleep(options.get("batch_s", 0.02))
            if is_ordered("raise"):
                raise RuntimeError("CUDA error")
            factor = float("nan") if is_ordered("nan") else 1.0
            model.zero_grad()
            loss = (wrapped(inputs * factor) - targets).square().mean()
            loss.backward()
            optimizer.step()
            report("batch", step=step, number=int(indices[0]) // BATCH)
        loss.item()  # as a log would, which needs a batch in the first step
        scheduler.step()
        counter.passes += 1
        if is_ordered("stop"):
            optimizer.request_stop()
        if optimizer.should_stop:
            break
    steps = optimizer.run_step
    optimizer.close()
    states = {key: one.state_dict() for key, one in objects.items()}
    states |= {"model": model.state_dict(), "optimizer": inner.state_dict(), "steps": steps}
    if not dist.get_rank():
        torch.save(states, folder / f"{name}-end.pt")
    report("end", step=steps)
    if options.get("fails_at_end"):
        raise PermissionError("the upload was refused")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))
