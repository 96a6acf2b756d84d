"""Time a step of MoTEF with AdamW under ``offbeat.run``, on two Ray actors with 25M parameters.

A batch sleeps for 1.5 s in place of a GPU. An argument replaces the method.
"""

import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.runtime.run.records import get_column, read_trace_chunks

BATCH_S, STEPS, WARM_STEPS = 1.5, 9, 3


class SleepingLayers(nn.Sequential):
    """Linear layers, whose real passes over one sample take a small part of the batch's time."""

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(BATCH_S * (self.training and torch.is_grad_enabled()))
        return super().forward(x)


def main(method: str = "motef-auto") -> None:
    model = SleepingLayers(*(nn.Linear(1021, 1021) for _ in range(24)))
    data = TensorDataset(*torch.randn(2, 8, 1021))
    with tempfile.TemporaryDirectory() as folder:
        offbeat.run(
            offbeat.TorchTask(model, nn.MSELoss(), data, batch=1),
            method,
            "2 real",
            "complete",
            optimizer="AdamW(lr=1e-4)",
            engine="ray",
            stop={"steps": STEPS},
            evaluate={"steps": STEPS},
            record={"trace": True},
            folder=folder,
        )
        trace = np.concatenate([*read_trace_chunks(Path(folder, "trace.jsonl"))])
    starts_s = get_column(trace, "start_s")[get_column(trace, "worker") == 0]
    print(f"{method}: {np.median(np.diff(starts_s[WARM_STEPS:])):.2f} s per step")


if __name__ == "__main__":
    main(*sys.argv[1:])
