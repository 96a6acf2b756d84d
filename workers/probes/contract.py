"""The contract of a probe.

    measure(task, x[d], models[k, d]) -> {name: number}

Named in ``[evaluate] probe = [...]``, it looks at every evaluation, and changes nothing.
"""

from abc import ABC, abstractmethod

from numpy.typing import NDArray

from offbeat.core.registry import Registry, Spec
from offbeat.workers.tasks.contract import Task

__all__ = ["Probe"]

PROBES = Registry("probe", group="offbeat.probes")


class Probe(ABC):
    """One measurement; it keeps nothing between two, so that a resumed run measures the same."""

    spec: Spec | None = None

    @abstractmethod
    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """Facts for a row of the metrics, by names that no other probe has.

        Args:
            task: of the run.
            x: the model ``[d]``; in gossip the nodes' mean.
            models: ``[k, d]``, those of all nodes, or of all workers that have some of their own;
                else x alone.
        """
