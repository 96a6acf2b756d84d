"""Whole scripts on emulated fleets. Their times are emulated, so no load can change them."""

import json
import signal

import pytest
from fleets import count_starts, launch_fleet

from offbeat.core.errors import ComputeError

WIDE = pytest.mark.wide
# It writes the model's step in each batch, and how many gradients of each machine were late.
COUNTING_SCRIPT = """
import json, pathlib, torch, offbeat

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
adam = torch.optim.Adam(model.parameters())
optimizer = offbeat.DistributedOptimizer(model, adam, "async-allreduce")
steps = []
for _ in range(optimizer.run_step, 40):
    for inputs in optimizer.batches(lambda: torch.ones(2)):
        steps.append(int(adam.state[model.bias].get("step", 0)))
        optimizer.zero_grad()
        model(inputs).backward()
        optimizer.step()
optimizer.close()
stats = optimizer.stats()
missed = [late + dropped for late, dropped in zip(stats.late, stats.dropped)]
pathlib.Path(f"{offbeat.get_rank()}.json").write_text(json.dumps([steps, missed]))
"""


@pytest.mark.parametrize(
    "options",
    [
        pytest.param([], id="processes"),
        pytest.param(["--engine", "ray"], id="ray", marks=WIDE),
        pytest.param(["--nproc-per-node", 2], id="two processes each", marks=WIDE),
    ],
)
def test_a_step_takes_the_stragglers_batch_and_two_messages(options, tmp_path):
    fleet = "3 2ms stragglers=1x4 latency_s=1ms"  # the script's batch really takes 20 ms
    with launch_fleet(tmp_path, "--fleet", fleet, "--pace", 1, *options, steps=30) as run:
        run.check_end(0)
    assert run.summary["time_s"] == pytest.approx(30 * (0.008 + 2 * 0.001), rel=0.02)
    computing_s = [worker["computing_s"] for worker in run.summary["workers"]]
    assert computing_s == pytest.approx([0.06, 0.06, 0.24], rel=0.02)
    assert run.summary["behind_s"] > 0
    assert "fell behind --pace 1 by" in run.output
    has_one_process = "--nproc-per-node" not in options
    assert run.summary["repeatable"] == has_one_process == ("be repeated" not in run.output)


@pytest.mark.each(3)
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "async-diloco"])
def test_an_outage_kills_the_script_which_returns_on_time(method, tmp_path):
    outages = "outages = [{worker = 0, from_s = 1.05, to_s = 2.05}]"
    (tmp_path / "fleet.toml").write_text(f"[fleet]\nworkers = 3\nspeeds = 0.1\n{outages}")
    with launch_fleet(tmp_path, "--fleet", "fleet.toml", method=method, steps=40) as run:
        run.check_end(0)
    assert count_starts(tmp_path) == [2, 1, 1]
    assert len({(tmp_path / f"model-{rank}.txt").read_text() for rank in range(3)}) == 1
    first, *others = [worker["away_s"] for worker in run.summary["workers"]]
    assert 1.0 <= round(first, 6) <= 1.3  # a peer serves its model between two batches
    assert others == [0, 0]
    assert run.summary["stalls"] == 0


def test_a_stalled_machine_holds_up_nobody_and_falls_back_into_phase(tmp_path):
    """The third machine's sixth batch ends in the middle of the others' batches."""
    rows = [
        f"{worker},{1.25 if (worker, batch) == (2, 5) else 0.1}"
        for worker in range(3)
        for batch in range(100)
    ]
    (tmp_path / "times.csv").write_text("\n".join(["worker,seconds", *rows]))
    fleet = "3 trace('times.csv')"
    (tmp_path / "train.py").write_text(COUNTING_SCRIPT)
    with launch_fleet(tmp_path, "--fleet", fleet, script="train.py", arguments=[]) as run:
        run.check_end(0)
    steps, missed = json.loads((tmp_path / "2.json").read_text())
    assert steps[6] - steps[5] > 10  # the others have gone on
    assert len(steps) > 25
    assert missed == [0, 0, 1]  # out of phase, each of its further gradients would be late too
    assert run.summary["workers"][2]["waiting_s"] == pytest.approx(0.05, abs=0.005)


