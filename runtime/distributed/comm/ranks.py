"""Agreement between ranks: which of them gossip, and that a mistake on one is reported on all."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from offbeat.core.errors import ConfigError
from offbeat.core.tensors import use_device
from offbeat.runtime.distributed.comm.groups import borrow_group, list_connected_ranks
from offbeat.runtime.distributed.comm.transport import choose_wire_device
from offbeat.runtime.distributed.place import explain_missing_group


class Ranks:
    """Small collective calls of a process group.

    Args:
        group: The ranks; None for all.
        device: The model's device.
        island: The groups with which this rank holds its model. They learn of its errors too.

    Raises:
        ConfigError: There is no process group, or this process is not in ``group``.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None,
        device: torch.device,
        island: Sequence[dist.ProcessGroup] = (),
    ) -> None:
        if not (dist.is_available() and dist.is_initialized()):
            fix = explain_missing_group()
            raise ConfigError(f"DistributedOptimizer: torch.distributed is not initialised. {fix}.")
        if group is not None and dist.get_rank(group) < 0:
            raise ConfigError(
                f"group: rank {dist.get_rank()} is not in it. Pass every rank the group that it "
                "gossips in, or leave group out."
            )
        world: Any = dist.group.WORLD
        self.group: dist.ProcessGroup = world if group is None else group
        self.members = dist.get_process_group_ranks(self.group)
        self._device = choose_wire_device(self.group, device)
        self._island = [Ranks(one, device) for one in island]

    def gather[T](self, value: T) -> list[T]:
        """Return every rank's ``value``."""
        values: list[Any] = [None] * len(self.members)
        with use_device(self._device):
            dist.all_gather_object(values, value, self.group)
        return values

    def gather_with_islands[T](self, value: T) -> list[T]:
        """Return the ``value`` of every rank of every member's island."""
        values = [value]
        for ranks in (self, *self._island):
            values = [one for theirs in ranks.gather(values) for one in theirs]
        return values

    @property
    def is_in_island(self) -> bool:
        """Whether other ranks hold this one's model together with it."""
        return any(len(ranks.members) > 1 for ranks in self._island)

    @property
    def is_wrapped(self) -> bool:
        """Whether DDP or ``fully_shard`` writes the gradients, even over this rank alone."""
        return bool(self._island)

    @property
    def leads_island(self) -> bool:
        """Whether this is the first of the ranks that hold its model."""
        return all(ranks.members[0] == dist.get_rank() for ranks in self._island)

    def find_island_maxima(self, *values: float) -> list[float]:
        """Return the largest of each value within the island, so that its ranks decide alike."""
        if not self._island:
            return list(values)
        tensor = torch.tensor(values, dtype=torch.float64, device=self._island[0]._device)
        return self.reduce_island_maxima(tensor).tolist()

    def find_island_mean(self, value: float) -> float:
        """Return the mean of the ``value`` of the island's ranks."""
        for ranks in self._island:
            total = torch.tensor(value, dtype=torch.float64, device=ranks._device)
            with use_device(ranks._device):
                dist.all_reduce(total, group=ranks.group)
            value = total.item() / len(ranks.members)
        return value

    def reduce_island_maxima(self, tensor: Tensor) -> Tensor:
        """Like ``find_island_maxima``, without a read from a GPU. It may overwrite ``tensor``."""
        for ranks in self._island:
            tensor = tensor.to(ranks._device)
            with use_device(ranks._device):
                dist.all_reduce(tensor, dist.ReduceOp.MAX, ranks.group)
        return tensor

    def run_on_all[T](self, function: Callable[[], T]) -> T:
        """Return the result of ``function``. If it fails on any rank, raise on all of them."""
        try:
            result = function()
        except Exception as error:
            text = str(error) if isinstance(error, ConfigError) else repr(error)
            self._share_problem(f"on rank {dist.get_rank()}: {text}")
            raise
        if problem := self._share_problem(None):
            raise ConfigError(problem)
        return result

    def _share_problem(self, problem: str | None) -> str | None:
        """Return a problem that any rank of the group, or of its ranks' islands, has."""
        for ranks in (self, *self._island):
            problem = next(filter(None, ranks.gather(problem)), None)
        return problem

    def check_equal(self, settings: Mapping[str, Any]) -> None:
        """Raise ConfigError on all ranks, unless all have the same ``settings``."""
        first, *others = self.gather(dict(settings))
        for rank, theirs in zip(self.members[1:], others, strict=True):
            if difference := find_difference(first, theirs):
                name, expected, found = difference
                raise ConfigError(
                    f"DistributedOptimizer: {name} is {expected} on rank {self.members[0]}, but "
                    f"{found} on rank {rank}. Use the same on all ranks."
                )


