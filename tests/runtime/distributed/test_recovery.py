"""Under ``offbeat launch`` a run never loses its progress, whatever happens to its machines."""

import os
import random
import shutil
import signal
import time
from collections import Counter
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import psutil
import pytest
import recovering_script as script
import torch
from compat.tools.write_launch_states import make_options
from faulty_path import FaultyPath
from machines import Machines
from ports import find_free_ports

from offbeat.core.toml_files import load_toml

pytestmark = pytest.mark.wide

STORED = Path(__file__).parents[2] / "compat" / "launch_states"


@pytest.fixture
def machines(tmp_path):
    machines = Machines(tmp_path)
    machines.script = script.__file__
    yield machines
    machines.kill([name for name, one in machines.processes.items() if one.poll() is None])


def start(machines, names, *flags, **options):
    """Start machines with run folders."""
    for name in names:
        machines.start(name, f"--out={machines.folder / name}", *flags, **options)


def kill_script(machines, name):
    os.kill(machines.read(name, "start")[-1]["pid"], signal.SIGKILL)


def list_starts(machines, name):
    return [row["step"] for row in machines.read(name, "start")]


def find_step(machines, names):
    return max(row["step"] for row in machines.read(names, "batch"))


def finish(machines, names, code=0):
    """Stop the run, check that all machines have equal states, and return the first one's."""
    if "steps" not in machines.options:
        machines.order(names[0], "stop")
    machines.wait_for_exit(names, code)
    first, *others = states = [torch.load(machines.folder / f"{name}-end.pt") for name in names]
    for state in states:
        if "scheduler" in state:
            assert state["scheduler"]["last_epoch"] == state["steps"], machines.describe()
        if "counter" in state:
            assert state["counter"]["passes"] == state["steps"], machines.describe()
        assert all(one.isfinite().all() for one in state["model"].values() if torch.is_tensor(one))
        if "diloco" in machines.options.get("method", ""):  # its local steps are each machine's own
            state["optimizer"].pop("state")
            state.pop("average", None)
    for state in others:
        torch.testing.assert_close(list_numbers(state), list_numbers(first), rtol=0, atol=0)
    return first


