"""A script under ``offbeat launch``, on real processes that are killed, frozen and corrupted."""

import json
import os
import shutil
import signal
from collections import Counter
from urllib.request import urlopen

import launched_script as script
import namespaces
import psutil
import pytest
import torch
from forks import run_forked
from machines import OFFBEAT, Machines
from ports import find_free_ports

from offbeat.runtime.network.transport import keys
from offbeat.runtime.run.loop_folder import read_events

METHODS = ["async-allreduce", "async-diloco"]


@pytest.fixture
def machines(tmp_path):
    machines = Machines(tmp_path)
    yield machines
    machines.kill([name for name, one in machines.processes.items() if one.poll() is None])


def train_plainly(steps, ranks):
    model, data = script.make_model(0), script.make_data()
    optimizer, scheduler = script.make_optimizer(model)
    size = ranks * script.BATCH
    for step in range(steps):
        inputs, targets, _ = data[step * size : (step + 1) * size]
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        optimizer.step()
        scheduler.step()
    return pytest.approx(script.read_weights(model), abs=1e-12)


def check_rates(machines, names):
    rows = machines.read(names, "batch")
    assert [row["lr"] for row in rows] == pytest.approx(
        [0.01 * 0.999 ** row["step"] for row in rows]
    )


def run_command(*words):
    done = run_forked([*OFFBEAT, *map(str, words)], capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


# No machine is ever late then, however busy this one is.
PATIENT = "import offbeat.runtime.allreduce.deadlines as d; d.FIRST_STEPS = 10**9"
ABORTS_AT_EXIT = "import atexit; atexit.register(os.abort); "


def test_machines_with_different_seeds_take_the_steps_of_one_large_batch(machines):
    machines.is_cold = True  # the default of a host file; most other tests fork
    machines.configure("ab", "--timeout-s=60", steps=12, code=PATIENT, saves_every=5)
    machines.start("a", workers=1)
    machines.start("b", seed=1, workers=1)
    end = machines.finish("ab")
    assert end["weights"] == train_plainly(12, ranks=2)
    assert end["steps"] == [12, 12]
    assert machines.read("b", "saved")[1]["weights"] == train_plainly(10, ranks=2)
    summary = json.loads((machines.folder / "records/b/summary.json").read_text())
    assert (summary["step"], summary["gradients"], summary["alive"]) == (12, 24, 2)


def test_the_same_script_takes_those_steps_under_torchrun(machines):
    machines.configure("a", steps=12, code=PATIENT)
    machines.start_torchrun("a", 2)
    machines.wait_for_exit("a")
    weights = [end["weights"] for end in machines.read("a", "end")]
    assert weights == [train_plainly(12, ranks=2)] * 2


@pytest.mark.wide
@pytest.mark.parametrize("wrap", ["ddp", "shard"])
@pytest.mark.parametrize("method", ["async-allreduce", "allreduce"])
def test_machines_with_different_numbers_of_processes_do_so_too(machines, wrap, method):
    options = {"method": method, "steps": 8, "code": PATIENT, "wrap": wrap, "saves_every": 4}
    machines.configure(
        "ab", "--timeout-s=60", "--save-every-s=0", sizes={"a": 1, "b": 2}, **options
    )
    machines.start("a")
    machines.start("b", seed=1)
    assert machines.finish("ab")["weights"] == train_plainly(8, ranks=3)
    (machines.folder / "a.pt").unlink()  # so a copies the moments from the shards of b
    machines.start("ab", steps=12)
    assert machines.finish("ab")["weights"] == train_plainly(12, ranks=3)
    (machines.folder / "b.pt").unlink()
    machines.start("ab", steps=14)
    assert machines.finish("ab")["weights"] == train_plainly(14, ranks=3)


@pytest.mark.wide
@pytest.mark.parametrize("method", [*METHODS, "async-allreduce(compressor=int8, overlap=true)"])
def test_machines_with_a_simulated_gpu_heal_each_other_and_serve_metrics(machines, method):
    machines.configure("ab", method=method, device="cuda", saves_every=20)
    (port,) = find_free_ports(1)
    machines.start("a", f"--metrics={port}")
    machines.start("b", seed=1)
    machines.wait_for_batches("ab")
    machines.order("b", "nan")
    machines.wait_for_log("a", "its values are not finite")
    machines.wait_for_batches("ab", 200)
    with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
        assert 'offbeat_events_total{event="rejected"} 1.0' in response.read().decode()
    assert machines.finish("ab")["loss"] < 0.08
    assert len(machines.read("ab", "start")) == 2, machines.describe()


@pytest.mark.soak
@pytest.mark.parametrize("method", [*METHODS, "allreduce"])
def test_the_others_go_on_without_a_machine_until_it_returns(machines, method):
    machines.configure("abc", "--timeout-s=4", "--hang-timeout-s=6", method=method, saves_every=50)
    # A worker of Python's fork server first imports torch, which can outlast this hang timeout.
    machines.start("abc", workers=1, loader_context="fork")
    machines.wait_for_batches("abc")

    machines.kill("a")
    machines.wait_for_batches("bc")
    assert "its connection was closed" in machines.read_log("b")
    assert "absent" in run_command("status", machines.hosts)
    (machines.folder / "a.pt").unlink(missing_ok=True)
    machines.start("a", seed=1)
    machines.wait_for_batches("abc")
    assert machines.read("a", "start")[-1]["step"] > 40

    machines.signal("a", signal.SIGSTOP)
    machines.wait_for_log("b", "it was silent for 4 s")
    machines.wait_for_batches("bc")
    machines.signal("a", signal.SIGCONT)
    machines.wait_for_batches("abc")

    machines.order("b", "evaluate")
    machines.wait_until(lambda: machines.read("b", "evaluated"))
    for order, why in [
        ("nan", "its values are not finite"),
        ("corrupt", "differs from that of the others" if "reduce" in method else "were changed"),
        ("raise", "its script has failed: RuntimeError('CUDA error')"),
        ("hang", "its script has hung"),
    ]:
        machines.order("a", order)
        machines.wait_for_log("b", why)
        machines.wait_for_batches("abc")

    machines.processes["a"].terminate()
    machines.wait_for_exit("a", 130)
    machines.wait_for_log("b", "it has received SIGTERM")
    machines.start("a")
    machines.wait_for_batches("abc")
    assert machines.finish("abc")["loss"] < 0.05
    check_rates(machines, "abc")
    assert len(machines.read("bc", "start")) == 2
    events = read_events(machines.folder / "records/c")
    assert {one.machine for one in events if one.event in ("left", "rejected")} == {"a"}
    assert max(Counter(row["number"] for row in machines.read("bc", "batch")).values()) == 1
    numbers = {row["number"] for row in machines.read("abc", "batch")}
    # A script that ends in backward() or step() may have sent its gradient, but cannot report that.
    numbers |= {row["number"] for row in machines.read("a", "step")} - {
        row["number"] for row in machines.read("a", "batch")
    }
    assert numbers >= set(range(len(numbers) - 150))  # the lost batches were given out again


@pytest.mark.soak
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("async-allreduce(compressor=int4, overlap=true)", {"registers": False}),
        ("async-diloco(compressor=topk(0.3))", {"wrap": "shard", "sizes": {"a": 1, "b": 2}}),
    ],
)
def test_too_few_machines_pause_and_say_why(machines, method, options):
    machines.configure("ab", method=method, **options)
    machines.start("ab")
    machines.wait_for_batches("ab")
    machines.kill("b")
    machines.wait_for_log("a", "it reaches 1 of 2 machines, but min_replicas is 2")
    machines.start("b", seed=1)
    machines.wait_for_batches("ab", 250)
    assert machines.finish("ab")["loss"] < 0.08
    assert "a resumed" in machines.read_log("a")
    assert ("register_state" in machines.read_log("b")) == ("registers" in options)
    check_rates(machines, "ab")


