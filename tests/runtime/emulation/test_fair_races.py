"""What keeps an emulated race fair: DDP's own time, stand-ins, and free evaluations."""

import json
import tomllib

import pytest
import torch
from fleets import launch_fleet

from offbeat import Fleet
from offbeat.runtime.emulation import ddp
from offbeat.runtime.report.collection import collect_runs

# Each argument is a stage: its method, the layers' width, and the steps between two evaluations.
SCRIPT = """
import json, sys, torch, offbeat
from offbeat.core import clock

torch.distributed.init_process_group("gloo")
steps, results = int(sys.argv[1]), []
for method, width, every in map(json.loads, sys.argv[2:]):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, bias=False) for _ in range(6)))
    inputs = torch.randn(offbeat.get_world_size(), 2, width)[offbeat.get_rank()]
    options = {"local_steps": 8} if "diloco" in method else {}
    options |= {"topology": "ring"} if "motef-auto" in method else {}
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = offbeat.DistributedOptimizer(model, sgd, method, **options)
    first, began_s = optimizer.run_step, clock.read_s()
    for step in range(first, steps):
        for _ in optimizer.batches(lambda: ()):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        if every and (step + 1) % every == 0:
            with optimizer.averaged():
                optimizer.record(val_loss=model(inputs).square().mean())
    results.append({"seconds": clock.read_s() - began_s, "bytes": optimizer.bytes_sent})
    optimizer.close()
    results[-1]["weights"] = model[0].weight[0].tolist()
if offbeat.get_rank() == 0:
    with open("results.json", "w") as file:
        json.dump(results, file)
"""
METHODS = [
    "motef-pairs",
    "delayed-nesterov-auto(compressor=int4)",
    "ddp",
    "allreduce",
    "motef-auto",
    "async-diloco(compressor=int4)",
    "shuffled-auto(compressor=int4)",
    "async-allreduce(compressor=int4)",
    "async-allreduce(compressor=int4, overlap=true)",
]
SMALL, LARGE = 64, 1024  # widths; the large model has 24 MiB, in three buckets
WIDE = pytest.mark.wide


