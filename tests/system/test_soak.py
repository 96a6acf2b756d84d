"""Long tests, run by hand with `make soak`."""

import random

import numpy as np
import psutil
import pytest
from servers import METHODS, WORKS, N, make
from stalling import StallingRun

import offbeat
from offbeat.runtime.api.api import read_checkpoint
from offbeat.workers.tasks import quadratic

pytestmark = pytest.mark.soak
LAWS = [
    "lognormal(1.0)",
    "1..7",
    "poisson(2.0)",
    "markov(5.0, fast_s=9.0, slow_s=4.0)",
    "gamma(0.4)",
]


def fleet(g, n, own_data):
    """A random fleet, with links and outages of every kind."""
    outages, at = [], 0.0
    for _ in range(g.randrange(4)):
        begin = at + g.uniform(0.5, 20)
        at = begin + g.uniform(0.5, 20)
        outages.append(offbeat.Outage(worker=g.randrange(n), from_s=begin, to_s=at))
    return offbeat.Fleet(
        workers=n,
        speeds=g.choice(LAWS),
        latency_s=g.choice([0.0, 0.3]),
        jitter_s=g.choice([0.0, 0.0, 1.0]),
        outages=outages,
        on_outage=g.choice(["pause", "lose"] if own_data else ["pause", "lose", "reassign"]),
    )


@pytest.mark.parametrize("seed", range(300))
def test_random_runs_resume_and_replay_bit_identically(seed, tmp_path):
    """The method, the fleet and the interruption points are all random."""
    g = random.Random(seed)
    name = g.choice(list(METHODS))
    n = N if METHODS[name] else g.randrange(2, N + 1)  # its options assume this many workers
    task = quadratic(6, workers=n, noise=0.3, seed=seed)
    method = make(name)
    options = {"fleet": fleet(g, n, method.own_data), "work": WORKS.get(name), "seed": seed}
    options["evaluate"] = {"seconds": g.uniform(0.3, 9)}
    ends = sorted({g.randrange(1, 400) for _ in range(4)})
    whole = offbeat.run(
        task, method, stop={"gradients": ends[-1]}, folder=tmp_path / "whole", **options
    )
    offbeat.run(task, method, stop={"gradients": ends[0]}, folder=tmp_path / "cut", **options)
    for end in ends[1:]:
        offbeat.resume(
            tmp_path / "cut", task=task, algorithm=method, overrides=[f"stop.gradients={end}"]
        )
    cut = offbeat.resume(tmp_path / "cut", task=task, algorithm=method)
    np.testing.assert_array_equal(whole.x, cut.x)
    assert whole.final == cut.final
    for file in ("metrics.jsonl", "trace.jsonl"):
        whole_bytes = (tmp_path / "whole" / file).read_bytes()
        assert whole_bytes == (tmp_path / "cut" / file).read_bytes()
    replayed = offbeat.replay(tmp_path / "cut", task=task, algorithm=method)
    np.testing.assert_array_equal(whole.x, replayed.x)
    if whole.experiment.work.spec.name == "gradient":  # a job of several steps may overshoot
        assert whole.final["gradients"] <= ends[-1]


ENGINES = "zmq", "ray", "separate"


@pytest.mark.parametrize(
    ("kind", "engine", "fault"),
    [
        *((kind, engine, "long") for kind in ("server", "gossip", "diloco") for engine in ENGINES),
        *((kind, engine, "frozen") for kind in ("server", "all-reduce") for engine in ENGINES),
        ("asynchronous", "zmq", "long"),
        ("server", "separate", "stuck"),
        ("all-reduce", "separate", "stuck"),
        ("all-reduce", "ray(transport='torch')", "long"),
        ("all-reduce", "torch", "long"),
        ("all-reduce", "torch", "stuck"),
    ],
)
def test_sigterm_leaves_a_run_that_continues(kind, engine, fault, tmp_path):
    """As under Slurm, every process gets the signal, except Ray's own."""
    with StallingRun(tmp_path, kind, engine, record={"save_every_s": 1e6}) as run:
        victim = psutil.Process(run.start().find_process(1))
        run.wait_for_progress(1, victim.pid)  # a job of two steps shows up before any round ends
        if fault == "frozen":
            victim.suspend()
        else:
            (tmp_path / fault).touch()
            run.wait_for(lambda: any(tmp_path.glob("stuck-*")))  # the others may then wait for it
        started = run.list_processes()
        for process in run.processes if engine.startswith("ray") else started:
            process.terminate()
        # A frozen process that was started separately is left to the scheduler's SIGKILL.
        awaited = [p for p in started if p.pid != victim.pid or fault != "frozen"]
        run.wait_for(lambda: all(p.poll() is not None for p in run.processes if p in awaited))
        assert "Traceback" not in run.log or engine == "torch"
        if engine != "torch":  # torchrun has its own code, and a traceback for the signal
            assert run.processes[0].returncode == 130 or run.processes[0].pid == victim.pid
        if engine in ENGINES and (fault != "frozen" or kind == "server"):
            assert all(read_checkpoint(folder)["step"] >= 1 for folder in run.folders)
        run.__exit__()
        run.release()
        assert set(run.start().join()) == {0}, run.log
        if kind == "asynchronous":
            np.testing.assert_array_equal(
                offbeat.replay(tmp_path / "run").x, read_checkpoint(tmp_path / "run")["x"]
            )
        elif (kind, engine) != ("gossip", "separate"):  # those close their links when they leave
            run.check_equals_simulation()
