"""A Ray cluster of two nodes, both on this machine."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
import ray
from ray.cloudpickle import register_pickle_by_value
from ray.cluster_utils import Cluster
from ray_nodes import add_node

import offbeat
from offbeat.runtime.engines.ray.loopback import loopback_only
from offbeat.runtime.engines.ray.server import RayBackend
from offbeat.runtime.engines.ray.start import start
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.contract import gradient

N = 8
FAR = {"num_cpus": 1, "resources": {"far": 4}}
register_pickle_by_value(sys.modules[__name__])  # actors cannot import this module


@pytest.fixture(scope="module")
def cluster():
    """A head with one CPU, and a second node with one CPU and a custom resource."""
    with loopback_only():  # also for the nodes that tests add
        made = Cluster()
        add_node(made, num_cpus=1)
        made.far = add_node(made, **FAR)
        session = start(made.address)
        yield made
        session.stop()
        made.shutdown()


def where(host):
    """Return the node that an actor runs on, and the location of its package."""
    return ray.get_runtime_context().get_node_id(), sys.modules["offbeat"].__file__


def whereabouts(engine):
    task = quadratic(5, workers=N)
    fleet = SimpleNamespace(workers=N)
    parts = SimpleNamespace(task=task, work=gradient(), fleet=fleet, own_loops=False, seed=0)
    backend = RayBackend(parts, ENGINES.parse(engine))
    try:
        return ray.get([slot.actor.__ray_call__.remote(where) for slot in backend._actors.slots])
    finally:
        backend.close()


@pytest.mark.wide
def test_actors_are_placed_as_requested_and_find_the_package(cluster):
    here, far = ray.get_runtime_context().get_node_id(), cluster.far.node_id
    spread = whereabouts("ray(4)")
    assert {node for node, _ in spread} == {here, far}
    assert all("py_modules" in file for _, file in spread)
    assert {node for node, _ in whereabouts("ray(4, placement=pack)")} == {here}
    assert {node for node, _ in whereabouts('ray(4, resources={"far": 2})')} == {far}
    packed = whereabouts("ray(4, num_cpus=1, placement=pack)")
    assert sorted(node for node, _ in packed) == sorted([here, far])
    with pytest.raises(offbeat.ConfigError, match=r"3 actors with 2 far each do not fit.* for 2"):
        whereabouts('ray(3, resources={"far": 2})')


@pytest.mark.wide
def test_a_machine_is_lost(cluster, monkeypatch):
    lost, collect = [], RayBackend.collect

    def collected(self, timeout_s):
        events = collect(self, timeout_s)
        if events and not lost:
            lost.append(cluster.far.node_id)
            cluster.remove_node(cluster.far, allow_graceful=False)
        return events

    monkeypatch.setattr(RayBackend, "collect", collected)
    parts = quadratic(5, workers=N, noise=0.3), "pure(lr=0.05)", f"{N} lognormal(1.0)"
    result = offbeat.run(*parts, stop={"steps": 6000}, engine="ray(4)", clock="virtual")
    assert len(lost) == 1
    assert result.facts["restarts"] == N // 2
    whole = offbeat.run(*parts, stop={"steps": 6000})
    np.testing.assert_array_equal(result.x, whole.x)
    np.testing.assert_array_equal(result.trace, whole.trace)
    cluster.far = add_node(cluster, **FAR)  # for the other tests
    cluster.wait_for_nodes()


@pytest.mark.wide
def test_no_such_cluster(cluster):
    ray.shutdown()
    try:
        with pytest.raises(offbeat.ConfigError, match=r'cannot join a cluster at "127.0.0.1:9"'):
            offbeat.run("quadratic", "pure", "4 1.0", engine='ray(4, address="127.0.0.1:9")')
    finally:
        start(cluster.address)  # for the other tests


@pytest.mark.wide
@pytest.mark.parametrize(
    ("engine", "methods"), [("ray", ["pure", "dsgd"]), ("ray(transport='torch')", ["allreduce"])]
)
def test_calibrate_measures_the_cluster_and_leaves_it_running(cluster, engine, methods):
    fleet = offbeat.calibrate("quadratic(50)", methods, 2, engine=engine, seconds=0.3, passes=1)
    assert list(fleet.costs.methods) == methods
    assert fleet.links.route(0, 1).latency_s > 0
    assert ray.is_initialized()
