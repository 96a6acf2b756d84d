"""examples/lora, with a tiny random model, survives kill -9 under real Slurm and is exported."""

import runpy
import shutil
import sys
from pathlib import Path

import cluster as clusters
import numpy as np
import pytest
import task_files
import torch

import offbeat
from offbeat.deploy import cli
from offbeat.runtime.api import api
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.run.records import read_trace

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "benchmarks"))
import storm  # noqa: E402

EXAMPLE = ROOT / "examples" / "lora"
ROUNDS = 12


@pytest.fixture
def example(tmp_path, monkeypatch):
    """Return a copy of the example, whose base model is tiny."""
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("peft")
    tokenizer = transformers.ByT5Tokenizer()
    sizes = {
        "vocab_size": len(tokenizer),
        "n_positions": 32,
        "n_embd": 16,
        "n_layer": 1,
        "n_head": 2,
    }
    config = transformers.GPT2Config(bos_token_id=1, eos_token_id=1, **sizes)
    torch.manual_seed(0)
    for part in (transformers.GPT2LMHeadModel(config), tokenizer):
        part.save_pretrained(tmp_path / "base")
    monkeypatch.setenv("BASE_MODEL", str(tmp_path / "base"))
    return shutil.copytree(EXAMPLE, tmp_path / "lora")


@pytest.mark.brief
def test_the_examples_settings_are_valid(tmp_path):
    (experiment,) = read(EXAMPLE / "lora.toml", code=[task_files.write(tmp_path)])
    assert experiment.work.steps == 4


@pytest.mark.soak
def test_it_survives_kills_under_slurm_and_is_exported(example, tmp_path, monkeypatch):
    if obstacle := clusters.find_obstacle():
        pytest.skip(obstacle)
    steps = f"stop.steps={ROUNDS}"
    settings = [steps, "pace=0.25", "record.save_every_s=1", "engine=zmq(suspect_after_s=5)"]
    cli.slurm(example / "lora.toml", out=tmp_path / "job", overrides=settings)
    run = tmp_path / "job" / "run"

    def count_results():
        trace = run / "trace.jsonl"
        return trace.read_text().count("\n[") if trace.exists() else 0

    (tmp_path / "cluster").mkdir()
    with clusters.start_cluster(tmp_path / "cluster") as cluster:
        job = cluster.submit(tmp_path / "job")
        for results, words in ((4, ("join", "w1")), (12, ("serve",))):
            job.wait_for(lambda results=results: count_results() >= results)
            (victim,) = cluster.find_processes(*words)
            victim.kill()
        assert job.wait() == "COMPLETED", job.read_log()
        assert job.read_log().count("keep.sh: ended with 137") == 2
        assert cluster.list_secret_files() == []

    state = api.read_checkpoint(run)
    assert storm.unsound(read_trace(run / "trace.jsonl"), state) == []
    simulated = api.execute(read(example / "lora.toml", overrides=[steps])[0])
    assert simulated.final["test_loss"] < simulated.metrics[0]["test_loss"]
    np.testing.assert_allclose(state["x"], simulated.x, rtol=0, atol=1e-4)

    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    monkeypatch.syspath_prepend(example)
    monkeypatch.setattr(sys, "argv", ["export.py", str(run), str(tmp_path / "adapter")])
    runpy.run_path(str(example / "export.py"))
    del sys.modules["model"]
    base = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    exported = PeftModel.from_pretrained(base, tmp_path / "adapter").eval()
    tokens = torch.arange(32)[None]
    expected = simulated.model().eval()(input_ids=tokens).logits
    torch.testing.assert_close(exported(input_ids=tokens).logits, expected, rtol=0, atol=1e-3)
    with exported.disable_adapter():
        assert (exported(input_ids=tokens).logits - expected).abs().max() > 1e-2
    assert offbeat.weights(run).keys() == simulated.model().state_dict().keys()
