"""Training in a subspace: sparse submodels, low-rank updates, subnetworks and paths.

For a matrix S with few columns, a wrapped update rule optimises F(z) = f(y + S z) from z = 0. Only
the change in z is sent, since both ends can derive S from a seed.
"""

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message, identity
from offbeat.algorithms.compression.coding import subsets
from offbeat.algorithms.compression.contract import Stack
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.low_rank import Basis, Link
from offbeat.algorithms.compression.runs import Runs
from offbeat.algorithms.compression.sparse import Seeded, Sparse, count
from offbeat.algorithms.server.ist import KEYS, dealt
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Positive, PositiveInt, Seed, Share
from offbeat.core.tensors import to_numpy
from offbeat.workers.feedback import Feedback
from offbeat.workers.layout import find_embeddings, find_tensor_shapes
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import (
    WORK,
    Work,
    WorkerState,
    get_update_size,
    list_missing_members,
    make_worker_state,
)
from offbeat.workers.work.corrected import Corrected, slope
from offbeat.workers.work.optimizers.builtin import SGD
from offbeat.workers.work.steps import LocalSteps

__all__ = [
    "Along",
    "Forgetful",
    "LowRank",
    "Mast",
    "PathSteps",
    "Sketched",
    "SubnetworkSteps",
    "forgetful",
    "ist_steps",
    "low_rank",
    "mast",
    "moved",
    "path_steps",
    "scattered",
]

WEIGHT_NAME = re.compile(r"(weight|kernel)[^.]*$|\.weight\.original\d?$")
MakeMessage = Callable[[NDArray], Message]  # builds a job's message from its update [1, m]


