"""What a machine that returns must know of a Lightning Trainer, beside model and optimiser."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class FitProgress:
    """The counters of Lightning's loops, the callbacks' states and the metrics that they monitor.

    Attributes:
        has_ended: Whether ``fit`` has taken its last step.
    """

    is_trainer_progress = True  # so its state is copied in every step

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self.has_ended = self._has_stopped_early = False
        self._counters: dict[str, Any] | None = None  # before the current step
        self._loaded: dict[str, Any] | None = None

    def begin_step(self) -> None:
        """Note the counters, which Lightning advances during a step."""
        self._counters = self._trainer.fit_loop.state_dict()

    def end_step(self) -> None:
        """Drop a peer's state that has come during the step, since it is of this same step."""
        self._loaded = self._counters = None

    def state_dict(self) -> dict[str, Any]:
        """Return it as of the beginning of the current step."""
        trainer = self._trainer
        return self._loaded or {
            "counters": self._counters or trainer.fit_loop.state_dict(),
            "callbacks": {one.state_key: one.state_dict() for one in trainer.callbacks},
            "metrics": dict(trainer.callback_metrics),
            "has ended": self.has_ended,
            "was complete": self.has_ended and self._is_at_limit() and not self._has_stopped_early,
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Keep a peer's for ``apply_loaded``."""
        self._loaded = saved

    def _is_at_limit(self) -> bool:
        trainer = self._trainer
        epochs = -1 if trainer.max_epochs is None else trainer.max_epochs
        return 0 <= trainer.max_steps <= trainer.global_step or 0 <= epochs <= trainer.current_epoch

    def _reopen_epoch(self) -> None:
        """Continue a complete run whose ``max_epochs`` or ``max_steps`` the script has raised."""
        epochs, loop = self._trainer.fit_loop.epoch_progress, self._trainer.fit_loop.epoch_loop
        if loop._num_ready_batches_reached():
            epochs.increment_ready()
            epochs.increment_started()
            loop.reset()
        else:  # Lightning has counted the epoch that max_steps has cut short
            for counts in epochs.total, epochs.current:
                counts.processed = counts.completed = counts.started - 1

    def apply_loaded(self) -> bool:
        """Between two steps, continue from the peer's state, and return whether there is one."""
        from lightning.pytorch.trainer import call

        trainer, saved, self._loaded = self._trainer, self._loaded, None
        if saved is None:
            return False
        epoch = trainer.current_epoch
        _load_counters(trainer.fit_loop, saved["counters"], "")
        # A state of release 0.6.0 does not say why it has ended.
        was_complete = saved.get("was complete", False)
        self._has_stopped_early = saved["has ended"] and not was_complete
        self.has_ended = self._has_stopped_early or self._is_at_limit()
        if was_complete and not self.has_ended:
            self._reopen_epoch()
        if trainer.current_epoch != epoch and not self.has_ended:
            call._call_callback_hooks(trainer, "on_train_epoch_start")
            call._call_lightning_module_hook(trainer, "on_train_epoch_start")
        for callback in trainer.callbacks:
            if state := saved["callbacks"].get(callback.state_key):
                callback.load_state_dict(state)
        trainer.callback_metrics.update(saved["metrics"])
        return True


def _load_counters(loop: Any, counters: dict[str, Any], prefix: str) -> None:
    """Load them without what Lightning does to repeat a step that a checkpoint has interrupted."""
    from lightning.pytorch.loops import _Loop

    loop._load_from_state_dict(counters, prefix)
    loop.reset_restart_stage()
    loop.restarting = False
    for name, inner in vars(loop).items():
        if isinstance(inner, _Loop):
            _load_counters(inner, counters, f"{prefix}{name}.")
