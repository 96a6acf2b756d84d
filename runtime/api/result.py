"""What a run left: its model, its curves, its trace."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, extra, nearest
from offbeat.core.shapes import bare
from offbeat.runtime.compute.flat import load_into_module
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.run.loop_model import LoopModel
from offbeat.runtime.run.records import TRACE_COLUMNS, read_trace, read_trace_chunks
from offbeat.runtime.run.weights import load_loop_model
from offbeat.workers.tasks import TorchTask

CHUNK_ROWS = 2**14  # of a trace in memory


@dataclass(frozen=True, kw_only=True, repr=False)
class Result:
    """What a run left.

    Args:
        experiment: what was run.
        reason: why it ended: "steps", "seconds", "gradients", "epochs", "target loss" (or another
            metric), "wall time", "interrupted", or "idle" (nothing was left to arrive).
        x: the final model ``[d]``.
        metrics: one row an evaluation: time_s, step, gradients, loss, grad_norm, ...,
            staleness_mean, staleness_max, busy, outstanding.
        final: the same, at the end.
        histogram: staleness tau -> number of arrivals.
        facts: concurrency (most jobs outstanding at a time, tau_C), lost, reassigned, cancelled.
        outstanding: the step that each job still outstanding was given.
        events: outages.
        notes: sentences about the run, such as a damaged checkpoint that was skipped.
    """

    experiment: Experiment
    reason: str
    x: NDArray
    metrics: list[dict[str, float]]
    final: dict[str, float]
    histogram: NDArray
    facts: dict[str, int]
    outstanding: list[int]
    events: list[dict[str, Any]]
    notes: list[str]
    folder: Path | None
    _trace: NDArray | None
    _buffers: NDArray | None = None  # the mean of the workers'
    _loop_model: LoopModel | None = None  # if the workers were users' training loops

    @property
    def name(self) -> str:
        """The method's name."""
        spec = self.experiment.algorithm.spec
        return spec.called if spec is not None else type(self.experiment.algorithm).__name__

    @property
    def diverging(self) -> bool:
        """Whether the loss ended far above its start; ``notes`` then has the figures."""
        return describe_divergence(row.get("loss") for row in self.rows) is not None

    @cached_property
    def trace(self) -> NDArray:
        """``[arrivals, 7]``: time_s, worker, job, read_step, step, start_s, end_s."""
        if self._trace is not None:
            return self._trace
        if self.folder is None or not self.experiment.record.trace:
            return np.empty((0, len(TRACE_COLUMNS)))
        return read_trace(self.folder / "trace.jsonl")

    def read_trace_chunks(self) -> Iterator[NDArray]:
        """Yield ``trace`` in consecutive pieces, without loading all of it from the run folder."""
        if self._trace is not None:
            for first in range(0, len(self._trace), CHUNK_ROWS):
                yield self._trace[first : first + CHUNK_ROWS]
        elif self.folder is not None and self.experiment.record.trace:
            yield from read_trace_chunks(self.folder / "trace.jsonl")

    @property
    def rows(self) -> list[dict[str, float]]:
        """The metrics, the final evaluation included."""
        ended = self.metrics and self.metrics[-1]["gradients"] == self.final["gradients"]
        return [*(self.metrics[:-1] if ended else self.metrics), self.final]

    def column(self, name: str) -> NDArray:
        """One column of the metrics, the final evaluation included; nan where it was not known."""
        return np.array([row.get(name, np.nan) for row in self.rows])

    def time_to(self, metric: str, level: float) -> float:
        """Seconds of the run until ``metric`` was at ``level`` or better; infinity: it never was.

        Between two evaluations as in a study's table; see ``metrics.reached``.

        Raises:
            ConfigError: the run has no such metric, or nobody says which way it is better.

        >>> import offbeat
        >>> result = offbeat.run("logistic:digits", "shuffled(lr=0.5)", stop={"steps": 300})
        >>> 0 < result.time_to("accuracy", 0.5) < result.time_to("accuracy", 0.8) < 30
        True
        >>> result.time_to("accuracy", 1.1)
        inf
        """
        own = metrics.own(self.experiment.task)
        if metric not in self.final:
            known = nearest(metric, metrics.directed(self.final, own))
            raise ConfigError(f'the run has no metric "{metric}"{known}')
        curve = {key: self.column(key).tolist() for key in ("time_s", metric)}
        reach = metrics.reached(curve, metric, level, metrics.better(metric, own))
        return reach.get("time_s", math.inf)

    def frame(self) -> Any:
        """The metrics as a pandas ``DataFrame``: a row an evaluation, the final one included."""
        pandas = extra("pandas", "report", "Result.frame")
        frame = pandas.DataFrame([dict(row) for row in self.rows])
        if "grad_norm" in frame:  # a torch task computes it when it is read
            frame["grad_norm"] = self.column("grad_norm")
        return frame

    def model(self, module: Any = None, *, recompute_buffers: bool | None = None) -> Any:
        """Return the trained torch module: the final parameters and the workers' mean buffers.

        In gossip the parameters are the mean over the nodes. Call ``eval()`` before inference.

        Args:
            module: A module to fill and return; by default a copy of the task's.
            recompute_buffers: Measure BatchNorm statistics again, for these parameters, on 2,048
                training samples. By default as the task specifies.

        Raises:
            ConfigError: the task has no module, or another one.

        >>> import torch, offbeat
        >>> from offbeat.workers.tasks import TorchTask
        >>> data = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4) % 2)
        >>> loss = torch.nn.functional.cross_entropy
        >>> task = TorchTask(torch.nn.Linear(4, 2), loss, data, workers=2)
        >>> result = offbeat.run(task, "pure", 2, stop={"steps": 50})
        >>> net = result.model(torch.nn.Linear(4, 2))
        >>> bool((net.weight.detach().reshape(-1) == torch.from_numpy(result.x[:8])).all())
        True
        >>> result.model(torch.nn.Linear(4, 3))
        Traceback (most recent call last):
        ...
        offbeat.ConfigError: the model is another than the run's: weight is [3, 4] here, \
[2, 4] there; bias is [3] here, [2] there
        """
        task = self.experiment.task
        if not isinstance(task, TorchTask):
            if recompute_buffers:
                raise ConfigError(
                    "recompute_buffers needs the training data, which only a TorchTask has. Call "
                    "torch.optim.swa_utils.update_bn(loader, result.model(module)) instead."
                )
            if self._loop_model is not None and module is not None:
                return load_loop_model(module, self._loop_model, self.x)
            return load_into_module(task, self.x, module)
        buffers = self._buffers
        if recompute_buffers is None:
            recompute_buffers = task.recompute_buffers
        if recompute_buffers:
            buffers = task.recompute_statistics(self.x, buffers)
        trained = task.copy_trained(self.x, buffers)
        loops = self._loop_model
        if loops is not None and not recompute_buffers and loops.layout == bare(list(task.shapes)):
            load_loop_model(trained, loops, self.x)  # the loops trained this very module
        if module is None:
            return trained
        shapes = task.shapes[: sum(p.requires_grad for p in trained.parameters())]  # not the loss's
        size = sum(math.prod(shape) for _, shape in shapes)
        return load_into_module(
            SimpleNamespace(module=trained, shapes=shapes), self.x[:size], module
        )

    def loss_module(self) -> Any:
        """Return a copy of a ``TorchTask``'s loss module with its trained parameters.

        Raises:
            ConfigError: The task's loss is not a module.
        """
        from offbeat.workers.tasks.torch.model import LOSS_PREFIX

        task = self.experiment.task
        if not isinstance(task, TorchTask):
            raise ConfigError("only a TorchTask has a loss module")
        return task.copy_trained(self.x, self._buffers, LOSS_PREFIX)

    def _repr_html_(self) -> str:
        """The curves, where matplotlib is installed, and the final metrics."""
        from offbeat.runtime.api.shown import render_result

        return render_result(self)

    def plot(self, path: str | Path, *others: "Result") -> Path:
        """Write the picture: loss against virtual time and steps, and the workers' timelines.

        Args:
            path: whose ending says the format.
            others: results to compare this one with.
        """
        from offbeat.runtime.api.plots import write_overview

        return write_overview([self, *others], path)

    def __str__(self) -> str:
        numbers = {k: v for k, v in self.final.items() if not isinstance(v, list)}
        splits = get_splits(self.experiment)
        texts = []
        for key, value in numbers.items():
            test_prefix, base, _ = metrics.parse_name(key)
            split = f"{splits[base]} " if base in splits and not test_prefix else ""
            texts.append(f"{split}{key} {value:.4g}")
        shown = ", ".join(texts)
        status = f"{self.reason}, {DIVERGING}" if self.diverging else self.reason
        return f"{self.name}: {shown} ({status})"

    def __repr__(self) -> str:
        return f"<Result {self}>"
