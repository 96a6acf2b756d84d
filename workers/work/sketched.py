"""Update rules that train each job in a random subspace: sparse submodels and low-rank updates.

A *sketch* is a random matrix S with few columns. A job optimises F(z) = f(y + S z) from z = 0 with
an ordinary update rule; see ``subspace.py``. It sends only the change in z and the seed of S, from
which the receiver computes the update of the whole model.
"""

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message
from offbeat.algorithms.compression.coding import subsets
from offbeat.algorithms.compression.contract import Stack
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.low_rank import Basis, Link
from offbeat.algorithms.compression.sparse import Seeded, Sparse, count
from offbeat.algorithms.server.ist import KEYS, dealt
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import PositiveInt, Seed, Share
from offbeat.core.tensors import to_numpy
from offbeat.workers.layout import find_embeddings, find_tensor_shapes
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import (
    WORK,
    Work,
    WorkerState,
)
from offbeat.workers.work.subspace import (
    StatelessWrapper,
    SubspaceTask,
    parse_stateless_work,
    scatter,
    train_in_subspace,
)

WEIGHT_NAME = re.compile(r"(weight|kernel)[^.]*$|\.weight\.original\d?$")
MakeMessage = Callable[[NDArray], Message]  # builds a job's message from its update [1, m]


class Sketched(StatelessWrapper, ABC):
    """Base class of wrappers that train each job in its own subspace S."""

    @abstractmethod
    def restrict_task(
        self, task: Task, x: NDArray, worker: int, draw: int
    ) -> tuple[SubspaceTask, MakeMessage]:
        """Return a job's restricted task, and the function that builds its message."""

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Run the jobs one at a time, since each has its own subspace."""
        losses = np.zeros(len(x))
        messages = []
        for j, row in enumerate(to_numpy(x)):
            job = slice(j, j + 1)
            subspace, make_message = self.restrict_task(task, row, int(worker[j]), int(draw[j]))
            losses[job], update = train_in_subspace(
                self.work, subspace, worker[job], draw[job], steps[job]
            )
            messages.append(make_message(update))
        stacked = Stack(messages)
        return losses, stacked.dense(), stacked


Sketch = Literal["randk", "bernoulli", "permk"]


class Mast(Sketched):
    """Trains a submodel that differs from the initial model v in some random coordinates.

    The submodel is y = v + S (x - v). S multiplies those coordinates by a scale and the others by
    zero, and its mean is the identity.
    """

    def __init__(self, share: float | list[float], work: Work, sketch: Sketch, seed: int) -> None:
        super().__init__(work, seed)
        self.share = share
        self.sketch = sketch

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Check that there is a share for each worker. There is no state."""
        if isinstance(self.share, list) and len(self.share) < n:
            raise ConfigError(f"mast: {len(self.share)} shares for {n} workers. Pass one each.")
        return {}

    def draw_coordinates(
        self, d: int, worker: int, draw: int
    ) -> tuple[NDArray, float, MakeMessage]:
        """Return a job's coordinates, their scale, and the function that builds its message."""
        share = self.share[worker] if isinstance(self.share, list) else self.share
        if self.sketch == "permk":
            parts = round(1 / share)
            key = int(rng(self.seed, "sketch", 0, draw).integers(KEYS))
            indices = np.sort(dealt(key, worker % parts, parts, d))
            return indices, parts, lambda update: Sparse(d, indices[None], Dense(update))
        generator = rng(self.seed, "sketch", worker, draw)
        seeds = generator.integers(2**64, size=(1,), dtype=np.uint64)
        if self.sketch == "bernoulli":  # draw the count, then a uniform subset of that size
            size = int(generator.binomial(d, share))
            scale = 1 / share
        else:
            size = count(share, d)
            scale = d / size
        subset = subsets(seeds, d, size)
        return subset[0], scale, lambda update: Seeded(d, seeds, Dense(update), subset)

    def restrict_task(
        self, task: Task, x: NDArray, worker: int, draw: int
    ) -> tuple[SubspaceTask, MakeMessage]:
        d = len(x)
        indices, scale, make_message = self.draw_coordinates(d, worker, draw)
        initial = task.initial(self.seed)
        submodel = initial.copy()
        submodel[indices] += scale * (x - initial)[indices]
        subspace = SubspaceTask(
            task,
            submodel,
            place=lambda z: scale * scatter(indices, d, z),
            take=lambda gradient: scale * gradient[indices],
        )
        return subspace, make_message


