"""``offbeat advise``: its verdicts, its budget, its files and its errors."""

import itertools
import json
import os
import re
import shlex
import subprocess
import sys
from statistics import fmean

import pytest
import tomli_w
from typer.testing import CliRunner

import offbeat
from offbeat import ConfigError, Diverged
from offbeat.runtime.advice.candidates import CANDIDATES, Candidate
from offbeat.runtime.advice.recipe import format_command
from offbeat.runtime.advice.result import judge_candidates
from offbeat.runtime.advice.workload import Setting, Workload
from offbeat.runtime.api.api import execute
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.studies.lines import read_cells

TASK = "logistic:digits"
EQUAL = {"workers": 3, "speeds": 0.1, "fixed_cost": 0.2, "costs": {"step_s": 1e-4}}
SLOW = EQUAL | {"stragglers": "1x8", "latency_s": 0.1}
MODEL = """
import torch

class Net(torch.nn.Linear):
    def forward(self, x):
        return {forward}

def make():
    x = torch.randn(64, 2)
    return {model}, torch.nn.MSELoss(), torch.utils.data.TensorDataset(x, x[:, :1])
"""


@pytest.fixture
def advise(tmp_path, monkeypatch):
    """Every measurement costs one second of the budget, and a gradient nearly nothing."""
    monkeypatch.setattr("offbeat.runtime.advice.trials.perf_counter", itertools.count().__next__)
    monkeypatch.setattr("offbeat.runtime.advice.cluster.measure_task", lambda task: (0, 1e-4))
    defaults = {"optimizer": "SGD(lr=1)", "stop": {"steps": 32}, "folder": tmp_path}
    return lambda *arguments, **settings: offbeat.advise(*arguments, **defaults | settings)


def test_equal_workers_on_free_links_get_ddp_without_training_the_others(advise, tmp_path):
    advice = advise(TASK, EQUAL)
    assert advice.verdict.startswith("Use plain DDP")
    assert advice.winner.seconds == pytest.approx(32 * 0.1001)
    assert [one.reason[:22] for one in advice.ranking[1:]] == ["ruled out by the clock"] * 9
    trained = [line for line in read_cells(tmp_path / "trials").values() if "final" in line]
    assert {line["settings"]["algorithm"] for line in trained} == {"allreduce"}
    assert advice.verdict in advice.page.read_text()


@pytest.mark.wide
def test_the_winners_file_reaches_the_target_in_the_stated_time(advise):
    advice = advise(TASK, SLOW)
    assert advice.winner.seconds < advice.reference.seconds / 2
    finals = [execute(*read(advice.experiment, {"seed": seed})).final for seed in (1, 2, 3)]
    settings = {
        "optimizer": f"SGD(lr={advice.reference.settings[0].rate})",
        "scheduler": "cosine(warmup=1.6)",
        "stop": {"steps": 32},
    }
    plain = [offbeat.run(TASK, "allreduce", SLOW, seed=s, **settings).final for s in (1, 2, 3)]
    assert fmean(one["loss"] for one in finals) <= fmean(one["loss"] for one in plain)
    assert fmean(one["time_s"] for one in finals) == pytest.approx(advice.winner.seconds)
    assert fmean(one["time_s"] for one in plain) == pytest.approx(advice.reference.seconds)


@pytest.mark.soak
def test_it_continues_after_an_interrupt_and_with_a_larger_budget(advise, tmp_path):
    def interrupt(share):
        if share > 15 / 600:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        advise(TASK, SLOW, progress=interrupt)
    short = advise(TASK, SLOW, minutes=0.4)
    assert "too small to tell" in short.verdict
    assert short.winner is None
    stored = len(read_cells(tmp_path / "trials"))
    assert 24 <= stored <= 27  # the variants that lead are timed afterwards
    added, fresh = [], []
    continued = advise(TASK, SLOW, progress=added.append)
    whole = advise(TASK, SLOW, progress=fresh.append, folder=tmp_path / "other")
    assert continued.tabulate() == whole.tabulate()
    assert len(added) <= len(fresh) - 24


@pytest.mark.parametrize("limit", ["memory", pytest.param("minutes", marks=pytest.mark.wide)])
def test_a_model_that_is_too_large_is_ranked_by_its_speed(advise, monkeypatch, limit):
    if limit == "memory":
        monkeypatch.setattr("offbeat.runtime.advice.cluster.find_memory_limit", lambda: 1000)
    else:
        monkeypatch.setattr("offbeat.runtime.advice.cluster.measure_task", lambda task: (0, 9.0))
    advice = advise(TASK, EQUAL | {"stragglers": "1x4"})
    assert limit in advice.verdict
    assert "says nothing about convergence" in advice.page.read_text()
    assert advice.experiment is None
    assert advice.reference.batch_s == pytest.approx(0.4, rel=0.01)
    assert advice.ranking[0].batch_s == pytest.approx(3 / (10 + 10 + 2.5), rel=0.05)