@pytest.mark.soak
@pytest.mark.parametrize("method", [*METHODS, "allreduce"])
def test_the_newest_checkpoint_continues_also_under_the_other_launcher(machines, method):
    folder = machines.folder
    machines.configure("ab", "--save-every-s=0", method=method, steps=20, saves_every=20)
    machines.start_torchrun("a", 2)
    machines.wait_for_exit("a")
    assert json.loads((folder / "records/summary.json").read_text())["bytes"] > 0
    shutil.copy(folder / "a.pt", folder / "old.pt")
    machines.start("ab", steps=40)
    weights = machines.finish("ab")["weights"]
    shutil.copy(folder / "old.pt", folder / "a.pt")
    machines.start("ab", steps=60, closes=False)
    machines.finish("ab")
    start = machines.read("a", "start")[-1]
    assert (start["step"], start["weights"]) == (40, weights)
    machines.start_torchrun("b", 2, steps=70)
    machines.wait_for_exit("b")
    assert machines.read("b", "start")[-1]["weights"] == machines.read("a", "saved")[-1]["weights"]
    assert max(Counter(row["number"] for row in machines.read("ab", "batch")).values()) == 1


@pytest.mark.soak
@namespaces.needed
@pytest.mark.parametrize(("method", "least"), [("async-allreduce", 2), ("async-diloco", 1)])
def test_a_split_network_ends_with_one_model(machines, method, least):
    machines.configure("abc", "--timeout-s=4", f"--min-replicas={least}", method=method)
    with namespaces.Net(3) as net:
        machines.place(net, "abc")
        machines.start("abc")
        machines.wait_for_batches("abc")
        net.cut([0], [1, 2])
        machines.wait_for_log("a", "Start or reconnect b, c" if least == 2 else "b left")
        machines.wait_for_batches("bc" if least == 2 else "abc", 100)
        net.heal()
        # The two links return one after the other, so b or c may be paused while a joins.
        machines.wait_until(lambda: any("a joined" in machines.read_log(name) for name in "bc"))
        machines.wait_for_batches("abc")
        seen = len(machines.read_log("a"))
        net.cut([1], [2])
        machines.wait_until(lambda: "it cannot reach all others" in machines.read_log("a")[seen:])
        machines.wait_for_batches("a")
        net.heal()
        machines.wait_for_batches("abc")
        assert machines.finish("abc")["loss"] < 0.05
    assert len(machines.read("abc", "start")) == 3


