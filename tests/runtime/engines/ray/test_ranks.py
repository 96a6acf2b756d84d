"""``engine="ray(transport='torch')"``: Ray's actors as the ranks of a process group."""

import numpy as np
import psutil
import pytest

import offbeat
from offbeat.runtime.engines.ray.start import start
from offbeat.runtime.experiment.engines import ENGINES

ENGINE = "ray(transport='torch')"
MOTEF = "motef(lr=0.1, compressor='topk(0.1)')"
FLOAT32_ERROR = 4 * np.finfo(np.float32).eps  # the task's parameters are float32, and below 1


@pytest.fixture(scope="module")
def session():
    running = start()
    yield
    running.stop()


def train(method, engine, steps=40, **options):
    graph = None if method == "allreduce" else "ring"
    settings = {"stop": {"steps": steps}, "evaluate": {"steps": 10}, **options}
    return offbeat.run("logistic:digits", method, 2, graph, engine=engine, **settings)


def list_actors():
    children = psutil.Process().children(recursive=True)
    return [child for child in children if child.name().startswith("ray::RankActor")]


@pytest.mark.wide
def test_an_all_reduce_equals_the_simulator_and_stays_on_loopback(session):
    hosts = set()

    class Sockets:
        def on_evaluation(self, row):
            hosts.update(c.laddr.ip for actor in list_actors() for c in actor.net_connections())

    result = train("allreduce", ENGINE, callbacks=[Sockets()])
    np.testing.assert_allclose(result.x, train("allreduce", "virtual").x, atol=FLOAT32_ERROR)
    assert {host.removeprefix("::ffff:") for host in hosts} == {"127.0.0.1"}


@pytest.mark.wide
def test_after_a_killed_actor_the_run_continues_bitwise(session, tmp_path):
    killed = []

    class Killer:
        def on_evaluation(self, row):
            if row["step"] == 20 and not killed:
                killed.append(list_actors()[0])
                killed[0].kill()

    options = {"folder": tmp_path, "callbacks": [Killer()], "record": {"save_every_s": 0.01}}
    resumed = train(MOTEF, ENGINE, **options)
    assert resumed.facts["restarts"] == 1
    assert resumed.column("step").tolist() == [0, 10, 20, 30, 40]
    np.testing.assert_array_equal(resumed.x, train(MOTEF, ENGINE).x)
    np.testing.assert_allclose(resumed.x, train(MOTEF, "virtual").x, atol=FLOAT32_ERROR)


@pytest.mark.wide
def test_an_actors_error_is_raised_by_the_driver(session):
    with pytest.raises(offbeat.Diverged, match=r"rank \d: .*not finite"):
        offbeat.run("quadratic(5)", "dsgd(lr=1e6)", 2, "ring", engine=ENGINE, evaluate={})


def test_several_nodes_per_actor_are_refused():
    with pytest.raises(offbeat.ConfigError, match="Remove workers_per_actor"):
        train("dsgd", "ray(workers_per_actor=2, transport='torch')")


def test_other_runs_do_not_store_the_option():
    assert "transport" not in ENGINES.parse("ray").spec.table()
