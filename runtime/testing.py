"""Ready-made pytest tests for a custom method: the ones that every built-in method passes.

    from offbeat.testing import ServerMethod

    class TestMine(ServerMethod):
        method = "mine.py:Mine(lr=0.05)"

pytest collects the inherited tests; each takes some tens of milliseconds. Use ``GossipMethod`` for
a method without a server. ``verify_capabilities`` checks a class's ``capabilities``.
"""

import copy
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

import offbeat
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import ALGORITHMS, Algorithm
from offbeat.core.state import dump_state
from offbeat.runtime.api.verification import verify_capabilities
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.run.records import get_column
from offbeat.topologies import Topology
from offbeat.workers.tasks import Quadratic, Task, quadratic
from offbeat.workers.work.contract import Work

__all__ = ["GossipMethod", "ServerMethod", "verify_capabilities"]

N = 8  # workers
SPEEDS = f"{N} exponential"


class AnyMethod:
    """The tests for both kinds of method. In a subclass, override a test that does not apply."""

    method: Algorithm | Gossip | str
    """A spec string, or a registered method. Its learning rate must suit curvatures of 1."""
    work: Work | str | None = None
    """The local update rule; by default what the method needs, or else a gradient."""
    left = 1e-12
    """The loss that it must reach when all workers have the same optimum."""
    topology: Topology | str | None = None
    """The graph, for a gossip method."""

    def run(
        self,
        task: Task,
        fleet: offbeat.Fleet | str | Mapping[str, object],
        method: Algorithm | Gossip | None = None,
        **options: Any,
    ) -> offbeat.Result:
        """Run the method, or ``method`` if given, with further arguments of ``offbeat.run``."""
        options |= {"work": self.work, "topology": self.topology, "progress": False}
        return offbeat.run(task, method or self.method, fleet, **options)

    def made(self) -> Any:
        """Return the method as an object."""
        return make_part(ALGORITHMS, self.method)

    def test_converges_where_workers_are_alike(self) -> None:
        """With IID data it reaches the optimum, however stale the gradients are."""
        task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
        ends = {"steps": 3000, "loss": self.left}
        assert self.run(task, f"{N} lognormal(0.5)", stop=ends).reason == "target loss"

    def test_is_repeatable_and_leaves_the_method_alone(self) -> None:
        """A seed determines the run, and a run does not change the method object it is given."""
        task = quadratic(5, workers=N, noise=0.3)
        made = self.made()
        before = copy.deepcopy(dump_state(made))
        stop = {"steps": 60}
        runs = [self.run(task, SPEEDS, made, stop=stop, seed=seed) for seed in (5, 5, 6)]
        assert dump_state(made) == before
        np.testing.assert_array_equal(runs[0].x, runs[1].x)
        np.testing.assert_array_equal(runs[0].trace, runs[1].trace)
        assert not np.array_equal(runs[0].trace, runs[2].trace)

    def test_evaluating_does_not_disturb(self) -> None:
        """The result does not depend on how often the run is evaluated."""
        task = quadratic(5, workers=N, noise=0.3)
        often, rarely = (
            self.run(task, SPEEDS, stop={"steps": 60}, evaluate=evaluate)
            for evaluate in ({"steps": 1, "seconds": 0.37}, {"steps": 60})
        )
        np.testing.assert_array_equal(often.x, rarely.x)
        assert len(often.metrics) > 60

    def test_resumes_and_replays_to_the_same_bits(self, tmp_path: Path) -> None:
        """A run that is stopped and resumed, and its replay, equal an uninterrupted run."""
        task = quadratic(5, workers=N, noise=0.3, seed=2)
        options: dict[str, Any] = {
            "fleet": f"{N} lognormal(1.0)",
            "evaluate": {"steps": 13},
            "seed": 4,
        }
        whole = self.run(task, stop={"steps": 150}, folder=tmp_path / "a", **options)
        self.run(task, stop={"steps": 41}, folder=tmp_path / "b", **options)
        for steps in (42, 97, 150):
            again = offbeat.resume(tmp_path / "b", overrides=[f"stop.steps={steps}"])
        np.testing.assert_array_equal(whole.x, again.x)
        for file in ("metrics.jsonl", "trace.jsonl"):
            assert (tmp_path / "a" / file).read_bytes() == (tmp_path / "b" / file).read_bytes()
        assert whole.final == again.final
        np.testing.assert_array_equal(whole.histogram, again.histogram)
        np.testing.assert_array_equal(whole.x, offbeat.replay(tmp_path / "b").x)


class ServerMethod(AnyMethod):
    """The tests for a parameter-server method. Subclass it, and set ``method``."""

    def test_survives_pauses(self, tmp_path: Path) -> None:
        """Workers pause their jobs during outages, and then continue."""
        self.survives("pause", tmp_path)

    def test_survives_losses(self, tmp_path: Path) -> None:
        """Workers lose their jobs in outages, and then rejoin."""
        self.survives("lose", tmp_path)

    def test_survives_reassignments(self, tmp_path: Path) -> None:
        """Other workers take over the jobs, unless the method declares ``own_data``."""
        refused = ""
        try:
            self.survives("reassign", tmp_path)
        except offbeat.ConfigError as error:
            refused = str(error)
        assert ("cannot be reassigned" in refused) == self.made().own_data

    def survives(self, on_outage: str, folder: Path) -> offbeat.Result:
        """Run with three outages, check that all workers work again, and return the result."""
        periods = [(0, 20.5, 90.0), (3, 30.5, 33.0), (5, 40.0, 200.0)]
        outages = [{"worker": one, "from_s": start, "to_s": end} for one, start, end in periods]
        fleet = {"workers": N, "speeds": "1..3", "on_outage": on_outage, "outages": outages}
        task = quadratic(5, workers=N)
        stop = {"seconds": 600}
        result = self.run(task, fleet, stop=stop, folder=folder / on_outage)
        assert result.reason == "seconds"
        late = result.trace[get_column(result.trace, "time_s") > 400]
        assert set(get_column(late, "worker")) == set(range(N))
        if on_outage != "pause":
            start = get_column(result.trace[get_column(result.trace, "worker") == 5], "start_s")
            assert not ((start >= 40.0) & (start < 200.0)).any()
            assert [row["event"] for row in result.events].count("left") == 3
        np.testing.assert_array_equal(result.x, offbeat.replay(folder / on_outage).x)
        return result


class GossipMethod(AnyMethod):
    """The tests for a gossip method. Subclass it, and set ``method``."""

    topology: Topology | str = "ring"

    def test_declared_capabilities_hold(self) -> None:
        """The fast paths that its class declares give the numbers of one node at a time."""
        verify_capabilities(self.made(), topology=self.topology, work=self.work)

    def test_converges_without_rounds(self) -> None:
        """Asynchronous nodes reach the common optimum too."""
        if self.made().asynchronous and not self.made().needs_rounds:
            task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
            fleet = f"{N} lognormal(0.5)"
            stop = {"steps": 600}
            result = self.run(task, fleet, mode="asynchronous", stop=stop)
            assert result.final["loss"] < 1e-12
