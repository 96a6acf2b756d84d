"""Compression that follows a model's tensors, against plain NumPy and PyTorch."""

import numpy as np
import pytest
import reference
import torch
from torch import nn

import offbeat
from offbeat.algorithms.compression import COMPRESSORS, decode
from offbeat.core.errors import PeerError
from offbeat.core.randomness import rng
from offbeat.workers.tasks import TorchTask, mlp
from offbeat.workers.work.contract import WORK

SHAPES = [(12, 9), (12,), (8, 3, 2, 2), (2, 3)]
SIZES = [108, 12, 96, 6]


def send_once(task, work):
    """Return the update that one worker's first job delivers, and its bytes."""
    result = offbeat.run(task, "local-sgd(lr=0.001)", work=work, stop={"steps": 1})
    return (result.experiment.task.initial(0) - result.x) / 0.001, result.final.get("bytes")


@pytest.mark.parametrize("text", ["powersgd(2)", "layerwise(statistical)", "layerwise(qsgd(4))"])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_layerwise_message_round_trips_exactly(text, dtype):
    x = np.random.default_rng(0).standard_normal((2, sum(SIZES))).astype(dtype)
    message = COMPRESSORS.parse(text).for_shapes(SHAPES).compress(x, np.random.default_rng(1))
    frames = message.encode()
    assert [len(frame) for frame in frames] == message.sizes.tolist()
    np.testing.assert_array_equal(decode(frames).dense(), message.dense(), strict=True)
    for length in range(len(frames[0])):
        with pytest.raises(PeerError):
            decode([frames[0][:length]])


def test_powersgd_is_the_papers_loop_with_warm_start_and_accumulated_error():
    task = mlp(workers=1, hidden=[16], dtype="float64")
    gradient = reference.one_by_one(task)
    x = task.initial(0)
    draws = rng(0, "compress update", 0, 0)
    matrices = [(slice(0, 1024), (64, 16)), (slice(1040, 1200), (16, 10))]
    factors = [draws.standard_normal((shape[1], 2)) for _, shape in matrices]
    error = 0.0
    for step in range(20):
        wanted = gradient(x, 0, step) + error
        sent = wanted.copy()
        for at, (part, shape) in enumerate(matrices):
            m = wanted[part].reshape(shape)
            p = np.linalg.qr(m @ factors[at])[0]
            factors[at] = m.T @ p
            sent[part] = (p @ factors[at].T).ravel()
        error = wanted - sent
        x = x - 0.1 * sent
    work = "compressed(powersgd(2))"
    result = offbeat.run(task, "local-sgd(lr=0.1)", work=work, stop={"steps": 20})
    np.testing.assert_allclose(result.x, x, rtol=1e-8, atol=1e-12)


def test_powersgd_factors_kernels_and_loses_nothing_of_a_rank_one_gradient():
    torch.manual_seed(0)
    # The kernel covers the image, so each weight's gradient of one sample has rank one.
    module = nn.Sequential(nn.Conv2d(3, 20, 4), nn.Flatten(), nn.Tanh(), nn.Linear(20, 10))
    data = torch.utils.data.TensorDataset(torch.randn(8, 3, 4, 4).double(), torch.arange(8))
    task = TorchTask(module.double(), nn.functional.cross_entropy, data, workers=1, batch=1)
    whole, _ = send_once(task, "gradient")
    sent, size = send_once(task, "compressed(powersgd(1))")
    np.testing.assert_allclose(sent, whole, atol=1e-10)
    numbers = (20 + 48) + 20 + (10 + 20) + 10
    assert 8 * numbers < size < 8 * numbers + 100  # headers


@pytest.mark.parametrize("compressor", ["powersgd(2)", "layerwise(statistical)"])
def test_a_run_with_layerwise_compression_resumes_and_replays(compressor, tmp_path):
    arguments = "mlp(hidden=[8])", "pure(lr=0.05)", "3 1..3"
    options = {"work": f"compressed({compressor}, feedback=ef14)", "weight_decay": 0.01}
    offbeat.run(*arguments, stop={"steps": 9}, folder=tmp_path / "run", **options)
    resumed = offbeat.resume(tmp_path / "run", overrides=["stop.steps=20"])
    whole = offbeat.run(*arguments, stop={"steps": 20}, **options)
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(offbeat.replay(tmp_path / "run").x, whole.x)


def test_muloco_quantises_each_tensor_by_its_mean_and_deviation():
    task = mlp(workers=1, hidden=[16], dtype="float64")
    whole, _ = send_once(task, "gradient")
    sent, _ = send_once(task, "compressed(layerwise(statistical), feedback=false)")
    for part in task.parts.values():
        v = torch.tensor(whole[part])
        bins = (torch.round((v - v.mean()) / (1.5 * v.std())) + 2).clamp(0, 3)
        expected = torch.stack([v[bins == b].mean() for b in bins])
        np.testing.assert_allclose(sent[part], expected, atol=1e-10)


@pytest.mark.parametrize(
    ("text", "feedback"),
    [
        ("threshold(0.1)", "ef14"),
        ("compose(threshold(0.1), bf16)", "ef14"),
        ("blocks(threshold(0.1), 8)", "ef14"),
        ("dct(threshold(0.1))", "ef14"),
        ("layerwise(threshold(0.1))", "ef14"),
        ("powersgd", "ef14"),
        ("topk(0.1)", "ef21"),
        ("threshold(0.1), feedback=true", "ef21"),
    ],
)
def test_the_default_feedback_is_that_of_the_compressors_paper(text, feedback):
    assert WORK.parse(f"compressed({text})").feedback.spec.name == feedback


def test_gradients_below_the_threshold_accumulate_until_they_are_sent():
    arguments = "quadratic(20, spread=0.01)", "local-sgd(lr=0.01)"
    result = offbeat.run(*arguments, work="compressed(threshold(0.05))", stop={"steps": 600})
    assert result.final["loss"] < 0.01 * result.metrics[0]["loss"]
