"""Embeddings with ``max_norm``, for methods in which only the optimiser may change the weights.

PyTorch shortens the rows that a forward pass reads, in place. Under AsGrad that would edit the
weights of an earlier step, and each replica would shorten other rows. So all rows are shortened
after each step of the optimiser, and what a forward pass still changes is undone behind it.
"""

from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.model.optimizer_set import list_parameter_ids

Table = nn.Embedding | nn.EmbeddingBag


@torch.no_grad()
def _shorten_rows(table: Table, weight: Tensor) -> None:
    """Shorten all rows as a forward pass would. ``fully_shard`` keeps a row on one rank."""
    assert table.max_norm is not None
    get_local(weight).renorm_(table.norm_type, 0, table.max_norm)


class NormLimits:
    """Keeps the rows of a ``module``'s embeddings within their ``max_norm``, until it is closed."""

    def __init__(self, module: nn.Module) -> None:
        tables = [
            one for one in module.modules() if isinstance(one, Table) and one.max_norm is not None
        ]
        self._weights = {table: table.weight for table in tables}
        self._read_rows: dict[Table, tuple[Tensor, Tensor, Tensor]] = {}
        self._optimizers: WeakSet[Optimizer] = WeakSet()
        self._hooks: list[RemovableHandle] = []
        for table in tables:
            _shorten_rows(table, table.weight)
            self._hooks.append(table.register_forward_pre_hook(self._copy_rows, with_kwargs=True))
            self._hooks.append(table.register_forward_hook(self._restore_rows, prepend=True))

    def follow_optimizer(self, optimizer: Optimizer) -> None:
        """Shorten the rows after each step of an optimiser."""
        if self._weights and optimizer not in self._optimizers:
            self._optimizers.add(optimizer)
            self._hooks.append(optimizer.register_step_post_hook(self._end_step))

    def _end_step(self, optimizer: Optimizer, *_: object) -> None:
        stepped = list_parameter_ids(optimizer)
        for table, weight in self._weights.items():
            if id(weight) in stepped and weight.requires_grad:
                _shorten_rows(table, weight)

    def _copy_rows(self, table: Table, args: tuple[Tensor, ...], kwargs: dict[str, Tensor]) -> None:
        indices = args[0] if args else kwargs["input"]
        rows = (indices.values() if indices.is_nested else indices).reshape(-1).long()
        weight = table.weight.data
        self._read_rows[table] = weight, rows, weight[rows]

    def _restore_rows(self, table: Table, *_: object) -> None:
        weight, rows, values = self._read_rows.pop(table)
        weight[rows] = values

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()
