"""Runs any update rule on the part of each minibatch that ``balance`` has chosen for a job."""

import time
from collections.abc import Sequence
from itertools import groupby

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.tensors import concatenate, to_numpy
from offbeat.workers.fleet.balance import BatchPlan, would_be_late
from offbeat.workers.tasks.batch_window import use_window
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import (
    Work,
    WorkerState,
    get_server_input_shapes,
    make_worker_state,
    updated,
)
from offbeat.workers.work.wrapper import WorkWrapper

# A job's ``BatchPlan``. A server sends these with the job; a gossip node has them in its state.
# The last exists only if results are weighted by their samples.
PLAN_NAMES = ("batch.size", "batch.micro", "batch.deadline_s", "batch.mean_size")
DONE = "batch.done"  # in a worker's state: the samples per minibatch of its last job
FURTHER_DRAWS = 2**32  # between the minibatches of one job; more than a run has jobs


def write_plans(state: WorkerState, rows: slice, plans: Sequence[BatchPlan]) -> None:
    """Set the plans of the next jobs of gossip nodes, whose states are those rows of ``state``."""
    for name, column in zip(PLAN_NAMES, zip(*plans, strict=True), strict=True):
        if name not in state:
            continue
        values = state[name].copy()  # a checkpoint may refer to it
        values[rows] = column
        state[name] = values


def repeat_plan(state: WorkerState, first: WorkerState) -> WorkerState:
    """Return ``state`` for a gradient on the samples that the one with ``first`` had time for."""
    if state is not first and DONE in first:
        size, _, deadline_s, _ = PLAN_NAMES
        state[size] = first[DONE]
        state[deadline_s] = np.zeros_like(first[DONE])
    return state


class BalancedWork(WorkWrapper):
    """Computes each job of ``work`` as its ``BatchPlan`` says.

    Args:
        work: The update rule. Only plain gradients can be split into micro-batches.
        batch: The samples of a whole minibatch.
        has_server: Whether plans come with the jobs.
        is_weighted: Whether results are weighted by their samples.
    """

    _accepts_tensors = True

    def __init__(self, work: Work, batch: int, has_server: bool, is_weighted: bool = False) -> None:
        super().__init__(work)
        self._plan_names = PLAN_NAMES if is_weighted else PLAN_NAMES[:-1]
        self._batch = batch
        self._has_server = has_server

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        names = (DONE,) if self._has_server else (DONE, *self._plan_names)
        return dict(make_worker_state(self.work, n, x)) | {name: np.zeros(n) for name in names}

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        plan = dict.fromkeys(self._plan_names if self._has_server else (), ())
        return {**get_server_input_shapes(self.work, d), **plan}

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        names = [name for name in kept if name not in (DONE, *PLAN_NAMES)]
        done = np.zeros(len(x))
        results = []
        for rows, plan in self._group_jobs(kept):
            views = {name: kept[name][rows] for name in names}
            state = dict(views)
            job = x[rows], worker[rows], draw[rows], steps[rows], state
            losses, updates, done[rows] = self._accumulate(task, plan, *job)
            results.append((losses, updates))
            for name, view in views.items():
                if state.get(name, view) is view:
                    continue
                if rows == slice(0, len(x)):
                    kept[name] = state[name]
                else:
                    view[:] = state[name]
        kept[DONE] = done
        if len(results) == 1:
            return results[0]
        all_losses, all_updates = zip(*results, strict=True)
        return concatenate(all_losses), concatenate(all_updates)

    def _group_jobs(self, kept: WorkerState) -> list[tuple[slice, BatchPlan]]:
        """Return the runs of jobs with one plan. A job with a deadline is timed by itself."""
        columns = (to_numpy(kept[name]).tolist() for name in self._plan_names)
        plans = [  # a size of 0 is a job without a plan, as in a trial
            BatchPlan(int(size or self._batch), int(micro or self._batch), *rest)
            for size, micro, *rest in zip(*columns, strict=True)
        ]
        groups = []
        for plan, members in groupby(range(len(plans)), plans.__getitem__):
            rows = [*members]
            runs = [[row] for row in rows] if plan.deadline_s else [rows]
            groups += [(slice(run[0], run[-1] + 1), plan) for run in runs]
        return groups

    def _accumulate(
        self,
        task: Task,
        plan: BatchPlan,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        state: WorkerState,
    ) -> tuple[NDArray, NDArray, int]:
        """Return the mean losses and updates over the samples that were computed, and how many."""
        began_s = time.perf_counter()
        done = 0
        for start, stop in plan.list_windows():
            if would_be_late(time.perf_counter() - began_s, done, stop, plan.deadline_s):
                break
            further, first = divmod(start, self._batch)
            own_draw = draw + further * FURTHER_DRAWS if further else draw
            with use_window(first, first + stop - start) as window:
                losses, updates = updated(self.work, task, x, worker, own_draw, steps, state)
            if not window.is_applied:
                raise ConfigError(
                    "balance: the task and the work did not draw a minibatch that can be made "
                    "smaller. Remove balance, or have a custom task call select_window."
                )
            losses = to_numpy(losses)  # waits for a device, so that the time is that of the work
            if not done:
                mean_loss, mean_update = losses, updates
            else:
                weight = (stop - start) / stop
                mean_loss = mean_loss + weight * (losses - mean_loss)
                updates -= mean_update
                updates *= weight
                mean_update += updates
            done = stop
        if plan.mean_size:
            mean_update = mean_update * (done / plan.mean_size)
        return mean_loss, mean_update, done