def find_difference(
    first: Mapping[str, Any], second: Mapping[str, Any]
) -> tuple[str, Any, Any] | None:
    """Return the first setting that differs, with both values; None if there is none."""
    for name in {**first, **second}:
        values = first.get(name, "missing"), second.get(name, "missing")
        if values[0] != values[1]:
            return name, *values
    return None


def find_island(model: object) -> list[int]:
    """Return the ranks that hold ``model`` together with this one, by DDP or ``fully_shard``.

    Raises:
        ConfigError: The model is no module, or is wrapped in a way that hides its parameters.
    """
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model must be a torch module, not {type(model).__name__}.")
    ranks = {dist.get_rank()}
    for module in model.modules():
        if type(module).__name__ == "FullyShardedDataParallel":
            raise ConfigError(
                "model: FullyShardedDataParallel is not supported. Use "
                "torch.distributed.fsdp.fully_shard."
            )
        if isinstance(module, DistributedDataParallel):
            ranks.update(dist.get_process_group_ranks(module.process_group))
    for parameter in model.parameters():
        if (mesh := getattr(parameter, "device_mesh", None)) is not None:
            ranks.update(mesh.mesh.flatten().tolist())
    return sorted(ranks)


def find_replicating_group(model: nn.Module) -> dist.ProcessGroup | None:
    """Return the group in which DistributedDataParallel gives several ranks the same gradient.

    Return None if there is none, or if a part of the model is left out of it.
    """
    wrappers = [one for one in model.modules() if isinstance(one, DistributedDataParallel)]
    if len(list_island_groups(model)) != 1 or any(one.parameters_to_ignore for one in wrappers):
        return None
    wrapped = {id(p) for wrapper in wrappers for p in wrapper.parameters()}
    if not wrappers or any(p.requires_grad and id(p) not in wrapped for p in model.parameters()):
        return None
    group: dist.ProcessGroup = wrappers[0].process_group
    return group if dist.get_world_size(group) > 1 else None


def list_island_groups(model: nn.Module) -> list[dist.ProcessGroup]:
    """Return the groups that connect the ranks of ``find_island``, in one order on all of them."""
    wrappers = [one for one in model.modules() if isinstance(one, DistributedDataParallel)]
    meshes = dict.fromkeys(getattr(p, "device_mesh", None) for p in model.parameters())
    groups = [wrapper.process_group for wrapper in wrappers]
    groups += [group for mesh in meshes if mesh is not None for group in mesh.get_all_groups()]
    return list(dict.fromkeys(groups))


def select_gossip_group(ranks: Ranks, island: list[int], replica_size: int) -> dist.ProcessGroup:
    """Return the group in which this rank gossips, which has one rank of each island.

    Raises:
        ConfigError: No such group can be made, or the only island exceeds ``replica_size``.
    """
    by_member = [tuple(one) for one in ranks.gather(island)]
    islands = sorted(set(by_member))
    members = set(ranks.members)
    if len(islands) == 1 and len(island) > replica_size:
        raise ConfigError(
            f"model: ranks {island} already train it together, with DistributedDataParallel or "
            "fully_shard, so there is nobody to gossip with. Pass the model without that wrapper, "
            "or wrap it over a subgroup, such as the ranks of one machine."
        )
    if len({len(one) for one in islands}) > 1:
        raise ConfigError(
            f"model: it is wrapped over groups of different sizes, {[*map(list, islands)]}. Use "
            "groups of one size."
        )
    if all(len(members.intersection(one)) == 1 for one in islands):
        if len(island) > 1 and by_member != islands:  # one model would be two different nodes
            raise ConfigError(
                f"group: its ranks {ranks.members} are not in the order of their models' groups, "
                f"{[*map(list, islands)]}. Use consecutive ranks for each model."
            )
        return ranks.group
    if len(members) != len(list_connected_ranks()):
        raise ConfigError(
            f"group: it has several of the ranks {island}, which hold one model together. Give it "
            "one rank of each model, or leave group out."
        )
    # Each rank gossips with those that have the same place in their islands.
    columns = [list(column) for column in zip(*islands, strict=True)]
    if any(column != sorted(column) for column in columns):
        raise ConfigError(
            f"model: the groups {[*map(list, islands)]} over which it is wrapped cannot be matched "
            "rank by rank. Use consecutive ranks for each."
        )
    return borrow_group(columns, ranks.group)
