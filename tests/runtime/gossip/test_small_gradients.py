"""The quantised all-reduces of ``offbeat.run`` let Adam train entries with tiny gradients."""

import numpy as np
import pytest
import torch

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.partition import Partition
from offbeat.runtime.allreduce.partitioned import PartitionedProtocol

METHODS = "allreduce", "async-allreduce"


def weigh_rows(outputs, targets):
    return ((outputs - targets).square() * torch.tensor([1.0, 1e-5] * 4)).mean()


def make_task():
    generator = np.random.default_rng(0)
    inputs = torch.from_numpy(generator.standard_normal((256, 16)))
    targets = inputs @ torch.from_numpy(generator.uniform(0.2, 0.5, (16, 8)))
    model = torch.nn.Linear(16, 8, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    dataset = torch.utils.data.TensorDataset(inputs, targets)
    return offbeat.TorchTask(model, weigh_rows, dataset, batch=32)


def train(method, steps=100, fleet=3, **options):
    options |= {"optimizer": "Adam(lr=0.01, eps=1e-16)", "stop": {"steps": steps}}
    return offbeat.run(make_task(), method, fleet, progress=False, **options)


def measure_small_rows(result):
    """Return the mean weight of the rows with the tiny loss; it starts at 0 and should be 0.35."""
    return result.x.reshape(8, 16)[1::2].mean()


@pytest.mark.parametrize("compressor", ["int4", "rotated2"])
@pytest.mark.parametrize("method", METHODS)
def test_rows_with_tiny_gradients_learn_as_with_exact_means(method, compressor):
    exact, quantised = (train(name) for name in (method, f"{method}(compressor={compressor})"))
    assert measure_small_rows(exact) > 0.3
    assert measure_small_rows(quantised) == pytest.approx(measure_small_rows(exact), rel=0.05)


@pytest.mark.parametrize("engine", ["virtual", pytest.param("zmq", marks=pytest.mark.wide)])
@pytest.mark.parametrize("method", METHODS)
def test_a_resumed_run_goes_on_training_them(method, engine, tmp_path):
    options = {"engine": engine, "pace": 0.005} if engine == "zmq" else {}
    train(f"{method}(compressor=int4)", 30, folder=tmp_path, **options)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=100"], task=make_task())
    assert measure_small_rows(resumed) == pytest.approx(0.35, rel=0.1)
    if method == "allreduce":
        np.testing.assert_allclose(resumed.x, train("allreduce(compressor=int4)").x, rtol=1e-9)


def test_a_live_node_keeps_the_encoding_of_a_state_without_scales():
    """That state may hold messages, which the other encoding would misread."""

    def make_node(has_scales):
        dtype = np.dtype(np.float32)
        partition = Partition(COMPRESSORS.parse("int8"), [256], dtype, 2, scales_entries=has_scales)
        return PartitionedProtocol(partition, 0, [256], dtype, 0, None)

    values = [np.linspace(-1, 1, 256, dtype=np.float32)]
    sent = {}
    for had_scales in False, True:
        node = make_node(True)
        node.restore(make_node(had_scales).state())
        node.restore(node.state())
        sent[had_scales] = node.start(0, values)[0].items
        assert sent[had_scales] == make_node(had_scales).start(0, values)[0].items
    assert sent[False] != sent[True]
