"""Scripts whose gradients travel in several buckets, under either launcher: FOLDER CASE...

Each case writes FOLDER/CASE-RANK.json. ``train_plainly`` is its reference in one process.
"""

import json
import math
import sys
import threading
import time
from contextlib import ExitStack, nullcontext
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from simulated_device import simulate
from torch import nn

import offbeat
from offbeat.runtime.allreduce import buckets, deadlines
from offbeat.runtime.distributed.rounds import thread
from offbeat.runtime.distributed.steppers import early_sender, gradients

RANKS, STEPS, WIDTH, LAYERS = 3, 10, 16, 4
ODD_RANK, ODD_STEP = 1, 6  # at which a script does something for the first time
ASYNC, INT4 = "async-allreduce", "async-allreduce(compressor=int4)"
EXACT_CASES = {
    "plain": {},
    "no_sync": {"passes": 3, "uses_no_sync": True},
    "accumulation": {"passes": 3},
    "clipping": {"clips": True},
    "two optimisers": {"has_two": True},
    "allreduce": {"algorithm": "allreduce", "passes": 2, "uses_no_sync": True},
    "unused layer": {"has_unused": True},
    "edit through data": {"odd": "clamp"},
    "new gradient": {"odd": "replace"},
    "further pass": {"odd": "pass"},
    "late weight": {"odd": "weight"},
}
OTHER_CASES = {
    "int4": {"algorithm": INT4, "odd": "clamp"},
    "int4, nothing early": {"algorithm": INT4, "odd": "clamp", "sends_early": False},
    "int4, one bucket": {"algorithm": INT4, "odd": "clamp", "bucket_bytes": 2**24},
    "int4, GPU": {"algorithm": INT4, "odd": "clamp", "device": "cuda"},
    "int4, offload": {"algorithm": INT4, "odd": "clamp", "device": "cuda", "offload": True},
    "int4, allreduce": {"algorithm": "allreduce(compressor=int4)"},
    "int4, allreduce, one bucket": {
        "algorithm": "allreduce(compressor=int4)",
        "bucket_bytes": 2**24,
    },
    "exact, GPU": {"device": "cuda", "odd": "clamp"},
    "stall": {"odd": "stall"},
    "not finite": {"odd": "nan"},
}
DEVICE_CASES = {"bytes, int4": {"algorithm": INT4}, "bytes, exact": {"algorithm": ASYNC}}
CASES = EXACT_CASES | OTHER_CASES | DEVICE_CASES


class Network(nn.Module):
    def __init__(self, has_unused):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))
        self.unused = nn.Linear(WIDTH, WIDTH) if has_unused else None
        self.double()

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).tanh()
        return x


def make_optimizers(network, has_two):
    parameters = list(network.parameters())
    groups = [parameters[::2], parameters[1::2]] if has_two else [parameters]
    return [torch.optim.AdamW(group, 0.01) for group in groups]


def compute_gradient(network, rank, step, no_sync, passes=1, odd=None, clips=False, **options):
    """Return the weight of the gradient."""
    odd = odd if (rank, step) == (ODD_RANK, ODD_STEP) else None
    passes += odd == "pass"
    network.zero_grad()
    device = network.layers[0].weight.device
    for number in range(passes):
        seed = torch.Generator().manual_seed(1000 * rank + 10 * step + number)
        x, y = torch.randn(2, 8, WIDTH, generator=seed, dtype=torch.float64).to(device)
        with no_sync() if options.get("uses_no_sync") and number < passes - 1 else nullcontext():
            nn.functional.mse_loss(network(x), y).backward()
    last = network.layers[-1].weight
    if clips:
        nn.utils.clip_grad_value_(network.parameters(), 0.001)
    if odd == "clamp":
        last.grad.data.clamp_(-1e-3, 1e-3)
    if odd == "replace":
        last.grad = -last.grad
    return 5 if odd == "weight" else 1


def flatten(network):
    return nn.utils.parameters_to_vector(network.parameters()).detach().cpu().tolist()


def train_plainly(
    has_unused=False, has_two=False, left_out=None, steps=STEPS, ranks=RANKS, **options
):
    network = Network(has_unused)
    optimizers = make_optimizers(network, has_two)
    used = list(network.layers.parameters())
    for step in range(steps):
        sums, total = [0] * len(used), 0
        for rank in range(ranks):
            if (rank, step) != left_out:
                weight = compute_gradient(network, rank, step, nullcontext, **options)
                sums = [one + weight * p.grad for one, p in zip(sums, used, strict=True)]
                total += weight
        for p, one in zip(used, sums, strict=True):
            p.grad = one / total
        for optimizer in optimizers:
            optimizer.step()
    return flatten(network)


