"""``offbeat new``: a training script, an experiment, or a custom method with its tests."""

import json
import re
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from offbeat.core.errors import ConfigError, StorageError, suggest_name

DDP_SCRIPT = """\
# A plain DistributedDataParallel script, as for: torchrun --nproc-per-node 2 train.py
# It learns to predict a character of Python's manual from the four before it.
import argparse
import os
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--lr", type=float, default=0.05)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--non-iid", action="store_true", help="give each rank its own classes")
    parser.add_argument("--save", default="model.pt")
    args = parser.parse_args()

    has_own_gpu = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
    device = f"cuda:{os.environ['LOCAL_RANK']}" if has_own_gpu else "cpu"
    if has_own_gpu:
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if has_own_gpu else "gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(args.seed)

    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    windows = torch.tensor(list(text)).unfold(0, 5, 16)[:20480]
    is_held_out = torch.arange(len(windows)) % 5 == 0
    data, held_out = windows[~is_held_out], windows[is_held_out]
    sampler = DistributedSampler(data, seed=args.seed)
    if args.non_iid:
        data = data[data[:, -1].argsort(stable=True)].split(len(data) // ranks)[rank]
        sampler = DistributedSampler(data, num_replicas=1, rank=0, seed=args.seed)
    loader = DataLoader(data, batch_size=128, sampler=sampler)

    layers = nn.Embedding(128, 8), nn.Flatten(), nn.Linear(32, 48), nn.ReLU(), nn.Linear(48, 128)
    model = nn.Sequential(*layers).to(device)
    ddp = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(ddp.parameters(), lr=args.lr)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs * len(loader))

    def compute_loss(module, batch):
        batch = batch.to(device)
        return nn.functional.cross_entropy(module(batch[:, :-1]), batch[:, -1])

    @torch.no_grad()
    def evaluate(epoch):
        if rank == 0:
            print(f"epoch {epoch}: val loss {compute_loss(model, held_out):.4f}")

    evaluate(0)
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            compute_loss(ddp, batch).backward()
            optimizer.step()
            scheduler.step()
        evaluate(epoch + 1)
    if rank == 0:
        torch.save(model.state_dict(), args.save)
    dist.destroy_process_group()


if __name__ == "__main__":  # a loader's workers may import this file
    main()
"""
DDP_STUDY = """\
# Which method reaches the target first? Run it with: offbeat study {path}
seeds = 3

[experiment]
ddp = {command}
metric = "val loss"
# Four workers take 20 ms for a batch, except that one is four times slower. Links of 1 Mbit/s are
# to this model of 36 kB what 1 Gbit/s is to one of 36 MB. Evaluations cost no transfers.
fleet = "4 20ms stragglers=1x4 bandwidth=1Mbit/s evaluations=free"
balance = true

# These lists are paired.
[[zip]]
label.method = ["all-reduce", "AsGrad", "delayed Nesterov", "MoTEF"]
algorithm = [
    "allreduce(compressor=int4)",
    "asgrad(compressor=int4)",
    "delayed-nesterov-auto(compressor=int4)",
    "motef-pairs",
]

[target]
val_loss = 2.3
"""
SCRIPT = """\
import argparse
import os
from contextlib import nullcontext

import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import offbeat
from offbeat.workers.data import load


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("algorithm", nargs="?", default="allreduce")
    parser.add_argument("--topology")
    parser.add_argument("--balance", action="store_const", const="micro-batches")
    parser.add_argument("--non-iid", action="store_true", help="give each rank its own classes")
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--save", default="model.pt")
    args = parser.parse_args()

    gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    device = f"cuda:{int(os.environ['LOCAL_RANK']) % gpus}" if gpus else "cpu"
    if gpus:
        torch.cuda.set_device(device)
    has_own_gpu = gpus >= int(os.environ["LOCAL_WORLD_SIZE"])  # as NCCL requires
    torch.distributed.init_process_group("nccl" if has_own_gpu else "gloo")
    torch.manual_seed(args.seed)
    x, y = map(torch.tensor, load("digits"))  # 1,797 images of 8x8 pixels, and their labels
    held_out = torch.arange(len(y)) % 5 == 0
    data = TensorDataset(x[~held_out], y[~held_out])
    if args.non_iid:
        shards = y[~held_out].argsort(stable=True).tensor_split(offbeat.get_world_size())
        own = Subset(data, shards[offbeat.get_rank()].tolist())
        loader = DataLoader(own, batch_size=8, shuffle=True)
    else:
        sampler = offbeat.SharedBatchSampler(data, batch_size=8, seed=args.seed)
        loader = DataLoader(data, batch_sampler=sampler)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
    optimizer = offbeat.DistributedOptimizer(
        model, optimizer, args.algorithm, args.topology, balance=args.balance, seed=args.seed
    )

    @torch.no_grad()
    def compute_loss(rows):
        return nn.functional.cross_entropy(model(x[rows].to(device)), y[rows].to(device))

    for step in range(optimizer.run_step, args.steps):
        for micro_batches in optimizer.batches(loader, accumulate=4):  # this rank's share
            optimizer.zero_grad()
            for index, (inputs, targets) in enumerate(micro_batches):
                with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                    loss = nn.functional.cross_entropy(model(inputs.to(device)), targets.to(device))
                    (loss / 4).backward()
                optimizer.record(loss=loss)
            optimizer.step()
        if (step + 1) % 10 == 0:
            with optimizer.averaged():  # all ranks meet, and the model is their mean
                optimizer.record(val_loss=compute_loss(held_out))
        if optimizer.should_stop:
            break
    optimizer.close()
    if optimizer.is_main:  # rank 0, unless its machine has failed
        torch.save(model.state_dict(), args.save)
    print(f"final loss {compute_loss(~held_out):.3g}, held-out {compute_loss(held_out):.3g}")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":  # a loader's workers may import this file
    main()
"""
SCRIPT_STUDY = """\
# Which method reaches the target first? Run it with: offbeat study {path}
seeds = 3

[experiment]
script = {command}
# Four workers take 20 ms for a batch, except that one is four times slower. Links of 1 Mbit/s are
# to this model of 19 kB what 1 Gbit/s is to one of 19 MB. Evaluations cost no transfers.
fleet = "4 20ms stragglers=1x4 bandwidth=1Mbit/s evaluations=free"

# These lists are paired. An empty value leaves its argument out.
[[zip]]
label.method = ["all-reduce", "AsGrad", "delayed Nesterov", "MoTEF"]
algorithm = [
    "allreduce(compressor=int4)",
    "asgrad(compressor=int4)",
    "delayed-nesterov-auto(compressor=int4)",
    "motef-auto(compressor=int4)",
]
balance = ["--balance", "--balance", "", "--balance"]
topology = ["", "", "", "--topology=ring"]

[target]
val_loss = 0.3
"""
METHOD = '''"""{name}: which paper it is, and which algorithm box."""

from offbeat.extend import Algorithm, Positive


class {name}(Algorithm):
    """x <- x - lr g with each gradient that arrives, whose worker gets the next job."""

    optimizer_use = "server"  # given an optimiser, lr is 1, and that steps on what apply gets

    def __init__(self, lr: Positive = 0.1):
        self.lr = lr

    def arrive(self, server, update):
        server.apply(self.lr * update.payload)
        server.assign(update.worker)
'''
GOSSIP = '''"""{name}: which paper it is, and which algorithm box."""

from offbeat.extend import Channel, Gossip, Positive


class {name}(Gossip):
    """x <- sum_j w_ij (x_j - lr g_j): a step, then the average with the neighbours."""

    optimizer_use = "step"  # given an optimiser, lr is 1, and g is that optimiser's step

    def __init__(self, lr: Positive = 0.1):
        super().__init__({{"x": Channel()}})
        self.lr = lr

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.average("x")
        return node.x

    def tell(self, node, gradient):
        node.x = node.x - self.lr * gradient
        node.publish("x", node.x)
'''
TEST = '''"""What every method promises, and what only {name} does."""

from pathlib import Path

import offbeat
from offbeat.testing import {tests}

METHOD = f"{{Path(__file__).with_name('{path}')}}:{name}"


class Test{name}({tests}):
    method = f"{{METHOD}}(lr=0.05)"


def test_it_gets_better():
    result = offbeat.run("quadratic(5)", METHOD, 4{more}, stop={{"steps": 50}})
    assert result.final["loss"] < 0.1 * result.metrics[0]["loss"]
'''
EXPERIMENT = """\
# Run it with:            offbeat run {path}
# Change a setting with:  offbeat run {path} --set fleet.workers=16
seed = 0

# Where jobs are computed: "virtual" simulates the workers in this process; "ray" and "zmq" start
# real processes, which take as long as [fleet] says, times pace.
engine = "virtual"

# The methods to compare (offbeat list algorithms).
algorithm = ["pure(lr=0.1)", "shuffled(lr=0.1)"]

# For decentralised training, use gossip methods and graphs instead (offbeat list topologies):
# algorithm = ["dsgd(lr=0.1)", "motef(lr=0.1, gamma=0.2)"]
# topology = ["ring", "one-peer-exponential"]

# What is trained (offbeat list tasks). For your own PyTorch model, replace this table with
# name = "torch" and file = "model.py", where make() returns (model, loss function, dataset).
[task]
name = "mlp"
data = "digits"
partition = "dirichlet(0.3)"  # non-IID data; "iid" gives all workers the same distribution
batch = 32
holdout = 0.2                 # the share of the data on which accuracy is measured

# The workers and their speeds.
[fleet]
workers = 8
speeds = "lognormal(0.5)"     # seconds per gradient (offbeat list speeds)
stragglers = "1x10"           # one worker is ten times slower
# latency_s = 0.05            # of each message
# bandwidth = 1.25e7          # bytes per second of each worker's link

# When to stop: seconds (simulated), steps, epochs or gradients, and optionally accuracy = 0.9.
[stop]
seconds = 3000
"""
STARTERS = {  # the script, how to launch it, its study, and its arguments there
    "ddp": (
        DDP_SCRIPT,
        '--balance batch-size --metric "val loss" --ddp {}',
        DDP_STUDY,
        "--seed {seed}",
    ),
    "script": (
        SCRIPT,
        "--script {} -- delayed-nesterov-auto",
        SCRIPT_STUDY,
        "{algorithm} {balance} {topology} --seed {seed}",
    ),
}
KINDS = {  # the template, its test class, and further arguments of offbeat.run
    "method": (METHOD, "ServerMethod", ""),
    "gossip": (GOSSIP, "GossipMethod", ', "ring"'),
}


