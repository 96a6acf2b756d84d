"""Partial personalisation: workers share the parameters theta, and each keeps its own w_i.

    w_i <- w_i - lr dw f_i(theta, w_i), ``fit`` times, or argmin_w f_i(theta, w) ;
    then the wrapped work runs at (theta, w_i)

The server never sees w_i, because those entries of an update are zero. With ``gradient`` as the
work, this is FFGG from Mishchenko, Islamov, Gorbunov, Horvath, Partially Personalized Federated
Learning: Breaking the Curse of Data Heterogeneity, 2023 (arXiv:2305.18285); UNVERIFIED against its
pseudocode. With ``local-steps``, both parts are trained together after the fit. One theta suits all
workers only if the w_i can absorb their differences. Otherwise non-IID data hurts as usual.
"""

from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegativeInt, Positive, Seed
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.workers.tasks import newton
from offbeat.workers.tasks.contract import (
    SPLIT_PREFIXES,
    TEST,
    VALIDATION,
    Task,
)
from offbeat.workers.tasks.torch.scope import SCOPE, EvaluationScope, use_scope
from offbeat.workers.tasks.torch.task import TorchTask
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import (
    WORK,
    OwnLoop,
    PersonalizedWork,
    Work,
    WorkerState,
    as_work,
    find_personal_layer,
    get_server_input_shapes,
    get_update_size,
    make_worker_state,
    updated,
)
from offbeat.workers.work.corrected import walked
from offbeat.workers.work.parts import positions

__all__ = ["Personal", "best", "evaluated", "find_personal_layer", "personal"]

NUDGE = 1e-4  # step of the finite difference that approximates a Hessian-vector product
OWN = "own"  # key of each worker's model in its state; only the personal entries are read


