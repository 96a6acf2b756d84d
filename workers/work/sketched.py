"""Work on a part of the model: another work moves in few directions, along which it answers.

For S with few columns the other work is given F(z) = f(y + S z), from z = 0; what it moves travels
as it is, where both ends can make S of a seed.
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
from offbeat.core.registry import Count, Positive, Seed, Share
from offbeat.core.tensors import fetch
from offbeat.workers.feedback import Feedback
from offbeat.workers.layout import find_embeddings, find_tensor_shapes
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import SGD, WORK, Kept, LocalSteps, Work
from offbeat.workers.work.corrected import Corrected, slope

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


class Along(Task):
    """F(z) = f(y + S z), of another task's f.

    Args:
        task: whose f.
        y: ``[d]``.
        place: z ``[m]`` -> S z ``[d]``.
        take: g ``[d]`` -> S' g ``[m]``.
    """

    def __init__(
        self,
        task: Task,
        y: NDArray,
        place: Callable[[NDArray], NDArray],
        take: Callable[[NDArray], NDArray],
    ) -> None:
        self.task, self.y, self.place, self.take = task, y, place, take
        self.workers, self.dim = task.workers, len(take(y))
        self.worker_weights = task.worker_weights

    def initial(self, seed: int) -> NDArray:
        """Zero."""
        return np.zeros(self.dim, self.y.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        y = np.array([self.y + self.place(z) for z in x])
        losses, g = slope(self.task, y, worker, draw)
        return losses, np.array([self.take(row) for row in fetch(g)])

    def evaluate(self, x: NDArray) -> dict[str, float]:
        return self.task.evaluate(self.y + self.place(x))


def moved(
    work: Work, along: Along, worker: NDArray, draw: NDArray, steps: NDArray
) -> tuple[NDArray, NDArray]:
    """The loss ``[1]`` and the update ``[1, m]`` of one job."""
    return work.update(along, along.initial(0)[None], worker, draw, steps, {})


def forgetful(name: str, work: Any, seed: int) -> Work:
    """The work that is meant; ``seed`` is of what it draws, where a text leaves that out.

    Raises:
        ConfigError: it keeps something between jobs, which would belong to other directions.
    """
    made: Work = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if isinstance(made, Compressed) or not hasattr(made, "keep"):
        raise ConfigError(f"{name}: take gradient or local-steps; what it sends is small already")
    if made.keep(1, np.zeros(2)):
        raise ConfigError(
            f"{name}: what {made.spec} keeps between jobs belongs to other directions; give it "
            "fresh = true"
        )
    return made


class Forgetful(Compressed):
    """Base: messages of its own, and nothing is kept between jobs."""

    def __init__(self, work: Work, seed: int) -> None:
        super().__init__(identity(), work, Feedback(), seed)

    def keep(self, n: int, x: NDArray) -> Kept:
        """Nothing."""
        return {}


class Sketched(Forgetful, ABC):
    """Base: a message a job, which says its S."""

    @abstractmethod
    def along(self, task: Task, x: NDArray, worker: int, draw: int) -> tuple[Along, Any]:
        """F of one job, and what makes a message of values ``[1, m]``."""

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Message]:
        """See ``Compressed``; row by row, as each job has its own S."""
        losses, messages = np.zeros(len(x)), []
        for j, row in enumerate(fetch(x)):
            job = slice(j, j + 1)
            along, message = self.along(task, row, int(worker[j]), int(draw[j]))
            losses[job], u = moved(self.work, along, worker[job], draw[job], steps[job])
            messages.append(message(u))
        whole = Stack(messages)
        return losses, whole.dense(), whole


Sketch = Literal["randk", "bernoulli", "permk"]


class Mast(Sketched):
    """y = v + S (x - v), S = c on random coordinates, else 0; E S = I."""

    def __init__(self, share: float | list[float], work: Work, sketch: Sketch, seed: int) -> None:
        super().__init__(work, seed)
        self.share, self.sketch = share, sketch

    def keep(self, n: int, x: NDArray) -> Kept:
        """Nothing; there is a share for each worker."""
        if isinstance(self.share, list) and len(self.share) < n:
            raise ConfigError(f"mast: {len(self.share)} shares for {n} workers; give one each")
        return {}

    def drawn(self, d: int, worker: int, draw: int) -> tuple[NDArray, float, Any]:
        """The coordinates, c, and what makes a message of values ``[1, m]`` at them."""
        share = self.share[worker] if isinstance(self.share, list) else self.share
        if self.sketch == "permk":
            parts = round(1 / share)
            key = int(rng(self.seed, "sketch", 0, draw).integers(KEYS))
            at = np.sort(dealt(key, worker % parts, parts, d))
            return at, parts, lambda u: Sparse(d, at[None], Dense(u))
        draws, k = rng(self.seed, "sketch", worker, draw), count(share, d)
        seeds, c = draws.integers(2**64, size=(1,), dtype=np.uint64), d / k
        if self.sketch == "bernoulli":  # so many, and then any of them alike
            k, c = int(draws.binomial(d, share)), 1 / share
        index = subsets(seeds, d, k)
        return index[0], c, lambda u: Seeded(d, seeds, Dense(u), index)

    def along(self, task: Task, x: NDArray, worker: int, draw: int) -> tuple[Along, Any]:
        """See ``Sketched``."""
        d, v = len(x), task.initial(self.seed)
        at, c, message = self.drawn(d, worker, draw)
        y = v.copy()
        y[at] += c * (x - v)[at]
        return Along(task, y, lambda z: c * scattered(at, d, z), lambda g: c * g[at]), message


@WORK.register("mast")
def mast(
    share: Share | list[Share] = 0.5,
    work: Any = "gradient",
    *,
    sketch: Sketch = "randk",
    seed: Seed = 0,
) -> Mast:
    """Training that suits sparse submodels (MAST, Demidovich et al., 2023, arXiv:2311.16086).

    A worker sees the model v + S (x - v), v where the run began, and answers S' of a gradient:
    what is minimised is the mean loss of such submodels, whose minimum is not that of f.

    Args:
        share: K / d, of the coordinates that a worker has; or one for each, as it can bear.
        work: what it does with them.
        sketch: "randk", K random ones; "bernoulli", each with that probability; "permk", K = d / m
            ones that m workers deal among them anew in each job, m = 1 / ``share``.
        seed: of S and v; the run's own if absent.
    """
    if sketch == "permk" and (isinstance(share, list) or abs(1 / share - round(1 / share)) > 1e-6):
        raise ConfigError(f"mast: permk deals d / m coordinates; give share = 1 / m, not {share}")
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
    """y = x + B A."""

    def __init__(self, rank: int, work: Work, chain: bool, seed: int) -> None:
        super().__init__(work, seed)
        self.rank, self.chain = rank, chain

    def along(self, task: Task, x: NDArray, worker: int, draw: int) -> tuple[Along, Any]:
        """See ``Sketched``; B goes by the draw alone, so that workers in step have one."""
        link = rng(self.seed, "link", 0, draw if self.chain else 0)
        basis = Basis(int(link.integers(2**63)), find_weight_matrices(task), self.rank, len(x))
        return Along(task, x, basis.place, basis.take), lambda u: Link(basis, Dense(u))


@WORK.register("low-rank")
def low_rank(
    rank: Count = 8, work: Any = "local-steps(fresh=true)", *, chain: bool = True, seed: Seed = 0
) -> LowRank:
    """Steps B A of a model's matrices (RAC-LoRA, Malinovsky et al., 2024, arXiv:2410.08305).

    B is random and A is trained, from zero; A travels, and each job is a link of the chain.  The
    matrices are the weights of linear, attention and recurrent layers, and convolution kernels as
    [out, rest].  Biases, normalisation and embeddings stay as they are, as in LoRA.  A model
    without matrices is taken for one of a column.

    Args:
        rank: r.
        work: how A is trained.
        chain: whether each link has a new B; with one for ever, as in LoRA, most is out of reach.
        seed: of B; the run's own if absent.
    """
    return LowRank(rank, forgetful("low-rank", work, seed), chain, seed)


class SubnetworkSteps(Corrected):
    """y <- y - lr P g(y) from P x; of what P x moved the worker's own coordinates travel."""

    def __init__(self, lr: float, steps: int, parts: int) -> None:
        self.steps, self.parts = steps, parts
        self.lr = lr

    @property
    def inner(self) -> LocalSteps:
        """The steps on the worker's own coordinates."""
        return LocalSteps(SGD(self.lr, 0.0), self.steps)

    def reads(self, task: Task, x: NDArray, shard: int, note: Kept) -> NDArray:
        """The worker's own coordinates."""
        part = np.zeros(self.width(x.size), x.dtype)
        mine = dealt(int(note.get("key", 0)), int(note.get("slot", 0)), self.parts, x.size)
        part[: len(mine)] = x[mine]
        return part

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The division, and which part is the worker's."""
        return {"key": (), "slot": ()}

    def width(self, d: int) -> int:
        """d / parts."""
        return -(-d // self.parts)

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        x, d, inner = fetch(x), task.dim, self.inner
        losses, updates = np.zeros(len(x)), np.zeros_like(x)
        for j, row in enumerate(x):
            key, slot, job = int(kept["key"][j]), int(kept["slot"][j]), slice(j, j + 1)
            mine = dealt(key, slot, self.parts, d)
            place = partial(scattered, mine, d)
            along = Along(task, place(row[: len(mine)]), place, itemgetter(mine))
            losses[job], u = moved(inner, along, worker[job], draw[job], steps[job])
            updates[j, : len(mine)] = u[0]
        return losses, updates


def scattered(at: NDArray, d: int, z: NDArray) -> NDArray:
    """``[d]``: z where ``at`` says, zero elsewhere."""
    x = np.zeros(d, z.dtype)
    x[at] = z
    return x


class PathSteps(Forgetful):
    """Another work, on the modules of the shard's path."""

    def reads(self, task: Task, x: NDArray, shard: int, note: Kept) -> NDArray:
        """Those modules, one after the other."""
        return np.concatenate([x[module] for module in task.paths[shard]]) if task.paths else x

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Message]:
        """See ``Compressed``."""
        whole_task: Any = task
        own = whole_task.task if task.paths else task
        losses, updates = self.work.update(own, fetch(x), worker, draw, steps, {})
        whole = [[slice(0, task.dim)]] * task.workers
        ways = [(task.paths or whole)[path] for path in worker.tolist()]
        rows = zip(ways, fetch(updates)[:, None], strict=True)
        message = Stack([Runs(task.dim, way, Dense(update)) for way, update in rows])
        return fetch(losses), message.dense(), message


@WORK.register("path-steps")
def path_steps(work: Any = "local-steps(fresh=true)", *, seed: Seed = 0) -> PathSteps:
    """Another work on a part of the model, the path of its shard; for ``dipaco``.

    Args:
        work: that keeps nothing, as the next path is another.
        seed: of what a work given as text draws; the run's own if absent.
    """
    return PathSteps(forgetful("path-steps", work, seed), seed)


@WORK.register("ist")
def ist_steps(lr: Positive = 0.1, *, steps: Count = 10, parts: Count = 4) -> SubnetworkSteps:
    """The workers' half of the method ``ist``.

    Args:
        lr: of a local step.
        steps: of a job.
        parts: that the model is divided in.
    """
    return SubnetworkSteps(lr, steps, parts)
