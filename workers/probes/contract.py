"""The interface of a probe.

    measure(task, x[d], models[k, d]) -> {name: number}

A probe named in ``[evaluate] probe = [...]`` runs at every evaluation and must not change anything.
"""

from abc import ABC, abstractmethod

from numpy.typing import NDArray

from offbeat.core.registry import Registry, Spec
from offbeat.workers.tasks.contract import Task

PROBES = Registry("probe", group="offbeat.probes", has_catalog=True)


class Probe(ABC):
    """Base class of probes. A probe keeps no state, so that a resumed run measures the same."""

    spec: Spec | None = None
    metrics_on_own_shards: tuple[str, ...] = ()
    """The metrics that switch to each worker's training samples if there are several models."""

    @abstractmethod
    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """Return metrics to record, under names that no other probe uses.

        Args:
            task: The run's task.
            x: The model ``[d]``. In gossip it is the nodes' mean.
            models: The models ``[k, d]`` of all nodes, or of all workers with personal
                parameters. Otherwise it holds only x.
        """