class Along(Task):
    """The restriction F(z) = f(y + S z) of another task to a subspace.

    Args:
        task: The task with the objective f.
        y: The subspace's origin ``[d]``.
        place: Maps z ``[m]`` to S z ``[d]``.
        take: Maps a gradient g ``[d]`` to S' g ``[m]``.
    """

    def __init__(
        self,
        task: Task,
        y: NDArray,
        place: Callable[[NDArray], NDArray],
        take: Callable[[NDArray], NDArray],
    ) -> None:
        self.task = task
        self.y = y
        self.place = place
        self.take = take
        self.workers = task.workers
        self.dim = len(take(y))
        self.worker_weights = task.worker_weights

    def initial(self, seed: int) -> NDArray:
        return np.zeros(self.dim, self.y.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        y = np.array([self.y + self.place(z) for z in x])
        losses, g = slope(self.task, y, worker, draw)
        return losses, np.array([self.take(row) for row in to_numpy(g)])

    def evaluate(self, x: NDArray) -> dict[str, float]:
        return self.task.evaluate(self.y + self.place(x))


def moved(
    work: Work, along: Along, worker: NDArray, draw: NDArray, steps: NDArray
) -> tuple[NDArray, NDArray]:
    """Run one job on ``along`` from z = 0, and return its loss ``[1]`` and update ``[1, m]``."""
    return work.update(along, along.initial(0)[None], worker, draw, steps, {})


def forgetful(name: str, work: Any, seed: int) -> Work:
    """Parse ``work``, and check that it can run in a different subspace in every job.

    Args:
        name: The wrapper's name, for error messages.
        work: An update rule or its spec string.
        seed: The default seed for a spec string.

    Raises:
        ConfigError: The work is compressed, or keeps state between jobs.
    """
    parsed: Work = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if isinstance(parsed, Compressed) or list_missing_members(parsed):
        raise ConfigError(
            f"{name} already sends small updates, and cannot wrap this work. "
            "Use gradient or local-steps."
        )
    if make_worker_state(parsed, 1, np.zeros(2)):
        raise ConfigError(
            f"{name}: {parsed.spec} keeps state between jobs, but each job trains another "
            "subspace. Set fresh = true."
        )
    return parsed


class Forgetful(Compressed):
    """Base class of stateless wrappers that build their own messages."""

    def __init__(self, work: Work, seed: int) -> None:
        super().__init__(identity(), work, Feedback(), seed)

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return {}


class Sketched(Forgetful, ABC):
    """Base class of wrappers that train each job in its own subspace S."""

    @abstractmethod
    def along(self, task: Task, x: NDArray, worker: int, draw: int) -> tuple[Along, MakeMessage]:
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
            along, make_message = self.along(task, row, int(worker[j]), int(draw[j]))
            losses[job], u = moved(self.work, along, worker[job], draw[job], steps[job])
            messages.append(make_message(u))
        stacked = Stack(messages)
        return losses, stacked.dense(), stacked


Sketch = Literal["randk", "bernoulli", "permk"]


class Mast(Sketched):
    """Trains the submodel y = v + S (x - v). S is c on random coordinates and else 0; E S = I."""

    def __init__(self, share: float | list[float], work: Work, sketch: Sketch, seed: int) -> None:
        super().__init__(work, seed)
        self.share = share
        self.sketch = sketch

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Check that there is a share for each worker. There is no state."""
        if isinstance(self.share, list) and len(self.share) < n:
            raise ConfigError(f"mast: {len(self.share)} shares for {n} workers. Pass one each.")
        return {}

    def drawn(self, d: int, worker: int, draw: int) -> tuple[NDArray, float, MakeMessage]:
        """Return a job's coordinates, their scale c, and the function that builds its message."""
        share = self.share[worker] if isinstance(self.share, list) else self.share
        if self.sketch == "permk":
            parts = round(1 / share)
            key = int(rng(self.seed, "sketch", 0, draw).integers(KEYS))
            indices = np.sort(dealt(key, worker % parts, parts, d))
            return indices, parts, lambda u: Sparse(d, indices[None], Dense(u))
        draws = rng(self.seed, "sketch", worker, draw)
        k = count(share, d)
        seeds = draws.integers(2**64, size=(1,), dtype=np.uint64)
        c = d / k
        if self.sketch == "bernoulli":  # draw the count, then a uniform subset of that size
            k = int(draws.binomial(d, share))
            c = 1 / share
        index = subsets(seeds, d, k)
        return index[0], c, lambda u: Seeded(d, seeds, Dense(u), index)

    def along(self, task: Task, x: NDArray, worker: int, draw: int) -> tuple[Along, MakeMessage]:
        d = len(x)
        v = task.initial(self.seed)
        indices, c, make_message = self.drawn(d, worker, draw)
        y = v.copy()
        y[indices] += c * (x - v)[indices]
        return Along(
            task, y, lambda z: c * scattered(indices, d, z), lambda g: c * g[indices]
        ), make_message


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
    return Mast(share, forgetful("mast", work, seed), sketch, seed)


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

    def along(self, task: Task, x: NDArray, worker: int, draw: int) -> tuple[Along, MakeMessage]:
        """Derive B from the minibatch index alone, so that synchronous workers share it."""
        link = rng(self.seed, "link", 0, draw if self.chain else 0)
        basis = Basis(int(link.integers(2**63)), find_weight_matrices(task), self.rank, len(x))
        return Along(task, x, basis.place, basis.take), lambda u: Link(basis, Dense(u))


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
    return LowRank(rank, forgetful("low-rank", work, seed), chain, seed)


class SubnetworkSteps(Corrected):
    """Local SGD on a worker's own coordinates P, with all others zero: y <- y - lr P g(y)."""

    def __init__(self, lr: float, steps: int, parts: int) -> None:
        self.steps = steps
        self.parts = parts
        self.lr = lr

    @property
    def inner(self) -> LocalSteps:
        """The steps on the worker's own coordinates."""
        return LocalSteps(SGD(self.lr, 0.0), self.steps)

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the worker's own coordinates of ``x``, padded to ``update_size``."""
        part = np.zeros(get_update_size(self, x.size), x.dtype)
        indices = dealt(int(note.get("key", 0)), int(note.get("slot", 0)), self.parts, x.size)
        part[: len(indices)] = x[indices]
        return part

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        """Declare the partition's seed, "key", and the index of the worker's part, "slot"."""
        return {"key": (), "slot": ()}

    def update_size(self, d: int) -> int:
        """Return the size of the largest part."""
        return -(-d // self.parts)

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        x = to_numpy(x)
        d = task.dim
        inner = self.inner
        losses = np.zeros(len(x))
        updates = np.zeros_like(x)
        for j, row in enumerate(x):
            key = int(kept["key"][j])
            slot = int(kept["slot"][j])
            job = slice(j, j + 1)
            indices = dealt(key, slot, self.parts, d)
            place = partial(scattered, indices, d)
            along = Along(task, place(row[: len(indices)]), place, itemgetter(indices))
            losses[job], u = moved(inner, along, worker[job], draw[job], steps[job])
            updates[j, : len(indices)] = u[0]
        return losses, updates


def scattered(at: NDArray, d: int, z: NDArray) -> NDArray:
    """Return a vector ``[d]`` with the values ``z`` at the indices ``at`` and zeros elsewhere."""
    x = np.zeros(d, z.dtype)
    x[at] = z
    return x


class PathSteps(Forgetful):
    """Runs another update rule on only the modules of the job's path."""

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the concatenated modules of the shard's path."""
        return np.concatenate([x[module] for module in task.paths[shard]]) if task.paths else x

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute the jobs and compress their updates."""
        whole_task: Any = task
        path_task = whole_task.task if task.paths else task
        losses, updates = self.work.update(path_task, to_numpy(x), worker, draw, steps, {})
        whole = [[slice(0, task.dim)]] * task.workers
        job_paths = [(task.paths or whole)[path] for path in worker.tolist()]
        rows = zip(job_paths, to_numpy(updates)[:, None], strict=True)
        message = Stack([Runs(task.dim, modules, Dense(update)) for modules, update in rows])
        return to_numpy(losses), message.dense(), message


@WORK.register("path-steps")
def path_steps(work: Any = "local-steps(fresh=true)", *, seed: Seed = 0) -> PathSteps:
    """The worker side of ``dipaco``: trains the path that belongs to the job's shard.

    Args:
        work: The update rule for the path. It must keep no state, since paths change between jobs.
        seed: Seeds ``work`` if it is a string. It defaults to the run's seed.
    """
    return PathSteps(forgetful("path-steps", work, seed), seed)


@WORK.register("ist")
def ist_steps(
    lr: Positive = 0.1, *, steps: PositiveInt = 10, parts: PositiveInt = 4
) -> SubnetworkSteps:
    """The worker side of the method ``ist``, which splits any model by coordinates.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per job.
        parts: Number of parts into which the model is split.
    """
    return SubnetworkSteps(lr, steps, parts)
