"""Who is told of a run's moments: its start, each evaluation, its end."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError


class Callback:
    """One that is told; it need not derive from this, nor have a method for every moment.

    It may look, draw and write.  What it raises ends the run, which can go on from its folder.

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

    def on_start(self, experiment: Any, folder: Path | None) -> None:
        """The run begins, or goes on; ``folder`` is None where it leaves none."""

    def on_evaluation(self, row: Mapping[str, float]) -> None:
        """A row of metrics, of server runs and gossip alike: time_s, step, loss, ..."""

    def on_progress(self, status: Mapping[str, Any]) -> None:
        """How it goes, some times a second: what ``Loop.status`` answers."""

    def on_end(self, result: Any | None) -> None:
        """The run has its ``Result``; None: it ended with an error."""


MOMENTS = [name for name in vars(Callback) if name.startswith("on_")]


class Callbacks:
    """All of a run's, as one.

    Raises:
        ConfigError: one of them would never be called.

    >>> class Early:
    ...     def on_begin(self, experiment, folder): ...
    >>> Callbacks([Early()])
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the callback Early has on_begin, which is never called; \
known: on_start, on_evaluation, on_progress, on_end
    """

    def __init__(self, callbacks: Iterable[Any] = ()) -> None:
        self._callbacks = list(callbacks)
        known = ", ".join(MOMENTS)
        for one in self._callbacks:
            methods = [name for name in dir(one) if name.startswith("on_")]
            if isinstance(one, type) or not methods:
                raise ConfigError(f"{one!r} is no callback; give an object with some of {known}")
            for name in set(methods) - set(MOMENTS):
                raise ConfigError(
                    f"the callback {type(one).__name__} has {name}, which is never called; "
                    f"known: {known}"
                )

    def __call__(self, moment: str, *facts: Any) -> None:
        """Tell each that has a method for ``moment``."""
        for one in self._callbacks:
            if (method := getattr(one, moment, None)) is not None:
                method(*facts)
