"""Takes adapters out of the frozen weights into which they are merged, while they are replaced.

A merged adapter is later subtracted again. If it has changed meanwhile, the difference stays in the
frozen weights.
"""

from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from itertools import islice
from typing import Any

from torch import Tensor, nn


def _restore_modes(modes: list[tuple[nn.Module, bool]]) -> None:
    for module, is_training in modes:  # a parent comes before its children
        if module.training != is_training:
            module.train(is_training)


class Adapters:
    """The layers of a ``model`` that may merge some of its ``trainable`` parameters into others.

    These are layers that merge in ``eval()``, as loralib's do, and those of PEFT.
    """

    def __init__(self, model: nn.Module, trainable: Iterable[Tensor]) -> None:
        self._trainable = set(map(id, trainable))
        self._merging_in_eval = [
            module
            for module in model.modules()
            if type(module).train is not nn.Module.train and self._list_trained_names(module)
        ]
        self._peft_layers: list[tuple[Any, set[str]]] = [
            (
                module,
                {part for name in self._list_trained_names(module) for part in name.split(".")},
            )
            for module in model.modules()
            if "merged_adapters" in vars(module)
        ]
        self._modes_in_step = [True] * len(self._merging_in_eval)

    def _list_trained_names(self, module: nn.Module) -> list[str]:
        return [name for name, p in module.named_parameters() if id(p) in self._trainable]

    def _list_merged_peft_layers(self) -> list[Any]:
        layers = self._peft_layers
        return [layer for layer, trained in layers if trained.intersection(layer.merged_adapters)]

    def note_step(self) -> None:
        """Note which layers stay in ``eval()`` during training, and so do not merge in it."""
        self._modes_in_step = [module.training for module in self._merging_in_eval]

    def may_be_merged(self) -> bool:
        """Return whether an adapter may have been merged since the last step."""
        modes = zip(self._merging_in_eval, self._modes_in_step, strict=True)
        has_left_training = any(was_training and not now.training for now, was_training in modes)
        return has_left_training or bool(self._list_merged_peft_layers())

    @contextmanager
    def unmerged(self) -> Iterator[None]:
        """Within the block no adapter is merged. Afterwards they are, with their new values."""
        with ExitStack() as merging:
            for module in self._merging_in_eval:
                if not module.training:
                    modes = [(part, part.training) for part in module.modules()]
                    merging.callback(_restore_modes, modes)
                    module.train()
            for layer in self._list_merged_peft_layers():
                merging.callback(layer.merge, adapter_names=list(layer.merged_adapters))
                layer.unmerge()
            yield

    def iterate_unmerged[T](self, batches: Generator[T]) -> Iterator[T]:
        """Yield the ``batches``. Waiting for one applies rounds, so it happens unmerged."""
        with closing(batches):
            while True:
                with self.unmerged() if self.may_be_merged() else nullcontext():
                    fetched = list(islice(batches, 1))
                if not fetched:
                    return
                yield fetched.pop()
