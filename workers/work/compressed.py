"""Work whose updates travel compressed, with a feedback that makes up for what is left out.

For the update u of a job a worker sends c = C(v), where v is what the feedback makes of u; see
``offbeat.workers.feedback``.  With ``threshold`` and ``powersgd`` the default is EF14, as in their
papers. With all others it is EF21: worker i and the server both hold h_i, zero at the start,

    c = C(u - h_i)        the worker sends it
    h_i <- h_i + c        at both ends; what the method sees as the update is the new h_i

What the server holds so follows from what was sent, and only c travels.  A job that is lost, taken
back or handed to another worker has not changed the server's h_i, and it is the server's that
counts: a worker of which the server cannot be sure is given h_i again with its next job.

Where a task computes on a device and C can, too, v is compressed there, h stays there, and of
the update only c crosses.
"""

from copy import copy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor, Message, identity
from offbeat.algorithms.compression.contract import Stack, made
from offbeat.algorithms.compression.powersgd import LayerwisePowerSGD
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Seed, Spec
from offbeat.core.tensors import fetch, finite, is_tensor, library
from offbeat.workers.feedback import FEEDBACK, Feedback, Jobs, beside
from offbeat.workers.layout import find_tensor_shapes
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import WORK, Kept, OwnLoop, Work, hears, updated, width

__all__ = ["Compressed", "RoundedInTransit", "compressed"]

SENT = "sent"  # h among what is kept: the sum of all that was sent
WARM = "powersgd.q"  # among what is kept: the factors that PowerSGD starts from


class Compressed:
    """``work``, of whose updates a compressor's messages travel.

    Args:
        compressor: C.
        work: what is done with a job.
        feedback: what is made up for.
        seed: of what C draws, which is a function of it and of the job's shard and draw.
    """

    spec: Spec | None = None

    def __init__(self, compressor: Compressor, work: Work, feedback: Feedback, seed: int) -> None:
        self.compressor, self.work, self.feedback, self.seed = compressor, work, feedback, seed
        self.steps = work.steps

    def for_task(self, task: Task) -> "Compressed":
        """Return this work with a compressor that knows the shapes of the task's tensors."""
        models, rest = divmod(self.width(task.dim), task.dim)
        if rest:
            return self
        compressor = self.compressor.for_shapes(find_tensor_shapes(task) * models)
        if compressor is self.compressor:
            return self
        bound = copy(self)
        bound.compressor = compressor
        return bound

    def keep(self, n: int, x: NDArray) -> Kept:
        """What ``work`` keeps, what the feedback does, and h ``[n, d]`` where there is one.

        Raises:
            ConfigError: with C the feedback would not converge.
        """
        kept, d = self.work.keep(n, x), self.width(x.size)
        x = np.zeros(d, x.dtype)
        self.feedback.check(self.compressor, d)
        if isinstance(self.compressor, LayerwisePowerSGD) and self.compressor.warm_size:
            kept = kept | {WARM: np.zeros((n, self.compressor.warm_size), x.dtype)}
        if not self.feedback.needed(self.compressor, d):
            return kept
        own = self.feedback.rows(n, x)
        if both := kept.keys() & own.keys():
            raise ConfigError(f"compressed: work and feedback both keep {', '.join(sorted(both))}")
        return kept | own | ({SENT: np.zeros((n, d), x.dtype)} if self.feedback.tracks else {})

    def facts(self, messages: int) -> dict[str, float]:
        """See ``Feedback``."""
        return self.feedback.facts(messages)

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """What ``work`` hears."""
        return hears(self.work, d)

    def width(self, d: int) -> int:
        """Numbers in an update of ``work``."""
        return width(self.work, d)

    def __init_subclass__(cls) -> None:
        if "update" in vars(cls) and "coded" not in vars(cls):
            raise ConfigError(
                f"{cls.__name__}: runs ask compressed work for its message; write coded in place "
                "of update, which is made of it"
            )

    def there(self, task: Task) -> bool:
        """Whether updates of ``task`` are compressed on its device."""
        return self.compressor.apart and task.apart

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``: the updates as the server will see them."""
        return self.coded(task, x, worker, draw, steps, kept)[:2]

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Message]:
        """``update``, and the message of k rows that travels.

        The rows of h are not changed, but replaced in ``kept``, and are the updates: tensors of
        the task's device where they were, else arrays.  What is not finite cannot be compressed:
        its loss is not a number, and tells.
        """
        feedback, d = self.feedback, self.width(x.shape[1])
        mine = [name for name in (*feedback.names, *feedback.counts) if name in kept]
        own = {name: rows for name, rows in kept.items() if name not in (SENT, WARM, *mine)}
        h: Any = kept.get(SENT)
        there, stays = self.there(task), is_tensor(h)
        if there and not is_tensor(x):
            x = task.load(x)
        losses, updates = updated(self.work, task, x, worker, draw, steps, own)
        losses, updates = fetch(losses), updates if there else fetch(updates)
        kept |= own
        jobs = Jobs(x, worker, draw, self.seed, self.compressor, d)
        rows: dict[str, Any] = {name: beside(kept[name], updates) for name in mine}
        follows = feedback.needed(self.compressor, d)
        if follows:
            h = None if h is None else beside(h, updates)
            updates = feedback.send(updates, h, rows, jobs)
        if not finite(updates):
            lib = library(updates)
            bad = ~lib.isfinite(updates).all(-1)
            updates = lib.where(bad[:, None], 0, updates)
            losses = np.where(fetch(bad), np.nan, losses)
        if WARM in kept:
            message = self._compress_warm(updates, jobs, kept)
        else:
            message = self._message(updates, jobs)
        if not follows:
            return losses, message.dense(), message
        seen = message.dense(updates.device if there else None)
        feedback.sent(updates, seen, rows, jobs)
        for name, row in rows.items():
            kept[name] = row if is_tensor(kept[name]) else fetch(row)
        update, h = feedback.receive(h, seen, jobs)
        if h is not None:
            kept[SENT] = h if stays else fetch(h)
        return losses, fetch(update) if h is None or not stays else update, message

    def _make_generators(self, jobs: Jobs) -> list[np.random.Generator]:
        address = zip(jobs.shard.tolist(), jobs.draw.tolist(), strict=True)
        return [rng(self.seed, "compress update", *job) for job in address]

    def _compress_warm(self, v: Any, jobs: Jobs, kept: Kept) -> Message:
        """Return PowerSGD's message of v, and replace the factors in ``kept``."""
        assert isinstance(self.compressor, LayerwisePowerSGD)
        warm = np.array(fetch(kept[WARM]))
        message = self.compressor.compress_warm(fetch(v), self._make_generators(jobs), warm)
        kept[WARM] = beside(warm, kept[WARM])
        return message

    def _message(self, v: Any, jobs: Jobs) -> Message:
        """C(v), each row's draws by its own address; rows that travel whole are not compressed."""
        whole = self.feedback.whole(jobs)
        generators = self._make_generators(jobs) if self.compressor.draws else None
        if whole is None or not whole.any():
            return self.compressor.compress(v, generators)
        return Stack(
            [
                WHOLE.compress(v[j : j + 1])
                if alone
                else self.compressor.compress(v[j : j + 1], generators and generators[j : j + 1])
                for j, alone in enumerate(whole.tolist())
            ]
        )

    def receive(self, h: NDArray, c: NDArray, x: NDArray, shard: int, draw: int) -> Any:
        """The server's half: of one job's message ``c [d]``, the update and the new h."""
        at = x[None], np.array([shard]), np.array([draw])
        jobs = Jobs(*at, self.seed, self.compressor, c.size)
        update, h = self.feedback.receive(h[None], c[None], jobs)
        return update[0], h