class Personal(PersonalizedWork):
    """Fits each worker's personal parameters, then runs another update rule on the shared ones.

    ``personal`` describes the arguments.
    """

    def __init__(self, parts: str, work: Work, fit: int | Literal["exact"], lr: float) -> None:
        self.exact = fit == "exact"
        self.parts = parts
        self.work = work
        self.fit = 0 if fit == "exact" else fit
        self.lr = lr
        self.steps = self.fit + work.steps

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return each worker's model ``[n, d]``, and the state of the wrapped work."""
        return make_worker_state(self.work, n, x) | {OWN: np.tile(x, (n, 1))}

    def mine(self, task: Task) -> NDArray[np.intp]:
        """Return the indices of the personal entries of x.

        Raises:
            ConfigError: None of the entries are personal, or all are.
        """
        indices = positions(task.parts, self.parts)
        if len(indices) in (0, task.dim):
            raise ConfigError(
                f'personal: "{self.parts}" is {len(indices)} of {task.dim} parameters. '
                "Select some, but not all."
            )
        return indices

    def models(self, task: Task, x: NDArray, own: Array) -> NDArray:
        """Return the workers' models ``[n, d]``: ``x`` with the personal entries of ``own``."""
        mine = self.mine(task)
        y = np.array(np.broadcast_to(x, own.shape))
        y[:, mine] = to_numpy(own)[:, mine]
        return y

    def build_worker_models(self, task: Task, x: NDArray, state: WorkerState) -> NDArray:
        return self.models(task, x, state[OWN])

    def evaluate_worker_models(self, task: Task, models: NDArray) -> dict[str, float]:
        return evaluated(task, models, self.mine(task))

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Run the jobs. The first minibatches of each job are used for the fit."""
        own = kept.pop(OWN)
        indices = self.mine(task)
        y = self.models(task, to_numpy(x), own)
        is_gradient = as_work(self.work).is_plain_gradient
        fit_steps = steps - 1 if is_gradient else np.minimum(self.fit, steps - 1)

        def take_fit_step(y: NDArray, g: NDArray, active: NDArray, step: int) -> NDArray:
            y[:, indices] -= self.lr * to_numpy(g)[:, indices]
            return y

        if self.exact:
            for row, i in zip(y, worker.tolist(), strict=True):
                row[indices] = best(task, row.astype(float), i, indices)
        needs_fit = fit_steps > 0
        if needs_fit.any():
            y[needs_fit] = walked(
                task,
                y[needs_fit],
                worker[needs_fit],
                draw[needs_fit],
                fit_steps[needs_fit],
                take_fit_step,
            )[1]
        losses, updates = updated(
            self.work, task, y, worker, draw + fit_steps, steps - fit_steps, kept
        )
        updates = to_numpy(updates)
        if not is_gradient:
            y[:, indices] -= updates[:, indices]
        updates[:, indices] = 0
        kept[OWN] = task.load(y) if is_tensor(own) else y
        return losses, as_declared(task.load(updates)) if is_tensor(x) else updates


def best(task: Task, y: NDArray, worker: int, mine: NDArray[np.intp]) -> NDArray:
    """Return the values of the entries ``mine`` that minimise a worker's loss, by Newton's method.

    The other entries of ``y [d]`` stay fixed, and its personal entries are overwritten.
    """

    def compute_gradient(w: NDArray) -> NDArray:
        y[mine] = w
        gradient: NDArray = to_numpy(task.full(y[None], np.array([worker]))[1])[0, mine]
        return gradient

    def multiply_hessian(w: NDArray, v: NDArray) -> NDArray:
        h = NUDGE / (float(np.linalg.norm(v)) or 1.0)
        return (compute_gradient(w + h * v) - compute_gradient(w - h * v)) / (2 * h)

    return newton.zero(compute_gradient, multiply_hessian, y[mine])


def evaluated(task: Task, models: NDArray, mine: NDArray[np.intp]) -> dict[str, float]:
    """Return the metrics of the personalised objective f = (1/n) sum_i f_i(x_i).

    ``grad_norm`` covers the shared and all personal parameters. ``accuracy`` scores each
    worker's samples with its own model. Test metrics are means over the n models.

    Args:
        task: The task.
        models: Each worker's model, ``[n, d]``.
        mine: The indices of the personal entries.
    """
    shared = np.zeros(task.dim)
    personal_square = 0.0
    losses = []
    correct = []
    for worker, x in enumerate(models):
        loss, g = task.full(x[None], np.array([worker]))
        gradient = to_numpy(g)[0] / len(models)
        personal_square += float(gradient[mine] @ gradient[mine])
        shared += gradient
        losses.append(float(loss[0]))
        correct.append(task.correct_predictions(x, worker))
    shared[mine] = 0
    metrics = {
        "loss": float(np.mean(losses)),
        "grad_norm": float(shared @ shared + personal_square) ** 0.5,
    }
    known = [marks for marks in correct if marks is not None]
    if known:
        metrics["accuracy"] = float(np.concatenate(known).mean())
    if isinstance(task, TorchTask) and task.count_samples().keys() & {VALIDATION, TEST}:
        with use_scope((SCOPE.get() or EvaluationScope())._replace(grad_norm=False)):
            rows = [task.evaluate(x) for x in models]
        tested = [name for name in rows[0] if name.startswith(SPLIT_PREFIXES)]
        metrics |= {name: float(np.mean([row[name] for row in rows])) for name in tested}
    return metrics


@WORK.register("personal")
def personal(
    parts: str,
    work: Any = "gradient",
    *,
    fit: NonNegativeInt | Literal["exact"] = 10,
    lr: Positive = 0.1,
    seed: Seed = 0,
) -> Personal:
    """Run another update rule while some parameters stay personal to each worker.

    Args:
        parts: The personal parameters, as space-separated names of tensors or modules, such as
            "head".
        work: The update rule that runs after the personal parameters are fitted.
        fit: Number of gradient steps on the personal parameters alone. "exact" minimises over
            them instead, which needs strong convexity and exact float64 gradients.
        lr: Learning rate of the fit.
        seed: Seeds ``work`` if it is a string. It defaults to the run's seed.

    Raises:
        ConfigError: ``work`` cannot be personalised, or the personal parameters would never change.
    """
    inner = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    adapted = as_work(inner)
    if (
        isinstance(inner, OwnLoop | Compressed)
        or get_server_input_shapes(adapted, 2)
        or get_update_size(adapted, 2) != 2
    ):
        raise ConfigError(
            f"personal cannot wrap {inner.spec and inner.spec.name}. Use gradient or local-steps, "
            "and put any compression outside: compressed(C, 'personal(...)')."
        )
    if not fit and adapted.is_plain_gradient:
        raise ConfigError(
            "personal: with fit = 0 and gradients, the personal parameters never move. "
            "Set fit to 1 or more, or use local-steps."
        )
    return Personal(parts, inner, fit, lr)