@WIDE
def test_a_run_ends_without_a_machine_that_never_returns(tmp_path):
    outages = "outages = [{worker = 1, from_s = 0.55}]"
    (tmp_path / "fleet.toml").write_text(f"[fleet]\nworkers = 3\nspeeds = 0.1\n{outages}")
    with launch_fleet(tmp_path, "--fleet", "fleet.toml", steps=20) as run:
        run.check_end(0)
    assert [worker["batches"] for worker in run.summary["workers"]] == [20, 5, 20]
    assert run.summary["time_s"] == pytest.approx(2.0, rel=0.02)


@WIDE
@pytest.mark.parametrize(
    "method", ["async-allreduce(compressor=bf16, weights=equal)", "async-diloco(compressor=int8)"]
)
def test_too_few_machines_pause_and_say_why(method, tmp_path):
    outages = "outages = [{worker = 1, from_s = 1.05, to_s = 60}]"
    (tmp_path / "fleet.toml").write_text(f"[fleet]\nworkers = 2\nspeeds = 0.1\n{outages}")
    with launch_fleet(tmp_path, "--fleet", "fleet.toml", method=method, steps=40) as run:
        run.check_end(0)
    assert "it reaches 1 of 2 machines, but min_replicas is 2" in run.output
    assert not [row for row in run.read_rows() if 2 < row["time_s"] < 60]
    assert run.summary["step"] == 40
    assert len({(tmp_path / f"model-{rank}.txt").read_text() for rank in range(2)}) == 1


@WIDE
@pytest.mark.parametrize("method", ["async-allreduce", "async-diloco"])
def test_an_asynchronous_method_trains_at_the_sum_of_the_speeds(method, tmp_path):
    options = "--fleet", "3 100ms stragglers=1x4"
    with launch_fleet(tmp_path, *options, method=method, steps=150) as run:
        run.check_end(0)
    assert run.summary["time_s"] == pytest.approx(450 / (10 + 10 + 2.5), rel=0.1)
    batches = [worker["batches"] for worker in run.summary["workers"]]
    assert sum(batches) == pytest.approx(450, rel=0.01)
    assert batches[0] > 2 * batches[2] > 0


@WIDE
def test_batches_of_a_minute_take_no_real_minutes(tmp_path):
    with launch_fleet(tmp_path, "--fleet", "2 60s", steps=60) as run:
        run.check_end(0)  # which gives up long before an hour
    assert run.summary["time_s"] == pytest.approx(3600)


def start_training(run):
    run.wait_for(lambda: any(row["step"] > 2 for row in run.read_rows()))


@WIDE
def test_a_script_that_hangs_is_restarted_and_the_summary_says_so(tmp_path):
    with launch_fleet(tmp_path, "--fleet", "3 100ms", "--hang-timeout-s", 3) as run:
        start_training(run)
        (tmp_path / "hold-1").touch()
        run.wait_for(lambda: "joined" in [row["event"] for row in run.read_rows("events.jsonl")])
        (tmp_path / "stop").touch()
        run.check_end(0)
    assert count_starts(tmp_path) == [1, 2, 1]
    assert "w1 ends, because its script has hung" in (run.out / "logs" / "w1.log").read_text()
    assert (run.summary["stalls"], run.summary["repeatable"]) == (1, False)
    assert "cannot be repeated exactly, because the clock stopped waiting" in run.output


@WIDE
def test_an_error_of_one_script_ends_all(tmp_path):
    with launch_fleet(tmp_path, "--fleet", "3 100ms") as run:
        start_training(run)
        (tmp_path / "fail-2").touch()
        run.check_end(1)
    assert "a mistake in the script" in run.output
    assert "w2 has ended with exit code 1" in run.output
    assert "because a script has failed" in run.output


@WIDE
@pytest.mark.parametrize("options", [[], ["--pace", 1000]], ids=["fast", "within a long batch"])
def test_ctrl_c_stops_all_scripts(options, tmp_path):
    with launch_fleet(tmp_path, "--fleet", "2 1s", *options) as run:
        run.wait_for(lambda: "step 0 after" in run.output or run.read_rows())
        run.process.send_signal(signal.SIGINT)
        run.check_end(130)
    assert run.summary["reason"] == "interrupted"


@WIDE
def test_machines_that_would_wait_for_ever_end_with_an_error(tmp_path):
    fleet = "2 1s availability=failures(5,1e9)"
    with launch_fleet(tmp_path, "--fleet", fleet) as run:
        run.check_end(ComputeError.exit_code)
    assert "none would ever begin another batch" in run.output