@WORK.register("mast")
def mast(
    share: Share | list[Share] = 0.5,
    work: Any = "gradient",
    *,
    sketch: Sketch = "randk",
    seed: Seed = 0,
) -> Mast:
    """MAST: training for sparse submodels (Demidovich et al., 2023, arXiv:2311.16086).

    A worker trains the submodel v + S (x - v), where v is the initial model, and sends S' times
    its update. This minimises the mean loss of such submodels, whose minimum differs from that
    of f.

    Args:
        share: Fraction K / d of the coordinates that a worker trains, or one fraction per worker.
        work: The update rule for those coordinates. It must keep no state.
        sketch: "randk" selects K random coordinates. "bernoulli" selects each with probability
            ``share``. "permk" partitions them among 1 / ``share`` workers in each job.
        seed: Seeds S and v. It defaults to the run's seed.
    """
    if sketch == "permk" and (isinstance(share, list) or abs(1 / share - round(1 / share)) > 1e-6):
        raise ConfigError(
            f"mast: permk splits the coordinates into m parts. Set share = 1 / m, not {share}."
        )
    return Mast(share, parse_stateless_work("mast", work, seed), sketch, seed)


def find_weight_matrices(task: Task) -> list[tuple[int, int, int]]:
    """Return the first entry, rows and columns of each weight; a kernel counts as [out, rest]."""
    matrices = {first: (first, rows, columns) for first, rows, columns in task.matrices}
    tensors = zip(task.parts.items(), find_tensor_shapes(task), find_embeddings(task), strict=True)
    for (name, part), shape, is_embedding in tensors:
        if len(shape) > 1 and not is_embedding and WEIGHT_NAME.search(name):
            matrices.setdefault(part.start, (part.start, shape[0], math.prod(shape[1:])))
    return sorted(matrices.values())


class LowRank(Sketched):
    """Trains y = x + B A for each weight matrix, with a random B and A starting at zero."""

    def __init__(self, rank: int, work: Work, chain: bool, seed: int) -> None:
        super().__init__(work, seed)
        self.rank = rank
        self.chain = chain

    def restrict_task(
        self, task: Task, x: NDArray, worker: int, draw: int
    ) -> tuple[SubspaceTask, MakeMessage]:
        """Derive B from the minibatch index alone, so that synchronous workers share it."""
        generator = rng(self.seed, "link", 0, draw if self.chain else 0)
        basis = Basis(int(generator.integers(2**63)), find_weight_matrices(task), self.rank, len(x))
        subspace = SubspaceTask(task, x, basis.place, basis.take)
        return subspace, lambda update: Link(basis, Dense(update))


@WORK.register("low-rank")
def low_rank(
    rank: PositiveInt = 8,
    work: Any = "local-steps(fresh=true)",
    *,
    chain: bool = True,
    seed: Seed = 0,
) -> LowRank:
    """Low-rank updates B A of a model's matrices (RAC-LoRA, Malinovsky et al., arXiv:2410.08305).

    B is random, and A is trained from zero and sent. The matrices are the weights of linear,
    attention and recurrent layers, and convolution kernels as [out, rest]. As in LoRA, biases,
    normalisation layers and embeddings stay frozen. A model without matrices counts as a single
    column.

    Args:
        rank: The rank r.
        work: The update rule that trains A. It must keep no state.
        chain: Draw a new B for each job. With one fixed B, as in LoRA, most directions are
            unreachable.
        seed: Seeds B. It defaults to the run's seed.
    """
    return LowRank(rank, parse_stateless_work("low-rank", work, seed), chain, seed)
