"""The interface between a gossip run's driver and the processes that host its nodes."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.gossip.live.messages import Command, NodeReport

States = Mapping[int, dict[str, Any]]
"""The checkpointed state of each node, by index."""


class GossipBackend(ABC):
    """Starts the processes of a gossip run, sends them commands and collects their reports.

    Processes are numbered from 0, and each runs a ``NodeLoop`` for one or more nodes. The nodes
    exchange their messages directly. ``GossipDriver`` decides what to do with the reports.

    Attributes:
        nodes: The node indices of each process.
        loop_model: The model's buffers and frozen parameters, if the nodes are users' training
            loops. The backend keeps it up to date.
        restarts_processes: Whether ``replace`` also kills a process that is still there, and
            ``stop_all`` works. Otherwise a process that hangs or fails ends the run.
        job_timeout_s: After how long a job counts as hung; None for never.
        silence_limit_s: The same for a process that sends no report, without that timeout.
        notes: Warnings of the processes, for the run's result. The list is shared.
    """

    nodes: Sequence[list[int]]
    loop_model: LoopModel | None = None
    restarts_processes = False
    job_timeout_s: float | None = None
    silence_limit_s = 600.0
    notes: list[str] | None = None

    @abstractmethod
    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        """Start all processes and wait until they are reachable.

        Args:
            states: The nodes' states to resume from; None for a new run.
            incarnations: How many times each process has been replaced.

        Raises:
            ComputeError: They do not start.
        """

    @abstractmethod
    def send(self, process: int, *commands: Command) -> None:
        """Have ``process`` pass ``commands`` to ``NodeLoop.execute``, in order. Do not block."""

    @abstractmethod
    def poll(
        self, timeout_s: float
    ) -> Sequence[tuple[int, NodeReport | ProcessLost | ProcessReady]]:
        """Collect the events since the last call.

        A lost process reports nothing until it is ready again and has received ``Begin``.

        Args:
            timeout_s: How long to wait if there are none.

        Returns:
            Pairs of a process index and its event.

        Raises:
            ComputeError: The run cannot continue.
        """

    def replace(self, process: int, incarnation: int, why: str) -> None:  # noqa: B027
        """Start a replacement for a lost process, unless the platform does that itself.

        Args:
            process: Its index. Its nodes rejoin by taking their neighbours' models.
            incarnation: How many times it has been replaced, including this time.
            why: How it was lost, for messages.

        Raises:
            ComputeError: It has been replaced too often.
        """

    def stop_all(self, process: int, why: str) -> None:
        """Kill all processes because one has failed. ``start`` is called again afterwards.

        Raises:
            ComputeError: That process has been replaced too often.
        """
        raise NotImplementedError

    @abstractmethod
    def close(self) -> None:
        """Stop all processes. It may be called more than once."""
