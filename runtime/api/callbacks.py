"""Callbacks: hooks that are called at a run's start, at each evaluation and at its end."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.runtime.api.result import Result
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.isolation import is_builtin


class StopTraining(Exception):
    """Raise it in a callback to end the run as a stop rule would. The reason is "callback"."""


class Callback:
    """Hooks called during a run. Implement any of the ``on_*`` methods; subclassing is optional.

    Raise ``offbeat.StopTraining`` in a hook to end the run and get its result. Any other exception
    ends it too, and is raised once the run's folder has a checkpoint of that moment.

    >>> import offbeat
    >>> class Worst:
    ...     loss = 0.0
    ...     def on_evaluation(self, row):
    ...         self.loss = max(self.loss, row["loss"])
    >>> worst = Worst()
    >>> result = offbeat.run("quadratic(5)", "pure", stop={"steps": 99}, callbacks=[worst])
    >>> worst.loss > result.final["loss"]
    True
    """

    def on_start(self, experiment: Experiment, folder: Path | None) -> None:
        """Called when the run starts or resumes; ``folder`` is None if it has no run folder."""

    def on_evaluation(self, row: Mapping[str, float]) -> None:
        """Called after each evaluation with its metrics: time_s, step, loss and so on."""

    def on_progress(self, status: Mapping[str, Any]) -> None:
        """Called up to ten times a second with the status that ``offbeat status`` shows.

        It has "step" (or "round"), "jobs", "time_s", "loss", and the last evaluation as "measured".
        """

    def on_end(self, result: Result | None) -> None:
        """Called at the end with the run's result, or with None if it ended with an error."""


HOOKS = [name for name in vars(Callback) if name.startswith("on_")]


class Callbacks:
    """Calls all callbacks of a run in turn.

    Raises:
        ConfigError: A callback has no hook, or one with an unknown name.

    >>> class Early:
    ...     def on_begin(self, experiment, folder): ...
    >>> Callbacks([Early()])
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the callback Early has on_begin, which is never called; \
known: on_start, on_evaluation, on_progress, on_end
    """

    def __init__(self, callbacks: Iterable[object] = ()) -> None:
        self._callbacks = list(callbacks)
        self.wants_stop = False  # whether one has raised StopTraining
        # Whether a user's callback is called with evaluations, and so may end the run at one.
        self.reads_evaluations = any(
            hasattr(one, "on_evaluation") and not is_builtin(one) for one in self._callbacks
        )
        known = ", ".join(HOOKS)
        for one in self._callbacks:
            methods = [name for name in dir(one) if name.startswith("on_")]
            if isinstance(one, type) or not methods:
                raise ConfigError(f"{one!r} is not a callback; pass an object with some of {known}")
            for name in set(methods) - set(HOOKS):
                raise ConfigError(
                    f"the callback {type(one).__name__} has {name}, which is never called; "
                    f"known: {known}"
                )

    def __call__(self, hook: str, *arguments: object) -> None:
        """Call the method named ``hook`` on each callback that has it."""
        for callback in self._callbacks:
            if (method := getattr(callback, hook, None)) is not None:
                try:
                    method(*arguments)
                except StopTraining:
                    self.wants_stop = True
