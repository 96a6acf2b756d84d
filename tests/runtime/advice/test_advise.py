"""``offbeat advise``: its verdicts, its budget, its files and its errors."""

import itertools
import json
import math
import os
import re
import shlex
import subprocess
import sys
import tomllib
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace

import pytest
import tomli_w
import torch
from typer.testing import CliRunner

import offbeat
from offbeat import ConfigError
from offbeat.extend import ALGORITHMS
from offbeat.runtime.advice.candidates import RIVALS, Candidate, choose_candidate, time_rival
from offbeat.runtime.advice.comparison import Comparison
from offbeat.runtime.advice.recipe import format_command
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import Setting, Workload
from offbeat.runtime.api.api import execute
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.studies.lines import CellsFile, read_cells
from offbeat.workers.fleet.rates import Rates

TASK = "logistic:digits"
EQUAL = {"workers": 3, "speeds": 0.1, "fixed_cost": 0.2, "costs": {"step_s": 1e-4}}
SLOW = EQUAL | {"latency_s": 0.25}
PASS_S = 28e9 / Rates().gpu_pass  # for 7B parameters
INT4_S = 2 * PASS_S + 28e9 / Rates().gpu_quantise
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
    monkeypatch.setattr("offbeat.runtime.advice.timing.measure_task", lambda task: (0, 1e-4))
    monkeypatch.setattr("offbeat.runtime.advice.timing.TIMED_GRADIENTS", 150)
    defaults = {"optimizer": "SGD(lr=1)", "stop": {"steps": 32}, "folder": tmp_path}
    return lambda *arguments, **settings: offbeat.advise(*arguments, **defaults | settings)


def list_trained(folder):
    return [line for line in read_cells(folder / "trials").values() if "final" in line]


def read_minutes(advice):
    return int(re.search(r"--minutes (\d+)", advice.verdict)[1])


def test_equal_workers_on_free_links_get_ddp_without_training(advise, tmp_path):
    advice = advise(TASK, EQUAL)
    assert advice.verdict.startswith("Use plain DDP")
    assert advice.winner.seconds == pytest.approx(32 * 0.1001)
    assert [one.reason for one in advice.ranking[6:]] == ["ruled out by the clock"] * len(RIVALS)
    assert list_trained(tmp_path) == []
    assert re.search("<h1>Use plain DDP.*</h1><p>[^<]*</p>\n<img", advice.page.read_text())


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("fleet", "name", "ddp_s", "batch_s"),
    [
        ("1s stragglers=1x4", "allreduce with micro-batches", 4 + PASS_S, 5 / 4 + PASS_S),
        # The ring carries 42 GB, and begins a third into DDP's step. int4 sends an eighth,
        # which the backward pass hides.
        ("4s bandwidth=21Gbit/s", "allreduce(compressor=int4)", 4 / 3 + 16 + PASS_S, 4 + INT4_S),
        ("1s bandwidth=84GB/s", "allreduce", 1 + PASS_S, 1 + PASS_S),
        ("1s links=direct(bandwidth=84GB/s)", "allreduce", 1 + PASS_S, 1 + PASS_S),
    ],
)
def test_the_clock_answers_for_a_count_of_parameters(advise, fleet, name, ddp_s, batch_s):
    advice = advise("7B", f"4 {fleet}", minutes=0)
    assert advice.winner.name == name
    assert advice.reference.batch_s == pytest.approx(ddp_s, rel=0.01)
    assert advice.winner.batch_s == pytest.approx(batch_s, rel=0.03)
    name = advice.winner.settings[0].algorithm
    assert f"optimizer, {name!r}" in advice.code
    gigabytes = float(re.search(r"adds ([\d.]+) GB on the GPU", advice.notes[-1])[1])
    assert gigabytes == pytest.approx(
        28 * estimate_loop_memory(ALGORITHMS.parse(name)).gpu, rel=0.01
    )


