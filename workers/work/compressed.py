"""Wraps an update rule so that its updates are sent compressed, with error feedback.

For a job's update u, the worker sends c = C(v), where the feedback computes v from u; see
``offbeat.workers.feedback``. ``threshold`` and ``powersgd`` default to EF14, as in their papers.
All others default to EF21, in which worker i and the server both hold h_i, initially zero:

    c = C(u - h_i)        the worker sends c
    h_i <- h_i + c        at both ends; the method receives the new h_i as the update

The server's h_i is authoritative. A job that is lost, cancelled or reassigned does not change it,
and a worker whose copy may differ is sent h_i again with its next job.

If the task computes on a device and C supports that, v is compressed there and h stays there. Only
c is copied to the host.
"""

from copy import copy
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor, Message, identity
from offbeat.algorithms.compression.contract import Stack, WarmStarted, made
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Seed
from offbeat.core.tensors import get_device, get_namespace, is_finite, is_tensor, to_numpy
from offbeat.workers.feedback import FEEDBACK, Feedback, Jobs, beside
from offbeat.workers.layout import find_tensor_shapes
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import (
    WORK,
    OwnLoop,
    Work,
    WorkerState,
    get_server_input_shapes,
    get_update_size,
    list_missing_members,
    make_worker_state,
    updated,
)

# Keys in the workers' state.
SENT = "sent"  # h, which the worker and the server both hold
WARM = "powersgd.q"  # what a ``WarmStarted`` compressor starts from


class Compressed(Work):
    """Runs another update rule, and sends its updates as compressed messages.

    A subclass that sends other messages overrides ``coded``, not ``update``.

    Args:
        compressor: The compressor C.
        work: The update rule to wrap.
        feedback: The error feedback.
        seed: Seeds the compressor, together with each job's shard and minibatch index.
    """

    binds_to_task = True

    def __init__(self, compressor: Compressor, work: Work, feedback: Feedback, seed: int) -> None:
        self.compressor = compressor
        self.work = work
        self.feedback = feedback
        self.seed = seed
        self.steps = work.steps

    def for_task(self, task: Task) -> "Compressed":
        """Return this work with a compressor that knows the shapes of the task's tensors."""
        num_models, remainder = divmod(get_update_size(self, task.dim), task.dim)
        if remainder:
            return self
        compressor = self.compressor.for_shapes(find_tensor_shapes(task) * num_models)
        if compressor is self.compressor:
            return self
        bound = copy(self)
        bound.compressor = compressor
        return bound

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return the state of the wrapped work and of the feedback, including h ``[n, d]``.

        Raises:
            ConfigError: The feedback would not converge with this compressor.
        """
        state = make_worker_state(self.work, n, x)
        d = get_update_size(self, x.size)
        x = np.zeros(d, x.dtype)
        self.feedback.check(self.compressor, d)
        self.compressor._prepare(d, x.dtype)
        if isinstance(self.compressor, WarmStarted) and self.compressor.warm_size:
            state = state | {WARM: np.zeros((n, self.compressor.warm_size), x.dtype)}
        if not self.feedback.needed(self.compressor, d):
            return state
        feedback_state = self.feedback.rows(n, x)
        clashes = state.keys() & feedback_state.keys()
        if clashes:
            raise ConfigError(
                f"compressed: work and feedback both keep {', '.join(sorted(clashes))}. "
                "Rename it in one of them."
            )
        if self.feedback.tracks:
            feedback_state = feedback_state | {SENT: np.zeros((n, d), x.dtype)}
        return state | {name: as_declared(rows) for name, rows in feedback_state.items()}

    def facts(self, messages: int) -> dict[str, float]:
        """Return the feedback's metrics, given the most ``messages`` that any worker has sent."""
        return self.feedback.facts(messages)

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return get_server_input_shapes(self.work, d)

    def update_size(self, d: int) -> int:
        return get_update_size(self.work, d)

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "update" in vars(cls) and "coded" not in vars(cls):
            raise ConfigError(
                f"{cls.__name__} overrides update, but runs call coded on compressed work. "
                "Override coded instead; update is derived from it."
            )

    def there(self, task: Task) -> bool:
        """Return whether the updates of ``task`` are compressed on its device."""
        return self.compressor.compresses_on_device and task.computes_on_device

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Return the losses, and the updates as the server will reconstruct them."""
        return self.coded(task, x, worker, draw, steps, kept)[:2]

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute k jobs and compress their updates. The arguments are those of ``update``.

        h is replaced in ``kept``, not modified, and stays on the host or device where it was. An
        update that is not finite is sent as zeros with a NaN loss, which reports the failure.

        Returns:
            The losses, the updates as the server will reconstruct them, and the message of k rows.
            The updates are a tensor if ``x`` is one and the compressor computes on the device.
        """
        feedback = self.feedback
        d = get_update_size(self, x.shape[1])
        feedback_names = [name for name in (*feedback.names, *feedback.counts) if name in kept]
        reserved = (SENT, WARM, *feedback_names)
        work_state = {name: rows for name, rows in kept.items() if name not in reserved}
        h = cast(Array, kept.get(SENT))  # None for a feedback that does not read it
        on_device = self.there(task)
        h_on_device = is_tensor(h)
        returns_tensor = on_device and is_tensor(x)
        if on_device and not is_tensor(x):
            x = as_declared(task.load(x))
        losses, updates = updated(self.work, task, x, worker, draw, steps, work_state)
        losses = to_numpy(losses)
        updates = updates if on_device else to_numpy(updates)
        kept |= work_state
        jobs = Jobs(x, worker, draw, self.seed, self.compressor, d)
        rows: dict[str, Array] = {name: beside(kept[name], updates) for name in feedback_names}
        uses_feedback = feedback.needed(self.compressor, d)
        if uses_feedback:
            if h is not None:
                h = beside(h, updates)
            updates = as_declared(feedback.send(updates, h, rows, jobs))
        if not is_finite(updates):
            lib = get_namespace(updates)
            diverged = ~lib.isfinite(updates).all(-1)
            updates = lib.where(diverged[:, None], 0, updates)
            losses = np.where(to_numpy(diverged), np.nan, losses)
        if WARM in kept:
            message = self._compress_warm(updates, jobs, kept)
        else:
            message = self._compress_rows(updates, jobs)
        device = get_device(updates)
        if not uses_feedback:
            return losses, as_declared(message.dense(device if returns_tensor else None)), message
        decoded = message.dense(device if on_device else None)
        feedback.sent(updates, decoded, rows, jobs)
        for name, row in rows.items():
            kept[name] = as_declared(row) if is_tensor(kept[name]) else to_numpy(row)
        update, h = feedback.receive(h, decoded, jobs)
        if h is not None:
            kept[SENT] = as_declared(h) if h_on_device else to_numpy(h)
        return losses, as_declared(update) if returns_tensor else to_numpy(update), message

    def _make_generators(self, jobs: Jobs) -> list[np.random.Generator]:
        address = zip(jobs.shard.tolist(), jobs.draw.tolist(), strict=True)
        return [rng(self.seed, "compress update", *job) for job in address]

    def _compress_warm(self, v: Array, jobs: Jobs, kept: WorkerState) -> Message:
        """Return the message of v, and replace the compressor's state in ``kept``."""
        assert isinstance(self.compressor, WarmStarted)
        warm = np.array(to_numpy(kept[WARM]))
        message = self.compressor.compress_warm(v, self._make_generators(jobs), warm)
        kept[WARM] = beside(warm, kept[WARM])
        return message

    def _compress_rows(self, v: Array, jobs: Jobs) -> Message:
        """Compress each row of ``v``, except those that the feedback sends uncompressed."""
        uncompressed = self.feedback.whole(jobs)
        generators = self._make_generators(jobs) if self.compressor.draws else None
        if uncompressed is None or not uncompressed.any():
            return self.compressor.compress(v, generators)
        messages = []
        for job, is_uncompressed in enumerate(uncompressed.tolist()):
            row = slice(job, job + 1)
            if is_uncompressed:
                messages.append(WHOLE.compress(v[row]))
            else:
                messages.append(self.compressor.compress(v[row], generators and generators[row]))
        return Stack(messages)

    def receive(
        self, h: NDArray, c: NDArray, x: NDArray, shard: int, draw: int
    ) -> tuple[NDArray, NDArray]:
        """Reconstruct one job's update on the server.

        Args:
            h: The server's copy of the worker's h, ``[d]``.
            c: The decoded message ``[d]``.
            x: The model that the job started from.
            shard: The job's data shard.
            draw: The job's first minibatch index.

        Returns:
            The update ``[d]`` and the new h ``[1, d]``.
        """
        jobs = Jobs(
            x[None], np.array([shard]), np.array([draw]), self.seed, self.compressor, c.size
        )
        update, new_h = self.feedback.receive(h[None], c[None], jobs)
        return as_declared(update[0]), as_declared(new_h)


