"""One run of ``real_size.py``. It is also the script that ``offbeat launch`` starts."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from race_cluster import prepare_rank, run_ranks, shape_links, split_into_sites, write_hosts
from race_training import accumulate_gradients, wrap_in_ddp
from real_size_settings import CASES, CONTENDERS, LAYERS, RANKS, Run
from torch import Tensor, nn
from torch.utils.data import DataLoader

from offbeat import DistributedOptimizer, SharedBatchSampler
from offbeat.algorithms.compression.entry_scales import EAGER_ROUNDS

FORWARD_SHARE = 1 / 3  # of a pass
BURST_BYTES = 2**20  # with less, the kernel's shaper would take much of the processors' time
BALANCED_GOSSIP_STEPS = 18  # the speeds travel once in eight steps, and apply eight steps later
WARM_STEPS = 2  # DDP settles its buckets in them, and offbeat measures the ranks' speeds
LAUNCH_TIMEOUT_S = 600
SAMPLES = range(10_000)  # the model ignores them


class Mark(NamedTuple):
    """A rank's totals at the end of one of its optimiser steps. All ranks share the clock."""

    time_s: float
    micro_batches: int
    processor_s: float


class Timing(NamedTuple):
    """What a run measured, per step of DDP's micro-batches.

    Args:
        step_s: The seconds.
        processor_s: The processor seconds of all of a rank's threads; the mean over the ranks.
        shares: Each rank's micro-batches.
    """

    step_s: float
    processor_s: float
    shares: list[float]


class Device:
    """Stands in for a GPU. It makes up for sleeps that end late, since a GPU waits for no core."""

    def __init__(self, width: int) -> None:
        self.noise = torch.randn(width, width)
        self._late_s = 0.0

    @contextmanager
    def compute(self, seconds: float) -> Iterator[None]:
        """Stretch the block to ``seconds``."""
        end_s = time.monotonic() + seconds - self._late_s
        yield
        time.sleep(max(0.0, end_s - time.monotonic()))
        self._late_s = time.monotonic() - end_s if seconds else 0.0


class SleepingLayer(torch.autograd.Function):
    """A layer that only takes time. Its weight's gradient is a copy of the device's noise."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, device: Device, pass_s: float) -> Tensor:
        context.device = device
        context.backward_s = (1 - FORWARD_SHARE) * pass_s
        with device.compute(FORWARD_SHARE * pass_s):
            return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None, None]:
        with context.device.compute(context.backward_s):
            return gradient, context.device.noise.clone(), None, None


class SleepingModel(nn.Module):
    """Layers whose gradients appear one by one. They are matrices, as PowerSGD needs."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(width, width) for _ in range(LAYERS))
        self._device = Device(width)

    def forward(self, pass_s: float) -> Tensor:
        x = torch.zeros(())
        for weight in self.weights:
            x = SleepingLayer.apply(x, weight, self._device, pass_s / LAYERS)
        return x


class Trainer:
    """A contender's model and optimiser on one rank."""

    def __init__(self, run: Run) -> None:
        contender = CONTENDERS[run.contender]
        self.accumulate = CASES[run.case].micro_batches
        self.model: nn.Module = SleepingModel(run.width)
        self.optimizer: Any = getattr(torch.optim, run.optimizer)(self.model.parameters(), lr=1e-3)
        self.marks: list[Mark] = []
        self.loader = None
        if contender.hook:
            self.model = wrap_in_ddp(contender, self.model)
            self.rank = dist.get_rank()
            return
        self.optimizer = DistributedOptimizer(
            self.model, self.optimizer, contender.method, run.topology, **contender.options
        )
        self.loader = DataLoader(SAMPLES, batch_sampler=SharedBatchSampler(SAMPLES, 1))
        self.rank = self.optimizer.rank
        if self.optimizer.run_step:  # under launch, reading it joins the other machines
            raise SystemExit(f"Rank {self.rank} has missed the start of the run.")

    def start_clock(self) -> None:
        self.marks = [Mark(time.monotonic(), 0, time.process_time())]

    def take_steps(self, steps: int, pass_s: float) -> None:
        """Take this rank's share of so many steps of the run."""
        for _ in range(steps):
            if self.loader is None:
                shares: Any = [range(self.accumulate)]
            else:
                shares = self.optimizer.batches(self.loader, accumulate=self.accumulate)
            for share in shares:
                accumulate_gradients(
                    self.model, self.optimizer, share, lambda _: self.model(pass_s)
                )
                self.optimizer.step()
                total = self.marks[-1].micro_batches + len(share)
                self.marks.append(Mark(time.monotonic(), total, time.process_time()))


