"""The tests that every method passes, for one of your own.

    from offbeat.testing import ServerMethod

    class TestMine(ServerMethod):
        method = "mine.py:Mine(lr=0.05)"

pytest finds them there; each takes some tens of milliseconds.  ``GossipMethod`` has those without
a server. ``verify_capabilities`` checks what a class declares in its ``capabilities``.
"""

import copy
from pathlib import Path
from typing import Any

import numpy as np

import offbeat
from offbeat.core import state as trees
from offbeat.runtime.api.verification import verify_capabilities
from offbeat.runtime.experiment.experiment import make_part
from offbeat.runtime.run.records import column
from offbeat.workers.tasks import Quadratic, quadratic

__all__ = ["GossipMethod", "ServerMethod", "verify_capabilities"]

N = 8  # workers
SPEEDS = f"{N} exponential"


class AnyMethod:
    """Derive from a class below, and say which method; override a test that does not hold."""

    method: Any
    """Its text, or an object that is registered; its step size is to suit curvatures of 1."""
    work: Any = None
    """What workers do with a job; None: what the method needs, or a gradient."""
    left = 1e-12
    """The loss at which it may stay where workers are alike."""
    topology: Any = None
    """Of gossip."""

    def run(self, task: Any, fleet: Any, method: Any = None, **options: Any) -> Any:
        """A run of the method."""
        options |= {"work": self.work, "topology": self.topology, "progress": False}
        return offbeat.run(task, method or self.method, fleet, **options)

    def made(self) -> Any:
        """The method itself."""
        return make_part(offbeat.algorithms.server.ALGORITHMS, self.method)

    def test_converges_where_workers_are_alike(self) -> None:
        """To the common optimum, however stale gradients are."""
        task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
        ends = {"steps": 3000, "loss": self.left}
        assert self.run(task, f"{N} lognormal(0.5)", stop=ends).reason == "target loss"

    def test_is_repeatable_and_leaves_the_method_alone(self) -> None:
        """What it draws it draws from ``server.rng``, and a run has a copy of its own."""
        task, made = quadratic(5, workers=N, noise=0.3), self.made()
        before = copy.deepcopy(trees.dump(made))
        stop = {"steps": 60}
        runs = [self.run(task, SPEEDS, made, stop=stop, seed=seed) for seed in (5, 5, 6)]
        assert trees.dump(made) == before
        np.testing.assert_array_equal(runs[0].x, runs[1].x)
        np.testing.assert_array_equal(runs[0].trace, runs[1].trace)
        assert not np.array_equal(runs[0].trace, runs[2].trace)

    def test_evaluating_does_not_disturb(self) -> None:
        """However often."""
        task = quadratic(5, workers=N, noise=0.3)
        often, rarely = (
            self.run(task, SPEEDS, stop={"steps": 60}, evaluate=evaluate)
            for evaluate in ({"steps": 1, "seconds": 0.37}, {"steps": 60})
        )
        np.testing.assert_array_equal(often.x, rarely.x)
        assert len(often.metrics) > 60

    def test_resumes_and_replays_to_the_same_bits(self, tmp_path: Path) -> None:
        """Cut at arbitrary points, resumed, replayed: one trajectory."""
        task = quadratic(5, workers=N, noise=0.3, seed=2)
        options = {"fleet": f"{N} lognormal(1.0)", "evaluate": {"steps": 13}, "seed": 4}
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
    """A method with a server."""

    def test_survives_pauses(self, tmp_path: Path) -> None:
        """Workers are away, and go on."""
        self.survives("pause", tmp_path)

    def test_survives_losses(self, tmp_path: Path) -> None:
        """Workers are away, and what they had is lost."""
        self.survives("lose", tmp_path)

    def test_survives_reassignments(self, tmp_path: Path) -> None:
        """Workers are away, and others do their jobs; or the method says that none can."""
        refused = ""
        try:
            self.survives("reassign", tmp_path)
        except offbeat.ConfigError as error:
            refused = str(error)
        assert ("belongs to its worker" in refused) == self.made().own_data

    def survives(self, on_outage: str, folder: Path) -> Any:
        """A run in which three workers are away for a while, after which everybody works again."""
        away = [(0, 20.5, 90.0), (3, 30.5, 33.0), (5, 40.0, 200.0)]
        outages = [{"worker": one, "from_s": start, "to_s": end} for one, start, end in away]
        fleet = {"workers": N, "speeds": "1..3", "on_outage": on_outage, "outages": outages}
        task, stop = quadratic(5, workers=N), {"seconds": 600}
        result = self.run(task, fleet, stop=stop, folder=folder / on_outage)
        assert result.reason == "seconds"
        late = result.trace[column(result.trace, "time_s") > 400]
        assert set(column(late, "worker")) == set(range(N))
        if on_outage != "pause":
            start = column(result.trace[column(result.trace, "worker") == 5], "start_s")
            assert not ((start >= 40.0) & (start < 200.0)).any()
            assert [row["event"] for row in result.events].count("left") == 3
        np.testing.assert_array_equal(result.x, offbeat.replay(folder / on_outage).x)
        return result


class GossipMethod(AnyMethod):
    """A method without a server."""

    topology = "ring"

    def test_declared_capabilities_hold(self) -> None:
        """The fast paths that its class declares give the numbers of one node at a time."""
        verify_capabilities(self.made(), topology=self.topology, work=self.work)

    def test_converges_without_rounds(self) -> None:
        """Asynchronous nodes reach the common optimum too."""
        if self.made().asynchronous:
            task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
            fleet, stop = f"{N} lognormal(0.5)", {"steps": 600}
            result = self.run(task, fleet, mode="asynchronous", stop=stop)
            assert result.final["loss"] < 1e-12