@pytest.mark.soak
def test_millions_of_parameters_survive_a_kill_during_their_transfer(machines):
    machines.configure("abc", width=400_000, batch_s=0)
    machines.start("abc")
    for name in "ab":
        machines.wait_for_batches("abc", 4)
        os.kill(machines.read(name, "start")[-1]["pid"], signal.SIGKILL)
    machines.wait_for_batches("abc", 4)
    assert torch.tensor(machines.finish("abc")["weights"]).isfinite().all()
    assert len(machines.read("abc", "start")) == 5


@pytest.mark.soak
@pytest.mark.parametrize("has_relay", [False, True])
def test_only_a_machine_with_a_key_and_the_same_run_takes_part(machines, has_relay):
    right, wrong = machines.make_keys([*"abc", "relay"]), machines.folder / "other keys"
    keys.new(wrong, "c")
    for name in "a", "b", "relay":
        keys.authorize(wrong, name, keys.public(right, name).decode())
    relay = f"127.0.0.1:{find_free_ports(1)[0]}"
    if has_relay:
        machines.spawn("relay", [*OFFBEAT, "relay", "--keys", right, "--bind", f"tcp://{relay}"])
    machines.configure("abc", "--timeout-s=4", through=f"relay://{relay}" if has_relay else "")
    machines.start("ab", "--keys", right, "--run=new")
    machines.wait_for_batches("ab")
    sockets = psutil.Process(machines.read("a", "start")[0]["pid"]).net_connections()
    opened = [one for one in sockets if one.status == "LISTEN" and "127.0.0.1" not in one.laddr.ip]
    assert not opened  # its address is on the loopback interface

    machines.start("c", "--keys", wrong, "--run=new")
    machines.wait_for_exit("c", 4)
    assert "training" not in run_command("status", machines.hosts, "--keys", wrong)
    assert "training" not in run_command("status", machines.hosts)
    assert "training" in run_command("status", machines.hosts, "--keys", right, "--name=a")
    machines.start("c", "--keys", right, "--run=old")
    machines.wait_for_exit("c", 2)
    assert 'here --run = "old"; there --run = "new"' in machines.read_log("c")
    assert not machines.read("c", "start")
    assert "c joined" not in machines.read_log("a")

    machines.start("c", "--keys", right, "--run=new")
    machines.wait_for_batches("abc")
    machines.kill("a")
    machines.wait_for_log("b", "its connection was closed")
    machines.finish("bc")


@pytest.mark.wide
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"method": "diloco(allreduce=ring)"}, 'or gossip such as "motef-auto"'),
        ({"sizes": {"a": 2}}, "Wrap the model in DistributedDataParallel"),
        ({"code": "optimizer.step()"}, "optimizer.batches(loader)"),
        ({"code": ABORTS_AT_EXIT + "optimizer.step()"}, "optimizer.batches(loader)"),
        ({"code": "list(optimizer.epoch(loader, scheduler=scheduler))"}, "accumulate=..."),
        ({"code": "optimizer.run_step; optimizer.load_state_dict({})"}, "Make this call before"),
        ({"code": "sampler.num_replicas = 2"}, "offbeat.get_world_size() and offbeat"),
    ],
)
def test_a_mistake_is_explained_and_not_restarted(machines, options, message):
    machines.configure("a", **options)
    machines.start("a")
    machines.wait_for_exit("a", 2)
    assert message in machines.read_log("a")
    assert "again" not in machines.read_log("a")
