"""Whether custom tasks, work, feedback and compressors may compute several rows in one call.

This applies the trial of ``core/trial.py`` to them. Where a batch differs from its single rows, the
runtime passes one row at a time.
"""

from collections.abc import Callable, Sequence
from copy import copy
from functools import partial

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.core.capabilities import find_custom_parts, get_declared
from offbeat.core.instances import copy_instance, find_changes
from offbeat.core.tensors import concatenate, to_numpy
from offbeat.core.trial import (
    BATCHES,
    MAX_COLUMNS,
    ROWS,
    SCALES,
    Case,
    Form,
    Trial,
    attempt,
    draw_rows,
)
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import Guarded, is_builtin
from offbeat.workers.work.contract import (
    Work,
    WorkerState,
    copy_rows,
    get_server_input_shapes,
    make_worker_state,
    updated,
)
from offbeat.workers.work.optimizers.contract import InnerOptimizer
from offbeat.workers.work.optimizers.custom import forget_verdicts

# How far the trial's models are from the initial one, relative to its size: near it, and far enough
# for gradients to be clipped.
DISTANCES = (0.1, 100.0)
TOLERANCE = 1e-8
FLOAT32_TOLERANCE = 1e-3

Rows = Sequence[slice]


def may_batch(part: object) -> bool:
    """Return whether a task, work or compressor is known to be safe for batches."""
    verdict = BATCHES.get(part)
    if verdict is not None:
        return verdict
    declared = [get_declared(entry) for entry in _find_parts(part)]
    return all(entry is not None and entry.batch_invariant for entry in declared)


def update_jobs(
    work: Work,
    task: Task,
    x: NDArray,
    worker: NDArray,
    draw: NDArray,
    steps: NDArray,
    kept: WorkerState,
) -> tuple[NDArray, NDArray]:
    """Return ``work.update`` of k jobs, computed one at a time if the trial asks for that."""
    if BATCHES.get(work) is not False:
        return updated(work, task, x, worker, draw, steps, kept)
    rows = [slice(job, job + 1) for job in range(len(x))]
    return _update_batches(work, task, rows, x, worker, draw, steps, kept)


def choose_batching(task: Task, work: Work, seed: int) -> list[str]:
    """Decide whether ``task`` and ``work`` get batches of jobs, and return warnings about them."""
    for part in find_custom_parts(work):
        forget_verdicts(part)
    unwrapped = task.task if isinstance(task, Guarded) else task
    if _needs_trial(unwrapped):
        BATCHES.store(unwrapped, compare_task(unwrapped, seed) is not False)
    if not _needs_trial(work):
        return []
    names = _find_leaking_state(work, task, seed)
    if names:
        BATCHES.store(work, True)  # it may keep a row for each node of a synchronous round
        return [
            f"{names} changes from job to job and is shared by all workers, so one worker's job "
            "affects another's, and a resumed run differs. Keep such state in the rows that "
            "init_state() or rows() returns."
        ]
    BATCHES.store(work, compare_work(work, task, seed) is not False)
    return []


def choose_compressor_batching(compressor: Compressor, d: int) -> list[str]:
    """Decide whether ``compressor`` gets the rows of all nodes at once, and return warnings."""
    if not _needs_trial(compressor):
        return []
    x = draw_rows(np.random.default_rng(0), SCALES[0], min(d, MAX_COLUMNS))

    def compress(trial: Compressor, row: slice) -> list[NDArray]:
        return [trial.compress(x[row], np.random.default_rng(0)).dense()]

    names = _find_leak(compressor, [], compress)
    if names:
        BATCHES.store(compressor, True)
        return [
            f"{names} changes from message to message and is shared by all nodes. A compressor "
            "must keep no state; keep errors or public copies in the method's node fields."
        ]
    BATCHES.store(compressor, compare_compressor(compressor, d) is not False)
    return []


def compare_task(task: Task, seed: int) -> bool | None:
    """Return whether a batch of gradients equals its single rows; None if rows alone fail."""
    wrapped = _make_trial_task(task)
    if isinstance(wrapped, Guarded):
        BATCHES.forget(wrapped.task)
    worker = np.arange(ROWS) % task.workers

    def compute(case: Case) -> list[NDArray]:
        x = _spread_models(wrapped, seed, case.scales)
        draw = np.arange(ROWS)
        results = [wrapped.gradient(x[row], worker[row], draw[row]) for row in case.split_rows()]
        return [to_numpy(concatenate(parts)) for parts in zip(*results, strict=True)]

    return _compare_batches(Trial(compute, task.dim, magnitudes=_list_distances(ROWS)))


def compare_work(work: Work, task: Task, seed: int) -> bool | None:
    """Return whether two batches of jobs equal their single jobs; None if jobs alone fail."""
    task = _make_trial_task(task)
    k = min(ROWS, task.workers)

    def compute(case: Case) -> list[NDArray]:
        trial = copy_instance(work, [task])
        x = _spread_models(task, seed, case.scales)
        state = make_worker_state(trial, k, x[0])
        outputs = []
        for job in range(2):
            outputs += _run_jobs(trial, task, case.split_rows(), x, job, state)
        return outputs

    return _compare_batches(Trial(compute, task.dim, magnitudes=_list_distances(k)))


