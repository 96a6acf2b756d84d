"""The model's part of the state that a machine copies: its ``state_dict`` and all buffers."""

import logging
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.modules import unwrap_names
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.comm.groups import open_host_group
from offbeat.runtime.distributed.model.parameters import LoopParameters, compute_checksums
from offbeat.runtime.distributed.state.shards import is_sharded, shard_like
from offbeat.runtime.distributed.state.state_codec import StateLayout, hash_tensor
from offbeat.runtime.distributed.torch_internals import get_version, map_leaves

log = logging.getLogger("offbeat")

MAX_BACKUP_ENTRIES = 2**16  # larger buffers get no backup; BatchNorm's statistics are far smaller


def _find_memory(tensor: Tensor) -> tuple[int, torch.Size]:
    local = get_local(tensor)
    return local.data_ptr(), local.shape


def assemble_state_dict(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the model's ``state_dict`` from what ``ModelState.read`` has returned."""
    buffers = {name: state["buffers"][name] for name in state["persistent"]}
    entries = {**state["trainable"], **state["frozen"], **buffers, **state["extras"]}
    tied = state.get("tied", {})  # states before format 4 lack it
    return entries | {name: entries[first] for name, first in tied.items() if first in entries}


class ModelState:
    """Reads and loads a model's parameters, buffers and other ``state_dict`` entries.

    If the model is sharded, all its processes must make each call.

    Attributes:
        frozen_digests: The hash of each frozen parameter, from when it was last read or loaded.
    """

    def __init__(self, parameters: LoopParameters) -> None:
        self._parameters = parameters
        self.frozen_digests: dict[str, bytes] = {}
        self._frozen_marks: dict[str, tuple[int, int]] = {}
        self._left_out: set[str] = set()  # the entries that cannot be copied, and were warned of

    def update_frozen_digests(self) -> dict[str, bytes]:
        """Return the frozen parameters' digests, hashing again only those that have changed."""
        self._parameters.reshard()
        frozen = self._parameters.frozen
        StateLayout(frozen, "the model's frozen parameters")  # raises if one cannot be hashed
        sums = compute_checksums([get_local(p).detach() for p in frozen.values()]) if frozen else []
        marks = {
            name: (get_version(frozen[name]), total)
            for name, total in zip(frozen, sums, strict=True)
        }
        has_changed = torch.tensor(
            [marks[name] != self._frozen_marks.get(name) for name in frozen],
            dtype=torch.int32,
            device="cpu",
        )
        if any(map(is_sharded, frozen.values())):
            dist.all_reduce(has_changed, dist.ReduceOp.MAX, open_host_group())
        changed = [name for name, flag in zip(frozen, has_changed.tolist(), strict=True) if flag]
        self.frozen_digests = self.frozen_digests | {
            name: hash_tensor(frozen[name]) for name in changed
        }
        self._frozen_marks = marks
        return self.frozen_digests

    def _read_state_dict(self) -> tuple[dict[str, Any], dict[str, str]]:
        """Return the module's state dict, and its keys by their names without wrapper prefixes."""
        entries = self._parameters.module.state_dict()
        return entries, unwrap_names(self._parameters.module, entries)

    def read(self, known: Mapping[str, bytes]) -> dict[str, Any]:
        """Return the model's state, without the frozen parameters that the receiver has.

        ``known`` are the receiver's ``frozen_digests``.
        """
        parameters, digests = self._parameters, self.frozen_digests
        parameters.reshard()
        buffers = dict(parameters.name_buffers())
        entries, keys = self._read_state_dict()
        tensors = [*parameters.trainable.values(), *parameters.frozen.values(), *buffers.values()]
        covered = {_find_memory(tensor) for tensor in tensors if not tensor.is_sparse}
        extras = {}
        for name, key in keys.items():
            value = entries[key]
            is_dense = isinstance(value, Tensor) and value.layout == torch.strided
            is_covered = name in buffers or (is_dense and _find_memory(value) in covered)
            if not is_covered and self._can_encode(name, value):
                extras[name] = value
        return {
            "trainable": parameters.trainable,
            "frozen": {
                name: p for name, p in parameters.frozen.items() if known.get(name) != digests[name]
            },
            "digests": digests,
            "buffers": buffers,
            "persistent": [name for name in buffers if name in keys],
            "extras": extras,
            "left out": sorted(self._left_out),
            "tied": self._find_tied_names(),
        }

    def _find_tied_names(self) -> dict[str, str]:
        """Return the further names of shared tensors, each with the name that a state has."""
        module = self._parameters.module
        named: dict[str, Tensor] = dict(module.named_parameters(remove_duplicate=False))
        named |= module.named_buffers(remove_duplicate=False)
        first_names: dict[int, str] = {}
        tied = {}
        for name, full_name in unwrap_names(module, named).items():
            if (first := first_names.setdefault(id(named[full_name]), name)) != name:
                tied[name] = first
        return tied

    def _can_encode(self, name: str, value: object) -> bool:
        try:
            StateLayout(value, f'model: "{name}" of its state_dict()')
        except ConfigError as error:
            if name not in self._left_out:
                log.warning("%s Until then, a machine that returns keeps its own.", error)
            self._left_out.add(name)
            return False
        return True

    @torch.no_grad()
    def load(self, state: dict[str, Any]) -> None:
        """Load what ``read`` returned."""
        self._parameters.reshard()
        self._load_tensors(state)
        if self._load_extras(state["extras"]):  # some may be rounded copies of the tensors
            self._load_tensors(state)
        for name in sorted(set(state["left out"]) - self._left_out):
            self._left_out.add(name)
            log.warning('model: "%s" of its state_dict() cannot be copied, and stays.', name)
        if len(state["frozen"]) < len(state["digests"]):
            own = self.update_frozen_digests()
            omitted = state["digests"].keys() - state["frozen"].keys()
            if changed := sorted(name for name in omitted if own[name] != state["digests"][name]):
                raise ComputeError(
                    f'model: the frozen "{changed[0]}" has changed here while the state was being '
                    "copied, so the script must be restarted."
                )

    def _load_tensors(self, state: dict[str, Any]) -> None:
        parameters = self._parameters
        own = parameters.trainable | parameters.frozen
        for name, saved in (state["trainable"] | state["frozen"]).items():
            get_local(own[name]).copy_(get_local(shard_like(saved, own[name])))
        parameters.load_buffers(state["buffers"], state["persistent"])

    def _load_extras(self, extras: dict[str, Any]) -> bool:
        """Load the entries that are neither parameters nor buffers. Return whether any differed."""
        if not extras:
            return False
        entries, keys = self._read_state_dict()
        own = {name: entries[keys[name]] for name in extras if name in keys}
        if StateLayout(own).compute_digest() == StateLayout(extras).compute_digest():
            return False
        prefix = next(
            (key.removesuffix(name) for name, key in keys.items() if key.endswith(name)), ""
        )
        for name, value in map_leaves(Tensor, Tensor.clone, extras).items():
            key = keys.get(name, prefix + name)
            entries[key] = shard_like(value, entries.get(key))
        self._parameters.module.load_state_dict(entries, strict=False)
        # bitsandbytes shows the scales of its weights in the state dict, but does not load them.
        entries, keys = self._read_state_dict()
        for name in extras.keys() & keys.keys():
            target, value = entries[keys[name]], extras[name]
            is_plain = type(target) is type(value) is Tensor and not value.is_sparse
            if is_plain and target.shape == value.shape and target.is_contiguous():
                target.copy_(value)
        return True


class BufferBackup:
    """Keeps recent values of the small buffers, to repair them after a batch with NaN."""

    def __init__(self, parameters: LoopParameters) -> None:
        self._parameters = parameters
        self._values: dict[str, Tensor] = {}

    def _replace_bad_entries(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Return each small buffer with a copy in which earlier values replace NaN and inf."""
        pairs = {}
        for name, buffer in self._parameters.name_buffers():
            is_small = buffer.numel() <= MAX_BACKUP_ENTRIES and not buffer.is_sparse
            if is_small and buffer.is_floating_point():
                earlier = self._values.get(name, buffer)
                earlier = earlier.to(buffer) if earlier.shape == buffer.shape else buffer
                pairs[name] = buffer, torch.where(buffer.isfinite(), buffer, earlier).detach()
        return pairs

    def update(self) -> None:
        """Back up the entries that are finite now."""
        self._values = {
            name: repaired for name, (_, repaired) in self._replace_bad_entries().items()
        }

    def restore(self) -> None:
        """Give the entries that are not finite their last finite values."""
        for buffer, repaired in self._replace_bad_entries().values():
            buffer.data.copy_(repaired)
