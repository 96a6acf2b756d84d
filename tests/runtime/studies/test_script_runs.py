"""Real runs of a script in a study: their files, failures and time, on Ray, and for advise."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import networkx as nx
import psutil
import pytest
from ray_nodes import add_node

import offbeat
from offbeat.runtime.engines.ray.loopback import loopback_only
from offbeat.runtime.launch.fleet import shipping
from offbeat.runtime.report.report import collect_data

SCRIPT = """
import importlib, json, os, sys, time
from pathlib import Path
import offbeat, torch

mode, checkpoint = [*sys.argv[1:], "", ""][:2]
lr = json.loads((Path(__file__).parent / "conf" / "rate.json").read_text())
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(model.weight, importlib.import_module("sta" + "rt").START)
if os.path.exists(checkpoint):
    model.load_state_dict(torch.load(checkpoint))
sgd = torch.optim.SGD(model.parameters(), lr)
optimizer = offbeat.DistributedOptimizer(model, sgd, "dsgd", "ring")
for step in range(optimizer.run_step, 10**6 if mode == "endless" else 8):
    for _ in optimizer.batches(lambda: None):
        optimizer.zero_grad()
        (model.weight.square().sum() / 2).backward()
        optimizer.step()
    if mode == "raise" and offbeat.get_rank():
        raise type("Exploded", (Exception,), {})("the loss\\nis too high")
    if mode == "terminated" and step == 3 and offbeat.get_rank():
        os.kill(os.getpid(), 15)
    if mode == "paused" and step == 1:
        optimizer.request_stop(resumable=True)
    if mode in ("terminated", "paused") and optimizer.should_stop:
        break
    if mode != "blind":
        with optimizer.averaged():
            optimizer.record(val_loss=model.weight.abs())
optimizer.close()
if offbeat.get_rank() == 0:
    with open("history.json", "a") as file:
        file.write(f"{time.time()}\\n")
    Path("history.json").read_text()
    if checkpoint:
        torch.save(model.state_dict(), checkpoint)
    if os.path.exists(mode):  # a gate, at which the first run waits to be killed
        os.rename(mode, f"{mode}.{os.getpid()}")
        time.sleep(10**4)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project" / "conf").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(SCRIPT)
    Path("start.py").write_text("START = 8.0")
    Path("conf/rate.json").write_text("0.5")


def describe_study(arguments="", grid=None, **experiment):
    experiment = {"script": f"train.py {arguments}", "fleet": "2 1s", **experiment}
    return {"experiment": experiment, "grid": grid or {}}


@pytest.mark.parametrize(
    ("name", "text", "loss"),
    [
        ("conf/rate.json", "0.75", 8 / 4**8),
        pytest.param("start.py", "START = 16.0", 16 / 2**8, marks=pytest.mark.wide),
    ],
)
def test_a_run_is_repeated_only_if_a_file_that_it_has_read_has_changed(
    name, text, loss, tmp_path, monkeypatch
):
    table = describe_study("train {out}/last.pt")
    assert offbeat.study(table).rows[0]["val_loss"] == 8 / 2**8
    Path("history.json").write_text("which the runs write")
    monkeypatch.chdir((tmp_path / "project").rename(tmp_path / "moved"))
    assert offbeat.study(table).reused == 1
    Path(name).write_text(text)
    result = offbeat.study(table)
    assert (result.reused, result.rows[0]["val_loss"]) == (0, loss)
    assert len(list(result.folder.glob("runs/*/files/last.pt"))) == 1


@pytest.mark.wide
def test_a_run_that_is_not_finished_is_no_result():
    table = describe_study("{mode}", {"mode": ["terminated", "paused"]})
    terminated, paused = (row["error"] for row in offbeat.study(table, jobs=1).rows)
    assert "w1 was stopped by a signal" in terminated
    assert "the run is paused at step" in paused


@pytest.mark.wide
def test_a_run_that_raises_or_loads_the_weights_of_another_is_a_failed_row():
    table = describe_study("{mode} last.pt", {"mode": ["raise", "first", "second"]})
    raised, first, second = (row["error"] for row in offbeat.study(table, jobs=1).rows)
    assert raised.startswith("Exploded: the loss is too high (see ")
    assert first is None
    assert "last.pt, which a run of this study has written" in second
    assert "{out}" in second


@pytest.mark.wide
@pytest.mark.parametrize("scale", [1, 3], ids=["the last weights", "other weights"])
def test_weights_that_no_log_of_files_shows_are_noticed(scale):
    load = 'float(subprocess.getoutput("cat last 2>/dev/null") or 8)'
    script = SCRIPT.replace('importlib.import_module("sta" + "rt").START', load)
    script = script.replace("import importlib,", "import subprocess,")
    script += f'    os.system(f"echo {{{scale} * model.weight.item()}} >last")\n'
    Path("train.py").write_text(script)
    result = offbeat.study(describe_study("{mode}", {"mode": ["first", "second"]}), jobs=1)
    first, second = (row["error"] or "" for row in result.rows)
    warnings = " ".join(collect_data([result.folder])["warnings"])
    assert not first
    assert ("weights that another run has trained" in second) == (scale == 1)
    assert ("have started with different weights" in warnings) == (scale != 1)


