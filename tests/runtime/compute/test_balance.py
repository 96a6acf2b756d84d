"""``balance``: smaller batches for slow workers, and a deadline for late ones."""

import copy
import json
import tomllib

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.core.errors import ConfigError, PeerError
from offbeat.extend import Task, select_window
from offbeat.runtime.gossip.live.node_jobs import decode_speeds, encode_speeds
from offbeat.workers.fleet.balance import Balance, Balancer, BatchPlan

SLOW = "4 1.0 stragglers=1x4"
NOISY = "4 lognormal(0.5) stragglers=1x4"
BOTH = "batch + deadline"
LINKS = {"workers": 4, "stragglers": "1x4", "speeds": "lognormal(0.3)"} | {
    "links": "direct(latency_s=0.01, bandwidth=1e6)"
}
RING = {"topology": "ring"}
METHODS = {
    "allreduce": {"algorithm": "allreduce"},
    "minibatch": {"algorithm": "minibatch"},
    "shuffled": {"algorithm": "shuffled"},
    "compressed": {"algorithm": "minibatch", "work": "compressed(topk(0.5))"},
    "motef": {"algorithm": "motef(compressor='topk(0.5)')", **RING},
    "motef-vr": {"algorithm": "motef-vr(compressor='topk(0.5)')", **RING},
    "asynchronous dsgt": {"algorithm": "dsgt", "mode": "asynchronous", **RING},
    "fedavg": {"algorithm": "fedavg", "work": "local-steps(adamw(lr=0.01), steps=3)"},
    "scaffold": {"algorithm": "scaffold"},
    "local dsgd": {"algorithm": "dsgd", "optimizer": "AdamW(lr=0.01)", **RING},
}
TAKE_LOCAL_STEPS = ("fedavg", "scaffold", "local dsgd")


def make_task(norm=False, **options):
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(6) if norm else nn.Identity()
    model = nn.Sequential(nn.Linear(5, 6), middle, nn.Tanh(), nn.Linear(6, 3)).double()
    data = torch.utils.data.TensorDataset(torch.randn(200, 5).double(), torch.randint(3, (200,)))
    task = offbeat.TorchTask(
        copy.deepcopy(model), nn.CrossEntropyLoss(), data, workers=4, seed=0, **options
    )
    return task, model, data


def read_batches(folder, workers, jobs):
    """Return the recorded (samples, micro-batch) of each worker's jobs."""
    lines = (folder / "trace.jsonl").read_text().splitlines()
    batches = [[None] * jobs for _ in range(workers)]
    for event in map(json.loads, (line for line in lines if '"batch_size"' in line)):
        first = event["job"]
        batches[event["worker"]][first:] = [(event["samples"], event["micro"])] * (jobs - first)
    return batches


@pytest.mark.parametrize(
    ("method", "balance", "norm"),
    [
        ("allreduce", BOTH, True),
        ("minibatch", "batch", False),
        *(
            pytest.param(*case, marks=pytest.mark.wide)
            for case in [
                ("allreduce", "batch", True),
                ("allreduce", "deadline", False),
                ("minibatch", "deadline", True),
                ("minibatch", BOTH, False),
            ]
        ),
    ],
)
def test_it_equals_a_plain_pytorch_loop(method, balance, norm, tmp_path):
    steps = 12
    task, model, data = make_task(norm)
    per_round = 4 if method == "minibatch" else 1  # it takes a step for each gradient
    options = {"stop": {"steps": steps * per_round}, "folder": tmp_path / "run", "balance": balance}
    result = offbeat.run(task, f"{method}(lr={0.3 / per_round})", NOISY, **options)
    first = int(method == "allreduce")  # gossip numbers its jobs from 1
    batches = read_batches(tmp_path / "run", 4, steps + first)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    samples = np.zeros(4, int)
    for job in range(first, steps + first):
        optimizer.zero_grad()
        for worker in range(4):
            size, micro = batches[worker][job]
            rows = task.rows(np.array([worker]), np.array([job]))[0][:size]
            pieces = [rows[start : start + micro] for start in range(0, size, micro)]
            if len(pieces[-1]) == 1:
                pieces[-2:] = [np.concatenate(pieces[-2:])]
            for piece in pieces:
                inputs, targets = data[piece]
                loss = nn.functional.cross_entropy(model(inputs), targets, reduction="sum")
                (loss / size / 4).backward()
            samples[worker] += size
        optimizer.step()
    expected = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=1e-12)
    assert result.facts["worker_samples"] == samples.tolist()
    assert samples[3] < 0.6 * samples[:3].mean()
    assert result.final["epoch"] == pytest.approx(samples.sum() / len(data), abs=32 / len(data))


