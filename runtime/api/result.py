"""The result of a run: its model, metrics and trace."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.shapes import unwrap_shapes
from offbeat.runtime.api.plots import write_overview
from offbeat.runtime.api.result_groups import check_labels, compare_results
from offbeat.runtime.api.seed_groups import write_curves
from offbeat.runtime.api.seed_tables import write_table
from offbeat.runtime.compute.flat import load_into_module
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import DIVERGING, DRIFTING, describe_divergence
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.run.best import NO_BEST, BestModel
from offbeat.runtime.run.records import TRACE_COLUMNS, FilePrefix, read_trace, read_trace_chunks
from offbeat.runtime.run.weights import load_loop_model
from offbeat.workers.tasks import TorchTask

if TYPE_CHECKING:
    import pandas
    from torch import nn

CHUNK_ROWS = 2**14  # in one piece of a trace that is held in memory


@dataclass(frozen=True, kw_only=True, repr=False)
class Result:
    """The model, metrics and trace of a finished run.

    Args:
        experiment: The settings of the run.
        reason: Why it ended: "steps", "seconds", "gradients", "epochs", "target loss" (or another
            metric), "patience", "callback", "wall time", "interrupted", or "idle" (no job was left
            that could finish).
        x: The final parameters as one flat vector ``[d]``. In gossip, the mean over the nodes.
        metrics: One dict per evaluation, with time_s, step, gradients, loss, busy and others.
        final: The same for the end of the run.
        histogram: The number of updates with each staleness, from 0 upwards.
        facts: Counts of the whole run: concurrency (the most jobs in flight at once, tau_C), and
            lost, reassigned and cancelled jobs. With ``balance`` also the lists worker_samples,
            sample_shares and update_shares.
        outstanding: For each job still in flight at the end, the step of the model that it read.
        events: The workers' outages.
        notes: Messages about the run, such as a damaged checkpoint that was skipped.
        folder: The run folder, or None if nothing was saved.
        best: The best evaluation by ``evaluate.monitor``, with its ``metrics`` and parameters
            ``x``; None if the run follows no metric.
    """

    experiment: Experiment
    reason: str
    x: NDArray
    metrics: list[dict[str, float]]
    final: dict[str, float]
    histogram: NDArray
    facts: dict[str, Any]
    outstanding: list[int]
    events: list[dict[str, Any]]
    notes: list[str]
    folder: Path | None
    best: BestModel | None = None
    _trace: NDArray | None
    _trace_prefix: FilePrefix | None = None  # a resumed run appends to the same file
    _buffers: NDArray | None = None  # the mean of the workers' buffers
    _loop_model: LoopModel | None = None  # if the workers were users' training loops

    @property
    def name(self) -> str:
        """The method's name."""
        spec = self.experiment.algorithm.spec
        return spec.called if spec is not None else type(self.experiment.algorithm).__name__

    @property
    def diverging(self) -> bool:
        """Whether the loss ended far above its start, or the nodes drifted apart; see ``notes``."""
        if any(DRIFTING in note for note in self.notes):
            return True
        return describe_divergence(row.get("loss") for row in self.rows) is not None

    @cached_property
    def trace(self) -> NDArray:
        """One row per arrival, ``[arrivals, 7]``: time_s, worker, job, read_step, step, start_s,
        end_s.
        """
        if self._trace is not None:
            return self._trace
        if self.folder is None or not self.experiment.record.trace:
            return np.empty((0, len(TRACE_COLUMNS)))
        return read_trace(self.folder / "trace.jsonl", self._trace_prefix)

    def read_trace_chunks(self) -> Iterator[NDArray]:
        """Yield ``trace`` in consecutive pieces, without loading all of it from the run folder."""
        if self._trace is not None:
            for first in range(0, len(self._trace), CHUNK_ROWS):
                yield self._trace[first : first + CHUNK_ROWS]
        elif self.folder is not None and self.experiment.record.trace:
            yield from read_trace_chunks(self.folder / "trace.jsonl", self._trace_prefix)

    @property
    def rows(self) -> list[dict[str, float]]:
        """The metrics of every evaluation, including the final one."""
        ended = self.metrics and self.metrics[-1]["gradients"] == self.final["gradients"]
        return [*(self.metrics[:-1] if ended else self.metrics), self.final]

    def column(self, name: str) -> NDArray:
        """Return the metric ``name`` at every evaluation, with nan where it is missing."""
        return np.array([row.get(name, np.nan) for row in self.rows])

    def time_to(self, metric: str, level: float) -> float:
        """Return the run's seconds until a metric first reached a level.

        Between two evaluations, a falling metric is interpolated geometrically and a rising one
        linearly.

        Args:
            metric: A key of ``final``, such as "test_accuracy".
            level: The value to reach or beat.

        Returns:
            The seconds on the run's clock, or infinity if the level was never reached.

        Raises:
            ConfigError: The run has no such metric, or its direction is not declared.

        >>> import offbeat
        >>> result = offbeat.run("logistic:digits", "shuffled(lr=0.5)", stop={"steps": 300})
        >>> 0 < result.time_to("accuracy", 0.5) < result.time_to("accuracy", 0.8) < 30
        True
        >>> result.time_to("accuracy", 1.1)
        inf
        """
        directions = metrics.get_custom_directions(self.experiment.task)
        if metric not in self.final:
            hint = suggest_name(metric, metrics.filter_targets(self.final, directions))
            raise ConfigError(f'the run has no metric "{metric}"{hint}')
        curve = {key: self.column(key).tolist() for key in ("time_s", metric)}
        reached = metrics.find_cost_to_level(
            curve, metric, level, metrics.get_direction(metric, directions)
        )
        return reached.get("time_s", math.inf)

    def frame(self) -> "pandas.DataFrame":
        """Return ``rows`` as a pandas ``DataFrame``."""
        import pandas

        frame = pandas.DataFrame([dict(row) for row in self.rows])
        if "grad_norm" in frame:  # a torch task computes it when it is read
            frame["grad_norm"] = self.column("grad_norm")
        return frame

    def model(
        self,
        module: "nn.Module | None" = None,
        *,
        recompute_buffers: bool | None = None,
        best: bool = False,
    ) -> "nn.Module":
        """Return the trained torch module: the final parameters and the workers' mean buffers.

        In gossip the parameters are the mean over the nodes. Call ``eval()`` before inference.

        Args:
            module: A module to fill and return; by default a copy of the task's.
            recompute_buffers: Measure BatchNorm statistics again, for these parameters, on 2,048
                training samples. By default, the task's setting.
            best: Return the model of the best evaluation instead of the last one.

        Returns:
            ``module``, or the copy, with the trained values.

        Raises:
            ConfigError: The task has no module, ``module`` has different parameters, or the run
                kept no best model.

        >>> import torch, offbeat
        >>> from offbeat.workers.tasks import TorchTask
        >>> data = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4) % 2)
        >>> loss = torch.nn.functional.cross_entropy
        >>> task = TorchTask(torch.nn.Linear(4, 2), loss, data, workers=2)
        >>> result = offbeat.run(task, "pure", 2, stop={"steps": 50})
        >>> net = result.model(torch.nn.Linear(4, 2))
        >>> bool((net.weight.detach().reshape(-1) == torch.from_numpy(result.x[:8])).all())
        True
        >>> result.model(torch.nn.Linear(4, 3))  # doctest: +ELLIPSIS
        Traceback (most recent call last):
        ...
        offbeat.ConfigError: ...weight...
        """
        if best:
            return self._at_best().model(module, recompute_buffers=recompute_buffers)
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
        if (
            loops is not None
            and not recompute_buffers
            and loops.layout == unwrap_shapes(list(task.shapes))
        ):
            load_loop_model(trained, loops, self.x)  # the loops trained this very module
        if module is None:
            return trained
        # The task's vector ends with the parameters of its loss, which are not the module's.
        trainable = sum(parameter.requires_grad for parameter in trained.parameters())
        shapes = task.shapes[:trainable]
        size = sum(math.prod(shape) for _, shape in shapes)
        source = SimpleNamespace(module=trained, shapes=shapes, spec=task.spec)
        return load_into_module(source, self.x[:size], module)

    def _at_best(self) -> "Result":
        """Return the result with the best model in place of the last."""
        if self.best is None:
            raise ConfigError(NO_BEST)
        loops = self._loop_model
        if loops is not None:
            loops = loops.with_buffers(self.best._named_buffers or {})
        return replace(self, x=self.best.x.copy(), _buffers=self.best._buffers, _loop_model=loops)

    def loss_module(self, *, best: bool = False) -> "nn.Module":
        """Return a copy of a ``TorchTask``'s loss module with its last or ``best`` parameters.

        Raises:
            ConfigError: The task's loss is not a module.
        """
        from offbeat.workers.tasks.torch.model import LOSS_PREFIX

        if best:
            return self._at_best().loss_module()
        task = self.experiment.task
        if not isinstance(task, TorchTask):
            raise ConfigError("loss_module() needs a run of a TorchTask; this task has no module.")
        return task.copy_trained(self.x, self._buffers, LOSS_PREFIX)

    def _repr_html_(self) -> str:
        """Return the final metrics and the overview picture, for a notebook."""
        from offbeat.runtime.api.shown import render_result

        return render_result(self, self.name, self._describe_status())

    def plot(
        self,
        path: str | Path,
        *others: "Result",
        metric: str | None = None,
        x: str | None = None,
        labels: Sequence[str] | None = None,
        size: tuple[float, float] | None = None,
        log: bool | None = None,
    ) -> Path:
        """Plot this run, and compare it with ``others``.

        By default the picture is an overview: the loss and test curves against several axes, and
        the workers' timelines. With any of ``metric``, ``x``, ``size`` or ``log``, it is one panel
        for a paper. There, runs that differ only in their seed are drawn as their mean, in a band
        of one standard deviation.

        Args:
            path: The file to write. Its suffix selects the format, such as .pdf, .svg or .png.
            others: Further results.
            metric: The metric on the y axis, such as "test_accuracy". The default is "loss".
            x: The x axis: "time" (the default), "steps", "local-steps", "epochs", "bytes" or
                "epsilon".
            labels: One label per result. In a single panel, results with equal labels are
                averaged. Runs of a task that was made in Python are averaged only in this way.
            size: The panel's width and height in inches.
            log: Whether the y axis is logarithmic. By default it is if lower values are better.

        Returns:
            The path of the file.

        Raises:
            ConfigError: A run did not record the metric or the x axis, or the format is unknown.
            StorageError: The file cannot be written.
        """
        results = self._list_with(others)
        if metric is None and x is None and size is None and log is None:
            check_labels(results, labels)
            return write_overview(results, path, labels)
        return write_curves(compare_results(results, labels, metric), path, metric, x, size, log)

    def table(
        self,
        path: str | Path | None = None,
        *others: "Result",
        metrics: str | Sequence[str] | None = None,
        labels: Sequence[str] | None = None,
        format: str | None = None,
    ) -> str:
        """Tabulate the mean and standard deviation of final metrics over seeds.

        Args:
            path: The file to write, ending in .csv, .md or .tex; or None to write no file.
            others: Further results. Those that differ only in their seed share a row.
            metrics: The columns. By default, the losses and accuracies that the runs have.
            labels: One label per result; results with equal labels share a row. Runs of a task
                that was made in Python are grouped only in this way.
            format: "csv", "markdown" or "latex". By default, the path's suffix, or Markdown.

        Returns:
            The table as text.

        Raises:
            ConfigError: No run has one of the metrics, or the format is unknown.
            StorageError: The file cannot be written.
        """
        if isinstance(path, Result):
            raise ConfigError("The first argument is the path. Write result.table(None, *others).")
        return write_table(compare_results(self._list_with(others), labels), path, metrics, format)

    def _list_with(self, others: Sequence["Result"]) -> list["Result"]:
        for other in others:
            if not isinstance(other, Result):
                raise ConfigError(
                    f"Expected a Result after the path, not a {type(other).__name__}. Unpack a "
                    "list of results with *, and pass options by name."
                )
        return [self, *others]

    def _describe_status(self) -> str:
        return f"{self.reason}, {DIVERGING}" if self.diverging else self.reason

    def __str__(self) -> str:
        numbers = {k: v for k, v in self.final.items() if not isinstance(v, list)}
        splits = get_splits(self.experiment)
        texts = []
        for key, value in numbers.items():
            test_prefix, base, _ = metrics.parse_name(key)
            split = f"{splits[base]} " if base in splits and not test_prefix else ""
            texts.append(f"{split}{key} {value:.4g}")
        shown = ", ".join(texts)
        return f"{self.name}: {shown} ({self._describe_status()})"

    def __repr__(self) -> str:
        return f"<Result {self}>"