@pytest.mark.wide
def test_machines_on_a_slow_link_become_replicas(advise):
    advice = advise(1e9, "8 1s machines=2 bandwidth=100MB/s", minutes=0)
    (merged,) = (one for one in advice.ranking if one.replicas and "launch" not in one.name)
    assert merged.name == "allreduce(compressor=int4) in 2 replicas"
    assert merged.batch_s == pytest.approx(1 / 3 + 4e9 / 7.7 / 1e8, rel=0.02)
    assert "one replica per machine" in advice.verdict
    assert "(2, 4)" in advice.code
    assert "--nproc-per-node 4 --nnodes 2" in advice.command
    assert "train.py" in advice.command  # the experiment file has no replicas
    assert advice.ranking[0] is merged


@pytest.mark.wide
def test_ddp_waits_for_machines_that_the_advised_method_does_without(advise):
    advice = advise("1M", "4 1s availability=preemption(30, 10) on_outage=lose", minutes=0)
    assert advice.winner.name == "async-allreduce"


@pytest.mark.wide
def test_the_safe_answer_builds_no_run_of_the_model(advise, monkeypatch):
    monkeypatch.delattr(Workload, "build_experiment")  # each tries the optimiser on all parameters
    monkeypatch.delattr(Workload, "describe_identity")
    advice = advise(TASK, "4 1s stragglers=1x4", minutes=0)
    assert advice.winner.name == "allreduce with micro-batches"


@pytest.mark.wide
def test_stragglers_on_fast_links_get_nothing_that_goes_through_the_host(advise):
    advice = advise("125M", "16 80ms machines=2 bandwidth=400Gbit/s stragglers=4x4")
    assert advice.verdict.startswith('Use allreduce with balance="micro-batches"')
    assert "async" not in advice.verdict + advice.command + advice.code
    assert "'allreduce', balance='micro-batches')" in advice.code
    assert "train.py" in advice.command
    assert any("fixed_cost" in note for note in advice.notes)
    hosted = [one for one in advice.ranking if one.name.startswith("async-allreduce")]
    assert min(one.batch_s for one in hosted) > advice.reference.batch_s


@pytest.mark.wide
def test_a_measured_fixed_cost_corrects_the_safe_answer(advise, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.advice.timing.measure_fixed_cost", lambda run: 0.9)
    first = []
    advice = advise(TASK, "4 1s stragglers=1x4", minutes=1e-9, on_safe_answer=first.append)
    assert first[0].winner.name == "allreduce with micro-batches"
    assert advice.winner.name == "async-allreduce"


@pytest.mark.parametrize(
    ("batch", "accumulate", "count"), [(8, 1, 4), (6, 1, 3), (7, 1, 1), ("full", 1, 1), (1, 6, 6)]
)
def test_micro_batches_are_the_tasks_own_or_divide_its_batch(batch, accumulate, count):
    data = torch.utils.data.TensorDataset(torch.randn(64, 2), torch.randn(64, 1))
    parts = torch.nn.Linear(2, 1), torch.nn.MSELoss(), data
    task = offbeat.TorchTask(*parts, batch=batch, accumulate=accumulate)
    setting = Setting("divided", "allreduce", balance="micro-batches")
    assert Workload({"task": task, "fleet": 2}).count_micro_batches(setting) == count


@pytest.mark.wide
def test_a_method_without_calibrated_costs_pays_those_of_allreduce(advise):
    advice = advise(TASK, EQUAL | {"costs": {"methods": {"allreduce": {"step_s": 1}}}}, minutes=0)
    assert [one.batch_s for one in advice.ranking] == pytest.approx([1.1] * 6)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("task", "fleet"),
    [(TASK, SLOW), ("logistic(digits, partition=dirichlet(1))", EQUAL | {"stragglers": "1x8"})],
)
def test_the_winners_file_reaches_the_target_in_the_stated_time(advise, tmp_path, task, fleet):
    early = []
    advice = advise(task, fleet, on_safe_answer=lambda _: early.append(list_trained(tmp_path)))
    assert early == [[]]
    assert advice.winner.is_confirmed
    assert advice.winner.seconds < advice.reference.seconds / 2
    results = [execute(*read(advice.experiment, {"seed": seed})) for seed in (1, 2)]
    settings = {"optimizer": "SGD(lr=1)", "scheduler": "cosine(warmup=1.6)", "stop": {"steps": 32}}
    plain = [offbeat.run(task, "allreduce", fleet, seed=s, **settings).final for s in (1, 2)]
    assert fmean(one.final["loss"] for one in results) <= fmean(one["loss"] for one in plain)
    assert plain[0]["time_s"] == pytest.approx(advice.reference.seconds)
    # The stated time leaves out the first two rounds, in which all wait as under DDP.
    start_s = 2 * advice.reference.batch_s
    assert results[0].final["time_s"] == pytest.approx(advice.winner.seconds, abs=start_s)