def new(
    kind: Annotated[
        str,
        typer.Argument(
            help=f"ddp (a plain DDP script), script (a ported one), experiment, {', '.join(KINDS)}"
        ),
    ],
    name: Annotated[
        str, typer.Argument(help="The file's name, or a method's class, as MyMethod.")
    ] = "",
) -> None:
    """Write a training script with its study, an experiment, or a custom method."""
    if kind in STARTERS:
        _write_starter(Path(f"{name.removesuffix('.py') or 'train'}.py"), *STARTERS[kind])
        return
    if kind == "experiment":
        name = name or "experiment"
        path = Path(name if name.lower().endswith(".toml") else f"{name}.toml")
        _create(path, EXPERIMENT.format(path=path))
        typer.echo(f"{path}: run it with: offbeat run {path}")
        return
    if kind not in KINDS:
        known = [*STARTERS, "experiment", *KINDS]
        raise ConfigError(f'cannot make a new "{kind}"{suggest_name(kind, known)}')
    if not name.isidentifier():
        raise ConfigError(f'"{name}" is not a Python name. Name the class, as in MyMethod.')
    words = re.findall(r"[A-Z]*[a-z0-9]*", name.replace("_", " "))
    stem = "_".join(word.lower() for word in words if word)
    class_name = "".join(word[0].upper() + word[1:] for word in words if word)
    path = Path(f"{stem}.py")
    test = Path(f"test_{stem}.py")
    method, tests, arguments = KINDS[kind]
    parts = {"name": class_name, "path": path, "tests": tests, "more": arguments}
    for file, text in ((path, method), (test, TEST)):
        _create(file, text.format(**parts))
    rest = f'--task logistic:digits --algorithm "{path}:{class_name}"' + " --topology ring" * bool(
        arguments
    )
    typer.echo(f"{path}: run it with: offbeat run {rest}")
    typer.echo(
        f'{path}: race it on a script with: offbeat advise "4 20ms stragglers=1x4" '
        f'--script train.py --also "{path}:{class_name}"'
    )
    typer.echo(f"{test}: test it with: pytest {test}")


def _write_starter(path: Path, script: str, launch: str, study: str, arguments: str) -> None:
    """Write a script and its study, and print the commands that run them."""
    _create(path, script)
    launch = launch.format(quote(str(path)))
    typer.echo(f'{path}: run it with: offbeat launch --fleet "4 20ms stragglers=1x4" {launch}')
    study_path = path.with_name(f"{path.stem}-study.toml")
    name = quote(path.name).replace("{", "{{").replace("}", "}}")
    command = json.dumps(f"{name} {arguments}", ensure_ascii=False)
    _create(study_path, study.format(path=study_path.name, command=command))
    typer.echo(f"{study_path}: compare the methods with: offbeat study {quote(str(study_path))}")


def _create(path: Path, text: str) -> None:
    """Write a new file; an existing one is never replaced."""
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
