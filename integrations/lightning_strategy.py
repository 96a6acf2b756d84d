"""A Lightning strategy that leaves communication to ``offbeat.DistributedOptimizer``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from offbeat.core.errors import ConfigError
from offbeat.core.imports import import_optional
from offbeat.runtime.distributed.optimizer import DistributedOptimizer

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

__all__: list[str] = []  # offbeat.integrations.lightning exports the class

try:
    from lightning.pytorch.strategies import DDPStrategy
except ImportError:  # the class reports it when it is used
    DDPStrategy = object

RANKS_KEY = "offbeat_ranks"


class GossipStrategy(DDPStrategy):
    """Lightning's "ddp" strategy without the DistributedDataParallel wrapper.

        trainer = Trainer(strategy=GossipStrategy(), devices=4)

    ``configure_optimizers`` must return an ``offbeat.DistributedOptimizer``. Validation uses the
    mean model, and the module holds it after ``fit``. A checkpoint is one file, with the mean model
    as its ``state_dict`` and with every rank's own state, from which ``fit`` resumes.

    Args:
        options: Arguments of ``DDPStrategy``, such as ``timeout`` and ``process_group_backend``.
    """

    def __init__(self, **options: Any) -> None:
        import_optional("lightning", "lightning", "a Lightning Trainer's strategy")
        super().__init__(**options)
        if self._ddp_kwargs:
            raise ConfigError(
                f"GossipStrategy: {', '.join(self._ddp_kwargs)} would configure "
                "DistributedDataParallel, which it does not use. Leave that out."
            )
        self._is_training = False
        self._validation = ExitStack()
        # This rank's values, while the module holds the mean.
        self._own_buffers: dict[str, torch.Tensor] | None = None
        self._final_state: dict[str, Any] | None = None

    def configure_ddp(self) -> None:
        """Leave the module unwrapped."""

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Create the optimisers, and raise ConfigError if one of them would not communicate."""
        super().setup_optimizers(trainer)
        for optimizer in self.optimizers:
            if not isinstance(optimizer, DistributedOptimizer):
                raise ConfigError(
                    f"GossipStrategy: configure_optimizers returned {type(optimizer).__name__}, so "
                    "each rank would train alone. Wrap it in offbeat.DistributedOptimizer."
                )
        self._is_training = True
        self._final_state = None

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Within the block, accumulate gradients without communicating."""
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                stack.enter_context(optimizer.no_sync())
            yield

    @contextmanager
    def _averaged(self) -> Iterator[None]:
        """Within the block, the module holds the mean. Outside of ``fit`` it does already."""
        with ExitStack() as stack:
            if self._is_training and self._own_buffers is None:
                self._own_buffers = self._copy_buffers()
                stack.callback(setattr, self, "_own_buffers", None)
                for optimizer in self.optimizers:
                    stack.enter_context(optimizer.averaged())
            yield

    def on_validation_start(self) -> None:
        """Give the module the mean model."""
        self._validation.enter_context(self._averaged())

    def on_validation_end(self) -> None:
        """Give the module this rank's model again."""
        self._validation.close()

    def on_train_end(self) -> None:
        """Leave the mean model in the module, and keep this rank's state for later checkpoints."""
        self._final_state = self._copy_rank_state()
        self.lightning_module.load_state_dict(self.lightning_module_state_dict())
        self._is_training = False

    def on_exception(self, exception: BaseException) -> None:
        """Stop communicating, because the other ranks may not have failed."""
        self._validation.close()
        self._is_training = False

    def teardown(self) -> None:
        """Release the devices."""
        if self._is_training:  # ``fit`` loaded a checkpoint, and had nothing left to do
            self.on_train_end()
        super().teardown()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return a copy of the mean model. Every rank must call it."""
        with self._averaged():
            state: dict[str, Any] = _copy_to_host(super().lightning_module_state_dict())
        return state

    def optimizer_state(self, optimizer: DistributedOptimizer) -> dict[str, Any]:
        """Return nothing, because ``save_checkpoint`` adds the state of every rank."""
        return {}

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Gather the states of all ranks on the first, which writes the file."""
        if checkpoint.get("optimizer_states"):  # else only the weights are saved
            states = [None] * self.world_size if self.is_global_zero else None
            dist.gather_object(self._final_state or self._copy_rank_state(), states)
            checkpoint = checkpoint | {RANKS_KEY: states}
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore this rank's optimisers, parameters, buffers and loss scale.

        Raises:
            ConfigError: The checkpoint is of another strategy or number of ranks.
        """
        states = checkpoint.get(RANKS_KEY, ())
        if len(states) != self.world_size:
            raise ConfigError(
                f"ckpt_path: it has the gossip state of {len(states)} ranks, but the world size is "
                f"{self.world_size}. Resume with the same strategy and ranks, or start from its "
                "model with load_from_checkpoint."
            )
        own = states[self.global_rank]
        super().load_optimizer_state_dict(own)
        self.precision_plugin.load_state_dict(own["precision"])
        for name, buffer in self.lightning_module.named_buffers():
            buffer.copy_(own["buffers"][name])

    def _copy_buffers(self) -> dict[str, torch.Tensor]:
        return {name: _copy_to_host(one) for name, one in self.lightning_module.named_buffers()}

    def _copy_rank_state(self) -> dict[str, Any]:
        return {
            "optimizer_states": [_copy_to_host(one.state_dict()) for one in self.optimizers],
            "buffers": self._own_buffers or self._copy_buffers(),
            "precision": self.precision_plugin.state_dict(),
        }


def _copy_to_host(state: Any) -> Any:
    """Return nested containers with copies of their tensors in host memory."""
    from lightning_utilities import apply_to_collection

    return apply_to_collection(state, torch.Tensor, lambda one: one.detach().to("cpu", copy=True))
