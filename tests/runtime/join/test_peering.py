"""Training loops as the nodes of a gossip run: their results and their error messages."""

import json
import time
from pathlib import Path

import numpy as np
import pytest
import tomli_w
import torch
from loops import digits_loop, little, together
from ports import free_port

import offbeat
from offbeat import join
from offbeat.core.errors import ComputeError
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.engines.zmq.peer_config import make_standalone
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.report import report
from offbeat.workers.tasks import TASKS

N = 3
DIGITS = "mlp(digits, hidden=[16], batch=16, dtype=float64)"
QUIET = {"suspect_after_s": 5.0}  # long enough that no node is suspected


def written(folder, task, algorithm, steps=6, **more):
    """Write an experiment and its hosts file, and return them as arguments for ``offbeat.join``."""
    table = {
        "task": task, "algorithm": algorithm, "topology": "ring", "work": "own-loop(steps=5)",
        "fleet": {"workers": N, "speeds": "real"}, "stop": {"steps": steps}, "clock": "real",
        "engine": "zmq", **more,
    }  # fmt: skip
    path = folder / "gossip.toml"
    path.write_text(tomli_w.dumps({k: v for k, v in table.items() if v is not None}))
    return str(path), {f"n{i}": f"tcp://127.0.0.1:{free_port()}" for i in range(N)}


def place(folder, name, hosts):
    return {"name": name, "hosts": hosts, "folder": folder / name, **QUIET}


METHODS = [
    "dsgd(lr=1.0)",
    "dsgd(lr=1.0, order=combine-then-adapt)",
    "dsgt(lr=0.5)",
    "motef(lr=0.5, gamma=0.5, lam=0.5, compressor='topk(0.2)')",
    "choco(lr=1.0, gamma=0.5, compressor='topk(0.5)')",
    "noloco(lr=1.0, momentum=0.5, gamma=0.5)",
    "exact-diffusion(lr=1.0)",
    "relaysgd(lr=1.0)",
    "diloco(allreduce=ring)",
    "slowmo(lr=1.0, period=2)",
]


@pytest.mark.each(16)
@pytest.mark.parametrize("method", METHODS)
def test_loops_match_the_builtin_nodes(tmp_path, method):
    """With the same draws and optimiser, every node's model matches the virtual run."""
    options = {"work": "local-steps(sgd(lr=0.1), steps=5)", "stop": {"steps": 6}}
    built_in = offbeat.run(DIGITS, method, f"{N} 1", topology="ring", **options)
    task = TASKS.parse(DIGITS, workers=N)
    address, hosts = written(tmp_path, DIGITS, method)
    jobs = together(
        *[
            lambda name=name: digits_loop(
                address,
                task,
                lambda p: torch.optim.SGD(p, lr=0.1),
                join=join,
                **place(tmp_path, name, hosts),
            )
            for name in hosts
        ]
    )
    first = 1 if method.startswith(("dsgt", "motef")) else 0  # they start with an extra gradient
    assert jobs == [6 + first] * N
    ends = [
        np.concatenate([p.ravel() for p in offbeat.weights(tmp_path / name).values()])
        for name in hosts
    ]
    np.testing.assert_allclose(np.mean(ends, axis=0), built_in.x, rtol=1e-9, atol=1e-9)


EXTERNAL = f"external({sum(p.numel() for p in little().parameters())})"


@pytest.mark.wide
def test_a_run_of_external_loops_and_a_node_that_returns_after_its_end(tmp_path, caplog):
    address, hosts = written(tmp_path, EXTERNAL, "dsgd(lr=1.0)", evaluate={"steps": 2})
    nets = {name: little() for name in hosts}
    runs = [
        offbeat.join(address, nets[n], sgd(nets[n]), **place(tmp_path, n, hosts)) for n in hosts
    ]
    jobs = together(*[lambda run=run: train(run) for run in runs])
    assert jobs == [6] * N
    rows = (tmp_path / "n1" / "metrics.jsonl").read_text().splitlines()
    told = [json.loads(row) for row in rows]
    assert told[-1]["step"] == 6
    assert told[-1]["loss"] == 2.0  # as reported by the loops
    assert not caplog.records
    assert report.collect_data([tmp_path / "n1"])["curves"][0]["bands"]["loss"][0][-1] == 2.0
    shown = report.collect_data([tmp_path])["settings"]  # the parent of all their folders
    assert sum(one["runs"] for one in shown) == N
    net = little()
    with offbeat.join(address, net, sgd(net), **place(tmp_path, "n1", hosts)) as late:
        assert late.over
        with pytest.raises(offbeat.ConfigError, match="the run is over"):
            late.step()
    said = [record.getMessage() for record in caplog.records]
    assert said[0] == f"the run in {tmp_path / 'n1'} is over: its 6 rounds are done"
    assert "was over before this loop joined" in said[1]


