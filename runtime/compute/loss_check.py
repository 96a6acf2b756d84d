"""Compares one batch's loss in a worker with the driver's, to notice any state that it lacks.

A task's losses are repeatable, which is checked before a run. So computing one more changes no
result, and on equal machines even a random loss is the same everywhere.
"""

import math
import platform
import sys
import time
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.logs import log
from offbeat.core.randomness import rng
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded, is_builtin
from offbeat.workers.tasks.torch.task import TorchTask

PERTURBATION = 0.02  # of the initial model, whose zeros would hide whatever they multiply
NUDGE = 1e-6  # a relative change of the model that stands for rounding,
NUDGE_FACTOR = 10  # and how many times its effect on the loss is tolerated
CPU_TOLERANCE = 1e-4  # relative, for float32 and float64 on the same kind of CPU
TOLERANCE = 2e-2  # for TF32, 16 bits and other kernels
MAX_LOSS_S = 15.0  # a slower batch could make a worker miss the deadline for its start
MIN_SCALE = 1e-3  # a smaller loss may be a difference of larger terms


class Reference(NamedTuple):
    """A loss of the driver's.

    Args:
        loss: Its value.
        margin: The difference that this model's sensitivity to rounding explains.
        is_training: Whether it is that of training, and not of a torch model in eval mode.
        is_random: Whether it may depend on random numbers that differ between platforms.
        platform: See ``_describe_platform``.
    """

    loss: float
    margin: float
    is_training: bool
    is_random: bool
    platform: str | None


def measure_references(task: Task, seed: int) -> list[Reference]:
    """Return the losses with which a worker can compare, the most telling first."""
    if not _has_user_code(task):
        return []
    references = []
    try:
        for is_training in (True, False) if isinstance(task, TorchTask) else (True,):
            compute = partial(_compute_loss, task, is_training=is_training)
            x = _choose_model(task, seed)
            started_s = time.monotonic()
            loss = compute(x.copy())
            if time.monotonic() - started_s > MAX_LOSS_S:
                log.info("a batch takes too long for the workers to compare its loss")
                break
            margin = NUDGE_FACTOR * abs(compute(x * (1 + NUDGE)) - loss)
            is_random = not isinstance(task, TorchTask) or (
                not math.isclose(compute(x, number=2), loss, rel_tol=NUDGE)
            )
            if math.isfinite(margin):
                where = _describe_platform(task)
                references.append(Reference(loss, margin, is_training, is_random, where))
            if not is_random:
                break
    except Exception as error:  # workers may have data or devices that this machine lacks
        log.info("the driver cannot compute a loss for the workers to compare with: %r", error)
    return references


def find_difference(
    task: Task, seed: int, references: list[Reference]
) -> tuple[float, float] | None:
    """Return this process's loss and the driver's, if rounding and randomness do not explain it."""
    for reference in references:
        try:
            loss = _compute_loss(task, _choose_model(task, seed), reference.is_training)
        except Exception as error:  # if its own jobs fail too, they report it
            log.info("this worker cannot compute the driver's batch: %r", error)
            return None
        is_alike = reference.platform is not None and reference.platform == _describe_platform(task)
        if is_alike or not reference.is_random:
            tolerance = CPU_TOLERANCE if is_alike and _is_precise(task) else TOLERANCE
            limit = reference.margin + tolerance * max(abs(reference.loss), MIN_SCALE)
            return None if abs(loss - reference.loss) <= limit else (loss, reference.loss)
    return None


def _has_user_code(task: Task) -> bool:
    if isinstance(task, TorchTask):
        return not task.is_trusted
    wrapped = getattr(task, "task", None)
    return not is_builtin(task) or (wrapped is not None and _has_user_code(wrapped))


def _choose_model(task: Task, seed: int) -> NDArray:
    x = guarded(task).initial(seed)
    x += PERTURBATION * (2 * rng(0, "loss check").random(len(x), np.float32) - 1)
    return x


def _compute_loss(task: Task, x: NDArray, is_training: bool, number: int = 1) -> float:
    """Return a batch's loss at ``x``. ``number`` seeds a torch task's model and augmentation."""
    if not isinstance(task, TorchTask):
        first = np.zeros(1, np.int64)
        with np.errstate(all="ignore"):
            return float(guarded(task).gradient(x[None], first, first)[0][0])
    trial, model = task.trial, task.torch_model
    with trial.seeding() as seed, _avoid_compilation():
        batch = trial.load_batch(trial.job_rows[0])
        seed(number)
        with model.loaded(task.load(x)):
            if is_training:
                # With the backward pass, since hooks may keep something until it comes.
                return float(model.backward([task.task_data.augment_batch(batch, number)]))
            with model.evaluation_mode(), sys.modules["torch"].no_grad():
                return float(model.plain_loss(*batch))


def _avoid_compilation() -> AbstractContextManager[object]:
    """Keep ``torch.compile`` from seeing another batch size, which would change its kernels."""
    set_stance = getattr(sys.modules["torch"].compiler, "set_stance", None)
    if set_stance is None or "torch._dynamo" not in sys.modules:
        return nullcontext()
    context: AbstractContextManager[object] = set_stance("force_eager")
    return context


def _describe_platform(task: Task) -> str | None:
    """Return what decides the random numbers of a seed; None on a GPU, where its model does."""
    torch = sys.modules.get("torch")
    if guarded(task).computes_on_device:
        return None
    if isinstance(task, TorchTask):
        return f"{platform.machine()} {np.__version__} {sys.modules['torch'].__version__}"
    may_use_gpu = torch is not None and torch.cuda.is_initialized()
    return None if may_use_gpu else f"{platform.machine()} {np.__version__}"


def _is_precise(task: Task) -> bool:
    if not isinstance(task, TorchTask):
        return True
    model = task.torch_model
    has_wide_values = all(one.element_size() >= 4 for one in model.named_parameters().values())
    return model.autocast is None and has_wide_values
