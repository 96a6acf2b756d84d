"""Independent subnetwork training: in each round workers divide the model among them, at random.

Shulgin, Richtarik, Towards a Better Theoretical Understanding of Independent Subnetwork Training,
ICML 2024 (arXiv:2306.16484).  Worker i has the coordinates P_i, sees the others as zero, and makes
steps in its own; then x <- sum_i P_i y_i.  Unless all can be minimised with the rest at zero, that
ends elsewhere than at x*.

A network is divided by its hidden neurons instead, as in the original method (Yuan et al., 2019,
BinhangYuan/IST_Release): a worker has some neurons of each hidden layer, with their incoming and
outgoing weights. Tensors outside these layers are trained by all workers and averaged. Departure:
the original normalises activations, which would change the user's model; here outgoing weights are
multiplied by the number of parts during a job. ``work="ist(...)"`` deals out coordinates of any
model. The workers' half is ``workers.subnetworks.NeuronSteps``.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import words
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Count, Positive

__all__ = ["Subnetworks", "dealt"]

KEYS = 2**24  # which single precision can tell


def dealt(key: int, slot: int, slots: int, d: int) -> NDArray[np.intp]:
    """Coordinates of the ``slot``: 0..d-1 in the order of a key's words, in ``slots`` runs.

    >>> [dealt(5, slot, 3, 7).tolist() for slot in range(3)]
    [[3, 4, 2], [5, 0], [1, 6]]
    """
    order = words(np.array([key], np.uint64), d)[0].argsort()
    return np.array_split(order, slots)[slot]


class Subnetworks(Cohorts):
    """Independent subnetwork training: x <- sum_i P_i y_i, with P_i a random division.

    Args:
        lr: of a local step.
        steps: local steps a round.
        cohort: workers of a round, each with its part.
        fixed: whether the first division is kept for ever.
    """

    def __init__(
        self, lr: Positive = 0.1, *, steps: Count = 10, cohort: Count = 4, fixed: bool = False
    ) -> None:
        super().__init__(cohort)
        options = f"(lr={lr}, steps={steps}, parts={cohort})"
        self.needs = (f"subnetwork-steps{options}", f"ist{options}")
        self.parts, self.fixed = cohort, fixed

    def key(self, server: Server) -> int:
        """Of the round's division."""
        return int(server.rng("division", 0 if self.fixed else self.round).integers(KEYS))

    def open(self, server: Server) -> None:
        key = self.key(server)
        for slot, worker in enumerate(self.members(server)):
            self.give(server, worker, note={"key": key, "slot": slot})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        key, moved = self.key(server), np.zeros_like(server.x)
        layout = server.neuron_layout
        for slot, update in enumerate(got.values()):
            if layout is None:
                mine = dealt(key, slot, self.parts, moved.size)
                moved[mine] = update[: len(mine)]
            else:
                mine, _, owners = layout.find_subnetwork(key, slot, self.parts)
                moved[mine] += update[: len(mine)] / owners
        server.apply(moved)


ist = ALGORITHMS.register("ist")(Subnetworks)