@pytest.mark.parametrize("balance", ["batch", "deadline", BOTH])
@pytest.mark.parametrize("method", ["allreduce", "minibatch"])
def test_it_is_unbiased_on_a_quadratic_with_unequal_speeds(method, balance):
    options = {"balance": balance, "stop": {"steps": 200 if method == "allreduce" else 400}}
    result = offbeat.run(
        "quadratic(5)", f"{method}(lr=0.2)", "4 lognormal(0.5, [1,2,4,8])", **options
    )
    assert result.final["distance2"] < 1e-25
    assert result.facts["update_shares"] == [0.25] * 4
    assert result.facts["sample_shares"][3] < result.facts["sample_shares"][0] / 2


@pytest.mark.wide
def test_the_mean_of_noisy_iterates_is_the_optimum_and_small_batches_are_noisier():
    def find_iterates(balance):
        rows = offbeat.run(
            "quadratic(200, noise=1.0)",
            "allreduce(lr=1.0)",  # each iterate is the optimum plus the mean noise
            SLOW,
            balance=balance,
            stop={"steps": 100},
            evaluate={"steps": 1},
        ).column("distance2")
        return rows[3:].mean() / 200

    assert find_iterates(None) == pytest.approx(4 / 16, rel=0.03)
    assert find_iterates("batch") == pytest.approx((3 + 32 / 8) / 16, rel=0.03)


@pytest.mark.each(2)
@pytest.mark.parametrize("name", METHODS)
def test_the_slowest_worker_no_longer_sets_the_pace(name):
    def find_time(balance):
        steps = 160 if name in ("shuffled", "minibatch", "compressed") else 40
        options = METHODS[name] | {"stop": {"steps": steps}, "balance": balance}
        result = offbeat.run("quadratic(5)", fleet=SLOW, evaluate={}, **options)
        assert result.final["loss"] < result.metrics[0]["loss"]
        return result

    plain, balanced = find_time(None), find_time("batch")
    if name == "asynchronous dsgt":  # nobody waits, but the slow node now takes part as often
        assert balanced.facts["update_shares"][3] > 0.2
    else:
        assert balanced.final["time_s"] < 0.33 * plain.final["time_s"]


def test_a_deadline_charges_the_micro_batch_that_a_late_worker_has_begun():
    fleet = "4 1.0 stragglers=1x8"
    result = offbeat.run("quadratic(5)", "allreduce", fleet, balance="deadline", stop={"steps": 10})
    assert result.final["time_s"] == 2 * 8 + 8 * 2  # a quarter of 8 s, though 1.25 s were allowed


def test_a_fixed_cost_does_not_shrink_and_is_paid_for_each_micro_batch():
    def list_times(fleet, balance):
        options = {"balance": balance, "stop": {"steps": 80}, "evaluate": {"steps": 1}}
        return np.diff(offbeat.run("quadratic(5)", "allreduce", fleet, **options).column("time_s"))

    times = list_times(f"{SLOW} fixed_cost=0.125", "batch")
    assert times[2] == 4 * (0.125 + 0.875 * 8 / 32)
    assert 1 <= times[-1] <= 1.1  # the measurements have corrected the size
    assert list_times("4 1.0 fixed_cost=0.25", "deadline")[-1] == 4 * 0.25 + 0.75


@pytest.mark.parametrize(("fixed_cost", "samples"), [(0.25, 5), (0.4, 10), (0.9, 16)])
def test_a_batch_stops_shrinking_where_the_fixed_cost_takes_most_of_the_time(fixed_cost, samples):
    options = {"balance": "batch", "stop": {"steps": 80}, "evaluate": {"steps": 1}}
    result = offbeat.run("quadratic(5)", "allreduce", f"{SLOW} fixed_cost={fixed_cost}", **options)
    assert np.diff(result.column("samples"))[-1] == 3 * 32 + samples


@pytest.mark.parametrize("rules", ["batch", BOTH])
@pytest.mark.parametrize("lag", [0, 3])
@pytest.mark.parametrize(("fixed_cost", "samples"), [(0.0, 35), (0.25, 21), (0.9, 64)])
def test_a_measured_fixed_cost_sets_the_same_limit(fixed_cost, samples, lag, rules):
    """Plans may be made ``lag`` jobs ahead, as by a loader. Each new size is slow at first."""
    balancer = Balancer(Balance.parse(rules), 2, 128, fixed_cost=None)
    planned = [[128] * lag, [128] * lag]
    seen = set()
    for _ in range(100):
        for worker, slowdown in enumerate([1, 4]):
            planned[worker].append(balancer.plan(worker).size)
            size = planned[worker].pop(0)
            compiling_s = 0 if (worker, size) in seen else 10
            seen.add((worker, size))
            seconds = slowdown * (fixed_cost + (1 - fixed_cost) * size / 128)
            balancer.observe(worker, seconds + compiling_s, size)
    assert [balancer.plan(worker).size for worker in range(2)] == [128, samples]


