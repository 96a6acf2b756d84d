"""Actors use the placement group of the process that starts them, as in a Ray Tune trial."""

import tempfile
from contextlib import closing

import pytest
import ray
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from ray_nodes import retry_start

from offbeat.runtime.engines.ray.actors import ActorSupervisor
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.loopback import loopback_only
from offbeat.runtime.experiment.engines import ENGINES

CPU = {"CPU": 1}
pytestmark = pytest.mark.wide


@pytest.fixture(scope="module", autouse=True)
def cluster():
    with (
        tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder,
        loopback_only(),
    ):
        retry_start(
            ray.init, "local", num_cpus=3, num_gpus=2, include_dashboard=False, _temp_dir=folder
        )
        yield
        ray.shutdown()


@pytest.mark.parametrize(
    ("bundles", "options", "expected"),
    [
        ([CPU] * 3, "num_cpus=1", (True, CPU)),
        ([CPU, {"CPU": 2}], "num_cpus=1, placement='pack'", (True, CPU)),
        ([CPU] * 3, "", (True, {})),
        ([{"CPU": 3}], "num_cpus=1", (True, {})),
        ([CPU, {"GPU": 1}], "device='cuda'", (True, {"GPU": 0.5})),
        ([CPU], "num_cpus=1", (False, CPU)),
    ],
    ids=["bundles", "packed", "no needs", "held by the trial", "gpu", "too small"],
)
def test_actors_and_their_replacements_use_the_reservation(bundles, options, expected):
    engine = ENGINES.parse(f"ray({options})")

    def describe(actor):
        held = ray.get_runtime_context().get_assigned_resources()
        held.pop("bundle", None)
        return ray.util.get_current_placement_group() is not None, held

    @ray.remote
    class Trial:
        def run(self):
            with closing(ActorSupervisor(SupervisedActor, 2, engine)) as actors:
                for index in (0, 1, 0):
                    actors.kill(index)
                    assert actors.may_replace(index)
                    actors.start(index)
                    actors.await_all()
                return ray.get([slot.actor.__ray_call__.remote(describe) for slot in actors.slots])

    group = ray.util.placement_group(bundles)
    try:
        within = PlacementGroupSchedulingStrategy(group, 0, True)
        trial = Trial.options(num_cpus=bundles[0]["CPU"], scheduling_strategy=within).remote()
        assert ray.get(trial.run.remote(), timeout=180) == [expected] * 2
    finally:
        ray.util.remove_placement_group(group)
