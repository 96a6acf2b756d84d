"""``balance`` on real processes, whose speeds are measured. No test depends on a wall time."""

import numpy as np
import pytest

import offbeat

pytestmark = [pytest.mark.wide, pytest.mark.usefixtures("preload_nothing")]

# The last worker sleeps four times as long for each sample.
TASK = """
import time
import numpy as np
from offbeat.extend import Task, select_window

class Sleepy(Task):
    workers, dim = 3, 16
    resizable_batch = 32
    gradients_per_epoch = 30.0

    def initial(self, seed):
        return np.ones(self.dim)

    def gradient(self, x, worker, draw):
        rngs = [np.random.default_rng(job) for job in zip(worker.tolist(), draw.tolist())]
        samples = select_window(np.stack([rng.normal(size=(32, self.dim)) for rng in rngs]))
        time.sleep(sum(0.002 * samples.shape[1] * (4 if i == 2 else 1) for i in worker))
        return (x * x).sum(1), x - samples.mean(1)

    def evaluate(self, x):
        return {"loss": float(x @ x)}
"""
CASES = {
    "allreduce": {"algorithm": "allreduce"},
    "minibatch": {"algorithm": "minibatch"},
    "motef-vr": {"algorithm": "motef-vr(compressor='topk(0.5)')", "topology": "path"},
    "asynchronous": {"algorithm": "dsgt", "topology": "path", "mode": "asynchronous"},
}
ENGINES = [
    pytest.param("zmq", marks=pytest.mark.brief),
    pytest.param("ray", marks=pytest.mark.soak),
]


@pytest.fixture
def task(tmp_path):
    (tmp_path / "sleepy.py").write_text(TASK)
    return f"{tmp_path / 'sleepy.py'}:Sleepy"


def count_mean_batches(result):
    jobs = np.bincount(result.trace[:, 1].astype(int))
    return np.array(result.facts["worker_samples"]) / jobs


@pytest.mark.cover
@pytest.mark.parametrize("balance", ["batch", "deadline", "batch(weights=samples)"])
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("engine", ENGINES)
def test_a_slow_process_computes_less_and_the_run_replays(engine, case, balance, task, tmp_path):
    folder = tmp_path / "run"
    options = CASES[case] | {"engine": engine, "balance": balance, "folder": folder}
    per_round = 3 if case == "minibatch" else 1
    offbeat.run(task, fleet="3 real", stop={"steps": 20 * per_round}, **options)
    result = offbeat.resume(folder, overrides=[f"stop.steps={45 * per_round}"])
    *fast, slow = count_mean_batches(result)
    assert slow < 0.6 * min(fast)
    assert offbeat.replay(folder).x.tolist() == result.x.tolist()


@pytest.mark.parametrize("case", ["allreduce", "minibatch"])
def test_a_run_in_epochs_with_emulated_speeds_counts_samples(case, tmp_path):
    result = offbeat.run(
        "logistic:digits",
        fleet="3 1.0 stragglers=1x4",
        engine="zmq",
        pace=0.02,
        balance="batch",
        scheduler="cosine",
        stop={"epochs": 2},
        folder=tmp_path / "run",
        **CASES[case],
    )
    *fast, slow = count_mean_batches(result)
    assert slow < 0.6 * min(fast)
    assert result.reason == "epochs"
    assert result.final["samples"] >= 2 * 1797
    assert offbeat.replay(tmp_path / "run").x.tolist() == result.x.tolist()


@pytest.mark.parametrize("case", ["allreduce", "minibatch"])
def test_under_the_virtual_clock_processes_compute_what_the_simulator_does(case):
    options = CASES[case] | {"fleet": "3 lognormal(0.5) stragglers=1x4", "stop": {"steps": 15}}
    options["balance"] = "batch + deadline"
    remote = offbeat.run("logistic:digits", engine="zmq", clock="virtual", **options)
    assert remote.x.tolist() == offbeat.run("logistic:digits", **options).x.tolist()


@pytest.mark.soak
@pytest.mark.parametrize("balance", ["batch", "deadline"])
def test_ranks_of_torch_distributed_balance_too(balance, task):
    options = {"engine": "ray(transport='torch')", "balance": balance, "stop": {"steps": 45}}
    result = offbeat.run(task, "allreduce", 3, **options)
    *fast, slow = count_mean_batches(result)
    assert slow < 0.6 * min(fast)