def test_equal_workers_are_not_given_small_batches_to_measure_their_fixed_cost():
    balancer = Balancer(Balance.parse("batch"), 2, 128, fixed_cost=None)
    for worker in [0, 1] * 20:
        balancer.observe(worker, 1.0, balancer.plan(worker).size)
    assert balancer.samples.tolist() == [20 * 128] * 2


def test_batches_follow_speeds_that_change(tmp_path):
    fleet = "2 periodic(period_s=200, slowdown=4)"
    options = {"balance": "batch", "stop": {"steps": 170}, "folder": tmp_path / "run"}
    offbeat.run("quadratic(5)", "allreduce", fleet, **options)
    sizes = np.array([one[1:] for one in read_batches(tmp_path / "run", 2, 171)])[..., 0]
    assert sizes[:, 50].tolist() == [32, 8]
    assert sizes[:, 150].tolist() == [8, 32]


def test_noise_alone_shrinks_few_batches():
    options = {"balance": "batch", "stop": {"steps": 200}}
    result = offbeat.run("quadratic(5)", "allreduce", "16 lognormal(0.5)", **options)
    assert result.final["samples"] > 0.9 * 200 * 16 * 32


@pytest.mark.cover
@pytest.mark.each(27)
@pytest.mark.parametrize(
    "fleet", [NOISY, LINKS, f"{NOISY} availability=failures(20,2) on_outage=lose"]
)
@pytest.mark.parametrize("name", METHODS)
def test_resume_and_replay_are_exact(name, fleet, tmp_path):
    if "availability" in fleet and name in ("allreduce", "motef", "motef-vr"):
        fleet = fleet.replace("lose", "pause")
    balance = "batch" if name in TAKE_LOCAL_STEPS else BOTH
    options = METHODS[name] | {"fleet": fleet, "balance": balance}
    options |= {"task": "mlp(digits, hidden=[4])", "evaluate": {"steps": 10}}
    whole = offbeat.run(stop={"steps": 30}, **options)
    offbeat.run(stop={"steps": 13}, folder=tmp_path / "run", **options)
    resumed = offbeat.resume(tmp_path / "run", overrides=["stop.steps=30"])
    assert resumed.x.tolist() == whole.x.tolist()
    assert resumed.facts["worker_samples"] == whole.facts["worker_samples"]
    assert offbeat.replay(tmp_path / "run").x.tolist() == whole.x.tolist()


@pytest.mark.each(3)
@pytest.mark.parametrize("name", ["allreduce", "shuffled", "asynchronous dsgt"])
def test_epochs_and_their_schedules_count_real_samples(name):
    rates = []

    def schedule(epoch):
        rates.append(epoch)
        return 1.0

    result = offbeat.run(
        "logistic:digits",
        fleet="4 1..4",
        balance="batch",
        stop={"epochs": 3},
        scheduler=offbeat.LRSchedule(schedule, unit="epochs"),
        **METHODS[name],
    )
    assert result.reason == "epochs"
    assert 3 <= result.final["samples"] / 1797 < 3.1
    assert max(rates) in (2, 3) or 2.8 < max(rates) < 3.1


def test_batch_norm_never_gets_one_sample():
    task, _, _ = make_task(norm=True, batch=7)
    options = {"balance": BOTH, "stop": {"steps": 6}}
    result = offbeat.run(task, "allreduce", "4 1.0 stragglers=1x100", **options)
    assert result.facts["worker_samples"][3] == 2 * 7 + 4 * 2
    assert all(b - a >= 2 for size in range(2, 40) for a, b in BatchPlan(size, 2).list_windows())


@pytest.mark.wide
def test_accumulated_batches_of_a_task_are_shortened_as_one():
    def train(**options):
        task = make_task(**options)[0]
        return offbeat.run(task, "allreduce", NOISY, balance=BOTH, stop={"steps": 8}).x

    np.testing.assert_allclose(train(batch=8, accumulate=4), train(batch=32), rtol=0, atol=1e-12)


def test_a_starved_worker_is_named(caplog):
    options = {"balance": "batch", "stop": {"steps": 100}}
    result = offbeat.run("quadratic(5)", "allreduce", "4 1.0 stragglers=1x30", **options)
    assert any("worker 3 computed at most 8%" in note for note in result.notes)
    assert "starved" in caplog.text
    assert offbeat.run("quadratic(5)", "allreduce", f"{SLOW} fixed_cost=0", **options).notes == []


