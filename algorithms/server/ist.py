"""Independent subnetwork training: each round splits the model randomly among the workers.

Shulgin, Richtarik, Towards a Better Theoretical Understanding of Independent Subnetwork Training,
ICML 2024 (arXiv:2306.16484). Worker i trains the coordinates P_i with all others set to zero, and
then x <- sum_i P_i y_i. This converges to x* only if each part can be minimised while the rest is
zero.

A network is divided by its hidden neurons instead, as in the original method (Yuan et al., 2019,
BinhangYuan/IST_Release): a worker has some neurons of each hidden layer, with their incoming and
outgoing weights. Tensors outside these layers are trained by all workers and averaged. Departure:
the original normalises activations, which would change the user's model; here outgoing weights are
multiplied by the number of parts during a job. ``work="ist(...)"`` splits any model by coordinates.
The worker side is ``offbeat.workers.work.subnetworks.NeuronSteps``.

BatchNorm is divided with its channels, and so is InstanceNorm without running statistics. No worker
sees the whole network's activations, so BatchNorm's statistics are recomputed for every evaluation
and saved model, whatever the task's ``recompute_buffers``. LayerNorm, GroupNorm, RMSNorm and
LocalResponseNorm couple their neurons, so the layer before one stays whole. If no layer can be
divided, the run warns and splits the model by coordinates.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import words
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive, PositiveInt

KEYS = 2**24  # keys are sent as float32, which represents integers up to this exactly


def dealt(key: int, slot: int, slots: int, d: int) -> NDArray[np.intp]:
    """Return part ``slot`` of a random partition of range(d) into ``slots``, seeded by ``key``.

    >>> [dealt(5, slot, 3, 7).tolist() for slot in range(3)]
    [[3, 4, 2], [5, 0], [1, 6]]
    """
    order = words(np.array([key], np.uint64), d)[0].argsort()
    return np.array_split(order, slots)[slot]


class Subnetworks(Cohorts):
    """Independent subnetwork training: each worker trains a random, disjoint part of the model.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per round.
        cohort: Number of workers per round, which is also the number of parts.
        fixed: Keep the first round's partition for the whole run.
    """

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        steps: PositiveInt = 10,
        cohort: PositiveInt = 4,
        fixed: bool = False,
    ) -> None:
        super().__init__(cohort)
        options = f"lr={lr}, steps={steps}, parts={cohort}"
        self.compatible_work = (
            f"subnetwork-steps({options}, batch_norm=true)",
            f"subnetwork-steps({options})",
            f"ist({options})",
        )
        self.parts = cohort
        self.fixed = fixed

    def key(self, server: Server) -> int:
        """Return the seed of this round's partition."""
        return int(server.rng("division", 0 if self.fixed else self.round).integers(KEYS))

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        key = self.key(server)
        for slot, worker in enumerate(self.members(server)):
            self.give(server, worker, note={"key": key, "slot": slot})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        key = self.key(server)
        delta = np.zeros_like(server.x)
        layout = server.neuron_layout
        for slot, update in enumerate(got.values()):
            if layout is None:
                indices = dealt(key, slot, self.parts, delta.size)
                delta[indices] = update[: len(indices)]
            else:
                indices, _, owners = layout.find_subnetwork(key, slot, self.parts)
                delta[indices] += update[: len(indices)] / owners
        server.apply(delta)


ist = ALGORITHMS.register("ist")(Subnetworks)
