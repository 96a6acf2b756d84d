"""Ranks with their own data, under torchrun and under ``offbeat launch``."""

import json

import own_data_script
import pytest
import torch
from devices import DEVICES, simulate_named_device  # noqa: F401
from fleets import launch_fleet
from torch.utils.data import TensorDataset

import offbeat
from offbeat.runtime.distributed.model.buffer_age import BufferAge
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.drift import DriftCorrection
from offbeat.workers.tasks.torch.buffer_age import weigh_by_age

WIDE = pytest.mark.wide


def run_stage(rank, stage):
    options = dict(stage)
    return getattr(own_data_script, options.pop("name"))(**options)


def launch(folder, fleet, stages, *options, code=0):
    """Return what each rank has reported, by stage."""
    script = {"script": own_data_script.__file__, "arguments": [folder, json.dumps(stages)]}
    with launch_fleet(folder, "--fleet", fleet, *options, **script) as run:
        run.check_end(code)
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
    stalls = stage["method"] != "allreduce"
    check_statistics(pool.run(run_stage, stage | {"stalls": stalls}), stage)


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


def simulate_norm(method, seconds, **settings):
    """Return BatchNorm's mean. Its input is 1 on a fast worker, and 3 on a ten times slower one."""
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(1), torch.nn.Linear(1, 1))
    model[0].num_batches_tracked += 10**6  # as in a pretrained model
    inputs = [torch.tensor([[-1.0], [1.0]]) + mean for mean in (1, 3)]
    sets, buffers = [TensorDataset(x, x) for x in inputs], settings.pop("buffers", None)
    task = offbeat.TorchTask(
        model, torch.nn.functional.mse_loss, sets, batch=2, sampling="passes", buffers=buffers
    )
    limits = {"stop": {"seconds": seconds}, "evaluate": {"seconds": 2 * seconds}}
    result = offbeat.run(task, method, "2 1.0 stragglers=1x10", **limits, **settings)
    return result.model()[0].running_mean.item()


@pytest.mark.parametrize(
    ("method", "settings"),
    [("pure", {}), ("pure", {"buffers": "local"}), ("ad-psgd", {"topology": "complete"})],
)
def test_stale_statistics_are_left_out_in_the_simulator(method, settings):
    assert simulate_norm(method, 50, **settings) == pytest.approx(1, abs=0.02)


@WIDE
def test_in_a_long_simulated_run_a_slow_workers_statistics_count_again():
    assert simulate_norm("pure", 4000, buffers="local") == pytest.approx(2, abs=0.05)


# -- The correction of drift ---------------------------------------------------------------------

CORRECTED = "delayed-nesterov-auto(correct_drift=true)"
CORRECTED_INT4 = "delayed-nesterov-auto(correct_drift=true, compressor=int4)"


@WIDE
@pytest.mark.parametrize(("back_s", "optimum"), [(4, 8 / 6), (1000, 2 / 3)])
def test_corrected_steps_reach_the_optimum_of_the_live_machines(back_s, optimum, tmp_path):
    stage = {"name": "train_quadratic", "method": CORRECTED_INT4, "steps": 160}
    (ends,) = launch(tmp_path, write_fleet(tmp_path, 3, [(2, 1.03, back_s)]), [stage])
    assert len(ends) == 2 or ends[2]["first"] > 10
    assert ends[0]["final"] == pytest.approx([optimum] * 8, abs=1e-4)


def launch_quadratic(folder, **options):
    stage = {"name": "train_quadratic", "method": CORRECTED, **options}
    folder.mkdir(exist_ok=True)
    return launch(folder, "3 100ms", [stage], code=int("fails" in options))


@WIDE
def test_a_resume_of_all_machines_keeps_the_correction(tmp_path):
    whole = launch_quadratic(tmp_path / "whole", steps=13, meets_at=9)[0][0]
    launch_quadratic(tmp_path / "resumed", steps=9, fails=True)
    resumed = launch_quadratic(tmp_path / "resumed", steps=13)[0][0]
    assert resumed["first"] == 9
    assert resumed["final"] == pytest.approx(whole["final"], abs=1e-6)
    assert resumed["final"] != pytest.approx([8 / 6] * 8, abs=1e-3)  # it is in mid-run


@WIDE
def test_compressed_controls_add_up_again_after_a_resume(tmp_path):
    launch_quadratic(tmp_path, method=CORRECTED_INT4, steps=9, fails=True)
    resumed = launch_quadratic(tmp_path, method=CORRECTED_INT4, steps=130)[0][0]
    assert resumed["first"] == 9
    assert resumed["final"] == pytest.approx([8 / 6] * 8, abs=1e-4)


