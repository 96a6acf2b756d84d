"""The DDP examples, and scripts of Accelerate, Trainer and Lightning, against torchrun."""

import signal
import sys
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from fleets import FleetRun
from ports import find_free_ports
from unchanged import SCRIPT, Run, assert_same_weights, run_command, run_launch, run_torchrun

pytestmark = [
    pytest.mark.trainers,
    pytest.mark.skipif(
        not all(map(find_spec, ("transformers", "lightning"))), reason="they need the trainers"
    ),
]

EXAMPLES = Path(__file__).parents[3] / "examples" / "porting"
LIBRARIES = SCRIPT.with_name("unchanged_libraries.py")
LAST_WEIGHTS = {
    "steps": "step-40.pt",
    "epochs": "epoch-6.pt",
    "accelerate": "step-48/model.safetensors",
    "trainer": "checkpoint-24/model.safetensors",
    "lightning": "step=48.ckpt",
}


def read_weights(run, name):
    assert run.code == 0, run.output
    path = run.out / LAST_WEIGHTS[name]
    if path.suffix == ".safetensors":
        from safetensors.torch import load_file

        return load_file(path)
    saved = torch.load(path)
    return saved.get("model") or saved["state_dict"]


@pytest.fixture(scope="module")
def run_ddp(tmp_path_factory):
    return cache(lambda *given: run_torchrun(tmp_path_factory.mktemp("ddp"), *given))


@pytest.mark.each(10)
@pytest.mark.parametrize("method", ["allreduce", "ddp"])
@pytest.mark.parametrize("name", LAST_WEIGHTS)
def test_an_example_ends_at_torchruns_weights(tmp_path, run_ddp, name, method):
    script = EXAMPLES / f"{name}_ddp.py"
    run = run_launch(tmp_path, script=script, method=method)
    assert_same_weights(read_weights(run, name), read_weights(run_ddp("", 2, script), name), 1e-6)


@pytest.mark.wide
@pytest.mark.parametrize("name", ["accelerate", "lightning"])
def test_an_example_ends_there_with_resized_batches(tmp_path, run_ddp, name):
    script = EXAMPLES / f"{name}_ddp.py"
    run = run_launch(tmp_path, "", "2 50ms stragglers=1x3", script, balance="batch-size")
    assert_same_weights(read_weights(run, name), read_weights(run_ddp("", 2, script), name), 1e-4)
    assert "Its batches now have 8 samples in place of 16" in run.output


@pytest.mark.wide
@pytest.mark.parametrize("function", ["trainer", "trainer_by_rank"])
def test_trainer_ends_there_with_resized_batches(tmp_path, run_ddp, function):
    run = run_launch(tmp_path, function, "3 50ms stragglers=1x4", LIBRARIES, balance="batch-size")
    assert_same_weights(
        run.ranks[0]["model"], run_ddp(function, 3, LIBRARIES).ranks[0]["model"], 1e-5
    )
    samples = [sum(rank["seen"]) for rank in run.ranks]
    assert sum(samples) == 2 * 480
    assert min(samples) < 0.6 * max(samples)


@pytest.mark.wide
@pytest.mark.cover
@pytest.mark.parametrize("method", ["asgrad", "delayed-nesterov-auto", "motef-auto"])
@pytest.mark.parametrize("name", ["accelerate", "trainer", "lightning"])
def test_a_core_method_trains_an_example(tmp_path, run_ddp, name, method):
    script = EXAMPLES / f"{name}_ddp.py"
    run = run_launch(tmp_path, script=script, method=method, metric=", loss")
    lines = run_ddp("", 2, script).output.splitlines()
    expected = float(next(line for line in reversed(lines) if ", loss " in line).split()[-1])
    assert run.summary["loss"] == pytest.approx(expected, abs=0.25)
    assert not run.summary["is_own_model"]  # also for Trainer, which ends within an epoch


@pytest.mark.wide
@pytest.mark.parametrize("method", ["allreduce", "asgrad"])
def test_lightning_starts_its_own_ranks_and_trains_a_gan(tmp_path, monkeypatch, run_ddp, method):
    monkeypatch.setenv("MASTER_PORT", str(find_free_ports(1)[0]))
    patch = f'patch={{"method": "{method}"}}'
    run = run_command(tmp_path, [sys.executable, LIBRARIES, "out", "gan", patch])
    assert f"{method} has taken over" in run.output
    first, second = (rank["model"] for rank in run.ranks)
    assert_same_weights(first, second)
    # Each weight has moved by up to 0.044.
    tolerance = 1e-6 if method == "allreduce" else 0.025
    assert_same_weights(first, run_ddp("gan", 2, LIBRARIES).ranks[0]["model"], tolerance)


# Once a checkpoint exists, the first attempt becomes slow enough to be interrupted.
PRELUDE = """
import sys, time
from pathlib import Path
from torch.optim.optimizer import register_optimizer_step_post_hook

def slow_down(*_):
    if Path({saved!r}).exists() and not Path("ready").exists():
        Path("ready").touch()
    time.sleep(1 if Path("ready").exists() and len(sys.argv) == 2 else 0)

register_optimizer_step_post_hook(slow_down)
"""
RECIPES = {  # the first checkpoint, the argument that resumes, the metric, and the script's changes
    "trainer": (
        "out/checkpoint-12",
        "last",
        "eval_loss",
        {"sys.argv[2] if len(sys.argv) > 2 else None": "len(sys.argv) > 2"},
    ),
    "accelerate": ("out/step-12", "out/step-12", ", loss", {}),
    "lightning": (
        "out/last.ckpt",
        "last",
        "val loss",
        {
            "save_top_k=-1": "save_top_k=-1, save_last=True",
            "    def configure_optimizers": "    def on_validation_end(self):\n"
            "        self.print('val loss', self.trainer.callback_metrics['loss'].item())\n\n"
            "    def configure_optimizers",
        },
    ),
}


@pytest.mark.wide
@pytest.mark.parametrize("name", RECIPES)
def test_after_ctrl_c_the_librarys_own_resume_ends_at_torchruns_weights(name, tmp_path, run_ddp):
    saved, resume, metric, changes = RECIPES[name]
    text = (EXAMPLES / f"{name}_ddp.py").read_text()
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    script = tmp_path / "train.py"
    script.write_text(PRELUDE.format(saved=saved) + text)
    words = "--fleet", "2", "--metric", metric, "--ddp", script, "--", "out"
    run = FleetRun(tmp_path, words)
    try:
        run.wait_for((tmp_path / "ready").exists)
        run.process.send_signal(signal.SIGINT)
        run.check_end(130)
        run = FleetRun(tmp_path, [*words, resume])
        run.check_end(0)
    finally:
        run.process.kill()
    expected = run_ddp("", 2, EXAMPLES / f"{name}_ddp.py")
    resumed = read_weights(Run(tmp_path, 0, run.output), name)
    assert_same_weights(resumed, read_weights(expected, name), 1e-6)
    loss = float(expected.output.rpartition(", loss ")[2].split()[0])
    assert run.summary[metric.strip(", ").replace(" ", "_")] == pytest.approx(loss, abs=2e-3)
