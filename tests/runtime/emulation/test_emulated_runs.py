"""Whole scripts on emulated fleets. Their times are emulated, so no load can change them."""

import pytest
from fleets import count_starts, launch_fleet

WIDE = pytest.mark.wide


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


@WIDE
def test_a_run_ends_without_a_machine_that_never_returns(tmp_path):
    outages = "outages = [{worker = 1, from_s = 0.55}]"
    (tmp_path / "fleet.toml").write_text(f"[fleet]\nworkers = 3\nspeeds = 0.1\n{outages}")
    with launch_fleet(tmp_path, "--fleet", "fleet.toml", steps=20) as run:
        run.check_end(0)
    assert [worker["batches"] for worker in run.summary["workers"]] == [20, 5, 20]
    assert run.summary["time_s"] == pytest.approx(2.0, rel=0.02)


@WIDE
def test_an_asynchronous_method_trains_at_the_sum_of_the_speeds(tmp_path):
    options = "--fleet", "3 100ms stragglers=1x4", "--pace", 0.1
    with launch_fleet(tmp_path, *options, method="async-allreduce", steps=150) as run:
        run.check_end(0)
    assert run.summary["time_s"] == pytest.approx(450 / (10 + 10 + 2.5), rel=0.1)