@pytest.mark.wide
def test_a_file_that_a_run_generates_on_ray_counts_as_missing_from_the_project():
    Path("conf/rate.json").unlink()
    generate = 'os.path.exists("conf/rate.json") or os.system("echo 0.5 >conf/rate.json")\nlr = '
    Path("train.py").write_text(SCRIPT.replace("lr = ", generate))
    assert offbeat.study(describe_study(), engine="ray").rows[0]["val_loss"] == 8 / 2**8
    assert offbeat.study(describe_study()).reused == 1
    Path("conf/rate.json").write_text("0.75")
    assert offbeat.study(describe_study()).rows[0]["val_loss"] == 8 / 4**8


@pytest.mark.wide
def test_a_run_on_ray_returns_a_file_that_is_too_large_for_one_reply():
    size = shipping.MAX_SHIPPED_BYTES + 1
    write = f'with open("large.bin", "wb") as file: file.seek({size} - 3); file.write(b"end")\n'
    Path("train.py").write_text(SCRIPT + write)
    assert offbeat.study(describe_study(), "study", engine="ray").rows[0]["error"] is None
    (path,) = Path("study").glob("runs/*/files/large.bin")
    with path.open("rb") as file:
        file.seek(size - 4)
        assert file.read() == b"\0end"
    path.unlink()


@pytest.mark.wide
def test_methods_get_equal_time_also_if_the_script_ignores_should_stop():
    grid = {"algorithm": ["ddp", "async-allreduce", "delayed-nesterov-auto", "motef-pairs"]}
    table = describe_study("endless", grid, fleet="2 1s stragglers=1x2", stop={"seconds": 60})
    for row in offbeat.study(table).rows:
        assert row["error"] is None
        assert 60 <= row["time_s"] <= 60 + 4 * 2


@pytest.mark.wide
def test_two_ray_nodes_give_the_local_rows_also_if_one_is_killed(tmp_path):
    from ray.cluster_utils import Cluster

    gate = tmp_path / "gate"
    graphs = {"topology": {"mine": nx.path_graph(3), "ring": "ring", "star": "star"}}
    table = describe_study(f"{gate} {{out}}/last.pt", graphs, fleet="3 exponential(1.0)")
    local = offbeat.study(table, "local").rows
    gate.touch()

    def kill_waiting_node():
        end_s = time.monotonic() + 600
        while not (waiting := list(tmp_path.glob("gate.*"))):
            assert time.monotonic() < end_s
            time.sleep(0.1)
        script = psutil.Process(int(waiting[0].suffix[1:]))
        parents = {one.pid for one in script.parents()}
        (node,) = (one for one in nodes if one.all_processes["raylet"][0].process.pid in parents)
        cluster.remove_node(node, allow_graceful=False)
        script.wait(120)

    with loopback_only(), ThreadPoolExecutor(1) as thread:
        cluster = Cluster()
        try:
            add_node(cluster, num_cpus=0, include_dashboard=False)
            nodes = [add_node(cluster, num_cpus=1) for _ in range(2)]
            killed = thread.submit(kill_waiting_node)
            result = offbeat.study(table, "remote", engine=f"ray:{cluster.address}")
            killed.result()
        finally:
            cluster.shutdown()
    assert not any(row["error"] for row in local)
    assert [row | {"wall_s": 0} for row in result.rows] == [row | {"wall_s": 0} for row in local]
    assert len(list(Path("remote").glob("runs/*/files/last.pt"))) == 3
    assert offbeat.study(table, "remote").reused == 3


def run_command(*words):
    done = subprocess.run([sys.executable, "-m", "offbeat", *words], capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.wide
def test_advise_ranks_the_methods_and_leaves_its_study():
    fleet = "2 1s bandwidth=1Gbit/s parameters=350M"
    code, output = run_command("advise", "--script", "train.py", fleet, "--", '{"a": 1}', "{out}/x")
    assert code == 0, output
    assert "failed" not in output
    for text in (
        "times sooner",
        "asgrad(compressor=int4)",
        "ddp(hook=bf16)",
        "default rates for cuda",
    ):
        assert text in output
    assert not Path("history.json").exists()
    assert len(list(Path("runs").glob("*/runs/*/files/history.json"))) == 10
    data = collect_data([Path("runs/train-advice")])
    colours = {setting["short"]: setting["colour"] for setting in data["settings"]}
    assert {timeline["name"]: timeline["colour"] for timeline in data["timelines"]} == colours
    assert len({str(setting["line"]) for setting in data["settings"]}) == 10
    assert [graph["colour"] for graph in data["graphs"]] == [colours["MoTEF"]]
    assert "10 of 10 runs were reused" in run_command("study", "runs/train-advice/methods.toml")[1]


@pytest.mark.wide
def test_advise_tells_a_script_without_evaluations_so_after_one_run():
    code, output = run_command("advise", "--script", "train.py", "2 1s", "--", "blind")
    assert (code, "records no evaluation" in output) == (2, True)
    assert len(list(Path("runs").glob("*/runs/*/output.log"))) == 1
