"""The parameters of a model that several processes hold together, replicated or sharded."""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, cast

from numpy.typing import NDArray

from offbeat.core import shapes
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.model_state import fetch_tensor
from offbeat.core.tensors import allocate_host, to_device, to_numpy
from offbeat.runtime.compute.flat import JobExchange
from offbeat.runtime.compute.local_state import LocalState
from offbeat.runtime.join.process_group import ProcessGroupMonitor

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.distributed.tensor import DTensor

    # Called on the leader with a range of the flat vector and its current values.
    Visitor = Callable[[slice, Tensor], object]


class ShardedExchange(JobExchange):
    """The exchange of an island, whose processes hold replicas or shards of one module.

    The parameters stay where they are, as plain tensors or DTensors, and are gathered and
    distributed one at a time. On CPUs, a parameter that is sharded by rows moves without being
    assembled. Only the leader holds the flat vector, on its CPU: the received model, which is then
    overwritten with the result. Loading a model and computing a result are collective.

    Args:
        module: The loop's model.
        bf16: Whether results are sent as bfloat16.
        owns: Whether received models may be overwritten.
        group: Connects the processes.
        save_frozen: Whether frozen parameters and large buffers are sent to the run.

    Attributes:
        initial: On the leader, the parameters ``[d]`` at joining, until the source is created.

    Raises:
        ConfigError: The processes hold different models, or shard it in an unsupported way.
    """

    def __init__(
        self,
        module: nn.Module,
        bf16: bool,
        owns: bool,
        group: ProcessGroupMonitor,
        save_frozen: bool = True,
    ) -> None:
        self._module = module
        self._owns = owns
        self._group = group
        group.call_collectively(self._inspect)
        layouts = group.all_gather(shapes.encode_shapes(self.named_shapes))
        for process, layout in enumerate(layouts):
            if layout != layouts[0]:
                mismatch = shapes.describe_difference(
                    shapes.decode_shapes(layout), shapes.decode_shapes(layouts[0])
                )
                raise ConfigError(
                    f"process {process} of this island (here) has other parameters than the first "
                    f"(there): {mismatch}. All must hold the same model; pipeline parallelism is "
                    "not supported."
                )
        torch = self._torch
        self._half = (
            allocate_host(self.dim, torch.int16, self.device) if bf16 and group.is_leader else None
        )
        initial = torch.empty(self.dim if group.is_leader else 0, dtype=self._torch_dtype)
        self._visit("when they join", lambda span, part: initial[span].copy_(part), check=True)
        self.initial: Tensor | None = initial
        self.local = LocalState(module, self.names, save_frozen, self._fetch, self._unite)
        # A gossip node saves the constants on the leader alone, but gathering them is collective.
        self._constants = None if owns else self.local.encode_constants()

    def _fetch(self, tensor: Tensor) -> Tensor:
        """Gather a tensor on the leader's CPU; the other processes get an empty one."""
        if self._group.is_leader:
            return fetch_tensor(tensor)
        if hasattr(tensor, "full_tensor"):
            cast("DTensor", tensor.detach()).full_tensor()
        return self._torch.empty(0)

    def _unite(self, names: set[str]) -> set[str]:
        return set().union(*self._group.all_gather(names))

    def encode_constants(self) -> bytes:
        """Return the constants file. With a server this is collective; for gossip it is cached."""
        constants = self._constants
        self._constants = None
        return self.local.encode_constants() if constants is None else constants

    def _inspect(self) -> None:
        """Record how each parameter is distributed, and reject unsupported ways."""
        from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
        from torch.distributed.tensor import DTensor

        modules = list(self._module.modules())
        if any(isinstance(module, FullyShardedDataParallel) for module in modules):
            raise ConfigError("FullyShardedDataParallel hides its parameters. Use fully_shard.")
        self._fsdp_modules = [module for module in modules if isinstance(module, FSDPModule)]
        self._reshard()
        self._measure(self._module)
        self._dtensor_class = DTensor
        self._spans = [slice(*ends) for ends in pairwise(accumulate(self.sizes, initial=0))]
        parameters = self.parameters()
        for name, p in zip(self.names, parameters, strict=True):
            if hasattr(p, "ds_id"):
                raise ConfigError("DeepSpeed hides its parameters. Use fully_shard.")
            dtensor = self._as_dtensor(p)
            if dtensor is None:
                continue
            if not set(dtensor.device_mesh.mesh.flatten().tolist()) <= set(self._group.ranks):
                raise ConfigError(f"processes outside of this island hold a part of {name}")
            if any(placement.is_partial() for placement in dtensor.placements):
                raise ConfigError(f"{name} is placed as {dtensor.placements}: an unreduced sum")
        self._moves_by_rows = [self._is_sharded_by_rows(p) for p in parameters]

    def _as_dtensor(self, p: Tensor) -> DTensor | None:
        return p if isinstance(p, self._dtensor_class) else None

    def _is_sharded_by_rows(self, p: Tensor) -> bool:
        """Return whether each process has a contiguous block of the rows of ``p``, on its CPU."""
        from torch.distributed.tensor import Shard

        dtensor = self._as_dtensor(p)
        is_on_host = self.device.type == "cpu"
        if dtensor is None or not p.numel() or not is_on_host or len(dtensor.placements) != 1:
            return False
        (placement,) = dtensor.placements
        is_by_rows = type(placement) is Shard and placement.dim == 0
        return is_by_rows and dtensor.device_mesh.mesh.tolist() == self._group.ranks

    def _reshard(self) -> None:
        """Restore the sharded parameters, which FSDP swaps out after a forward pass."""
        for module in self._fsdp_modules:
            module.reshard()

    def parameters(self) -> list[Tensor]:
        self._reshard()
        return super().parameters()

    def _visit(self, when: str, visit: Visitor, check: bool = False) -> None:
        """Pass every parameter to ``visit`` on the leader, and verify that all replicas agree.

        With ``check``, also verify that each DTensor can be distributed again after gathering.
        """
        torch = self._torch
        checksum: Tensor | int = 0
        problem = ""
        entries = zip(self.names, self.parameters(), self._spans, self._moves_by_rows, strict=True)
        with torch.no_grad():
            for name, p, span, by_rows in entries:
                dtensor = self._as_dtensor(p)
                if dtensor is not None and by_rows and not check:
                    self._gather(dtensor, span.start, visit)
                    continue
                whole = (p if dtensor is None else dtensor.full_tensor()).contiguous()
                if check and dtensor is not None:
                    round_trips = torch.equal(_find_local_part(dtensor, whole), dtensor.to_local())
                    if not round_trips and not problem:
                        problem = f"{name} is placed as {dtensor.placements}"
                bits = whole.view(torch.int32 if p.dtype == torch.float32 else torch.int64)
                checksum = checksum + bits.sum(dtype=bits.dtype)  # a wider sum is 30 times slower
                if self._group.is_leader:
                    visit(span, whole.view(-1).cpu())
        checksums, problems = zip(*self._group.all_gather((int(checksum), problem)), strict=True)
        if problem := next(filter(None, problems), ""):
            raise ConfigError(f"{problem}, which cannot be gathered")
        differing = [process for process, other in enumerate(checksums) if other != checksums[0]]
        if differing:
            raise ConfigError(
                f"processes 0 and {differing[0]} of this island hold different models {when}. Wrap "
                "the model in DistributedDataParallel or fully_shard before joining, and update "
                "all of its parameters equally."
            )

    def _find_row_spans(self, p: DTensor, start: int) -> list[slice]:
        """Return each process's range in the flat vector, in which ``p`` begins at ``start``."""
        rows_per_process = -(-len(p) // self._group.size)
        count = rows_per_process * (p.numel() // len(p))
        ends = [start + min(k * count, p.numel()) for k in range(self._group.size + 1)]
        return [slice(first, last) for first, last in pairwise(ends)]

    def _gather(self, p: DTensor, start: int, visit: Visitor) -> None:
        """Pass the rows of each process to ``visit`` on the leader."""
        local = p.to_local().contiguous().view(-1)
        for process, span in enumerate(self._find_row_spans(p, start)):
            part = local
            if process and self._group.is_leader:
                part = self._torch.empty(span.stop - span.start, dtype=p.dtype)
            self._group.transfer(part, process, 0)
            if self._group.is_leader:
                visit(span, part)

    def _scatter(self, p: DTensor, start: int, x: Tensor) -> None:
        """Send each process its rows of the leader's vector ``x``."""
        local = p.to_local()
        for process, span in enumerate(self._find_row_spans(p, start)):
            part = x[span] if self._group.is_leader else local.view(-1)
            self._group.transfer(part, 0, process)
            if self._group.is_leader and not process:
                local.copy_(part.view(local.shape))

    def values(self) -> NDArray:
        """Return the parameters ``[d]`` at joining. Only the leader has them."""
        assert self.initial is not None
        return self.initial.numpy()

    @property
    def stays_on_device(self) -> bool:
        """False: the whole model may not fit on one device, so the leader has it on the host."""
        return False

    def receive(self, x: Array | None) -> None:
        """Set the job's starting model on the leader; the other processes pass None."""
        if x is None:
            self._base = self._torch.empty(0)
        else:
            x = to_numpy(x)
            may_overwrite = self._owns and x.flags.writeable
            self._base = to_device(x if may_overwrite else x.copy(), self._torch.device("cpu"))

    def write(self, x: Array, skipped: Collection[int] = ()) -> None:
        """Distribute the leader's ``x`` over the parameters of all processes."""
        torch = self._torch
        x = self.as_tensor(x)
        entries = zip(self.parameters(), self._spans, self._moves_by_rows, strict=True)
        with torch.no_grad():
            for index, (p, span, by_rows) in enumerate(entries):
                if index in skipped:
                    continue
                dtensor = self._as_dtensor(p)
                if dtensor is not None and by_rows:
                    self._scatter(dtensor, span.start, x)
                    continue
                if self._group.is_leader:
                    whole = x[span].view(p.shape).to(self.device)
                else:
                    whole = torch.empty(p.shape, dtype=p.dtype, device=self.device)
                self._group.copy(whole)
                if dtensor is None:
                    p.copy_(whole)
                else:
                    dtensor.to_local().copy_(_find_local_part(dtensor, whole))

    def moved(self, fresh: bool = False, exact: bool = False) -> NDArray | bytes:
        """Return x_received - x on the leader, and empty bytes on the other processes."""
        change = self._base
        assert change is not None
        self._visit("after a job", lambda span, part: change[span].sub_(part))
        self._base = None
        return self._encode_change(change, change, exact) if self._group.is_leader else b""

    def sync_buffers(self) -> None:
        """Copy the leader's buffers, such as BatchNorm's running statistics, to all processes."""
        with self._torch.no_grad():
            for buffer in self._module.buffers():
                if buffer.is_floating_point() and not hasattr(buffer, "device_mesh"):
                    whole = buffer.contiguous()
                    self._group.copy(whole)
                    if whole is not buffer:
                        buffer.copy_(whole)


def _find_local_part(p: DTensor, whole: Tensor) -> Tensor:
    """Return this process's part of ``whole`` if it were distributed like ``p``."""
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole, p.device_mesh, p.placements, src_data_rank=None).to_local()
