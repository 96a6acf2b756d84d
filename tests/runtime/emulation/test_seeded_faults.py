"""A seed draws a job, a cluster and its faults. The emulator repeats them bit for bit.

That is not guaranteed for the scripts that kill themselves in a copy or an evaluation, since the
emulator does not time those deaths. To run any range of seeds:

pytest tests/runtime/emulation/test_seeded_faults.py --seeds 0-299 -n 2
"""

import json
import random
from collections import Counter

import pytest
import seeded_script
import tomli_w
from fleets import launch_fleet

STEPS, STEP_S = 48, 0.5
CI_SEEDS, WIDE_SEEDS = range(4), [*range(4, 24), 39, 190]
METHODS = [
    "motef-pairs",
    "shuffled-auto",
    "delayed-nesterov-auto",
    "allreduce",
    "motef-auto",
    "asgrad(compressor=int4)",
    "delayed-nesterov-auto(correct_drift=true, compressor=int4)",
    "async-allreduce",
    "async-allreduce(compressor=int4, overlap=true)",
    "async-diloco",
    "dsgd",
]
FAULTS = ["evaluation", "copy", "all", "outages", "sender"]


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        seeds = [*CI_SEEDS, *(pytest.param(one, marks=pytest.mark.wide) for one in WIDE_SEEDS)]
        if given := metafunc.config.getoption("--seeds"):
            first, _, last = given.partition("-")
            seeds = range(int(first), int(last or first) + 1)
        metafunc.parametrize("seed", seeds)


def draw_job(dice, method):
    accumulate, options = dice.choice([1, 1, 2]), {}
    if method in ("motef-auto", "dsgd"):
        options["topology"] = dice.choice(["ring", "star", "one-peer-exponential"])
    if "nesterov" in method or "diloco" in method:
        options["local_steps"] = 4
    if accumulate > 1 and method not in ("delayed-nesterov-auto", "async-diloco"):
        options["balance"] = "micro-batches"
    return {
        "method": method,
        "options": options,
        "accumulate": accumulate,
        "steps": STEPS,
        "shares_data": dice.random() < 0.7,
        "evaluate_every": dice.choice([0, 6, 12]),
        "gathers": dice.random() < 0.3,
        "stop_at": dice.choice([None, None, None, 40]),
        "dies": None,
    }


def draw_run(seed):
    """Return a job and a fleet. Any 55 seeds in a row pair each method with each kind of fault."""
    dice = random.Random(seed)
    job, fault = draw_job(dice, METHODS[seed % len(METHODS)]), FAULTS[seed % len(FAULTS)]
    count, batch_s = dice.choice([3, 4, 4, 5]), STEP_S / job["accumulate"]
    fleet = {
        "workers": count,
        "speeds": dice.choice([batch_s, f"exponential({batch_s})"]),
        "stragglers": dice.choice(["1x1", "1x3"]),
        "latency_s": dice.choice([0.001, 0.02, 0.15]),
        "jitter_s": dice.choice([0, 0.02]),
        "outages": [],
    }

    def add_outage(worker, from_s, lengths_s=(0.3, 2, 6, 15)):
        to_s = from_s + dice.choice(lengths_s)
        fleet["outages"].append({"worker": worker, "from_s": from_s, "to_s": to_s})
        return to_s

    keeper, victim, *others = dice.sample(range(count), count)
    if fault == "all":  # after they have saved, and so that all are down at one time
        from_s = dice.uniform(12, 16)
        for worker in keeper, victim, *others:
            add_outage(worker, from_s + dice.choice([0, 0.2]))
    elif fault in ("copy", "sender"):
        back_s = add_outage(victim, dice.uniform(4, 8), (0.3, 2))
        if fault == "copy":
            job["dies"] = [victim, "copy"]
        else:  # a peer fails within the few round trips in which the victim fetches the model
            add_outage(others[0], back_s + dice.uniform(0, 10) * fleet["latency_s"])
    else:
        failing = others if fault == "evaluation" else [victim, *others]
        from_s = dice.uniform(0, STEPS * STEP_S / 2)
        for worker in failing[: dice.randint(1, len(failing))]:
            add_outage(worker, from_s)
            from_s += dice.choice([0, 0.2, 2.2, 7])
        if fault == "evaluation":
            job |= {"evaluate_every": 6, "dies": [victim, "evaluation"]}
    return job | {"fault": fault}, fleet


