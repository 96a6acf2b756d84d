"""The frozen parameters and buffers of a training loop's model.

They are not synchronised in training. The run receives them so that it can save a complete model:
all of them once, from one worker, and with each result those that may have changed.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from offbeat.core import model_state
from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.core.model_state import Arrays, fetch_tensor, is_storable, list_names
from offbeat.core.modules import unwrap_names

if TYPE_CHECKING:
    from torch import Tensor, nn

MAX_SMALL_BYTES = 2**16  # a buffer up to this size goes with every result, changed or not


class LocalState:
    """Tracks the ``state_dict`` entries of a module that are not in the shared vector.

    Args:
        module: The loop's model.
        shared: Unwrapped names of the parameters in the shared vector.
        save_frozen: Whether frozen parameters and large buffers are sent to the run.
        fetch: Brings a tensor to the CPU.
        unite: Returns the union of a set of names over all processes that hold the model.

    Attributes:
        digests: A checksum of each frozen parameter when the loop joined.
    """

    def __init__(
        self,
        module: nn.Module,
        shared: Collection[str],
        save_frozen: bool = True,
        fetch: Callable[[Tensor], Tensor] = fetch_tensor,
        unite: Callable[[set[str]], set[str]] = set,
    ) -> None:
        import torch

        self._module = module
        self._shared = set(shared)
        self._fetch = fetch
        self._unite = unite
        state = module.state_dict(keep_vars=True)
        stored_as = model_state.find_stored_names(module, shared)
        self._names = {  # unwrapped key -> key of the module
            key: name
            for key, name in unwrap_names(module, state).items()
            if stored_as[key] == key and key not in self._shared and is_storable(state[name])
        }
        tensors = {key: state[name] for key, name in self._names.items()}
        self.digests = {
            key: _compute_digest(fetch(tensor))
            for key, tensor in tensors.items()
            if isinstance(tensor, torch.nn.Parameter)
        }
        self._checksums = {  # of the tensors that are sent only once they have changed
            key: _compute_checksum(tensor)
            for key, tensor in tensors.items()
            if key in self.digests or _count_bytes(tensor) > MAX_SMALL_BYTES
        }
        nbytes = sum(map(_count_bytes, tensors.values()))
        if save_frozen and nbytes > model_state.MAX_STATE_BYTES // 2:  # bfloat16 may be widened
            save_frozen = False
            log.warning(
                "the model's frozen parameters and buffers take %.1f GB, too much to store with "
                "the run: load offbeat.weights() into the pretrained model with strict=False. "
                "Pass save_frozen=False to offbeat.join to silence this warning.",
                nbytes / 1e9,
            )
        self._omitted = set() if save_frozen else set(self._checksums)

    def encode_constants(self) -> bytes:
        """Return the current values of all entries as a constants file."""
        left_out = self._shared | self._omitted
        return model_state.encode_constants(self._module, left_out, self.digests, self._fetch)

    def collect_buffers(self) -> Arrays:
        """Return copies of the small buffers, and of other entries that changed since joining.

        Raises:
            ConfigError: A parameter that was frozen when the loop joined is being trained.
        """
        if not self._names:
            return {}
        state = self._module.state_dict(keep_vars=True)
        tensors = {
            key: state[name] for key, name in self._names.items() if is_storable(state.get(name))
        }
        if self._checksums:
            self._note_changes(tensors)
        return {
            key: model_state.to_array(self._fetch(tensor))
            for key, tensor in tensors.items()
            if key not in self._checksums and key not in self._omitted
        }

    def _note_changes(self, tensors: dict[str, Tensor]) -> None:
        watched = [key for key in self._checksums if key in tensors]
        changed_locally = {
            key for key in watched if _compute_checksum(tensors[key]) != self._checksums[key]
        }
        changed = sorted(self._unite(changed_locally))
        frozen = [key for key in changed if key in self.digests]
        trained = [k for k in frozen if tensors[k].requires_grad or tensors[k].grad is not None]
        if trained:
            raise ConfigError(
                f"{list_names(trained)}: frozen at offbeat.join and trained later, but a run "
                "shares only the parameters that are trainable when the loop joins. Join with "
                "requires_grad=True on every parameter that will ever be trained (and count them "
                "in external(dim)), then freeze and unfreeze them inside the block."
            )
        if frozen:
            log.warning(
                "the frozen parameters %s have changed. They are treated like buffers: each "
                "worker keeps its own, and the saved model has their average.",
                list_names(frozen),
            )
        for key in changed:
            del self._checksums[key]


def _count_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def _view_bytes(tensor: Tensor) -> Tensor:
    import torch

    flat = tensor.detach().contiguous().view(-1)
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8)  # one element may have any stride


def _compute_digest(tensor: Tensor) -> str:
    """Return a checksum of a CPU tensor that is the same on every machine."""
    description = zlib.crc32(f"{tensor.dtype} {list(tensor.shape)}".encode())
    return f"{zlib.crc32(_view_bytes(tensor).numpy().data, description):08x}"


def _compute_checksum(tensor: Tensor) -> int:
    """Return a sum of this process's bits of a tensor: one pass, on the tensor's own device.

    Version counters would be cheaper, but they miss updates through ``.data``.
    """
    import torch

    bits = _view_bytes(tensor.to_local() if hasattr(tensor, "to_local") else tensor)
    if len(bits) % 4 or bits.storage_offset() % 4:
        return int(bits.sum(dtype=torch.int64))
    return int(bits.view(torch.int32).sum(dtype=torch.int32))
