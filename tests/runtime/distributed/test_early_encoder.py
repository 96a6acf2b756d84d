"""AsGrad encodes during the backward pass, and always sends the gradient of the step."""

from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.algorithms.compression import compiled
from offbeat.algorithms.compression.partition import PartReducer
from offbeat.core.fast_paths import reference_path
from offbeat.runtime.allreduce import buckets

STEPS = 10


def train(rank, habit):
    """Check each step's bytes against the array code, and return how many were encoded early."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 128), nn.Linear(128, 37), nn.Linear(37, 50))
    generator = torch.Generator().manual_seed(rank)
    with (
        patch.object(buckets, "BUCKET_BYTES", 2**10),
        patch.dict(compiled._loaded),
        reference_path(False),
    ):
        compiled.load_kernels("rows", compiled.LOADING_ENTRIES, np.dtype(np.float32))
        inner = torch.optim.SGD(model.parameters(), 0.01)
        with offbeat.DistributedOptimizer(model, inner, "pure(compressor=int4)") as optimizer:
            stepper = optimizer._replica.stepper
            frames = stepper._frames
            reference = PartReducer(frames._partition, 0)
            encode, sent, early = frames.encode, [], 0

            def note_bytes(*arguments):
                sent.append(encode(*arguments))
                return sent[-1]

            frames.encode = note_bytes
            for step in range(STEPS):
                optimizer.zero_grad()
                for _ in range(2 if habit == "accumulates" else 1):
                    x = torch.randn(4, 32, generator=generator)
                    used = model[:2] if habit == "skips a layer" and step % 4 == 2 else model
                    used(x).square().mean().backward()
                if habit == "clips once" and step == 3:
                    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
                gradient = stepper._parameters.read_gradient().numpy()
                encoder = frames.encoder
                optimizer.step()
                early += frames.encoder is not encoder
                with patch.object(reference, "_find_kernels", return_value=None):
                    np.testing.assert_array_equal(sent[-1], reference.encode(gradient))
    return early


@pytest.mark.each(2)
@pytest.mark.parametrize(
    ("habit", "fewest"),
    [("clips once", STEPS - 1), ("plain", STEPS), ("accumulates", STEPS - 1), ("skips a layer", 8)],
)
def test_the_bytes_are_those_of_the_gradient_at_the_step(habit, fewest, pool):
    assert min(pool.run(train, habit)) >= fewest