def check_batches(folder, ends, count):
    """A lost machine's batches are used again, and no others. None is left out before the end."""
    lines = (folder / "batches.txt").read_text().splitlines()
    used = [tuple(map(int, line.split())) for line in lines]
    survivors = {end["pid"] for end in ends}
    uses = Counter(number for _, pid, number in used if pid in survivors)
    assert [number for number in uses if uses[number] > 1] == [], "batches are used twice"
    numbers = {number for *_, number in used}
    if len(ends) == count:  # else an absent machine may still hold some
        # A machine keeps its reserved batches through a crash, and works through them in order.
        # Its last batch may be that of an earlier process, if the last one has had none.
        reached = min({rank: number for rank, _, number in used}.values())
        assert set(range(min(reached, len(numbers) // 2))) <= numbers, "batches are left out"


def check_run(job, fleet, seed, folder):
    print(job, fleet)
    (folder / "fleet.toml").write_text(tomli_w.dumps({"fleet": fleet}))
    options = ["--fleet", "fleet.toml", "--seed", seed]
    options += ["--save-every-s", 2] if job["fault"] == "all" else []
    script = {"script": seeded_script.__file__, "arguments": [json.dumps(job)]}
    with launch_fleet(folder, *options, **script) as run:
        run.check_end(0)
    assert "Traceback" not in "".join(log.read_text() for log in run.out.glob("logs/*"))
    assert "left" in str(run.read_rows("events.jsonl"))
    assert (folder / "died").exists() == bool(job["dies"])
    ends = [json.loads(path.read_text()) for path in folder.glob("*.end")]
    assert len({str(end["weights"]) for end in ends}) == 1, "the models differ"
    steps = {step for end in ends for step in end["steps"]}
    assert len(steps) == 1, "the registered objects differ"
    assert (job["stop_at"] or STEPS) <= steps.pop() <= STEPS
    if "local_steps" in job["options"]:  # their scripts estimate how far the run has come
        leads = [row["step"] - row["gradients"] / fleet["workers"] for row in run.read_rows()]
        assert max(leads) <= 2 * job["options"]["local_steps"], "a schedule has run ahead"
    assert ends[0]["loss"] < 0.1
    assert run.summary["time_s"] < 12 * STEPS * STEP_S  # emulated, so nobody waits for a timeout
    if job["shares_data"]:
        check_batches(folder, ends, fleet["workers"])


def test_a_run_ends_with_one_trained_model(seed, tmp_path):
    check_run(*draw_run(seed), seed, tmp_path)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "number"), [("allreduce", 3), ("async-allreduce", 7), ("allreduce", 14)]
)
def test_machines_that_return_decode_two_bits_as_the_others_do(method, number, tmp_path):
    job, fleet = draw_run(number)
    check_run(job | {"method": f"{method}(compressor=rotated2)"}, fleet, number, tmp_path)


def test_a_missing_batch_is_found_although_a_restarted_machine_has_had_none(tmp_path):
    lines = [f"{number % 2} {10 + number % 2} {number}" for number in range(40) if number != 7]
    (tmp_path / "batches.txt").write_text("\n".join(lines))
    with pytest.raises(AssertionError, match="batches are left out"):
        check_batches(tmp_path, [{"pid": 10}, {"pid": 12}], count=2)


@pytest.mark.wide
def test_a_machine_that_returns_after_a_stop_takes_no_further_step(tmp_path):
    job = draw_job(random.Random(0), "delayed-nesterov-auto") | {"fault": "outages", "stop_at": 36}
    job |= {"accumulate": 1, "shares_data": True, "evaluate_every": 0}
    spans = (1, 22.97, 28.97), (2, 23.17, 29.17), (0, 30.17, 36.17)
    outages = [dict(zip(("worker", "from_s", "to_s"), span, strict=True)) for span in spans]
    fleet = {"workers": 4, "speeds": 0.5, "latency_s": 0.02, "stragglers": "1x3"}
    check_run(job, fleet | {"outages": outages}, 710003, tmp_path)


SKIP_A_BATCH = """
from offbeat.runtime.distributed.peers.thread import ledger
iterate_gaps = ledger._iterate_gaps
ledger._iterate_gaps = lambda used: (number for number in iterate_gaps(used) if number != 30)
"""
DROP_THE_SCHEDULE = """
torch.optim.lr_scheduler.CosineAnnealingLR.load_state_dict = lambda self, state: None
"""


@pytest.mark.wide
@pytest.mark.parametrize(
    ("code", "message"),
    [(SKIP_A_BATCH, "batches are left out"), (DROP_THE_SCHEDULE, "objects differ")],
    ids=["ledger", "copy"],
)
def test_a_planted_fault_is_found(code, message, tmp_path):
    job, fleet = draw_run(1)
    with pytest.raises(AssertionError, match=message):
        check_run(job | {"shares_data": True, "planted_fault": code}, fleet, 1, tmp_path)