@pytest.mark.wide
def test_more_minutes_continue_from_fewer_and_the_job_keeps_its_length(advise, tmp_path):
    def interrupt(share):
        if share > 15 / 600:
            raise KeyboardInterrupt

    job = {"stop": {"steps": 128}}
    with pytest.raises(KeyboardInterrupt):
        advise(TASK, SLOW, progress=interrupt, **job)
    assert (tmp_path / "safe.toml").exists()
    lengths = []
    for minutes in (0.3, 0.6, 0.7, 0.8, 10):
        advice = advise(TASK, SLOW, minutes=minutes, **job)
        lengths.append(max((line["final"]["step"] for line in advice.reference.lines), default=0))
        assert lengths[-1] == 128 or read_minutes(advice) > minutes
        assert execute(*read(advice.experiment)).final["gradients"] >= 3 * 128
    assert lengths == sorted(lengths)
    assert {0, 128} < set(lengths)
    assert advice.tabulate() == advise(TASK, SLOW, folder=tmp_path / "other", **job).tabulate()


@pytest.mark.wide
def test_a_slow_model_gets_a_command_and_a_budget_that_does(advise, monkeypatch, tmp_path):
    monkeypatch.setattr("offbeat.runtime.advice.timing.measure_task", lambda task: (0, 9.0))
    advice = advise(TASK, SLOW)
    assert advice.command.startswith("torchrun")
    assert list_trained(tmp_path) == []
    assert advise(TASK, SLOW, minutes=read_minutes(advice)).winner.is_confirmed