WHOLE = identity()


@WORK.register("compressed")
def compressed(
    compressor: str | Compressor = "topk(0.01)",
    work: Any = "gradient",
    *,
    feedback: bool | str | Feedback | None = None,
    seed: Seed = 0,
) -> Compressed:
    """Send another update rule's updates compressed, by default with error feedback.

    Args:
        compressor: The compressor, or its spec string.
        work: The update rule to wrap, or its spec string.
        feedback: A feedback of ``offbeat.workers.feedback`` or its spec string, such as "ef14",
            "ef21-sgdm(eta=0.1)", "econtrol" or "diana". True means "ef21" and False means "none".
            None uses "ef14" for ``threshold`` and ``powersgd``, and otherwise "ef21".
        seed: Seeds the compressor, and ``work`` if it is a string. It defaults to the run's seed.

    Raises:
        ConfigError: ``work`` is incomplete, already compressed, or a user's own loop.

    >>> work = WORK.parse("compressed(topk(0.1), local-steps(adamw, steps=20))")
    >>> str(work.compressor), work.steps
    ('topk(k=0.1)', 20)
    """
    inner = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if isinstance(inner, OwnLoop | Compressed) or not hasattr(inner, "update"):
        spec = getattr(inner, "spec", None)
        raise ConfigError(
            f"compressed: the updates of {spec.name if spec else repr(inner)} cannot be "
            "compressed. Use gradient or local-steps."
        )
    missing = list_missing_members(inner)
    if missing:
        raise ConfigError(
            f"compressed: {type(inner).__name__} is not an update rule: it has no "
            f"{' and no '.join(missing)}. Derive it from offbeat.extend.Work."
        )
    compressor = made(compressor)
    if feedback is None:
        feedback = compressor.default_feedback
    if isinstance(feedback, bool):
        feedback = "ef21" if feedback else "none"
    error_feedback = FEEDBACK.parse(feedback) if isinstance(feedback, str) else feedback
    return Compressed(compressor, inner, error_feedback, seed)
