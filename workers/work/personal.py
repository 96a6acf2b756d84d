"""Models that share some parts, and keep others to their worker.

    w_i <- w_i - lr dw f_i(theta, w_i), ``fit`` times, or argmin_w f_i(theta, w) ;
    then ``work`` at (theta, w_i)

Of w_i the server sees nothing, whatever its method: zeros come back.  With ``gradient`` for work
this is FFGG of Mishchenko, Islamov, Gorbunov, Horvath, Partially Personalized Federated Learning:
Breaking the Curse of Data Heterogeneity, 2023 (arXiv:2305.18285), whose box was not at hand
(UNVERIFIED); with ``local-steps`` both parts go on together after the fit.  One theta suits
everybody only where the w_i can fit what differs; else unlike data hurt as ever.
"""

from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Natural, Positive, Seed, Spec
from offbeat.core.tensors import fetch, is_tensor
from offbeat.workers.tasks import newton
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch.scope import SCOPE, EvaluationScope, use_scope
from offbeat.workers.tasks.torch.task import TorchTask
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import WORK, Gradient, Kept, OwnLoop, Work, hears, updated, width
from offbeat.workers.work.corrected import walked
from offbeat.workers.work.parts import positions

__all__ = ["Personal", "apart", "best", "evaluated", "personal"]

NUDGE = 1e-4  # of a difference of gradients that stands for a Hessian's product
OWN = "own"  # among what is kept: a model, of which the parts of its worker's own are read


class Personal:
    """See the module."""

    spec: Spec | None = None

    def __init__(self, parts: str, work: Work, fit: int | Literal["exact"], lr: float) -> None:
        self.exact = fit == "exact"
        self.parts, self.work, self.fit, self.lr = parts, work, 0 if fit == "exact" else fit, lr
        self.steps = self.fit + work.steps

    def keep(self, n: int, x: NDArray) -> Kept:
        """The models' own parts ``[n, d]``, and what ``work`` keeps."""
        return self.work.keep(n, x) | {OWN: np.tile(x, (n, 1))}

    def mine(self, task: Task) -> NDArray[np.intp]:
        """Entries of x that are a worker's own."""
        found = positions(task.parts, self.parts)
        if len(found) in (0, task.dim):
            raise ConfigError(f'personal: "{self.parts}" is {len(found)} of {task.dim} parameters')
        return found

    def models(self, task: Task, x: NDArray, own: Any) -> NDArray:
        """``[n, d]``: x as workers have it that keep ``own [n, d]``."""
        mine, y = self.mine(task), np.array(np.broadcast_to(x, own.shape))
        y[:, mine] = fetch(own)[:, mine]
        return y

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``; the first samples are those of the fit."""
        own = kept.pop(OWN)
        mine, y = self.mine(task), self.models(task, fetch(x), own)
        alone = type(self.work) is Gradient
        first = steps - 1 if alone else np.minimum(self.fit, steps - 1)

        def fitted(y: Any, g: Any, on: NDArray, step: int) -> Any:
            y[:, mine] -= self.lr * fetch(g)[:, mine]
            return y

        if self.exact:
            for row, i in zip(y, worker.tolist(), strict=True):
                row[mine] = best(task, row.astype(float), i, mine)
        if (some := first > 0).any():
            y[some] = walked(task, y[some], worker[some], draw[some], first[some], fitted)[1]
        losses, updates = updated(self.work, task, y, worker, draw + first, steps - first, kept)
        updates = fetch(updates)
        if not alone:
            y[:, mine] -= updates[:, mine]
        updates[:, mine] = 0
        kept[OWN] = task.load(y) if is_tensor(own) else y
        return losses, updates


def best(task: Task, y: NDArray, worker: int, mine: NDArray[np.intp]) -> NDArray:
    """argmin_w of f_i at ``y [d]`` with w in the entries ``mine``; by ``newton.zero``."""

    def slope(w: NDArray) -> NDArray:
        y[mine] = w
        found: NDArray = fetch(task.full(y[None], np.array([worker]))[1])[0, mine]
        return found

    def product(w: NDArray, v: NDArray) -> NDArray:
        h = NUDGE / (float(np.linalg.norm(v)) or 1.0)
        return (slope(w + h * v) - slope(w - h * v)) / (2 * h)

    return newton.zero(slope, product, y[mine])


def apart(work: Any) -> Personal | None:
    """The personal work in ``work``, if it is one, or around one."""
    while work is not None and not isinstance(work, Personal):
        work = getattr(work, "work", None)
    return work


def evaluated(task: Task, models: NDArray, mine: NDArray[np.intp]) -> dict[str, float]:
    """Facts of f = (1/n) sum_i f_i(x_i), of whose n models the entries ``mine`` are their own.

    grad_norm is that of f in the shared part and all own ones; accuracy, where there is one, is of
    every worker's samples under its model. Test metrics are means over the n models.
    """
    shared, own2, losses, right = np.zeros(task.dim), 0.0, [], []
    for worker, x in enumerate(models):
        loss, g = task.full(x[None], np.array([worker]))
        slope = fetch(g)[0] / len(models)
        own2 += float(slope[mine] @ slope[mine])
        shared += slope
        losses.append(float(loss[0]))
        right.append(task.right(x, worker))
    shared[mine] = 0
    facts = {"loss": float(np.mean(losses)), "grad_norm": float(shared @ shared + own2) ** 0.5}
    known = [marks for marks in right if marks is not None]
    if known:
        facts["accuracy"] = float(np.concatenate(known).mean())
    if isinstance(task, TorchTask) and "test" in task.count_samples():
        with use_scope((SCOPE.get() or EvaluationScope())._replace(grad_norm=False)):
            rows = [task.evaluate(x) for x in models]
        tested = [name for name in rows[0] if name.startswith("test_")]
        facts |= {name: float(np.mean([row[name] for row in rows])) for name in tested}
    return facts


@WORK.register("personal")
def personal(
    parts: str,
    work: Any = "gradient",
    *,
    fit: Natural | Literal["exact"] = 10,
    lr: Positive = 0.1,
    seed: Seed = 0,
) -> Personal:
    """Another work, whose models keep some parts to their worker.

    Args:
        parts: which, by name: "head", or several with spaces between them; see ``workers.parts``.
        work: what is done with a job once its worker's own parts are fitted.
        fit: steps of that, with the others as they are; "exact": their minimiser, where f_i is
            strongly convex in them and its exact gradients can be had in double precision.
        lr: of these steps.
        seed: of what a work given as text draws; the run's own if absent.
    """
    inner = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if isinstance(inner, OwnLoop | Compressed) or hears(inner, 2) or width(inner, 2) != 2:
        raise ConfigError(
            f"personal: {inner.spec and inner.spec.name} has no parts of its own; take gradient or "
            "local-steps, and compress what comes of it: compressed(C, 'personal(...)')"
        )
    if not fit and type(inner) is Gradient:
        raise ConfigError("personal: with fit = 0 and gradients, a worker's own parts never move")
    return Personal(parts, inner, fit, lr)
