"""Ranks with their own data, under torchrun and under ``offbeat launch``."""

import json

import own_data_script
import pytest
import torch
from fleets import launch_fleet

from offbeat.runtime.distributed.model.buffer_age import BufferAge, weigh_by_age

WIDE = pytest.mark.wide


def run_stage(rank, stage):
    options = dict(stage)
    return getattr(own_data_script, options.pop("name"))(**options)


def launch(folder, fleet, stages, *options):
    """Return what each rank has reported, by stage."""
    script = {"script": own_data_script.__file__, "arguments": [folder, json.dumps(stages)]}
    with launch_fleet(folder, "--fleet", fleet, *options, **script) as run:
        run.check_end(0)
    files = [path.read_text().splitlines() for path in sorted(folder.glob("*.jsonl"))]
    return list(zip(*(map(json.loads, lines) for lines in files), strict=True))


def write_fleet(folder, workers, outages):
    rows = ", ".join("{{worker = {}, from_s = {}, to_s = {}}}".format(*one) for one in outages)
    path = folder / "fleet.toml"
    path.write_text(f"[fleet]\nworkers = {workers}\nspeeds = 0.1\noutages = [{rows}]")
    return path


# -- Shards of unequal length --------------------------------------------------------------------

EPOCH_STAGES = [
    {"name": "train_epochs", "lengths": [13, 3, 7, 9], **options}
    for options in (
        {"method": "shuffled-auto"},
        {"method": "motef-auto", "topology": "ring"},
        {"method": "delayed-nesterov-auto", "local_steps": 3},
        {"method": "allreduce"},
        {"method": "async-allreduce"},
        {"method": "async-diloco", "local_steps": 3},
    )
]


def check_epochs(ends, stage):
    for end, length in zip(ends, stage["lengths"], strict=False):
        assert end["ends"] == [[8, 8], [16, 16], [24, 24]], stage
        assert end["taken"] == [batch % length for batch in range(len(end["taken"]))], stage
        assert end["final"] == ends[0]["final"], stage
        if stage["method"] in ("motef-auto", "allreduce"):
            assert len(end["taken"]) == 24, stage


@pytest.mark.parametrize("stage", EPOCH_STAGES, ids=lambda stage: stage["method"])
def test_an_epoch_under_torchrun_has_the_mean_length_of_the_shards(stage, pool):
    check_epochs(pool.run(run_stage, stage), stage)


def test_an_epoch_under_launch_has_the_mean_length_of_the_shards(tmp_path):
    for ends, stage in zip(launch(tmp_path, "2 10ms", EPOCH_STAGES), EPOCH_STAGES, strict=True):
        check_epochs(ends, stage)
        assert [len(end["taken"]) for end in ends] == pytest.approx([24, 24], abs=3), stage


@WIDE
@pytest.mark.parametrize("stage", EPOCH_STAGES[:2], ids=lambda stage: stage["method"])
def test_epochs_keep_their_length_after_the_loss_of_one_machine_and_of_all(stage, tmp_path):
    fleet = write_fleet(tmp_path, 3, [(0, 1.03, 3), *((one, 5.03, 6) for one in range(3))])
    stage = stage | {"lengths": [14, 3, 7], "epochs": 10}
    (ends,) = launch(tmp_path, fleet, [stage], "--save-every-s", 0.5)
    for end in ends:
        assert [step for step, _ in end["ends"]] == list(range(8, 81, 8))
        assert end["final"] == ends[0]["final"]
        assert 0 < len(end["taken"]) < 60  # it has been restarted


# -- Running statistics --------------------------------------------------------------------------

NORM_STAGES = [
    {"name": "train_with_norm", "steps": 30, "method": method}
    for method in ("delayed-nesterov-auto", "async-allreduce", "allreduce")
]


def check_statistics(ends, stage):
    own = [end["own"] for end in ends]
    assert {end[key] for end in ends for key in ("averaged", "closed")} == {ends[0]["closed"]}
    if stage["method"] == "allreduce":
        assert ends[0]["closed"] == pytest.approx(sum(own) / len(own))
    else:
        assert own[-1] < 2  # it is still far from its 3
        assert min(own[:-1]) - 1e-3 < ends[0]["closed"] < max(own[:-1]) + 1e-3


@pytest.mark.parametrize("stage", NORM_STAGES, ids=lambda stage: stage["method"])
def test_stale_statistics_are_left_out_under_torchrun(stage, pool):
    slow_s = 0.0 if stage["method"] == "allreduce" else 0.4
    check_statistics(pool.run(run_stage, stage | {"slow_s": slow_s}), stage)


@WIDE
def test_stale_statistics_are_left_out_under_launch(tmp_path):
    results = launch(tmp_path, "2 10ms stragglers=1x10", NORM_STAGES)
    for ends, stage in zip(results, NORM_STAGES, strict=True):
        check_statistics(ends, stage)


@pytest.mark.parametrize(("slow_steps", "weight"), [(range(0, 3000, 4), 0.5), (range(2000), 0.0)])
def test_a_slow_rank_counts_fully_in_a_long_run_unless_it_has_stalled(slow_steps, weight):
    fast, slow = (BufferAge(torch.nn.BatchNorm1d(1)) for _ in range(2))
    for age, steps in (fast, range(3000)), (slow, slow_steps):
        for step in steps:
            age.add_batches(1, step)
    assert weigh_by_age([fast.mean_step, slow.mean_step])[1] == pytest.approx(weight, abs=0.01)
