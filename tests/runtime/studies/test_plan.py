"""Capacity plans agree with closed forms and with full simulations."""

import tomllib
from dataclasses import replace

import numpy as np
import pytest
from typer.testing import CliRunner

import offbeat
from offbeat import ConfigError, Fleet, Outage
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.studies.plan import (
    choose_setting,
    describe_memory,
    format_row,
    plan,
    write_experiment,
)
from offbeat.runtime.studies.stand_in import estimate_message_bytes
from offbeat.workers.fleet.rates import Rates


@pytest.mark.wide
@pytest.mark.parametrize(
    "network",
    [
        "latency_s=0.1 bandwidth=1e9",
        "links=direct(latency_s=0.1, regions={'name': [0, 1, 2]}, shared={'name': 3e9})",
    ],
)
def test_a_synchronous_plan_matches_the_closed_form(network, tmp_path):
    """Busy: H t / (H t + 2 latency + (4 P + m) / bandwidth)."""
    fleet = replace(Fleet.parse(f"3 0.5 {network}"), rates=dict.fromkeys(vars(Rates()), 1e15))
    found = plan(fleet, 10**9, tmp_path, ["diloco"], [1, 20], ["identity", "topk(0.01)"], rounds=20)
    for one in found:
        message = estimate_message_bytes(one.compressor, 10**9)
        work_s = one.steps * 0.5
        round_s = 0.2 + (4e9 + message) / 1e9
        assert one.busy == pytest.approx(work_s / (work_s + round_s), rel=1e-6)
        assert one.day == pytest.approx(86400 * 3 * (4e9 + message) / (work_s + round_s), rel=1e-6)
        assert one.seconds == pytest.approx(100_000 / one.steps * (work_s + round_s), rel=1e-6)
    assert choose_setting(found, 1.0) == found[0]
    assert choose_setting(found, 0.0) == found[3]
    assert choose_setting(found, found[3].busy - found[2].busy) == found[2]