class RoundedInTransit(Compressed):
    """Same as ``Compressed``; kept for programs that import it. The runtime does not use it."""

    @staticmethod
    def of(work: Work) -> Work:
        """Return ``work`` unchanged: updates are always quantised before they are sent."""
        return work


WHOLE = identity()


@WORK.register("compressed")
def compressed(
    compressor: str | Compressor = "topk(0.01)",
    work: Any = "gradient",
    *,
    feedback: bool | str | Feedback | None = None,
    seed: Seed = 0,
) -> Compressed:
    """Another work whose updates travel compressed, with feedback or without.

    Args:
        compressor: C.
        work: what is done with a job.
        feedback: true: "ef21"; false: "none"; or "ef14", "ef21-sgdm(eta=0.1)", "econtrol", "diana",
            "clip21-sgd2m(...)", ...: see ``offbeat.workers.feedback``. None: "ef14" for
            ``threshold`` and ``powersgd``, and otherwise "ef21".
        seed: of what C, and a work given as text, draw; the run's own if absent.

    >>> work = WORK.parse("compressed(topk(0.1), local-steps(adamw, steps=20))")
    >>> str(work.compressor), work.steps
    ('topk(k=0.1)', 20)
    >>> compressed("topk(0.1)", "own-loop")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: compressed: own-loop sends its updates as they are; \
take gradient or local-steps
    """
    inner = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if isinstance(inner, OwnLoop | Compressed) or not hasattr(inner, "update"):
        named = getattr(inner, "spec", None)
        raise ConfigError(
            f"compressed: {named.name if named else repr(inner)} sends its updates as they are; "
            "take gradient or local-steps"
        )
    if lacking := [name for name in ("steps", "keep") if not hasattr(inner, name)]:
        raise ConfigError(
            f"compressed: {type(inner).__name__} is no work: it has no {' and no '.join(lacking)}"
        )
    compressor = made(compressor)
    if feedback is None:
        feedback = compressor.default_feedback
    if isinstance(feedback, bool):
        feedback = "ef21" if feedback else "none"
    made_up = FEEDBACK.parse(feedback) if isinstance(feedback, str) else feedback
    return Compressed(compressor, inner, made_up, seed)
