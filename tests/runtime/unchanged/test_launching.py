"""What ``launch --ddp`` gives a script in place of torchrun: variables, groups, restarts."""

import json
from pathlib import Path

import pytest
from processes import command
from unchanged import SCRIPT, assert_same_weights, run_command, run_launch, run_torchrun

COLLECTIVES = SCRIPT.with_name("collectives_script.py")
PORTED = Path(__file__).parents[3] / "examples" / "porting" / "steps_offbeat.py"


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("fleet", "processes", "habits"),
    [("3", 1, "send"), ("3 50ms latency_s=1ms", 1, "send"), ("2", 2, "send"), ("2 50ms", 2, "")],
)
def test_collectives_and_variables_are_those_of_torchrun(tmp_path, fleet, processes, habits):
    ranks = run_launch(tmp_path, habits, fleet, COLLECTIVES, nproc_per_node=processes).ranks
    with_gloo = run_torchrun(tmp_path, habits, int(fleet[0]) * processes, COLLECTIVES).ranks
    for own, expected in zip(ranks, with_gloo, strict=True):
        assert own["variables"] == expected["variables"]
        assert_same_weights(own["results"], expected["results"], 0)


@pytest.mark.wide
def test_an_emulated_machine_cannot_communicate_without_its_first_rank(tmp_path):
    run = run_launch(tmp_path, "send", "2 50ms", COLLECTIVES, nproc_per_node=2)
    assert run.code == 2
    assert "give the fleet one worker for each rank" in run.output


def test_a_collective_in_each_step_takes_its_time_and_is_named_by_its_line(tmp_path):
    fleet = "2 50ms latency_s=20ms"
    logged, silent = (run_launch(tmp_path, habits, fleet).summary for habits in ("log_loss", ""))
    (call,) = logged["collectives"]
    file, _, line = call["line"].rpartition(":")
    assert file.endswith(SCRIPT.name)
    assert "dist.all_reduce(loss" in SCRIPT.read_text().splitlines()[int(line) - 1]
    assert (call["call"], call["calls"]) == ("all_reduce", 48)
    assert call["seconds"] == pytest.approx(48 * 0.02, rel=0.05)
    assert logged["time_s"] - silent["time_s"] == pytest.approx(call["seconds"], rel=0.05)
    assert not silent["collectives"]


@pytest.mark.wide
@pytest.mark.parametrize("habits", ["two_forwards", "accumulate=3"])
def test_an_emulated_batch_ends_with_its_backward_pass(tmp_path, habits):
    batches = 3 * 250 / 16
    assert run_launch(tmp_path, habits).summary["time_s"] == pytest.approx(batches * 0.05, rel=0.01)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("fleet", "options"),
    [
        ("2", {}),
        ("2", {"engine": "ray"}),
        ("2", {"engine": "ray", "method": "ddp"}),
        ("2", {"nproc_per_node": 2}),
        ("2 50ms", {"nproc_per_node": 2}),
        ("1", {"nproc_per_node": 2}),
    ],
)
def test_every_way_of_launching_ends_where_torchrun_does(tmp_path, fleet, options):
    habits = "batch_norm accumulate=3 clip log_loss"
    ranks = run_launch(tmp_path, habits, fleet, **options).ranks
    assert len(ranks) == int(fleet[0]) * options.get("nproc_per_node", 1)
    assert_same_weights(ranks, run_torchrun(tmp_path, habits, len(ranks)).ranks)


@pytest.mark.wide
def test_a_module_is_launched_by_its_name(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(SCRIPT.parent))
    run = run_launch(tmp_path, script=SCRIPT.stem)
    assert_same_weights(run.ranks, run_torchrun(tmp_path).ranks)


@pytest.mark.each(12)
@pytest.mark.parametrize("method", ["allreduce", "ddp", "motef-auto"])
@pytest.mark.parametrize(
    ("fleet", "fault"), [("3", "kill"), ("3", "raise"), ("3", "freeze"), ("3 50ms", "raise")]
)
def test_a_lost_machine_ends_all_ranks_and_is_named(tmp_path, fleet, fault, method):
    run = run_launch(tmp_path, fault, fleet, method=method, timeout_s=8)
    assert run.code
    assert "w2" in run.output.strip().splitlines()[-1], run.output
    assert fault != "raise" or "a bad batch" in run.output
    assert not list(run.out.glob("[0-9].pt"))


@pytest.mark.wide
@pytest.mark.parametrize("fleet", ["2", "2 50ms"])
def test_a_restart_begins_all_ranks_again(tmp_path, fleet):
    run = run_launch(tmp_path, "kill", fleet, max_restarts=1)
    assert_same_weights(run.ranks, run_torchrun(tmp_path).ranks)


def test_printed_metrics_are_recorded_at_their_steps(tmp_path):
    run = run_launch(tmp_path, metric="val loss")
    assert run.code == 0, run.output
    printed = [float(line.split()[-1]) for line in run.output.splitlines() if "val loss " in line]
    rows = map(json.loads, (run.folder / "run" / "evaluations.jsonl").read_text().splitlines())
    assert [(row["step"], row["values"]["val_loss"]) for row in rows] == list(
        zip((16, 32, 48), printed[:3], strict=True)
    )


@pytest.mark.wide
def test_a_metric_without_a_match_shows_candidates(tmp_path):
    run = run_launch(tmp_path, metric="accuracy")
    assert run.code == 2
    assert "val loss" in run.output.partition("accuracy")[2]


@pytest.mark.wide
def test_a_ported_script_is_sent_to_its_own_option(tmp_path):
    run = run_command(tmp_path, command("launch", "--fleet", "2 5ms", "--ddp", PORTED, "--", "out"))
    assert run.code == 2
    assert "--script" in run.output