@pytest.mark.parametrize(
    ("seconds", "spread", "winner", "text"),
    [
        ((10, 5, 6), 0.0, "a", "2.0 times sooner than DDP.$"),
        ((10, 5, 6), 0.3, "a", "ties with b,"),
        ((10, 9.5, 20), 0.0, "allreduce", "plain DDP.*ties with a,"),
    ],
)
def test_a_difference_inside_the_noise_is_a_tie(seconds, spread, winner, text):
    lines = [{"final": {"loss": 1.0}}]
    candidates = [
        Candidate([Setting(name, name)], seconds=time_s, is_confirmed=True, lines=lines)
        for name, time_s in zip(("allreduce", "a", "b"), seconds, strict=True)
    ]
    best, verdict = judge_candidates(candidates, spread, is_complete=True)
    assert best.name == winner
    assert re.search(text, verdict)


@pytest.mark.parametrize(
    ("forward", "model", "message"),
    [
        ("x", "Missing()", r"model\.py, line 10: NameError"),
        ("x +", "Net(2, 1)", r"model\.py, line 6: SyntaxError"),
        ("super().forward(x)", "Net(5, 1)", "shapes cannot be multiplied"),
        pytest.param(
            "0 * super().forward(x)", "Net(2, 1)", "does not fall", marks=pytest.mark.wide
        ),
    ],
)
def test_a_failing_model_is_reported(advise, tmp_path, forward, model, message):
    path = tmp_path / "model.py"
    path.write_text(MODEL.format(forward=forward, model=model))
    with pytest.raises(ConfigError, match=message):
        advise(f"torch:{path}", EQUAL)


@pytest.mark.parametrize(
    ("fleet", "message"),
    [
        (None, "needs a fleet"),
        ("eight", "cannot read the fleet"),
        ("absent.toml", "there is no file"),
        ("1", "at least two"),
        (EQUAL | {"costs": {"parameters": 5}}, "Calibrate again"),
    ],
)
def test_an_unusable_fleet_is_reported(advise, fleet, message):
    with pytest.raises(ConfigError, match=message):
        advise(TASK, fleet)


@pytest.mark.wide
def test_divergence_at_every_rate_is_an_error(advise):
    with pytest.raises(Diverged, match="diverged at every learning rate"):
        advise("quadratic", EQUAL, optimizer="SGD(lr=1e5)")


@pytest.mark.wide
def test_the_command_takes_an_experiment_file(advise, tmp_path):
    path = tmp_path / "mine.TOML"
    table = {"task": TASK, "algorithm": "dsgd", "optimizer": "adam(lr=0.1)", "fleet": EQUAL}
    path.write_text(tomli_w.dumps(table))
    words = ["advise", str(path), "--steps", "32", "--out", str(tmp_path)]
    output = CliRunner().invoke(app, words, catch_exceptions=False).output
    assert "torchrun --nproc-per-node 3" in output
    assert "torch.optim.Adam(" in output
    assert "scheduler" not in output


@pytest.mark.soak
def test_it_measures_what_the_fleet_lacks(advise):
    known = ["pure", "allreduce", "diloco", "async-diloco", "dsgd", "motef", "delayed-nesterov"]
    costs = {"methods": {name: {"step_s": 0.25} for name in known}}
    fleet = advise(TASK, {"workers": 3, "bandwidth": 1e9, "costs": costs}).fleet
    assert fleet.speeds < 1
    assert fleet.fixed_cost is not None
    assert fleet.costs.for_method("dsgd").step_s == 0.25
    assert fleet.costs.for_method("choco").encode_s > 0
    assert fleet.costs.for_method("shuffled").step_s > 0


@pytest.mark.soak
@pytest.mark.parametrize("name", ["pure", "delayed-nesterov", "balanced allreduce"])
def test_the_printed_command_trains_on_real_processes(name, tmp_path):
    settings = {"task": TASK, "fleet": "2 100", "optimizer": "AdamW(lr=0.1)"}
    setting = next(one[0] for one in CANDIDATES if one[0].name == name)
    table = {"task": TASK} | Workload(settings).describe_run(setting, 40, seed=0)
    path = tmp_path / "winner.toml"
    path.write_text(tomli_w.dumps(table))
    program, *words = shlex.split(format_command(table, path), comments=True)
    if program == "torchrun":
        words = ["torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", *words]
    else:
        words = [program, *words, "--bind", "tcp://127.0.0.1:0"]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", *words, "--out", str(tmp_path / "run")]
    subprocess.run(command, env=environment, check=True, timeout=150)
    assert json.loads((tmp_path / "run/summary.json").read_text())["accuracy"] > 0.8