@pytest.mark.wide
def test_a_model_beyond_the_memory_gets_the_safe_answer(advise, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.advice.search.find_memory_limit", lambda: 1000)
    advice = advise(TASK, SLOW)
    assert "GB of memory" in advice.verdict
    assert advice.winner.steps == 32


@pytest.mark.parametrize(
    ("losses", "reason"), [([1.5, 1.6], "a longer run was worse"), ([1.5, 1.2, 0.9], "")]
)
def test_a_run_is_lengthened_only_while_it_improves(losses, reason):
    lengths = {}

    def train(setting, steps, seed_offset=0):
        if setting.name == "allreduce":
            return {"final": {"loss": 32 / steps}}
        return {"final": {"loss": losses[lengths.setdefault(steps, len(lengths))]}}

    trials = SimpleNamespace(train=train, workload=SimpleNamespace(steps=3200))
    rival = Candidate([Setting("pure", "pure")], batch_s=1.0, steps=3200)
    found = Comparison(trials, 32).confirm(rival, best_s=1e9)
    assert (len(lengths), found.reason) == (len(losses), reason)
    assert found.steps == (0 if reason else 100 * max(lengths))


@pytest.mark.parametrize(("fresh_stretch", "winner"), [(1.2, "pure"), (1.45, "safe")])
def test_a_small_lead_on_one_seed_is_decided_on_fresh_seeds(monkeypatch, fresh_stretch, winner):
    fresh_lengths = set()

    def train(setting, steps, seed_offset=0):
        stretch = 1 if setting.name == "allreduce" else fresh_stretch if seed_offset else 1.45
        if seed_offset and setting.name == "pure":
            fresh_lengths.add(steps)
        return {"final": {"loss": 10 - math.log2(steps / stretch)}}

    monkeypatch.setattr("offbeat.runtime.advice.comparison.time_batch", lambda *_: 1.0)
    trials = SimpleNamespace(train=train, workload=SimpleNamespace(steps=100))
    safe = Candidate([Setting("safe", "async-allreduce")], batch_s=1.5, steps=100)
    rival = Candidate([Setting("pure", "pure")], batch_s=1.0)
    found = Comparison(trials, 100).rank([rival], safe.seconds)
    assert fresh_lengths == {136}  # one step more would tie with the safe method
    assert choose_candidate([safe, *(one for one in found if one.is_confirmed)]).name == winner


@pytest.mark.wide
@pytest.mark.parametrize("split", ["test", "validation"])
def test_trials_evaluate_only_a_subset_of_the_compared_split(advise, split):
    passes = {}

    class Counted(torch.nn.Linear):
        def forward(self, x):
            kind = "training" if self.training else "held out" if x[0, 0] else "other"
            passes[kind] = passes.get(kind, 0) + len(x) * (3 if torch.is_grad_enabled() else 1)
            return super().forward(x)

    torch.manual_seed(0)
    x = torch.randn(2, 5000, 8)
    x[0, :, 0] = 0
    train, held_out = (torch.utils.data.TensorDataset(one, one[:, 1:3].argmax(1)) for one in x)
    loss = torch.nn.CrossEntropyLoss()
    task = offbeat.TorchTask(Counted(8, 2), loss, train, batch=8, **{split: held_out})
    advice = advise(task, SLOW, on_safe_answer=lambda _: passes.clear())
    assert f"{split} loss" in advice.verdict
    assert passes["held out"] < passes["training"] / 2
    assert passes.get("other", 0) < passes["held out"] / 100


@pytest.mark.parametrize("device", ["cuda", pytest.param("cpu", marks=pytest.mark.wide)])
def test_the_command_is_the_users_job(advise, tmp_path, monkeypatch, device):
    monkeypatch.chdir(tmp_path)
    Path("model.py").write_text(MODEL.format(forward="super().forward(x)", model="Net(2, 1)"))
    job = {"stop": {"steps": 90_000}, "work": "local-steps(clip=0.5)", "seed": 7}
    advice = advise("model.py", "3 1s stragglers=1x40", minutes=0, device=device, **job)
    assert ("torch(device=cuda)" if device == "cuda" else "--device cuda") in advice.command
    text = advice.experiment.read_text()
    assert str(tmp_path) not in text + advice.command
    table = tomllib.loads(text)
    assert table["algorithm"] == "async-allreduce(max_grad_norm=0.5)"
    assert (table["stop"], table["seed"]) == ({"gradients": 270_000}, 7)
    assert (table["optimizer"]["lr"], table["scheduler"]["warmup"]) == (1, 4500)


@pytest.mark.parametrize(
    ("seconds", "spread", "winner"), [((10, 6, 5), 0, 2), ((10, 6, 5), 0.3, 1), ((10, 9.5), 0, 0)]
)
def test_the_earlier_candidate_wins_a_tie(seconds, spread, winner):
    candidates = [Candidate([], batch_s=one, steps=1) for one in seconds]
    assert choose_candidate(candidates, spread) is candidates[winner]


@pytest.mark.parametrize(
    ("forward", "model", "message"),
    [
        ("x", "Missing()", r"model\.py, line 10: NameError"),
        ("x +", "Net(2, 1)", r"model\.py, line 6: SyntaxError"),
        ("super().forward(x)", "Net(5, 1)", "shapes cannot be multiplied"),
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
def test_the_verdict_warns_of_a_job_that_does_not_learn(advise, tmp_path):
    assert "DDP itself diverged" in advise("quadratic", SLOW, optimizer="SGD(lr=1e5)").verdict
    path = tmp_path / "model.py"
    path.write_text(MODEL.format(forward="0 * super().forward(x)", model="Net(2, 1)"))
    assert "does not fall from 16 to 32 steps" in advise(path, SLOW, stop={"steps": 512}).verdict


@pytest.mark.wide
def test_the_command_takes_an_experiment_file(advise, tmp_path):
    path = tmp_path / "mine.TOML"
    table = {"task": TASK, "algorithm": "dsgd", "optimizer": "adam(lr=0.1)", "fleet": EQUAL}
    path.write_text(tomli_w.dumps(table))
    words = ["advise", str(path), "--steps", "32", "--out", str(tmp_path)]
    output = CliRunner().invoke(app, words, catch_exceptions=False).output
    assert "torchrun --nproc-per-node 3" in output
    page = (tmp_path / "advice.html").read_text()
    assert "torch.optim.Adam(" in page
    assert "scheduler" not in page


@pytest.mark.wide
@pytest.mark.parametrize(
    ("task", "fleet", "has_trials"),
    [("125M", "4 200ms stragglers=1x4 bandwidth=1Gbit/s", False), (TASK, SLOW, True)],
)
def test_the_command_prints_one_verdict_and_announces_only_real_trials(
    tmp_path, task, fleet, has_trials
):
    path = tmp_path / "mine.toml"
    path.write_text(tomli_w.dumps({"task": task, "fleet": fleet}))
    words = ["advise", str(path), "--steps", "32", "--out", str(tmp_path)]
    output = CliRunner().invoke(app, words, catch_exceptions=False).output
    assert ("Trying other methods" in output) == bool(list_trained(tmp_path)) == has_trials
    assert len(re.findall("^Use ", output, re.MULTILINE)) == output.count("Run it:") == 1
    assert len(output.splitlines()) <= 30


@pytest.mark.wide
def test_it_measures_the_model_but_charges_no_costs_of_this_machine(advise):
    fleet = advise(TASK, 3).fleet
    assert fleet.speeds < 1
    assert fleet.fixed_cost is not None
    assert fleet.costs is None


@contextmanager
def open_trials(folder, fleet, task="250M"):
    rates = dict.fromkeys(vars(Rates()), 1e30)
    workload = Workload({"task": task, "fleet": fleet | {"rates": rates}})
    with closing(CellsFile(folder)) as file:
        yield Trials(workload, file, math.inf, lambda share, label: None)


@pytest.mark.parametrize(
    ("algorithm", "steps", "seconds"),
    [
        ("pure(compressor=int4)", 1, 1 + 7 * 66 / 512),
        ("delayed-nesterov-auto", 8, 1 + 1.75 / 8),
        ("delayed-nesterov-auto(correct_drift=true)", 8, 1 + 3.5 / 8),
    ],
)
def test_a_scripts_core_methods_are_timed_without_a_server(algorithm, steps, seconds, tmp_path):
    """A model takes a second on a link. A server's link would carry eight of them each way."""
    with open_trials(tmp_path, {"workers": 8, "speeds": 1.0, "bandwidth": 1e9}) as trials:
        batch_s = time_batch(trials, Setting(algorithm, algorithm, steps))
    assert batch_s == pytest.approx(seconds, rel=0.05)


@pytest.mark.wide
@pytest.mark.parametrize("partition", ["iid", "'dirichlet(0.1)'"])
def test_drift_correction_is_tried_first_if_the_workers_have_different_data(partition, tmp_path):
    fleet = {"workers": 4, "speeds": [1, 1, 1, 4], "bandwidth": 500}
    with open_trials(tmp_path, fleet, f"logistic(digits, partition={partition})") as trials:
        rival = time_rival(trials, RIVALS[-1])
        first = rival.settings[0]
        result = execute(
            trials.workload.build_experiment(trials.workload.describe_run(first, 64, 0))
        )
    is_corrected = partition != "iid"
    assert not rival.reason
    assert ("correct_drift=true" in first.algorithm) == is_corrected
    assert (first.balance == "micro-batches") == is_corrected
    assert result.final["loss"] < result.rows[0]["loss"]


@pytest.mark.soak
def test_the_printed_command_trains_on_real_processes(tmp_path):
    settings = {"task": TASK, "fleet": "2 100", "optimizer": "AdamW(lr=0.1)"}
    setting = next(one[0] for one in RIVALS if one[0].name == "balanced allreduce")
    table = {"task": TASK} | Workload(settings).describe_run(setting, 40, seed=0)
    path = tmp_path / "winner.toml"
    path.write_text(tomli_w.dumps(table))
    program, *words = shlex.split(
        format_command(path, offbeat.Fleet(workers=2), None), comments=True
    )
    assert program == "torchrun"
    words = ["torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", *words]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", *words, "--out", str(tmp_path / "run")]
    subprocess.run(command, env=environment, check=True, timeout=150)
    assert json.loads((tmp_path / "run/summary.json").read_text())["accuracy"] > 0.8
