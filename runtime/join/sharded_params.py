"""A model that several processes hold together: each all of it, or its part of every parameter."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

from numpy.typing import NDArray

from offbeat.core import shapes
from offbeat.core.errors import ConfigError
from offbeat.core.model_state import fetch_tensor
from offbeat.core.tensors import load, memory
from offbeat.runtime.compute.flat import FlatParameters
from offbeat.runtime.compute.local_state import LocalState
from offbeat.runtime.join.process_group import Bond


class Spread(FlatParameters):
    """The trainable parameters of a module that processes train together.

    They stay where they are, whole or as DTensors.  One after the other is put together and given
    out again; where rows are shared out, on CPUs, each process sends and gets its own.  The process
    that speaks alone has them as a vector, on the CPU: the model that the run sent, in whose place
    the difference is written that goes back.

    Args:
        module, bf16, save_frozen: see ``FlatParameters``.
        owns: whether the models received may be overwritten.
        bond: between the processes; all call the same methods, but ``values`` and ``receive``.

    Raises:
        ConfigError: also, they do not hold one model, or in a way that is not known here.
    """

    def __init__(
        self, module: Any, bf16: bool, owns: bool, bond: Bond, save_frozen: bool = True
    ) -> None:
        self._module, self._owns, self._bond = module, owns, bond
        bond.agreed(self._look)
        all_of_them = bond.heard(shapes.write(self.shapes))
        for process, text in enumerate(all_of_them):
            if text != all_of_them[0]:
                unlike = shapes.difference(shapes.read(text), shapes.read(all_of_them[0]))
                raise ConfigError(
                    f"process {process} of this island (here) has other parameters than the first "
                    f"(there): {unlike}; one model is held by all, not a part of its layers by each"
                )
        torch, first, speaks = self._torch, self.parameters[0], bond.speaks
        self._half = memory(self.dim, torch.int16, self._device) if bf16 and speaks else None
        self.begin: Any = torch.empty(self.dim, dtype=first.dtype) if speaks else None
        """The speaker's, for its ``values``."""
        self._read("when they join", lambda at, part: self.begin[at].copy_(part), check=True)
        self.local = LocalState(module, dict(self.shapes), save_frozen, self._fetch, self._unite)
        # A gossip node writes them when only the speaker is at work, but all have to gather them.
        self._constants = None if owns else self.local.encode_constants()

    def _fetch(self, tensor: Any) -> Any:
        """Gather a tensor on the speaker's CPU; the other processes get an empty one."""
        if self._bond.speaks:
            return fetch_tensor(tensor)
        if hasattr(tensor, "full_tensor"):
            tensor.detach().full_tensor()
        return self._torch.empty(0)

    def _unite(self, names: set[str]) -> set[str]:
        return set().union(*self._bond.heard(names))

    def encode_constants(self) -> bytes:
        """See ``FlatParameters``; collective in a run with a server, and for the speaker alone in gossip."""
        constants, self._constants = self._constants, None
        return self.local.encode_constants() if constants is None else constants

    def _look(self) -> None:
        from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
        from torch.distributed.tensor import DTensor, Shard

        parts = [*self._module.modules()]
        if any(isinstance(part, FullyShardedDataParallel) for part in parts):
            raise ConfigError(
                "FullyShardedDataParallel hides its parameters; take fully_shard, which shows them"
            )
        self._sharding = [part for part in parts if isinstance(part, FSDPModule)]
        self._reshard()
        self._measure(self._module)
        self._shared = [isinstance(p, DTensor) for p in self.parameters]
        for (name, _), p, shared in zip(self.shapes, self.parameters, self._shared, strict=True):
            if hasattr(p, "ds_id"):
                raise ConfigError("DeepSpeed hides its parameters; take fully_shard")
            if shared and not {*p.device_mesh.mesh.flatten().tolist()} <= {*self._bond.ranks}:
                raise ConfigError(f"processes outside of this island have a part of {name}")
            if shared and any(placement.is_partial() for placement in p.placements):
                raise ConfigError(f"{name} is placed as {p.placements}: a sum that was not made")
        self._in_rows = [
            shared
            and p.numel() > 0
            and not self._gpu
            and [*map(type, p.placements)] == [Shard]
            and p.placements[0].dim == 0
            and p.device_mesh.mesh.tolist() == self._bond.ranks
            for p, shared in zip(self.parameters, self._shared, strict=True)
        ]

    def _reshard(self) -> None:
        """Have the parameters be those that are stepped; after a mere forward pass they are not."""
        for part in self._sharding:
            part.reshard()

    def _read(self, when: str, take: Callable[[slice, Any], object], check: bool = False) -> None:
        """The speaker is to ``take`` every parameter; they have to be the same everywhere."""
        torch, at, total, odd = self._torch, 0, 0, ""
        self._reshard()
        self._find_parameters()
        with torch.no_grad():
            for (name, _), p, shared, in_rows in zip(
                self.shapes, self.parameters, self._shared, self._in_rows, strict=True
            ):
                begin, at = at, at + p.numel()
                if in_rows and not check:
                    self._gather(p, begin, take)
                    continue
                whole = (p.full_tensor() if shared else p).contiguous()
                if check and shared and not torch.equal(self._part(p, whole), p.to_local()):
                    odd = odd or f"{name} is placed as {p.placements}"
                bits = whole.view(torch.int32 if p.dtype == torch.float32 else torch.int64)
                total = total + bits.sum(dtype=bits.dtype)  # another takes 30 times as long
                if self._bond.speaks:
                    take(slice(begin, at), whole.view(-1).cpu())
        said = self._bond.heard((int(total), odd))
        if reason := next(filter(None, (odd for _, odd in said)), ""):
            raise ConfigError(f"{reason}, which cannot be put together here")
        if others := [process for process, (sum_, _) in enumerate(said) if sum_ != said[0][0]]:
            raise ConfigError(
                f"processes 0 and {others[0]} of this island hold different models {when}; have "
                "DistributedDataParallel or fully_shard around the model before it joins, and all "
                "of its parameters stepped alike"
            )

    def _rows(self, p: Any, at: int) -> list[slice]:
        """Where the rows of each process are in the vector, in which ``p`` begins ``at``."""
        count = -(-len(p) // self._bond.size) * (p.numel() // len(p))
        ends = [at + min(k * count, p.numel()) for k in range(self._bond.size + 1)]
        return [slice(*both) for both in pairwise(ends)]

    def _gather(self, p: Any, at: int, take: Callable[[slice, Any], object]) -> None:
        """The speaker is to ``take`` the rows of each process."""
        own = p.to_local().contiguous().view(-1)
        for process, rows in enumerate(self._rows(p, at)):
            part = own
            if process and self._bond.speaks:
                part = self._torch.empty(rows.stop - rows.start, dtype=p.dtype)
            self._bond.carry(part, process, 0)
            if self._bond.speaks:
                take(rows, part)

    def _scatter(self, p: Any, at: int) -> None:
        """Each process gets its rows of what the speaker has."""
        own = p.to_local()
        for process, rows in enumerate(self._rows(p, at)):
            part = self._base[rows] if self._bond.speaks else own.view(-1)
            self._bond.carry(part, 0, process)
            if self._bond.speaks and not process:
                own.copy_(part.view(own.shape))

    @staticmethod
    def _part(p: Any, whole: Any) -> Any:
        """What this process has of ``whole``, placed as ``p`` is."""
        from torch.distributed.tensor import distribute_tensor

        return distribute_tensor(whole, p.device_mesh, p.placements, src_data_rank=None).to_local()

    def values(self) -> NDArray:
        """For the speaker, and whom it makes its source of: as they joined ``[d]``."""
        vector: NDArray = self.begin.numpy()
        return vector

    def receive(self, x: NDArray | None) -> None:
        if x is not None:
            own = self._owns and x.flags.writeable
            self._base = load(x if own else x.copy(), self._torch.device("cpu"))

    def load(self) -> None:
        torch, at = self._torch, 0
        self._reshard()
        self._find_parameters()
        with torch.no_grad():
            for p, shared, in_rows in zip(
                self.parameters, self._shared, self._in_rows, strict=True
            ):
                begin, at = at, at + p.numel()
                if in_rows:
                    self._scatter(p, begin)
                    continue
                if self._bond.speaks:
                    whole = self._base[begin:at].view(p.shape).to(self._device)
                else:
                    whole = torch.empty(p.shape, dtype=p.dtype, device=self._device)
                self._bond.copy(whole)
                (p.to_local() if shared else p).copy_(self._part(p, whole) if shared else whole)

    def moved(self, fresh: bool = False, exact: bool = False) -> NDArray | bytes:
        """See ``FlatParameters``; nothing, but for the speaker."""
        base, self._base = self._base, None
        self._read("after a job", lambda at, part: base[at].sub_(part))
        return self._packed(base, base, exact) if self._bond.speaks else b""

    def level(self) -> None:
        """All get the speaker's buffers: the running statistics of BatchNorm, for example."""
        with self._torch.no_grad():
            for buffer in self._module.buffers():
                if buffer.is_floating_point() and not hasattr(buffer, "device_mesh"):
                    whole = buffer.contiguous()
                    self._bond.copy(whole)
                    if whole is not buffer:
                        buffer.copy_(whole)