def sgd(net):
    return torch.optim.SGD(net.parameters(), lr=0.01)


def train(run):
    """Take steps that change nothing until the run is over."""
    with run:
        while run.step(2.0):
            pass
    return run.jobs


@pytest.mark.wide
def test_a_loop_that_leaves_can_rejoin(tmp_path):
    """It fails during a job. Its neighbours continue, and it resumes where it stopped."""
    address, hosts = written(tmp_path, EXTERNAL, "dsgd(lr=1.0)", steps=60)

    def joined(name):
        net = little()
        return offbeat.join(address, net, sgd(net), **place(tmp_path, name, hosts))

    def slow(run):
        with run:
            while run.step(2.0):
                time.sleep(0.01)
        return run.jobs

    def failing(run):
        with run:
            while run.step(1 / 0 if run.jobs == 4 else 2.0):
                pass

    runs, again = [joined(name) for name in hosts], []

    def fails():
        with pytest.raises(ZeroDivisionError):
            failing(runs[0])
        left = json.loads((tmp_path / "n0" / "summary.json").read_text())
        assert left["reason"] == "interrupted"
        again.append(joined("n0"))
        return slow(again[0])

    jobs = together(fails, lambda: slow(runs[1]), lambda: slow(runs[2]))
    assert runs[0].jobs == 4
    assert jobs[1:] == [60, 60]
    assert 1 <= jobs[0] <= 56
    events = (tmp_path / "n1" / "trace.jsonl").read_text()
    assert '"event":"down"' in events.replace(" ", "")
    assert '"event":"up"' in events.replace(" ", "")


# -- Mistakes --------------------------------------------------------------------------------------


@pytest.mark.wide
def test_different_initial_models_are_refused_with_the_difference(tmp_path):
    address, hosts = written(tmp_path, EXTERNAL, "dsgd(lr=1.0)")
    nets = [little(), little()]
    with torch.no_grad():
        nets[1][0].bias += 1
    runs = [
        offbeat.join(address, net, sgd(net), **place(tmp_path, name, hosts))
        for net, name in zip(nets, hosts, strict=False)
    ]

    def refused(run):
        with pytest.raises(offbeat.ConfigError, match=r"runs another experiment: .*beginning as"):
            train(run)
        return True

    assert together(*[lambda run=run: refused(run) for run in runs]) == [True, True]


@pytest.mark.wide
def test_absent_neighbours_time_out(tmp_path, caplog):
    address, hosts = written(tmp_path, EXTERNAL, "dsgd(lr=1.0)")
    net = little()
    run = offbeat.join(address, net, sgd(net), patience_s=1.5, **place(tmp_path, "n0", hosts))
    with pytest.raises(ComputeError, match="no message from the neighbours of n0"), run:
        assert not run
    assert "waiting for the neighbours of n0; they may already have finished" in caplog.text


@pytest.mark.parametrize(
    ("change", "options", "said"),
    [
        ({"algorithm": "motef-vr"}, {}, "at 2 points on one sample, .*; use motef"),
        ({"work": "gradient"}, {}, 'needs a run with work = "own-loop'),
        ({"task": "external(7)"}, {}, r"float32\[29\], not float32\[7\]"),
        ({}, {"name": "n7"}, 'no node is called "n7"'),
        ({}, {"hosts": None}, "with hosts="),
        ({}, {"bf16": True}, "use the method's compressor"),
        ({}, {"bits": 8}, "use the method's compressor"),
        ({"algorithm": "diloco", "topology": None}, {}, "no peers; see offbeat serve"),
        ({"algorithm": ["dsgd", "dsgt"]}, {}, "describes 2 runs"),
    ],
)
def test_runs_that_a_loop_cannot_join_are_refused(tmp_path, change, options, said):
    table = {"task": EXTERNAL, "algorithm": "dsgd(lr=1.0)"} | change
    more = {key: value for key, value in table.items() if key not in ("task", "algorithm")}
    address, hosts = written(tmp_path, table["task"], table["algorithm"], **more)
    net = little()
    with (
        pytest.raises(offbeat.ConfigError, match=said),
        offbeat.join(address, net, sgd(net), **{**place(tmp_path, "n0", hosts), **options}),
    ):
        assert not said


def test_the_peer_command_refuses_a_run_of_loops(tmp_path):
    address, hosts = written(tmp_path, EXTERNAL, "dsgd(lr=1.0)")
    (experiment,) = read(Path(address))
    with pytest.raises(offbeat.ConfigError, match="Gossip needs no server"):
        PeerProcess(
            make_standalone(experiment),
            [PeerAddress(*s) for s in hosts.items()],
            0,
            tmp_path / "n0",
        )