def compare_compressor(compressor: Compressor, d: int) -> bool | None:
    """Return whether rows are compressed together as they are alone; None if rows alone fail."""

    def compute(case: Case) -> list[NDArray]:
        trial = copy_instance(compressor)
        x = case.draw(np.random.default_rng(0))
        rng = np.random.default_rng(1)
        return [np.concatenate([trial.compress(x[row], rng).dense() for row in case.split_rows()])]

    return _compare_batches(Trial(compute, min(d, MAX_COLUMNS)))


def _compare_batches(trial: Trial) -> bool | None:
    return trial.compare(Form.STACKED, TOLERANCE, FLOAT32_TOLERANCE)


def _make_trial_task(task: Task) -> Task:
    """Return ``task`` for a trial. A custom one shares its data, but not its counters and logs."""
    unwrapped = task.task if isinstance(task, Guarded) else task
    if is_builtin(unwrapped):
        return unwrapped
    trial = copy(unwrapped)
    for name, value in getattr(unwrapped, "__dict__", {}).items():
        if isinstance(value, list | dict | set):
            vars(trial)[name] = copy(value)
    if BATCHES.get(unwrapped) is False:
        BATCHES.store(trial, False)
    return Guarded(trial)


def _find_parts(part: object) -> list[object]:
    """Return the custom classes in ``part`` that see its rows."""
    if isinstance(part, Guarded):
        part = part.task
    if isinstance(part, TorchTask) and type(part).gradient is TorchTask.gradient:
        return []
    if isinstance(part, Task):
        return [] if is_builtin(part) else [part]
    return [
        component
        for component in find_custom_parts(part)
        if not isinstance(component, InnerOptimizer)
    ]


def _needs_trial(part: object) -> bool:
    """Return whether declarations leave the question open; if they settle it, store the verdict."""
    declared = [get_declared(one) for one in _find_parts(part)]
    if any(one is not None and not one.batch_invariant for one in declared):
        BATCHES.store(part, False)
        return False
    return None in declared


def _list_distances(k: int) -> list[list[float]]:
    """Return, for each pass, how far each of k models is from the initial one."""
    return [[distance * scale for scale in SCALES[0][:k]] for distance in DISTANCES]


def _spread_models(task: Task, seed: int, distances: Sequence[float]) -> NDArray:
    """Return models at these relative distances from the initial one."""
    start = task.initial(seed)
    size = float(np.abs(start).mean()) or 1.0
    offsets = draw_rows(np.random.default_rng(0), distances, len(start))
    return (start + size * offsets).astype(start.dtype)


def _run_jobs(
    work: Work, task: Task, batches: Rows, x: NDArray, job: int, worker_state: WorkerState
) -> list[NDArray]:
    """Run each worker's job number ``job`` in the given batches, and return losses and updates."""
    k = len(x)
    inputs = {
        name: np.zeros((k, *shape), x.dtype)
        for name, shape in get_server_input_shapes(work, x.shape[1]).items()
    }
    steps = np.full(k, min(2, work.steps))
    results = _update_batches(
        work, task, batches, x, np.arange(k), job * steps, steps, worker_state | inputs
    )
    return [to_numpy(one) for one in results]


def _update_batches(
    work: Work,
    task: Task,
    batches: Rows,
    x: NDArray,
    worker: NDArray,
    draw: NDArray,
    steps: NDArray,
    worker_state: WorkerState,
) -> tuple[NDArray, NDArray]:
    """Call the work once per slice in ``batches``, and concatenate the results."""
    results = []
    for row in batches:
        state = copy_rows(worker_state, row)
        results.append(updated(work, task, x[row], worker[row], draw[row], steps[row], state))
        for name in worker_state.keys() & state.keys():
            worker_state[name][row] = state[name]
    losses, updates = zip(*results, strict=True)
    return concatenate(losses), concatenate(updates)


def _find_leaking_state(work: Work, task: Task, seed: int) -> str:
    """Return the work's attributes through which one worker's job affects another's."""
    if task.workers < 2:
        return ""
    task = _make_trial_task(task)

    def run_job(trial: Work, row: slice) -> list[NDArray]:
        x = _spread_models(task, seed, _list_distances(2)[0])
        return _run_jobs(trial, task, [row], x, 0, make_worker_state(trial, 2, x[0]))

    return _find_leak(work, [task], run_job)


def _find_leak[Part](
    part: Part, shared: Sequence[object], compute: Callable[[Part, slice], list[NDArray]]
) -> str:
    """Return the attributes through which row 0 changes the result of row 1; "" if none do."""
    fresh = copy_instance(part, shared)
    used = copy_instance(part, shared)
    isolated = attempt(partial(compute, fresh, slice(1, 2)))
    attempt(partial(compute, used, slice(0, 1)))
    after = attempt(partial(compute, used, slice(1, 2)))
    if isolated.failed or after.failed or isolated.agrees_with(after, 0.0):
        return ""
    pairs = zip(_find_parts(used), _find_parts(part), strict=False)
    return ", ".join(
        f"{type(component).__name__}.{name}"
        for component, given in pairs
        for name in find_changes(component, given)
    )