def train(stack, algorithm=ASYNC, device="cpu", sends_early=True, bucket_bytes=2000, **options):
    odd = options.get("odd")
    for module in buckets, gradients:
        stack.enter_context(patch.object(module, "BUCKET_BYTES", bucket_bytes))
    if not sends_early:
        stack.enter_context(patch.object(early_sender.EarlySender, "add_gradient"))
    if device == "cuda":
        stack.enter_context(simulate("cuda"))
    network = Network(options.get("has_unused")).to(device)
    inner = make_optimizers(network, options.get("has_two"))
    wrappers = [
        offbeat.DistributedOptimizer(network, one, algorithm, offload=options.get("offload"))
        for one in inner
    ]
    optimizer, early_steps, has_sent = wrappers[0], set(), threading.Event()
    take_buckets = thread.RoundThread._take_early_buckets
    stepper, place = optimizer._replica.stepper, {}

    sender = getattr(getattr(stepper, "_remote", stepper), "_early", None)

    def note_buckets(self, now_s):
        if (taken := take_buckets(self, now_s)) is not None:
            has_sent.set()
        return taken

    def wait_for_thread():
        """A thread may decline an offer, so only the steps that the tests expect wait for it."""
        is_expected = place["step"] in (3, 4, 5, ODD_STEP) or (
            place["step"] == STEPS - 1 and odd != "stall"
        )
        return has_sent.wait(120 if is_expected else 0)

    def watch_last_gradient(gradient):
        """Wait within the backward pass until the thread has sent what it was offered."""
        if sender and sender._offer and wait_for_thread():
            early_steps.add(place["step"])
        if (place["rank"], place["step"]) != (ODD_RANK, ODD_STEP):
            return gradient
        end_s, rounds = (
            time.monotonic() + 60,
            stepper.rounds.mailbox.rounds if odd == "stall" else 0,
        )
        while odd == "stall" and stepper.rounds.mailbox.rounds < rounds + 2:
            assert time.monotonic() < end_s, "the others wait for this backward pass"
            time.sleep(0.01)
        return gradient * math.nan if odd == "nan" else gradient

    stack.enter_context(patch.object(thread.RoundThread, "_take_early_buckets", note_buckets))
    network.layers[0].weight.register_hook(watch_last_gradient)
    place["rank"], models = optimizer.rank, []
    inner[-1].register_step_post_hook(lambda *_: models.append(flatten(network)))
    for step in range(STEPS):
        for _ in optimizer.batches([0] * 100):
            place["step"] = step
            has_sent.clear()
            weight = compute_gradient(network, place["rank"], step, optimizer.no_sync, **options)
            if odd == "weight":
                optimizer.weigh_batch(weight)
            for wrapper in wrappers:
                wrapper.step()
    optimizer.synchronize()
    result = {"early": sorted(early_steps), "steps": len(models), "odd model": models[ODD_STEP]}
    for wrapper in wrappers:
        wrapper.close()
    return place["rank"], result | {"model": flatten(network)}


def count_device_bytes(stack, algorithm):
    """Return the bytes per parameter and step that cross to and from a simulated GPU."""
    gpu = stack.enter_context(simulate("cuda"))
    torch.manual_seed(0)
    network = nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(4))).to("cuda")
    optimizer = offbeat.DistributedOptimizer(
        network, torch.optim.Adam(network.parameters()), algorithm
    )
    x, handed = torch.randn(2, 1024).to("cuda"), 0
    for step in range(STEPS):
        if step == 3:
            optimizer.synchronize()
            gpu.bytes_to_host = gpu.bytes_to_device = handed = 0
            gpu.pinned_sizes.clear()
        for _ in optimizer.batches([0] * 100):
            optimizer.zero_grad()
            network(x).square().mean().backward()
            optimizer.step()
            handed += sum(p.numel() for p in network.parameters())
    result = {"down": gpu.bytes_to_host / handed, "up": gpu.bytes_to_device / handed}
    result |= {"pinned": max(gpu.pinned_sizes, default=0), "model": None}
    rank = optimizer.rank
    optimizer.close()
    return rank, result


def train_until_stopped(folder):
    """Note each batch in FOLDER/batches-RANK, until FOLDER/stop exists."""
    buckets.BUCKET_BYTES = 2000
    network = Network(has_unused=False)
    optimizer = offbeat.DistributedOptimizer(network, make_optimizers(network, False)[0], INT4)
    for step in range(optimizer.run_step, 10**6):
        for _ in optimizer.batches([0] * 100):
            time.sleep(0.02)
            compute_gradient(network, optimizer.rank, step, optimizer.no_sync)
            optimizer.step()
            with Path(folder, f"batches-{optimizer.rank}").open("a") as file:
                file.write(".")
        if Path(folder, "stop").exists():
            optimizer.request_stop()
        if optimizer.should_stop:
            break
    rank = optimizer.rank
    optimizer.close()
    return rank, {"model": flatten(network)}


def run_case(name):
    """Return this rank's number and its result."""
    # Nobody is late on a busy machine, except in the case that is about that.
    slack_s = 3 if name == "stall" else 60
    with ExitStack() as stack:
        stack.enter_context(patch.multiple(deadlines, MIN_SLACK_S=slack_s, NOISE_S=60))
        return (count_device_bytes if name in DEVICE_CASES else train)(stack, **CASES[name])


def main(folder, *names):
    dist.init_process_group("gloo")
    for name in names:
        print("case:", name, flush=True)
        rank, result = train_until_stopped(folder) if name == "endless" else run_case(name)
        Path(folder, f"{name}-{rank}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
