"""The base class of custom engines, and the backends of the built-in ones."""

from abc import ABC
from pathlib import Path
from typing import Unpack

from offbeat.core import system
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.experiment.engines import BuiltinEngine, EngineSettings, LoopHooks, Ray, Zmq
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.backend import GossipBackend
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.records import Records


class Engine(EngineSettings, ABC):
    """Decides where a run's jobs are computed. Subclass it and register it in ``ENGINES``.

    Override ``backend`` to compute jobs in other processes. To run the nodes of a gossip method in
    other processes under the real clock, also override ``gossip_backend``.

    Attributes:
        spec: The engine's name and options, if it was built from a spec string.
        clocks: The clocks that it supports, "virtual" or "real". The first is the default.
    """

    def backend(self, experiment: Experiment, folder: Path | None = None) -> ComputeBackend | None:
        """Start the backend that computes a run's jobs.

        Args:
            experiment: The run's settings.
            folder: The run directory, if there is one.

        Returns:
            The backend, or None to compute in this process.
        """
        return None

    def gossip_backend(
        self, experiment: Experiment, folder: Path | None = None
    ) -> GossipBackend | None:
        """Create the backend that hosts the nodes of a gossip run under the real clock.

        Args:
            experiment: The run's settings.
            folder: The run directory, if there is one.

        Returns:
            The backend, or None to simulate the nodes here, with gradients from ``backend``.
        """
        return None

    def gossip(
        self, experiment: Experiment, records: Records, **hooks: Unpack[LoopHooks]
    ) -> Loop | None:
        """Create the whole loop of a gossip run, such as a subclass of ``GossipDriver``.

        Args:
            experiment: The run's settings.
            records: Receives the trace and the metrics.
            **hooks: Callbacks to pass on to the loop.

        Returns:
            The loop, or None to use the standard one with ``gossip_backend`` or ``backend``.
        """
        return None


Engine.register(BuiltinEngine)

# Ray and ZeroMQ are slow to import, so the functions below import a backend only to start it.


def start_builtin_backend(
    engine: EngineSettings, experiment: Experiment, folder: Path | None = None
) -> ComputeBackend | None:
    """Start the compute backend of Ray or ZeroMQ; None for any other engine."""
    if isinstance(engine, Ray):
        system.require_posix('engine = "ray"')
        from offbeat.runtime.engines.ray.server import RayBackend

        return RayBackend(experiment, engine, folder)
    if isinstance(engine, Zmq):
        system.require_posix('engine = "zmq"')
        from offbeat.runtime.engines.zmq.server import ZmqBackend

        return ZmqBackend(experiment, engine, folder)
    return None


def create_builtin_gossip_backend(
    engine: EngineSettings, experiment: Experiment, folder: Path | None = None
) -> GossipBackend | None:
    """Create the gossip backend of Ray or ZeroMQ; None for any other engine."""
    if isinstance(engine, Ray):
        system.require_posix('engine = "ray"')
        from offbeat.runtime.engines.ray.gossip import RayGossip

        return RayGossip(experiment, engine, folder)
    if isinstance(engine, Zmq):
        system.require_posix('engine = "zmq"')
        from offbeat.runtime.engines.zmq.gossip import ZmqGossip

        return ZmqGossip(experiment, engine)
    return None