def count_settling_steps(run: Run) -> int:
    """Return the first steps at real speeds that are not timed, in which a contender adapts."""
    contender = CONTENDERS[run.contender]
    if contender.topology and contender.divides_steps:
        return BALANCED_GOSSIP_STEPS
    if contender.topology and CASES[run.case].stragglers:
        return RANKS  # gossip nodes run ahead of a straggler, until its delay has reached them all
    if contender.method.startswith("asgrad"):
        # Jobs queue at a straggler until its speed is known. Each early frame updates the scales.
        return RANKS if run.optimizer == "SGD" and "int4" in contender.method else EAGER_ROUNDS
    if contender.topology:
        return WARM_STEPS  # a node's thread is still allocating its copies after the warm-up
    return max(WARM_STEPS, contender.local_steps) if contender.depends_on_time else 0


def train_rank(run: Run) -> tuple[int, list[Mark]]:
    """Train on this rank, and return its number and its marks."""
    contender = CONTENDERS[run.contender]
    trainer = Trainer(run)
    trainer.start_clock()
    if not contender.depends_on_time:  # so it can warm up without sleeps, on unlimited links
        trainer.take_steps(WARM_STEPS + (contender.hook == "powersgd"), pass_s=0.0)
    dist.barrier()
    if trainer.rank == 0:
        shape_links(RANKS, run.bandwidth, BURST_BYTES)
    dist.barrier()
    trainer.start_clock()
    trainer.take_steps(count_settling_steps(run) + run.steps, run.find_pass_s(trainer.rank))
    if contender.is_launched:
        trainer.optimizer.close()
    return trainer.rank, trainer.marks


def summarize_marks(marks: list[list[Mark]], accumulate: int, settling_steps: int) -> Timing:
    """Return the steady rate of all ranks together.

    It is measured from the end of the settling steps until the first rank runs out of work. A
    rank's step that is under way at either moment counts in proportion.
    """
    ends_s = sorted(mark.time_s for own in marks for mark in own)
    start_s = ends_s[len(marks) * (1 + settling_steps) - 1]
    end_s = min(own[-1].time_s for own in marks)
    gains = []
    for own in marks:
        times_s, *totals = zip(*own, strict=True)
        gains.append([np.ptp(np.interp([start_s, end_s], times_s, one)) for one in totals])
    micro_batches, processor_s = np.transpose(gains)
    steps = micro_batches.mean() / accumulate
    shares = (micro_batches / steps).round(2).tolist()
    return Timing(float((end_s - start_s) / steps), float(processor_s.mean() / steps), shares)


def train_on_gloo(run: Run) -> list[list[Mark]]:
    def gather_marks() -> list[list[Mark]] | None:
        torch.manual_seed(dist.get_rank())
        group = dist.new_group()  # offbeat refuses collectives of the script's group in mid-run
        marks: list[Any] = [None] * RANKS
        dist.all_gather_object(marks, train_rank(run)[1], group)
        return marks if dist.get_rank() == 0 else None

    torch.optim.SGD([torch.zeros(1)]).step()  # the ranks inherit the imports of a first step
    return run_ranks(gather_marks, RANKS, bandwidth=None)


def launch_machines(script: Path, arguments: list[str], folder: Path) -> None:
    """Start ``offbeat launch`` in each rank's namespace, with keys."""
    hosts, keys = write_hosts(folder, RANKS)
    command = [sys.executable, "-m", "offbeat", "launch", hosts, "--keys", keys]
    command += ["--max-restarts", "0", "--script", script]
    with (folder / "log").open("w") as log:
        machines = [
            subprocess.Popen(
                [*command, "--name", f"m{rank}", "--", *arguments],
                env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
                preexec_fn=partial(prepare_rank, rank),
                stdout=log,
                stderr=log,
            )
            for rank in range(RANKS)
        ]
    try:
        if any(machine.wait(LAUNCH_TIMEOUT_S) for machine in machines):
            raise ChildProcessError(f"{arguments} failed:\n{(folder / 'log').read_text()}")
    finally:
        for machine in machines:
            machine.send_signal(signal.SIGTERM)  # launch passes it on to its script
        for machine in machines:
            machine.wait()


def train_under_launch(run: Run) -> list[list[Mark]]:
    shape_links(RANKS, None)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        launch_machines(Path(__file__).resolve(), [json.dumps(run), name], folder)
        texts = [(folder / f"{rank}.json").read_text() for rank in range(RANKS)]
        return [[Mark(*mark) for mark in json.loads(text)] for text in texts]


def time_run(run: Run) -> Timing:
    train = train_under_launch if CONTENDERS[run.contender].is_launched else train_on_gloo
    share = CASES[run.case].site_share
    with split_into_sites(RANKS, share * run.bandwidth, BURST_BYTES) if share else nullcontext():
        marks = train(run)
    return summarize_marks(marks, CASES[run.case].micro_batches, count_settling_steps(run))


def run_machine(settings: str, folder: str) -> None:
    """Train as one machine of ``offbeat launch``, and write the marks into ``folder``."""
    dist.init_process_group("gloo")
    rank, marks = train_rank(Run(*json.loads(settings)))
    Path(folder, f"{rank}.json").write_text(json.dumps(marks))
    dist.destroy_process_group()


if __name__ == "__main__":
    run_machine(*sys.argv[1:])
