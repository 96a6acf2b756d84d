"""Time per step on real processes of which one is four times slower, with and without balance.

Two processes train a convolutional network, one core each. The slow one sleeps after each forward
and backward pass, for three times as long as that took.
"""

import os
import time

import numpy as np
import torch
from common import arguments, finish, where
from torch import nn

import offbeat

SLOWDOWN = 4
BATCH = 128
AIM = 2.0  # times the speed without balance
SKIPPED_SHARE = 0.25  # of the jobs, at the start, while speeds are being measured


class Slowed(offbeat.TorchTask):
    """A task whose second worker takes ``SLOWDOWN`` times as long for any batch."""

    def gradient(self, x, worker, draw):
        began_s = time.perf_counter()
        result = super().gradient(x, worker, draw)
        if worker[0] == 1:
            time.sleep((SLOWDOWN - 1) * (time.perf_counter() - began_s))
        return result


def make_task():
    torch.manual_seed(0)
    layers = [nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Conv2d(16, 16, 3), nn.ReLU()]
    model = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 10))
    data = torch.utils.data.TensorDataset(torch.randn(1024, 1, 28, 28), torch.randint(10, (1024,)))
    return Slowed(model, nn.CrossEntropyLoss(), data, batch=BATCH, workers=2)


def measure_step_s(engine, method, balance, rounds):
    """Return the mean seconds between two results of the slow worker, and its share of samples."""
    steps = rounds * (2 if method == "minibatch" else 1)
    result = offbeat.run(
        make_task(),
        method,
        "2 real",
        engine=engine,
        balance=balance,
        stop={"steps": steps},
        evaluate={"steps": steps, "samples": 128},
        progress=False,
    )
    times_s = result.trace[result.trace[:, 1] == 1, 0]
    step_s = np.diff(times_s[int(SKIPPED_SHARE * len(times_s)) :]).mean()
    return float(step_s), result.facts.get("sample_shares", [0.5, 0.5])[1]


def main():
    quick = arguments(__doc__).quick
    os.environ["OMP_NUM_THREADS"] = "1"
    print(f"{where()}, torch {torch.__version__}")
    print("| Engine | Method | ms per step | With balance | Speed | Slow worker's samples |")
    print("|---" * 6 + "|")
    cases = [("zmq", "allreduce"), ("zmq", "minibatch"), ("ray", "allreduce")]
    ratios = {}
    for engine, method in cases[:1] if quick else cases:
        plain_s, _ = measure_step_s(engine, method, None, 16)
        balanced_s, share = measure_step_s(engine, method, "batch", 60)
        ratios[f"{engine} {method}"] = ratio = round(plain_s / balanced_s, 2)
        times = f"{1000 * plain_s:.0f} | {1000 * balanced_s:.0f}"
        print(f"| {engine} | `{method}` | {times} | {ratio} | {share:.0%} |", flush=True)
    finish(ratios, {name: ratio >= AIM for name, ratio in ratios.items()})


if __name__ == "__main__":
    main()