@pytest.mark.parametrize(
    ("compressor", "error"),
    [
        ("topk(0.01)", 0.01),
        ("topk(64)", 0.01),
        ("powersgd", 0.01),
        ("qsgd", 0.1),
        ("natural", 1 / 8),
    ],
)
def test_sizes_of_large_messages_are_extrapolated(compressor, error, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.studies.stand_in.MEASURED_SIZES", (2**16, 2**18))
    x = np.random.default_rng(1).standard_normal((1, 2**20)).astype(np.float32)
    measured = COMPRESSORS.parse(compressor).compress(x, np.random.default_rng(2)).nbytes
    assert estimate_message_bytes(compressor, 2**20) == pytest.approx(measured, rel=error)


@pytest.mark.wide
def test_drift_correction_doubles_the_traffic_and_adds_memory(tmp_path):
    fleet = Fleet(workers=3, rates=dict.fromkeys(vars(Rates()), 1e15))
    names = ["delayed-nesterov-auto", "delayed-nesterov-auto(correct_drift=true)"]
    found = plan(fleet, 10**6, tmp_path, names, [8], ["identity", "int4"], rounds=20)
    for plain, corrected in zip(found[:2], found[2:], strict=True):
        assert corrected.day == pytest.approx(2 * plain.day, rel=1e-6)
    write_experiment(found[3], fleet, "quadratic(8)", tmp_path / "best.toml")
    (experiment,) = from_table(tomllib.loads((tmp_path / "best.toml").read_text()))
    assert (experiment.algorithm.corrects_drift, experiment.algorithm.update_compressor) == (
        True,
        "int4",
    )
    assert "DistributedOptimizer 16 GB on the GPU" in describe_memory(names[0], 10**9, 3)
    assert "DistributedOptimizer 24 GB on the GPU" in describe_memory(names[1], 10**9, 3)


@pytest.mark.wide
def test_the_command_writes_an_experiment_and_a_picture(tmp_path):
    words = ["plan", "4 latency_s=0.01 availability=failures(60,5)", "--measure", "quadratic(50)"]
    grid = ["--algorithm", "diloco", "--local", "5", "--compressor", "topk(0.1)", "--rounds", "5"]
    done = CliRunner().invoke(app, [*words, *grid, "--steps", "200", "--out", str(tmp_path)])
    assert done.exit_code == 0, done.output
    assert "diloco *" in done.output
    assert "±" in done.output
    assert "memory of diloco: server 0.11 GB, worker with Adam 0.37 GB" in done.output
    assert (tmp_path / "plan.png").exists()
    (experiment,) = from_table(tomllib.loads((tmp_path / "chosen.toml").read_text()))
    assert experiment.work.steps == 5
    with pytest.raises(ConfigError, match="either --parameters or --measure"):
        CliRunner().invoke(app, words[:2], catch_exceptions=False)


def plan_rounds(fleet, folder, wanted=100_000, algorithm="diloco"):
    (found,) = plan(fleet, 1000, folder, [algorithm], [1], ["identity"], wanted=wanted, jobs=1)
    return found


@pytest.mark.wide
@pytest.mark.parametrize(("mtbf_s", "repair_s"), [(300, 40), (2000, 200), (20_000, 1000)])
def test_rare_failures_count_as_they_do_in_the_long_run(mtbf_s, repair_s, tmp_path):
    """A round of 1 s is short beside a repair, so rounds are made while all four are available."""
    found = plan_rounds(Fleet.parse(f"4 1.0 availability=failures({mtbf_s}, {repair_s})"), tmp_path)
    share = (mtbf_s / (mtbf_s + repair_s)) ** 4
    assert 0 < found.error < 0.06
    assert found.seconds == pytest.approx(100_000 / share, rel=0.06)
    assert found.busy == pytest.approx(share, rel=0.06)


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("algorithm", ["diloco", "async-local-sgd"])
@pytest.mark.parametrize(
    "outages",
    [
        {"availability": "diurnal(0.5, period_s=500)"},
        {"availability": "failures(100, 20, together=2)", "on_outage": "lose"},
        {"outages": [Outage(worker=0, from_s=0, to_s=500)]},
        {"outages": [Outage(worker=0, from_s=600, to_s=1200)]},
    ],
)
def test_a_plan_agrees_with_full_runs(outages, algorithm, tmp_path):
    fleet = Fleet(workers=4, speeds="lognormal(0.3)", **outages)
    found = plan_rounds(fleet, tmp_path, 1500, algorithm)
    options = {"work": "costless(8, value=1e-15)", "stop": {"gradients": 6000}, "progress": False}
    runs = [offbeat.run("quadratic(2)", algorithm, fleet, seed=s, **options) for s in range(20, 26)]
    true_s = np.mean([run.final["time_s"] for run in runs])
    assert found.seconds == pytest.approx(true_s, rel=0.08)


def test_a_worker_that_never_returns_is_reported(tmp_path):
    fleet = Fleet(workers=2, outages=[Outage(worker=0, from_s=10)])
    found = plan_rounds(fleet, tmp_path)
    assert format_row(found, False)[-1] == "never"
    with pytest.raises(ConfigError, match="waits forever"):
        choose_setting([found], 0.05)


@pytest.mark.wide
def test_a_plan_charges_the_hosts_path_and_predicts_balance(tmp_path):
    fleet = Fleet.parse("4 1s stragglers=1x4")
    options = {"compressors": ["identity"], "rounds": 20, "wanted": 1000}
    methods = ["allreduce", "async-allreduce"]
    direct, hosted = plan(fleet, 10**8, tmp_path, methods, balance="micro-batches", **options)
    assert direct.seconds == pytest.approx(1000 * 5 / 4, rel=0.04)  # with the first, slow steps
    # Of sixteen buckets, gloo sends all but the last during the backward pass.
    last_bucket_s = 4e8 / 16 * (1.5 / Rates().gloo + 0.2 / Rates().gpu_copy)
    assert hosted.seconds - direct.seconds == pytest.approx(1000 * last_bucket_s, rel=0.1)

    # A gloo that takes three seconds is busy from the first bucket on.
    slow_host = replace(fleet, rates=Rates(gloo=2e8))
    (hosted,) = plan(
        slow_host, 10**8, tmp_path / "slow", methods[1:], balance="micro-batches", **options
    )
    first_bucket_s = 5 / 4 * (1 / 3 + 2 / 3 / 16)
    assert hosted.seconds == pytest.approx(1000 * (first_bucket_s + 3), rel=0.04)
    with pytest.raises(ConfigError, match="none of the methods"):
        plan(fleet, 10**8, tmp_path, ["fedavg"], balance="micro-batches")


@pytest.mark.wide
@pytest.mark.parametrize(
    ("fleet", "bottleneck"),
    [
        ("4 1s latency_s=1ms", "computing"),
        ("4 1s stragglers=1x10 bandwidth=1e4", "stragglers"),
        ("4 1s stragglers=1x2 bandwidth=500 latency_s=0.1", "bandwidth"),
        ("4 1s bandwidth=1e4 latency_s=5", "latency"),
        ("4 1s latency_s=0.1 availability=diurnal(0.3, period_s=50)", "outages"),
        ("4 0.000001", "copying"),
    ],
)
def test_a_plan_names_its_bottleneck(fleet, bottleneck, tmp_path):
    found = plan_rounds(Fleet.parse(fleet), tmp_path, wanted=50)
    assert found.bottleneck == bottleneck
    assert format_row(found._replace(seconds=1280 * 86400), False)[-1].startswith("1,280 ±")