def train(folder, fleet, steps, *stages):
    """Return the run, and the first machine's results of each stage."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT)
    arguments = [steps, *map(json.dumps, stages)]
    with launch_fleet(folder, "--fleet", fleet, script="train.py", arguments=arguments) as run:
        run.check_end(0)
    return run, json.loads((folder / "results.json").read_text())


@WIDE
@pytest.mark.parametrize("method", METHODS)
def test_a_stand_in_takes_the_time_of_a_model_of_several_buckets(method, tmp_path):
    fleet = f"3 1s bandwidth={'50' if 'int4' in method or 'motef' in method else '400'}Mbit/s"
    large, _ = train(tmp_path / "large", fleet, 9, (method, LARGE, 0))
    small, _ = train(
        tmp_path / "small", f"{fleet} parameters={6 * LARGE**2}", 9, (method, SMALL, 0)
    )
    assert small.summary["time_s"] == pytest.approx(large.summary["time_s"], rel=0.02)


def test_two_bits_of_a_small_model_leave_during_the_backward_pass(tmp_path):
    """Three buckets take 0.2 s each, and are ready 0.44 s, 0.22 s and 0 s before the pass ends."""
    parameters = 6 * 520**2
    bandwidth = 4 / 3 * parameters * 34 / 128 / 0.6
    fleet = f"3 1s bandwidth={bandwidth} parameters={parameters}"
    _, (result,) = train(tmp_path, fleet, 20, ("allreduce(compressor=rotated2)", SMALL, 0))
    first_s = 1 + 0.6  # a first pass shows when the gradient is complete
    assert result["seconds"] == pytest.approx(first_s + 19 * (1 + 0.2), rel=0.03)


# NCCL's all-reduce of 128 MiB on AWS, from the repository BinhangYuan/tc_cluster_setting.
PUBLISHED = [
    ("4 1ms bandwidth=1Gbit/s latency_s=10ms", 1.669),
    ("32 1ms bandwidth=1Gbit/s latency_s=10ms", 2.141),
    ("8 1ms bandwidth=2Gbit/s latency_s=5ms", 0.970),
]


@pytest.mark.parametrize("tensors", [1, 24])
@pytest.mark.parametrize(("fleet", "seconds"), PUBLISHED)
def test_the_ring_takes_the_published_time_of_nccl(fleet, seconds, tensors):
    ring = ddp.DDPRing(Fleet.parse(fleet), [2**27 / tensors] * tensors)
    assert ring.find_remaining_s(0.0) == pytest.approx(seconds, rel=0.05)


def test_the_buckets_are_those_of_pytorch():
    sizes = [4 * (1 + 7919 * k**3 % 3_000_000) for k in range(40)]
    tensors = [torch.empty(size // 4, device="meta") for size in reversed(sizes)]
    limits = [torch.distributed._DEFAULT_FIRST_BUCKET_BYTES, 25 * 2**20]
    buckets, _ = torch.distributed._compute_bucket_assignment_by_size(tensors, limits)
    assert ddp.list_ddp_buckets(sizes) == [sum(tensors[i].nbytes for i in one) for one in buckets]


@pytest.mark.parametrize(
    ("fleet", "sizes", "backward_s", "expected_s"),
    [
        ("4 latency_s=1", [100], 0, 6),  # every hop of a short message counts
        ("4 bandwidth=1e8", [1e8] * 4, 100, 1.5),  # only the last bucket is left
        ("4 bandwidth=1e8", [1e8] * 4, 4, 3),  # the link is busy from the first bucket on
        ("4 bandwidth=1e8 machines=2", [1e8], 0, 1.5),  # the ring leaves each machine once
    ],
)
def test_the_ring_overlaps_the_backward_pass(fleet, sizes, backward_s, expected_s):
    ring = ddp.DDPRing(Fleet.parse(fleet), sizes)
    assert ring.find_remaining_s(backward_s) == pytest.approx(expected_s)


def test_ddp_takes_the_steps_of_allreduce_in_the_time_of_a_ring(tmp_path):
    stages = [(name, SMALL, 0) for name in ("allreduce", "ddp(compressor=bf16)", "DDP")]
    run, (ours, compressed, ring) = train(tmp_path, "4 1s stragglers=1x3 latency_s=1", 10, *stages)
    assert ring["weights"] == ours["weights"]
    steps_s = [one["seconds"] / 10 for one in (ours, compressed, ring)]
    assert steps_s == pytest.approx([3 + 2, 3 + 2, 3 + 6], rel=0.05)
    assert "has waited" not in run.output


@WIDE
@pytest.mark.parametrize(("fleet", "seconds"), [PUBLISHED[0], PUBLISHED[2]])
def test_a_script_with_ddp_takes_the_published_time_and_has_that_name(fleet, seconds, tmp_path):
    run, _ = train(tmp_path, f"{fleet} parameters={2**25}", 4, ("ddp", SMALL, 0))
    assert run.summary["time_s"] / 4 == pytest.approx(seconds, rel=0.05)
    assert tomllib.loads((run.out / "experiment.toml").read_text())["algorithm"]["name"] == "ddp"


@pytest.mark.each(9)
@pytest.mark.parametrize("method", METHODS)
def test_free_evaluations_leave_the_time_and_the_bytes_as_they_are(method, tmp_path):
    fleet = "4 100ms bandwidth=25Mbit/s latency_s=20ms parameters=1M evaluations=free"
    rare, _ = train(tmp_path / "rare", fleet, 40, (method, SMALL, 40))
    often, _ = train(tmp_path / "often", fleet, 40, (method, SMALL, 5))
    assert len({row["step"] for row in often.read_rows("evaluations.jsonl")}) == 8
    for key in "time_s", "bytes":
        assert often.summary[key] == pytest.approx(rare.summary[key], rel=0.05), key


def test_timed_evaluations_are_reported_and_lie_within_the_run(tmp_path):
    fleet = "4 100ms bandwidth=100Mbit/s parameters=1M"
    run, _ = train(tmp_path, fleet, 20, ("motef-pairs", SMALL, 10))
    summary = run.summary
    assert summary["time_s"] == run.read_rows("evaluations.jsonl")[-1]["time_s"]
    assert summary["evaluation_share"] == pytest.approx(1 - 2.0 / summary["time_s"], abs=0.01)
    assert "add evaluations=free to the fleet" in run.output
    assert any("add evaluations=free" in note for note in collect_runs([run.out]).notes)


@WIDE
@pytest.mark.parametrize("method", METHODS[:3])
def test_free_evaluations_come_through_an_outage(method, tmp_path):
    rows = "workers = 4", "speeds = 0.1", "latency_s = 0.03", 'evaluations = "free"'
    outage = "outages = [{worker = 1, from_s = 0.95, to_s = 2.0}]"
    (tmp_path / "fleet.toml").write_text("\n".join(["[fleet]", *rows, outage]))
    run, _ = train(tmp_path, "fleet.toml", 60, (method, SMALL, 2))
    assert (run.summary["step"], run.summary["alive"]) == (60, 4)
    assert run.summary["workers"][1]["away_s"] > 1


@pytest.mark.each(3)
@pytest.mark.parametrize("method", ["allreduce", "shuffled-auto", "motef-auto"])
def test_identical_workers_on_slow_links_have_equal_times_and_no_warning(method, tmp_path):
    run, _ = train(tmp_path, "4 1s bandwidth=100kbit/s parameters=500k", 6, (method, SMALL, 0))
    assert run.summary["time_s"] > 6 * 20
    seconds = [worker["communicating_s"] for worker in run.summary["workers"]]
    assert min(seconds) == pytest.approx(max(seconds), rel=0.01)
    assert "has waited" not in run.output