def test_after_a_rebase_the_mean_control_is_that_of_the_remaining_replicas():
    models = [torch.nn.Linear(1, 1, bias=False, dtype=torch.float64) for _ in range(3)]
    drifts = [DriftCorrection(LoopParameters(model), blend=0.5) for model in models]

    def end_job(rank):
        drifts[rank].begin_job()
        models[rank].weight.grad = torch.full_like(models[rank].weight, 2.0**rank)
        drifts[rank].correct_gradients({0})
        return drifts[rank].end_job()

    def deliver(sender, change, live):
        for rank in range(live):
            drifts[rank].add_round(change, 1 / live, has_own=rank == sender)

    for rank in range(3):
        deliver(rank, end_job(rank), live=3)
    for drift in drifts[:2]:  # the third has left
        drift.rebase()
    on_its_way = end_job(0)
    for drift in drifts[:2]:
        drift.rebase()
    deliver(0, on_its_way, live=2)
    for rank in range(2):
        deliver(rank, end_job(rank), live=2)
    assert [drift.own.item() for drift in drifts[:2]] == [7 / 8, 2 * 3 / 4]
    assert drifts[0].common.item() == pytest.approx((7 / 8 + 2 * 3 / 4) / 2)


def simulate_quadratic(method, fleet, **settings):
    """Return the result on the problem of ``train_quadratic``, with three workers."""
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    inputs = [torch.full((8, 1), (rank + 1) ** 0.5, dtype=torch.float64) for rank in range(3)]
    sets = [TensorDataset(x, rank * x) for rank, x in enumerate(inputs)]
    task = offbeat.TorchTask(model, torch.nn.functional.mse_loss, sets, batch=8)
    defaults = {"optimizer": {"name": "SGD", "lr": 0.05}, "stop": {"steps": 240}}
    return offbeat.run(task, method, fleet, **defaults | settings)


def read_weight(result):
    return result.model().weight.item()


@WIDE
@pytest.mark.parametrize(
    ("method", "fleet", "settings", "optimum"),
    [
        (CORRECTED, "3 1.0 stragglers=1x4", {}, 8 / 6),
        (CORRECTED_INT4, "3 1.0 stragglers=1x4", {"balance": "micro-batches"}, 8 / 6),
        (CORRECTED, 3, {"optimizer": None, "work": "local-steps(sgd(0.05), steps=8)"}, 8 / 6),
        (
            CORRECTED,
            {"workers": 3, "on_outage": "lose", "outages": [{"worker": 2, "from_s": 20}]},
            {},
            2 / 3,
        ),
    ],
)
def test_simulated_corrected_steps_reach_the_optimum(method, fleet, settings, optimum):
    assert read_weight(simulate_quadratic(method, fleet, **settings)) == pytest.approx(optimum)


def test_with_balance_a_simulated_slow_worker_takes_all_local_steps():
    settings = {"balance": "micro-batches", "stop": {"steps": 45}}
    divided = simulate_quadratic(CORRECTED, "3 1.0 stragglers=1x4", **settings)
    fast, _, slow = divided.facts["worker_samples"]
    assert slow / fast == pytest.approx(1 / 4, abs=0.05)  # one micro-batch, and a whole batch


def test_the_simulator_equals_a_plain_loop_also_after_a_resume(tmp_path):
    weights = [torch.zeros(1, dtype=torch.float64, requires_grad=True) for _ in range(3)]
    optimizers = [torch.optim.AdamW([weight], 0.05) for weight in weights]
    x = momentum = 0.0
    controls = torch.zeros(3, dtype=torch.float64)
    for steps in 1, 8, 8, 8:  # the first job measures the speeds
        corrections = controls.mean() - controls
        for rank, (weight, optimizer) in enumerate(zip(weights, optimizers, strict=True)):
            weight.data.fill_(x)
            controls[rank] /= 2
            for _ in range(steps):
                gradient = 2 * (rank + 1) * (weight.detach() - rank)
                controls[rank] += gradient.item() / steps / 2
                weight.grad = gradient + corrections[rank]
                optimizer.step()
        update = x - sum(weight.item() for weight in weights) / 3
        momentum = 0.17 * momentum + update
        x -= update + 0.17 * momentum
    adamw = {"optimizer": {"name": "AdamW", "lr": 0.05}}
    whole = simulate_quadratic(CORRECTED, 3, stop={"steps": 12}, **adamw)
    assert read_weight(whole) == pytest.approx(x, abs=1e-12)
    task = simulate_quadratic(
        CORRECTED, 3, stop={"steps": 7}, folder=tmp_path, **adamw
    ).experiment.task
    assert read_weight(
        offbeat.resume(tmp_path, task=task, overrides=["stop.steps=12"])
    ) == read_weight(whole)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"optimizer": {"name": "SparseAdam"}}, "one dense gradient"),
        ({"work": "compressed(int4, local-steps(steps=8))"}, "compress with the method's option"),
    ],
)
def test_work_that_cannot_be_corrected_is_refused(settings, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        simulate_quadratic(CORRECTED, 3, **settings)


@pytest.mark.parametrize("name", DEVICES)
def test_gradients_on_a_device_are_corrected_unless_they_are_missing(name):
    model = torch.nn.Linear(2, 1).to(name)
    drift = DriftCorrection(LoopParameters(model), blend=0.5)
    corrected = []
    for _ in range(2):
        model.weight.grad = torch.full_like(model.weight, 4)
        drift.correct_gradients({0, 1})
        corrected += model.weight.grad.tolist()
        drift.add_round(drift.end_job(), factor=0.25, has_own=True)  # three others send zeros
        drift.begin_job()
    assert corrected == [[4, 4], [4 + 0.5 - 2] * 2]
    assert model.bias.grad is None