def list_numbers(tree):
    if isinstance(tree, dict):
        return {key: list_numbers(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return list(map(list_numbers, tree))
    return sum(tree.encode()) if isinstance(tree, str) else tree


# -- Drawn scripts and faults --------------------------------------------------------------------


def replace_one(machines, name):
    machines.kill(name)
    shutil.rmtree(machines.folder / name)
    start(machines, name, seed=7)


def freeze_one(machines, name):
    machines.signal(name, signal.SIGSTOP)
    time.sleep(6)
    machines.signal(name, signal.SIGCONT)


def spoil_all_batches(machines, _):
    for name in machines.processes:
        machines.order(name, "nan")


def raise_on_all(machines, _):
    starts = len(machines.read(machines.processes, "start"))
    for name in machines.processes:
        machines.order(name, "raise")
    machines.wait_until(lambda: len(machines.read(machines.processes, "start")) > starts)


def preempt_all(machines, _):
    names = "".join(machines.processes)
    machines.signal(names, signal.SIGTERM)
    machines.wait_for_exit(names, 130)
    start(machines, names)


# Plain kills are drawn in emulation/test_seeded_faults.py, where they repeat.
FAULTS_OF_ONE = [replace_one, freeze_one, spoil_all_batches]
FAULTS_OF_ALL = [raise_on_all, preempt_all]
METHODS = ["async-allreduce", "allreduce", "async-diloco"]


@pytest.mark.parametrize("seed", range(4))
def test_after_any_faults_all_machines_have_equal_states(machines, seed):
    draw, names = random.Random(seed), "ab"
    options = {
        "method": METHODS[seed % 3],
        "model": script.MODELS[(seed + seed // 3) % 3],
        "optimizer": draw.choice(script.OPTIMIZERS),
        "objects": [name for name in script.OBJECTS if draw.random() < 0.8],
    }
    faults = [*draw.sample(FAULTS_OF_ONE, 2), FAULTS_OF_ALL[seed % 2]]
    draw.shuffle(faults)
    print(options, [fault.__name__ for fault in faults])
    least = f"--min-replicas={draw.choice([1, 2])}"
    machines.configure(names, "--timeout-s=4", "--save-every-s=0.5", least, **options)
    for name in names:
        machines.order(name, "hold")
    start(machines, names)
    machines.wait_until(lambda: len(machines.read(names, "ready")) == len(names))
    for name in names:
        (machines.folder / f"{name}.hold").unlink()
    machines.wait_for_batches(names, 60)
    for fault in faults:
        fault(machines, draw.choice(names))
        machines.wait_for_batches(names, 60)
    reached = find_step(machines, names)
    assert finish(machines, names)["steps"] > reached
    for name in names:  # no machine has ever gone back by more than the interval of its saves
        steps = [row["step"] for row in machines.read(name, "batch") if row["step"]]
        assert min(later - earlier for earlier, later in pairwise(steps)) > -50
    assert "differs from that of the others" not in machines.read_log("a")


# -- Progress ------------------------------------------------------------------------------------


@pytest.mark.parametrize("context", ["fork", "spawn", "forkserver"])
def test_sigterm_to_every_process_saves_the_step_and_a_finished_run_stays_finished(
    machines, context
):
    machines.configure("a", method="allreduce", context=context, steps=120, batch_s=0.05)
    start(machines, "a")
    machines.wait_for_batches("a", 20)
    supervisor = psutil.Process(machines.processes["a"].pid)
    for process in [supervisor, *supervisor.children(recursive=True)]:
        process.terminate()
    machines.wait_for_exit("a", 130)
    assert machines.read("a", "end"), machines.describe()
    start(machines, "a", fails_at_end=True, batch_s=0, context=None)
    machines.wait_for_exit("a", 1)
    assert "after its training, so it is not restarted" in machines.read_log("a")
    weights = torch.load(machines.folder / "a-end.pt")["model"]
    start(machines, "a", context=None)
    machines.wait_for_exit("a")
    assert list_starts(machines, "a")[-1] == 120
    assert len(machines.read("a", "batch")) <= 121  # one that was discarded, in the resumed step
    assert {row["number"] for row in machines.read("a", "batch")} == set(range(120))
    assert finish(machines, "a")["average"]["n_averaged"] == 120
    torch.testing.assert_close(torch.load(machines.folder / "a-end.pt")["model"], weights)


@pytest.mark.parametrize(
    ("names", "options", "message"),
    [
        ("ab", {"is_fatal": True}, "Its samples are [200, 201, 202, 203]"),
        ("a", {"method": "allreduce", "context": "fork"}, "Its samples are [200, 201, 202, 203]"),
        ("a", {"loader": "plain"}, "died twice in batch 50 of a loader"),
    ],
)
def test_a_batch_that_has_killed_its_machine_twice_is_skipped(machines, names, options, message):
    machines.configure(names, unreadable=201, steps=70, **options)
    machines.start(names)
    finish(machines, names)
    assert message in "".join(map(machines.read_log, names))
    starts = [step for name in names for step in list_starts(machines, name)[1:]]
    assert len(starts) == 2
    assert min(starts) > 15
    numbers = {row["number"] for row in machines.read(names, "batch")}
    assert set(range(65)) - numbers == {50}


def test_without_a_saved_state_a_run_does_not_begin_again(machines):
    machines.configure("a")
    machines.start("a")
    machines.wait_for_batches("a", 10)
    kill_script(machines, "a")
    machines.wait_for_exit("a", 4)
    assert "give each a run folder with --out" in machines.read_log("a")
    assert list_starts(machines, "a") == [0]


def test_a_damaged_or_foreign_state_is_neither_used_nor_overwritten(machines):
    machines.configure("a", steps=20, batch_s=0)
    start(machines, "a")
    machines.wait_for_exit("a")
    path = machines.folder / "a/state/state.bin"
    data = bytearray(path.read_bytes())
    start(machines, "a", objects=["scheduler"])
    machines.wait_for_exit("a", 2)
    assert "pass another --run or --out" in machines.read_log("a")
    assert path.read_bytes() == data
    data[-100] ^= 1
    path.write_bytes(data)
    start(machines, "a")
    machines.wait_for_exit("a", 4)
    assert path.with_name("state.bin.damaged").read_bytes() == data
    assert list_starts(machines, "a") == [0]


def test_a_stored_state_continues(machines):
    shutil.copytree(STORED / "format-1", machines.folder / "a/state")
    machines.configure("a", steps=30, batch_s=0, model="frozen", optimizer="added-group", seed=5)
    start(machines, "a")
    state = finish(machines, "a")
    assert [row["number"] for row in machines.read("a", "batch")] == list(range(20, 30))
    assert [one["step"] for one in state["optimizer"]["state"].values()] == [30, 30, 20, 20]
    assert state["average"]["n_averaged"] == 30
    assert state["model"]["order"].equal(script.make_model("frozen", 0, 4).order)


@pytest.mark.parametrize(
    ("release", "method"), [path.parts[-3:-1] for path in sorted(STORED.glob("*/*/expected.pt"))]
)
def test_the_state_of_a_release_loads_whole_and_continues(machines, release, method):
    shutil.copytree(STORED / release / method / "state", machines.folder / "a/state")
    machines.configure("a", seed=5, **make_options(method))
    start(machines, "a")
    machines.wait_for_exit("a")
    loaded = list_numbers(torch.load(machines.folder / "a-end.pt"))
    expected = list_numbers(torch.load(STORED / release / method / "expected.pt"))
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    start(machines, "a", steps=30)
    assert finish(machines, "a")["steps"] == 30
    assert [row["number"] for row in machines.read("a", "batch")] == list(range(20, 30))


# -- Copies --------------------------------------------------------------------------------------


def test_what_needs_a_pickle_is_refused_in_the_first_steps(machines):
    machines.configure("ab", "--max-restarts=0", optimizer="pickled")
    machines.start("ab")
    machines.wait_until(lambda: 2 in [one.poll() for one in machines.processes.values()])
    text = machines.read_log("a") + machines.read_log("b")
    assert "AdamW.state_dict()['state'][0]['p'] holds a Sequential" in text
    assert len(machines.read("ab", "batch")) < 8


def test_a_copy_that_fails_harms_nobody_and_a_stream_continues(machines):
    machines.configure("ab", loader="stream")
    machines.start("ab")
    machines.wait_for_batches("ab", 70)  # past the check after 64 batches
    kill_script(machines, "b")
    machines.order("a", "fail to copy")
    machines.wait_for_log("b", "cannot copy the state of a: reading it raised MemoryError")
    machines.wait_for_batches("ab")
    finish(machines, "ab")
    assert list_starts(machines, "a") == [0]
    uses = Counter(row["number"] for row in machines.read("b", "batch"))
    assert uses.total() - len(uses) <= 5


def open_path(machines, index, bytes_per_s=None):
    """Return a path in front of a machine, and the flag with which that listens behind it."""
    (hidden,) = find_free_ports(1)
    port = load_toml(machines.hosts)["hosts"][index]["port"]
    return closing(FaultyPath(port, hidden, bytes_per_s)), f"--bind=tcp://127.0.0.1:{hidden}"


def test_a_copy_continues_after_a_lost_link_and_leaves_out_equal_frozen_weights(machines):
    table_bytes = 40e6
    options = {"model": "frozen", "rows": 40_000, "entries": int(table_bytes / 4)}
    machines.configure("ab", "--timeout-s=3", "--min-replicas=1", sizes={"a": 1, "b": 2}, **options)
    closing_path, bind = open_path(machines, 1, bytes_per_s=8e6)
    with closing_path as path:
        machines.order("b", "hold")
        machines.start("a")
        machines.start("b", bind, seed=1)
        machines.wait_for_batches("a")
        (machines.folder / "b.hold").unlink()
        machines.wait_until(lambda: path.carried_bytes > table_bytes / 2)
        machines.signal("b", signal.SIGSTOP)
        path.cut()
        machines.wait_for_batches("a")
        machines.signal("b", signal.SIGCONT)
        machines.wait_for_batches("ab")
        finish(machines, "ab")
    assert "b left" in machines.read_log("a")
    assert "MB of its state" in machines.read_log("b")
    assert table_bytes < path.carried_bytes < 1.35 * table_bytes


def test_the_others_go_on_without_a_machine_whose_path_drops_large_packets(machines):
    machines.configure("abc", "--timeout-s=3", width=1000)
    closing_path, bind = open_path(machines, 2)
    with closing_path as path:
        machines.start("ab")
        machines.start("c", bind)
        machines.wait_for_batches("abc")
        path.drops_large_packets = True
        machines.wait_for_log("a", "has not acknowledged its data")
        machines.wait_for_batches("ab", 100)
        path.drops_large_packets = False
        machines.wait_for_batches("abc")
        finish(machines, "abc")