class Means(Task):
    workers, dim = 2, 1
    resizable_batch = 8

    def initial(self, seed):
        return np.zeros(1)

    def gradient(self, x, worker, draw):
        values = select_window(np.tile(np.arange(8.0), (len(x), 1)))
        return np.zeros(len(x)), x - values.mean(axis=1, keepdims=True)

    def evaluate(self, x):
        return {"loss": 0.0}


class IgnoresTheWindow(Means):
    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), x


def test_a_custom_task_takes_part_through_select_window():
    result = offbeat.run(
        Means(), "allreduce(lr=1.0)", "2 [1,2]", balance="batch", stop={"steps": 5}
    )
    assert result.x.tolist() == [(3.5 + 1.5) / 2]


@pytest.mark.parametrize(
    ("task", "options", "message"),
    [
        ("logistic(digits, batch=full)", {}, "no minibatches that could be made smaller"),
        ("bilinear", {}, "no minibatches that could be made smaller"),
        (IgnoresTheWindow(), {}, "have a custom task call select_window"),
        ("quadratic", {"balance": "batches"}, 'did you mean "batch"'),
        ("quadratic", {"balance": True}, "True is not a rule"),
        ("quadratic", {"balance": "batch + batch"}, "names a rule twice"),
        ("quadratic", {"balance": BOTH, "algorithm": "fedavg"}, "these workers take local steps"),
    ],
)
def test_mistakes_are_refused(task, options, message):
    with pytest.raises(ConfigError, match=message):
        offbeat.run(task, **{"algorithm": "minibatch", "balance": "batch"} | options)


def test_the_folder_names_the_rules_and_its_times_are_not_taken_for_whole_batches(tmp_path):
    folder = tmp_path / "run"
    offbeat.run("quadratic(5)", "minibatch", SLOW, balance=BOTH, stop={"steps": 5}, folder=folder)
    stored = tomllib.loads((folder / "experiment.toml").read_text())
    assert stored["balance"] == "batch + deadline(factor=1.25, micro_batches=4)"
    with pytest.raises(ConfigError, match="its run used balance"):
        offbeat.run("quadratic(5)", "pure", f"trace:{folder}")


def test_speeds_travel_between_nodes_and_invalid_ones_are_rejected():
    fast, slow = (Balancer(Balance.parse("batch"), 3, 32) for _ in range(2))
    for _ in range(2):
        fast.observe(0, 1.0, 32)
        slow.observe(2, 4.0, 32)
    assert slow.plan(2).size == 32
    slow.adopt_estimates(decode_speeds(encode_speeds(fast, 0, 100, np.float32), 3))
    assert slow.plan(2).size == 8
    for bad in (b"", np.zeros(3), np.array([3.0, 1, 0, 1]), np.array([0, -1.0, 0, 1])):
        with pytest.raises(PeerError, match="message of speeds"):
            decode_speeds(bad, 3)


WEIGHTED = "batch(weights=samples)"


def test_weighted_by_samples_an_all_reduce_steps_on_the_joined_batches(tmp_path):
    task, model, data = make_task()
    options = {"stop": {"steps": 12}, "folder": tmp_path, "optimizer": "SGD(lr=0.3, momentum=0.5)"}
    result = offbeat.run(task, "allreduce", NOISY, balance=WEIGHTED, **options)
    batches = read_batches(tmp_path, 4, 13)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.5)
    for job in range(1, 13):
        rows = task.rows(np.arange(4), np.full(4, job))
        inputs, targets = data[np.concatenate([rows[i][: batches[i][job][0]] for i in range(4)])]
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    assert len(inputs) < 4 * 32
    expected = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=1e-12)


@pytest.mark.each(16)
@pytest.mark.parametrize("name", [name for name in METHODS if name != "scaffold"])
def test_weights_by_samples_apply_and_resume_and_replay_bitwise(name, tmp_path):
    def run(steps, balance=WEIGHTED, **options):
        options |= {"balance": balance, "stop": {"steps": steps}, **METHODS[name]}
        return offbeat.run("logistic:digits", fleet=NOISY, **options).x.tolist()

    run(21, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=40"]).x.tolist()
    assert offbeat.replay(tmp_path).x.tolist() == resumed == run(40) != run(40, "batch")


def test_control_variates_cannot_be_weighted_by_samples():
    with pytest.raises(ConfigError, match="cannot be weighted"):
        offbeat.run("logistic:digits", "scaffold", SLOW, balance=WEIGHTED)
