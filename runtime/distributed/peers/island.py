"""Collective operations among the processes of one machine, which together are one replica.

Only the first process communicates with other machines, and it sends whole tensors. So machines may
have different numbers of GPUs. All processes of the machine must make each call.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import dtype_of, is_tensor
from offbeat.runtime.allreduce.quorum.fingerprints import Fingerprint, make_fingerprint
from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.comm.groups import list_connected_ranks, open_host_group
from offbeat.runtime.distributed.comm.transport import Transport, wait_for_stream
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.shards import is_sharded, shard_like

NORM_STEPS = 100  # between two measurements of the norm


def _convert_to_tensor(values: Array) -> Tensor:
    is_writable = is_tensor(values) or values.flags.writeable
    return torch.as_tensor(values if is_writable else np.array(values))


class MachineProcesses:
    """Gathers and scatters model-sized vectors and small values within one machine.

    A ``transport`` connects the processes' devices, if each has the whole model.

    Attributes:
        is_leader: Whether this is the machine's first process.
        is_sharded: Whether a process has only a part of the model.
        shapes: The shapes of the unsharded parameters.
        sizes: The number of entries of each unsharded parameter.
        zeros: A zero vector of the whole model's size, which takes no memory.
        norm: The model's norm at a recent fingerprint.
    """

    def __init__(self, parameters: LoopParameters, transport: Transport | None = None) -> None:
        self._transport = transport
        self._parameters = parameters
        self._tensors: list[Any] = parameters.parameters()
        self.is_sharded = any(map(is_sharded, self._tensors))
        ranks = list_connected_ranks()
        self._first, self.rank, self.size = ranks[0], ranks.index(dist.get_rank()), len(ranks)
        self.is_leader = self.rank == 0
        self._group = open_host_group() if self.size > 1 else None
        self.shapes = [tuple(p.shape) for p in self._tensors]
        self.sizes = [p.numel() for p in self._tensors]
        self.weight = self.size
        self.dtype = dtype = dtype_of(torch.empty(0, dtype=parameters.dtype))
        self.zeros = np.broadcast_to(np.zeros(1, dtype), sum(self.sizes))
        self._copies = self._sum_over_processes(np.array(parameters.sizes, float)) / np.maximum(
            self.sizes, 1
        )
        self._fingerprints = 0
        self.norm = 0.0

    def share[T](self, compute: Callable[[], T]) -> T:
        """Return what ``compute`` returns in the first process. The others do not call it."""
        box: list[Any] = [None if self.rank else compute()]
        if self._group is not None:
            dist.broadcast_object_list(box, self._first, self._group)
        return box[0]

    def gather[T](self, own: T) -> list[T]:
        """Return the value of each process."""
        values: list[Any] = [own] * self.size
        if self._group is not None:
            dist.all_gather_object(values, own, self._group)
        return values

    def find_maxima(self, *values: float) -> list[float]:
        """Return the largest of each value among the processes."""
        numbers = np.array(values, float)
        if self._group is not None:
            dist.all_reduce(torch.from_numpy(numbers), dist.ReduceOp.MAX, self._group)
        return numbers.tolist()

    def _sum_over_processes(self, numbers: NDArray) -> NDArray:
        if self._group is not None:
            dist.all_reduce(torch.from_numpy(numbers), group=self._group)
        return numbers

    def collect(self, local: Array) -> Array:
        """Return the whole vector in the first process, and ``zeros`` in the others.

        The result is on the device of ``local``, and ready for use on another CUDA stream.
        """
        whole = self.join_vector(local)
        if is_tensor(local):
            wait_for_stream(local.device)
        return whole

    def join_vector(self, local: Array) -> Array:
        """Like ``collect``, for use on the caller's own stream."""
        if self.is_sharded:
            whole = self._join_shards(torch.as_tensor(local))
            local = whole if is_tensor(local) else whole.numpy()
        return self.zeros if self.rank else local

    def _join_shards(self, local: Tensor) -> Tensor:
        from torch.distributed.tensor import DTensor

        whole = local.new_empty(0 if self.rank else len(self.zeros))
        places = whole.split(self.sizes) if len(whole) else ()
        for index, (p, piece) in enumerate(self._parameters.pair_with(local)):
            if isinstance(p, DTensor):
                piece = DTensor.from_local(
                    piece, p.device_mesh, p.placements, shape=p.shape, stride=p.stride()
                ).full_tensor()
            if places:
                places[index].copy_(piece.reshape(-1))
        return whole

    def distribute(self, whole: Array) -> Tensor:
        """Return a copy of this process's part of the first process's ``whole`` vector."""
        return self.scatter_vector(None if self.rank else np.array(whole), len(whole))

    def scatter_vector(
        self, whole: Array | None, size: int, to_device: bool = False, is_from_thread: bool = True
    ) -> Tensor:
        """Return this process's part of the first process's vector, possibly as a view.

        The result is on the host, or with ``to_device`` on the model's device.
        """
        parameters = self._parameters
        device = parameters.device if to_device else torch.device("cpu")
        if self.is_sharded:
            dim = len(self.zeros)  # a round may carry several vectors of the model's size
            vectors = (
                None if whole is None else whole[at : at + dim] for at in range(0, size, dim)
            )
            parts = [self._scatter_shards(vector, device) for vector in vectors]
            return parts[0] if len(parts) == 1 else torch.cat(parts)
        if whole is None:
            vector = torch.empty(size, dtype=parameters.dtype, device=device)
        elif is_tensor(whole) and whole.is_cuda and is_from_thread:
            vector = whole.clone()
            # The thread's stream must not reuse that memory before the copy has ended.
            whole.record_stream(torch.cuda.current_stream(whole.device))
        else:
            vector = _convert_to_tensor(whole).to(device)
        if self._transport is not None and device.type != "cpu":
            with unobserved():
                self._transport.broadcast(vector)
        elif self._group is not None:
            vector = vector.cpu()
            dist.broadcast(vector, self._first, self._group)
        return vector

    def _scatter_shards(self, whole: Array | None, device: torch.device) -> Tensor:
        """Send one tensor at a time, between the devices, so that no other process holds all."""
        parameters, end = self._parameters, 0
        local = torch.empty(sum(parameters.sizes), dtype=parameters.dtype, device=device)
        for p, shard in zip(self._tensors, local.split(parameters.sizes), strict=True):
            start, end = end, end + p.numel()
            if whole is None:
                piece = local.new_empty(p.shape, device=parameters.device)
            else:
                piece = _convert_to_tensor(whole[start:end]).view(p.shape)
            if self._group is not None and not self._is_scattered_from_first(p):
                piece = piece.cpu()
                dist.broadcast(piece, self._first, self._group)
            with unobserved():
                shard.copy_(get_local(shard_like(piece, p)).reshape(-1))
        if is_tensor(whole):  # the memory of the thread's stream must not outlive this call
            wait_for_stream(whole.device)
        return local

    def _is_scattered_from_first(self, p: Any) -> bool:
        """Return whether ``shard_like`` gives all processes their part of the first's values."""
        ranks = p.device_mesh.mesh.flatten().tolist() if is_sharded(p) else []
        return len(ranks) == self.size and ranks[0] == 0

    def _sum_per_tensor(self, numbers: Tensor) -> NDArray:
        own = numbers.cpu().double().numpy()
        return (
            self._sum_over_processes(own) / np.maximum(self._copies, 1) if self.is_sharded else own
        )

    def measure_norm(self, pieces: Sequence[Tensor]) -> float:
        """Return the norm of a whole vector. If it is sharded, there is one piece per tensor."""
        dtype = self._parameters.dtype
        squares = [torch.linalg.vector_norm(piece, dtype=dtype) ** 2 for piece in pieces]
        return math.sqrt(self._sum_per_tensor(torch.stack(squares)).sum())

    def sum_pieces(self, pieces: Sequence[Tensor]) -> Tensor:
        """Return the sum of each of this process's ``pieces``, on their device."""
        return torch.stack([piece.sum(dtype=self._parameters.dtype) for piece in pieces])

    def take_fingerprint(
        self, pieces: Sequence[Tensor], version: int, own_sums: Tensor | None = None
    ) -> Fingerprint:
        """Return the whole model's fingerprint, from ``pieces`` as for ``measure_norm``.

        Pass the result of ``sum_pieces`` as ``own_sums``, if it is known.
        """
        if self._fingerprints % NORM_STEPS == 0 or not 0 < self.norm < math.inf:
            self.norm = self.measure_norm(pieces)
        self._fingerprints += 1
        own_sums = self.sum_pieces(pieces) if own_sums is None else own_sums
        sums = self._sum_per_tensor(own_sums).tolist()
        is_half = any(piece.itemsize == 2 for piece in pieces)
        return make_fingerprint(sums, self.norm, version, is_half)

    def split(self, local: NDArray) -> list[Tensor]:
        """Return this process's part of a vector as the pieces that ``measure_norm`` takes."""
        tensor = torch.from_numpy(local)
        return list(tensor.split(self._parameters.sizes)) if self.is_sharded else [tensor]
