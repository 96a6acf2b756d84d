"""Checks what a script does to its model inside ``averaged()``.

The end of that block gives the trainable parameters their own values again, except for those that
the script has loaded or edited in it. They stay, as in plain PyTorch, and so reach ``close()``.
But such weights may have been meant for an evaluation only, so training on with them is an error.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.model.parameters import LoopParameters, sample_entries

SAMPLED_ENTRIES = 512  # of each parameter
MIN_ROUNDING = 1e-5  # of its largest entry; merging an adapter and taking it out is no change
CLOSER = 0.75  # an edit has taken back an earlier one if less than this share of it is left
FIX = (
    "Undo the change inside the same block, or make it on copy.deepcopy(model). To train on with "
    "it, make it outside the block on all ranks."
)


class _Edit(NamedTuple):
    """Samples of the parameters that a block has left changed."""

    rows: list[int]
    start: Tensor
    change: Tensor
    restored: Tensor  # after the block


def _is_rounded_copy(new: Tensor, old: Tensor) -> bool:
    """Return whether ``new`` may have come from ``old`` by ``half()``, ``to()`` and the like."""
    dtypes = [old.dtype]
    if old.is_floating_point():
        dtypes += [torch.float32, torch.float16, torch.bfloat16]
    return any(torch.equal(new.to(old), old.to(dtype).to(old.dtype)) for dtype in dtypes)


def _describe_memory(tensor: Tensor) -> tuple[object, ...]:
    return tensor.device, tensor.dtype, tensor.shape, tensor.data_ptr()


class _Block(NamedTuple):
    """What a block has done to the model."""

    start: Tensor  # samples of the parameters
    end: Tensor
    values: list[tuple[Tensor, Tensor]]  # the changed parameters and the buffers, with copies
    memories: list[
        tuple[torch.nn.Parameter, Tensor]
    ]  # the parameters that it has given other memory


class BlockEdits:
    """Compares samples of the ``parameters`` around each block, while no adapter is merged.

    A fault goes to ``parameters.damage``, and ``warn`` gets the messages that cannot wait.
    """

    def __init__(self, parameters: LoopParameters, warn: Callable[..., None]) -> None:
        self._parameters = parameters
        self._warn = warn
        self._named = {
            name: p
            for name, p in (parameters.trainable | parameters.frozen).items()
            if p.layout == torch.strided and not (p.is_meta or p.is_complex())
            if type(get_local(p)) is Tensor and get_local(p).numel()
        }
        self._names = list(self._named)
        self._roundings = [
            max(MIN_ROUNDING, 2 * torch.finfo(p.dtype).eps) if p.is_floating_point() else 0.0
            for p in self._named.values()
        ]
        self._earlier = self._take_samples()  # after the last block
        self._edit: _Edit | None = None
        self._block: _Block | None = None
        self._kept = ""  # the name of a trained parameter that has kept a block's edit

    def _take_samples(self) -> Tensor:
        self._parameters.reshard()
        if not self._named:
            return torch.zeros(0, 1)
        return sample_entries(list(self._named.values()), SAMPLED_ENTRIES).cpu()

    def _find_changed(self, before: Tensor, after: Tensor) -> list[int]:
        if before.shape != after.shape:  # a parameter was resized, which ``step()`` reports
            return []
        before, after = before.nan_to_num(0, 0, 0), after.nan_to_num(0, 0, 0)
        limits = torch.tensor(self._roundings, device="cpu") * before.abs().amax(1)
        return ((after - before).abs().amax(1) > limits).nonzero()[:, 0].tolist()

    def _report(self, fault: str) -> None:
        self._parameters.damage = self._parameters.damage or f"averaged(): {fault} {FIX}"

    def _list_full_names(self) -> dict[str, int]:
        self._parameters.reshard()
        return {name: id(p) for name, p in self._parameters.module.named_parameters()}

    @contextmanager
    def watching(self, keeps_edits: Callable[[], bool]) -> Iterator[None]:
        """Watch a block that has the mean, unless a trainer ``keeps_edits`` by itself.

        Afterwards the parameters have their dtypes and devices again. Call ``finish`` once they
        also have their own values.
        """
        names = self._list_full_names()
        whole = [p for p in self._named.values() if not hasattr(p, "to_local")]
        gradients = [p.grad for p in whole if p.grad is not None and not p.grad.is_sparse]
        memories = [(tensor, tensor.data) for tensor in (*whole, *gradients)]
        kinds = [(p.dtype, p.device) for p in self._named.values()]
        start = self._take_samples()
        try:
            yield
        finally:
            if not keeps_edits():
                new_names = self._list_full_names()
                replaced = self._undo_conversions(memories)
                end = self._take_samples()
                swapped = [(p, p.data) for p, _ in replaced if isinstance(p, torch.nn.Parameter)]
                self._block = _Block(start, end, self._copy_edits(start, end), swapped)
                for tensor, memory in replaced:
                    tensor.data = memory
                self._check_presence(set(names.values()) - set(new_names.values()))
                for (name, p), kind in zip(self._named.items(), kinds, strict=True):
                    if (p.dtype, p.device) != kind:
                        self._report(f'the block has left "{name}" as {p.dtype} on {p.device}.')

    def _copy_edits(self, start: Tensor, end: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return the changed parameters, and with them the buffers, each with a copy."""
        changed = [self._named[self._names[row]] for row in self._find_changed(start, end)]
        tensors = [*changed, *self._parameters.module.buffers()] if changed else []
        return [(tensor, get_local(tensor).to("cpu", copy=True)) for tensor in tensors]

    def _undo_conversions(
        self, memories: list[tuple[Tensor, Tensor]]
    ) -> list[tuple[Tensor, Tensor]]:
        """Give converted tensors their memory back, and return the others that have to get it."""
        frozen = set(map(id, self._parameters.frozen.values()))
        replaced = []
        for tensor, old in memories:
            new = tensor.data
            if _describe_memory(new) == _describe_memory(old):
                continue
            if new.shape != old.shape:
                self._report(f"the block has resized a parameter to {list(new.shape)}.")
                tensor.data = old
            elif (new.dtype, new.device) == (old.dtype, old.device) and torch.equal(new, old):
                continue  # nothing to undo, and the script may have given ``old`` to its average
            elif _is_rounded_copy(new, old):
                tensor.data = old
            else:
                tensor.data = new.to(old.device, old.dtype)
                if id(tensor) not in frozen:
                    replaced.append((tensor, old))
        return replaced

    def _check_presence(self, lost: set[int]) -> None:
        trainable = self._parameters.trainable
        names = [name for name, p in trainable.items() if id(p) in lost]
        if names:
            self._report(
                f'the block has removed or replaced the trainable "{names[0]}", as '
                "merge_and_unload() and load_state_dict(assign=True) do."
            )
        if names and not any(p.requires_grad for p in self._parameters.module.parameters()):
            # The next backward pass would fail before ``step()`` could explain why.
            self._warn("%s Otherwise the model cannot be trained further.", self._parameters.damage)

    def finish(self) -> None:
        """Keep and judge the block's edits, now that the rank has its own values again."""
        if self._block is None:
            return
        block, self._block = self._block, None
        start, end, names = block.start, block.end, self._names
        rows = self._find_changed(start, end)
        earlier, self._earlier = self._earlier, self._take_samples() if rows else end
        if not rows:
            return
        restored = self._earlier
        if undone := sorted(set(rows) & set(self._find_changed(end, restored))):
            self._keep(block)
            self._kept = names[undone[0]]
            return
        self._edit = _Edit(rows, start, end - start, restored)
        if not self._parameters.damage:
            self._warn(
                'averaged(): the block has changed the frozen "%s", and training continues with '
                "that. If it was meant for an evaluation only, undo it inside the block.",
                names[rows[0]],
            )
        frozen = [row for row in rows if names[row] in self._parameters.frozen]
        if left := sorted(set(frozen) & set(self._find_changed(earlier, restored))):
            distances = [(one[left] - earlier[left]).norm() for one in (start, end)]
            if distances[1] < CLOSER * distances[0]:
                self._report(
                    f'the frozen "{names[left[0]]}" was changed before the block, and changed back '
                    "inside it, where the other weights are the mean."
                )

    @torch.no_grad()
    def _keep(self, block: _Block) -> None:
        for parameter, memory in block.memories:  # the script may hold the old one, to swap back
            parameter.data = memory
        for tensor, value in block.values:
            get_local(tensor).copy_(value)
            torch.autograd.graph.increment_version(tensor)  # ``close`` asks who has written

    def check_next_call(self) -> None:
        """Before the method changes the weights again, look for an edit that was undone late."""
        if self._edit is None:
            return
        edit, self._edit = self._edit, None
        with self._parameters.unmerging_adapters():
            now = self._earlier = self._take_samples()
        moved = set(self._find_changed(edit.restored, now)) & set(
            self._find_changed(edit.start, now)
        )
        rows = sorted(moved.intersection(edit.rows))
        if rows and (edit.change[rows] * (now[rows] - edit.restored[rows])).sum() < 0:
            self._report(
                f'"{self._names[rows[0]]}" was changed inside the block, and changed back after '
                "it, where the weights are this rank's own again."
            )

    def check_trainable(self) -> None:
        """Raise ConfigError if a block has left the model unfit for training."""
        self.check_next_call()
        if self._kept:
            self._report(f'the block has changed "{self._kept}", and the script trains on.')
        if self._parameters.damage:
            raise ConfigError(self._parameters.damage)
