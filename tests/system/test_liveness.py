"""Jobs that hang or fail, frozen processes and slow steps, on every engine and kind of run."""

import json
import os
import signal
import time

import psutil
import pytest
from stalling import StallingRun

import offbeat
from offbeat.extend import Channel, Gossip

pytestmark = pytest.mark.wide
TIMEOUT = "job_timeout_s=5"


@pytest.mark.parametrize(
    ("kind", "engine", "clock"),
    [
        ("server", "zmq", "real"),
        ("diloco", "zmq", "real"),
        ("gossip", "ray", "real"),
        ("server", "separate", "real"),
        ("gossip", "separate", "real"),
        ("asynchronous", "zmq", "real"),
        ("all-reduce", "ranks", "real"),
        ("server", "ray", "virtual"),
        ("gossip", "zmq", "virtual"),
    ],
)
def test_hung_broken_and_frozen_processes_are_replaced(kind, engine, clock, tmp_path):
    specs = {"ranks": f"ray(transport='torch', {TIMEOUT})", "separate": "separate"}
    flags = ("--job-timeout-s", "5") if engine == "separate" else ()
    settings = {"clock": "virtual", "fleet": 3} if clock == "virtual" else {}
    faults = ["hung", "broken"] + ["frozen"] * (engine != "separate")  # nobody could replace it
    spec = specs.get(engine, f"{engine}({TIMEOUT})")
    with StallingRun(tmp_path, kind, spec, *flags, **settings) as run:
        run.start()
        victims = [run.find_process(1)]
        for fault in faults:
            # A run gives up after three failures in a row with no progress between them.
            run.wait_for_progress(1, victims[-1])
            run.list_processes()
            if fault == "frozen":
                os.kill(victims[-1], signal.SIGSTOP)
            else:
                (tmp_path / f"{fault}-{victims[-1]}").touch()
            victims.append(run.find_process(1, victims))
        run.release()
        assert set(run.join()) == {0}, run.log
        assert "its job exceeded job_timeout_s = 5" in run.log
        assert "an illegal memory access" in run.log
        if engine != "separate":
            notes = run.read_summary()["notes"]
            assert sum("is replaced" in note or "continue from" in note for note in notes) == 3
            run.wait_for(lambda: not any(map(is_alive, victims)))
    if clock == "virtual" or kind not in ("gossip", "asynchronous"):
        run.check_equals_simulation()


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.cover
@pytest.mark.parametrize("kind", ["server", "gossip", "all-reduce"])
@pytest.mark.parametrize("fault", ["bug", "stuck"])
def test_a_run_gives_up_if_new_processes_fail_too(kind, fault, tmp_path):
    with StallingRun(tmp_path, kind, "zmq(job_timeout_s=1)") as run:
        run.start().find_process(1)
        (tmp_path / fault).touch()
        assert run.join() == [5], run.log
        last_error = run.log.rpartition("offbeat: ")[2]
        assert ("illegal memory access" if fault == "bug" else "job_timeout_s") in last_error


@pytest.mark.parametrize(
    ("kind", "engine", "name"),
    [
        ("server", "ray", "worker 1"),
        ("all-reduce", "zmq", "node 1"),
        ("gossip", "separate", "n1"),
    ],
)
def test_a_hung_job_is_reported_without_a_timeout(kind, engine, name, tmp_path):
    with StallingRun(tmp_path, kind, engine) as run:
        victim = run.start().find_process(1)
        run.wait_for_progress(1, victim)
        (tmp_path / f"hung-{victim}").touch()
        run.wait_for(lambda: f"{name} has been at one job for" in run.log)
        assert is_alive(victim)


@pytest.mark.parametrize("engine", ["zmq", "separate"])
def test_a_link_that_closes_is_in_the_notes(engine, tmp_path):
    with StallingRun(tmp_path, "gossip", engine) as run:
        victim = psutil.Process(run.start().find_process(1))
        victim.suspend()
        time.sleep(7)
        victim.resume()
        run.release()
        assert set(run.join()) == {0}, run.log
        notes = " ".join(run.read_summary()["notes"])
        assert "n0 closed its link to n1" in notes or "node 0 closed its link to node 1" in notes


class SlowMixing(Gossip):
    """D-SGD whose steps outlast every timeout of the run."""

    def __init__(self):
        super().__init__({"x": Channel()})

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.average("x")
        return node.x

    def tell(self, node, gradient):
        if os.getpid() != int(os.environ["TEST_PID"]):
            time.sleep(2.5)
        node.x = node.x - 0.01 * gradient
        node.publish("x", node.x)


@pytest.mark.usefixtures("preload_nothing")
def test_slow_steps_of_a_method_close_no_link(tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_PID", str(os.getpid()))
    settings = {"stop": {"steps": 3}, "record": {"save_every_s": 0.5}, "folder": tmp_path}
    result = offbeat.run("quadratic(5)", SlowMixing(), "3 real", "ring", engine="zmq", **settings)
    assert (result.facts["links_closed"], result.notes) == (0, [])


@pytest.mark.cover
@pytest.mark.parametrize("kind", ["gossip", "server"])
@pytest.mark.parametrize(("flags", "code"), [((), 7), (("--no-fail-on-divergence",), 0)])
def test_separate_processes_report_divergence(kind, flags, code, tmp_path):
    algorithm = "dsgd(lr=2.0)" if kind == "gossip" else "minibatch(lr=2.0)"
    settings = {"algorithm": algorithm, "stop": {"steps": 30}, "evaluate": {"steps": 1000}}
    with StallingRun(tmp_path, kind, "separate", *flags, **settings) as run:
        run.release()
        codes = run.start().join()
    assert codes[: len(run.folders)] == [code] * len(run.folders), run.log
    assert "diverging: the loss rose from 45 to" in run.log
    assert all(json.loads((f / "summary.json").read_text())["diverging"] for f in run.folders)


@pytest.mark.parametrize("engine", ["ray(transport='torch')", "ray", "zmq"])
def test_a_run_that_gets_further_after_each_failure_does_not_give_up(engine, tmp_path):
    """The failures are so close together that they fall into one chunk of the ranks' rounds."""
    with StallingRun(tmp_path, "all-reduce", engine, record={"save_every_s": 1e6}) as run:
        for draw in (8, 10, 12):
            (tmp_path / f"fail-once-{draw}").touch()
        run.release()
        assert run.start().join(rollbacks=3) == [0], run.log
        assert "failed at step 9 " in run.log
        assert "failed at step 11 " in run.log
        run.check_equals_simulation()


def test_ranks_give_up_if_the_same_round_keeps_failing(tmp_path):
    with StallingRun(tmp_path, "all-reduce", "ray(transport='torch')") as run:
        (tmp_path / "bug").touch()
        assert run.start().join(rollbacks=3) == [5], run.log
        assert "failed 3 times without getting beyond step 2" in run.log
