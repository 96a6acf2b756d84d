"""One run of ``gpu_race.py``, on one of its ranks."""

import copy
import gc
import time
from itertools import islice
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from race_settings import DDP, SLOWDOWN
from race_training import accumulate_gradients
from real_size_settings import CONTENDERS
from real_size_training import Mark, summarize_marks
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from offbeat import DistributedOptimizer, SharedBatchSampler, patch_ddp
from offbeat.workers.tasks.lm import BYTES, SHAPES, read_text
from offbeat.workers.tasks.transformer import Transformer, next_token_loss

CASES = {"equal": 1, "straggler": SLOWDOWN}  # the passes of the last rank for one micro-batch
MICRO_BATCHES = 4
SETTLING_STEPS = 8  # DDP settles its buckets in them, and offbeat measures the ranks' speeds
LR = 1e-4
HELD_OUT_BATCHES = 4
UNCHANGED = "unchanged script, rotated2"  # DDP's own code, after one call of ``patch_ddp``

Record = dict[str, Any]


class Settings(NamedTuple):
    """The options of ``gpu_race.py`` that its ranks need."""

    device: str = "cuda"
    size: str = "150M"  # with a vocabulary of 32,000 tokens; over bytes it is smaller
    batch: int = 4
    length: int = 1024
    steps: int = 16


class StepClock:
    """Notes when a device ends each step, without making the host wait for it."""

    def __init__(self, device: torch.device) -> None:
        self._is_cuda = device.type == "cuda"
        self._marks: list[tuple[Any, int, float]] = []
        self._micro_batches = 0

    def mark(self, micro_batches: int) -> None:
        """Note the start, or the end of a step with so many micro-batches."""
        moment: Any = time.monotonic()
        if self._is_cuda:
            moment = torch.cuda.Event(enable_timing=True)
            moment.record()
        self._micro_batches += micro_batches
        self._marks.append((moment, self._micro_batches, time.process_time()))

    def read_marks(self) -> list[Mark]:
        """Return the marks, with their times counted from the first."""
        start, marks = self._marks[0][0], []
        for moment, *totals in self._marks:
            if self._is_cuda:
                moment.synchronize()
            time_s = start.elapsed_time(moment) / 1000 if self._is_cuda else moment - start
            marks.append(Mark(time_s, *totals))
        return marks


def load_windows(settings: Settings) -> tuple[Tensor, Tensor]:
    """Return overlapping windows of text for the whole run, and some that are held out."""
    text = torch.frombuffer(bytearray(read_text("topics")), dtype=torch.uint8)
    steps = SETTLING_STEPS + settings.steps
    counts = steps * MICRO_BATCHES * dist.get_world_size(), HELD_OUT_BATCHES
    generator, drawn = torch.Generator().manual_seed(0), []
    for part, batches in zip(text.tensor_split([len(text) * 9 // 10]), counts, strict=True):
        windows = part.unfold(0, settings.length + 1, 1)
        rows = torch.randint(len(windows), (batches * settings.batch,), generator=generator)
        drawn.append(windows[rows].long())
    return drawn[0], drawn[1]


def choose_dtype(device: torch.device) -> torch.dtype:
    """Return bfloat16 if the device has it in hardware."""
    is_native = device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= 8
    return torch.bfloat16 if is_native else torch.float32


def time_contender(name: str, case: str, settings: Settings, device: torch.device) -> Record:
    """Train a contender from the start, and return its figures. Every rank must call it."""
    gc.collect()  # the model of the run before
    if name == UNCHANGED:
        patch_ddp("allreduce(compressor=rotated2)")
    contender, dtype = CONTENDERS[DDP if name == UNCHANGED else name], choose_dtype(device)
    training, held_out = load_windows(settings)
    model = Transformer(BYTES, settings.length, *SHAPES[settings.size]).to(device)
    # A straggler repeats its passes on a copy. Unlike a sleep of the host, that occupies its GPU.
    repeats = CASES[case] - 1 if dist.get_rank() == dist.get_world_size() - 1 else 0
    twins = [copy.deepcopy(model)] * repeats if repeats else []
    optimizer: Any = torch.optim.AdamW(model.parameters(), LR, fused=True)
    wrapped: nn.Module = model
    if contender.hook:
        wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
        if contender.hook == "float16":
            wrapped.register_comm_hook(None, fp16_compress_hook)
        sampling = {"batch_size": settings.batch, "sampler": DistributedSampler(training)}
    else:
        optimizer = DistributedOptimizer(
            model, optimizer, contender.method, contender.topology, **contender.options
        )
        sampling = {"batch_sampler": SharedBatchSampler(training, settings.batch)}
    loader = DataLoader(training, pin_memory=device.type == "cuda", **sampling)
    batches = iter(loader if contender.hook else ())

    def compute_loss(module: nn.Module, windows: Tensor) -> Tensor:
        windows = windows.to(device, non_blocking=True)
        with torch.autocast(device.type, torch.bfloat16, enabled=dtype == torch.bfloat16):
            return next_token_loss(module(windows[:, :-1]), windows[:, 1:])

    def compute_share_of_loss(windows: Tensor) -> Tensor:
        for twin in twins:
            compute_loss(twin, windows).backward()
        return compute_loss(wrapped, windows) / MICRO_BATCHES

    clock = StepClock(device)
    dist.all_reduce(torch.zeros(1, device=device))  # so the ranks' clocks start together
    clock.mark(0)
    for _ in range(SETTLING_STEPS + settings.steps):
        if contender.hook:
            shares: Any = [list(islice(batches, MICRO_BATCHES))]
        else:
            shares = optimizer.batches(loader, accumulate=MICRO_BATCHES)
        for share in shares:
            accumulate_gradients(wrapped, optimizer, share, compute_share_of_loss)
            optimizer.step()
            clock.mark(len(share))
    if not contender.hook:
        optimizer.close()
    marks: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(marks, clock.read_marks())
    with torch.no_grad():
        losses = [compute_loss(model, one).item() for one in held_out.split(settings.batch)]
    return {
        "contender": name,
        "case": case,
        **summarize_marks(marks, MICRO_BATCHES, SETTLING_STEPS)._asdict(),
        "loss": sum(losses) / len(losses),
        "parameters": sum(one.numel() for one in model.parameters()),
        "dtype": str(dtype).removeprefix("torch."),
    }
