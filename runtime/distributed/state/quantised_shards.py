"""Stores the sharded moments of a low-bit optimiser, such as torchao's, shard by shard.

They cannot be joined like other shards. Each process quantises its own in blocks, and keeps it in
full precision if it is small or does not fill its last block.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.comm.groups import open_host_group
from offbeat.runtime.distributed.state.shards import gather_on_host, is_sharded
from offbeat.runtime.distributed.state.state_codec import (
    RemotePart,
    StateLayout,
    decode_state,
    encode_state,
    is_wrapper_class,
)
from offbeat.runtime.distributed.state.trees import copy_tensor
from offbeat.workers.work.optimizers.master_weights import is_of_torch

SHARDS = "offbeat_shards"  # the only key of the dict that replaces such a moment


class _EncodedShard(RemotePart):
    """The shard of a moment that the process ``owner`` has."""

    def __init__(self, moment: Tensor, owner: int, nbytes: int) -> None:
        super().__init__(nbytes)
        self._moment, self._owner = moment, owner

    def fetch(self) -> Tensor:
        if dist.get_rank() == self._owner:
            data = torch.from_numpy(encode_state(get_local(self._moment)))
        else:
            data = torch.empty(self.shape, dtype=self.dtype, device="cpu")
        dist.broadcast(data, self._owner, open_host_group())
        return data


def find_quantised_shards(optimizers: Sequence[Optimizer]) -> dict[int, dict[str, Any]]:
    """Return what to store for each such moment, by its id. All processes must call this."""
    custom = [optimizer for optimizer in optimizers if not is_of_torch(optimizer)]
    states = [
        getattr(optimizer, "state", {}).get(p)
        for optimizer in custom
        for group in optimizer.param_groups
        for p in group["params"]
    ]
    values = (value for state in states if isinstance(state, dict) for value in state.values())
    moments = list(filter(is_sharded, values))
    if not moments:
        return {}
    shards = list(map(get_local, moments))
    own = [(is_wrapper_class(type(shard)), StateLayout(shard).nbytes) for shard in shards]
    replacements = {}
    for moment, *descriptions in zip(moments, *gather_on_host(own), strict=True):
        are_quantised, sizes = zip(*descriptions, strict=True)
        if any(are_quantised):
            parts = [_EncodedShard(moment, owner, nbytes) for owner, nbytes in enumerate(sizes)]
            replacements[id(moment)] = {SHARDS: parts}
    return replacements


def load_quantised_shard(saved: Any, parameter: Any) -> Any:
    """Return this process's copy of a moment that was stored by shards; any other value as it is.

    Raises:
        ConfigError: The moment is quantised, and ``parameter`` is sharded in another way.
    """
    if not (isinstance(saved, dict) and SHARDS in saved):
        if is_sharded(parameter) and is_wrapper_class(type(saved)):
            raise _explain_other_sharding("are not sharded")
        return saved
    from torch.distributed.tensor import DTensor

    parts, local = saved[SHARDS], get_local(parameter)
    if not is_sharded(parameter) or len(parts) != dist.get_world_size():
        raise _explain_other_sharding(f"are sharded over {len(parts)} processes")
    shard = decode_state(parts[dist.get_rank()].numpy())
    if shard.shape != local.shape:
        raise _explain_other_sharding("are sharded over another mesh")
    layout = {"shape": parameter.shape, "stride": parameter.stride()}
    moment = DTensor.from_local(
        copy_tensor(shard, local.device), parameter.device_mesh, parameter.placements, **layout
    )
    return moment.to(parameter.device)  # from_local() moves an offloaded shard to the mesh's GPU


def _explain_other_sharding(theirs: str) -> ConfigError:
    return ConfigError(
        f"optimizer: the run's quantised moments {theirs}, and cannot be divided "
        "in another way. Use the same nproc_per_node and fully_shard on all machines and in every "
        "launch, or an optimiser of torch.optim."
    )
