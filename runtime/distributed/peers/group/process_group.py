"""A process group of ``torch.distributed`` whose collectives travel over a run's links.

Each collective is one exchange, in which a rank sends directly to those that need its values. A
large all-reduce or broadcast is two: each rank completes one part, and then sends that to all. All
ranks reduce in the order of the ranks, so they get the same bits. A collective has ended when its
call returns, also with ``async_op=True``. Only ``irecv`` leaves its work to ``wait``.

Where a lost rank has sent nothing, the values of the first rank that has take their place.
"""

# Its methods have only the overloads that torch itself calls.
# mypy: disable-error-code="override,assignment"

from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import reduce
from typing import Any, ClassVar, NoReturn, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.comm import collectives
from offbeat.runtime.distributed.peers.group.parcels import (
    Address,
    Bytes,
    Courier,
    Exchange,
    Parcel,
)
from offbeat.runtime.distributed.peers.group.timing import find_line, note_copy, timing_collective

BACKEND = "offbeat"
DIRECT_BYTES = 2**16  # up to this size, a second latency would cost more than the further bytes
REMEMBERED_CALLS = 8
OPERATIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "PREMUL_SUM": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}

Finish = Callable[[timedelta | None], int]  # gets a timeout, and returns the sender


def _encode(tensor: Tensor) -> Bytes:
    """Return a copy of a tensor's bytes, which the script may change while they travel."""
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    flat.view(tensor.shape).copy_(tensor)
    return flat.view(torch.uint8).numpy()


def _decode(data: Bytes, like: Tensor) -> Tensor:
    """Return bytes as a tensor on the host, with the shape and the dtype of another."""
    if len(data) != like.numel() * like.itemsize:
        raise ComputeError(
            f"a collective call expects {like.numel()} values of {like.dtype}, but another rank "
            f"has sent {len(data) / like.itemsize:g}. Pass tensors of the same size on all ranks."
        )
    tensor = torch.empty(like.numel(), dtype=like.dtype, device="cpu")
    np.copyto(tensor.view(torch.uint8).numpy(), data)
    return tensor.view(like.shape)


def _combine(pieces: Sequence[Tensor], options: Any) -> Tensor:
    operation: Any = dist.ReduceOp(dist.ReduceOp.SUM) if options is None else options.reduceOp
    name = operation.op.name
    if name == "AVG":  # the sum may not fit the type, and NCCL truncates the mean of integers
        is_float = pieces[0].is_floating_point()
        wide = torch.promote_types(pieces[0].dtype, torch.float32) if is_float else torch.int64
        total = reduce(torch.add, (piece.to(wide) for piece in pieces))
        return total.div(len(pieces), rounding_mode=None if is_float else "trunc").to(pieces[0])
    result = reduce(OPERATIONS[name], pieces)
    if name == "PREMUL_SUM":
        return result * torch.as_tensor(operation.__getstate__()[1]).cpu().reshape(())
    return result


class LinkWork(dist.Work):
    """The handle of a call with these ``results``, which ``finish`` has yet to complete."""

    def __init__(self, results: Sequence[Any], finish: Finish | None = None) -> None:
        super().__init__()
        self._results = list(results)
        self._finish = finish
        self._sender = -1

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Complete the call."""
        finish, self._finish = self._finish, None
        if finish is not None:
            self._sender = finish(timeout)
        return True

    def source_rank(self) -> int:
        """Return the member whose tensor ``recv`` has received."""
        return self._sender

    _source_rank = source_rank

    def is_completed(self) -> bool:
        """Complete the call, since a script that polls would otherwise never see it end."""
        return self.wait()

    def result(self) -> list[Any]:
        """Return the call's tensors."""
        return self._results

    def get_future(self) -> torch.futures.Future[list[Any]]:
        """Return a future that has the call's tensors."""
        self.wait()
        future: torch.futures.Future[list[Any]] = torch.futures.Future()
        future.set_result(self._results)
        return future


class LinkGroup(dist.ProcessGroup):
    """The group of these ``ranks`` of the run. Its methods are those that torch calls.

    Args:
        courier: Carries this rank's parcels.
        ranks: The members' ranks in the run.
        series: A name that the group has on all members, and that no other group has.
        store: The keys of the group on this machine.
        timeout: How long a call may wait, unless it has its own limit.

    Attributes:
        machine_ranks: The ranks of this machine, which also have a real back end.
        reduced_bytes: The size of the tensors that all groups have all-reduced in this process.
        recent_values: The members' tensors in the script's latest small calls, this rank's first.
    """

    reduced_bytes: ClassVar[int] = 0
    recent_values: ClassVar[deque[list[Tensor]]] = deque(maxlen=REMEMBERED_CALLS)
    supports_coalescing = supports_shrinking = supports_splitting = False  # as its own back end
    _device_types: Sequence[torch.device] = ()  # until torch has registered the group

    def __init__(
        self,
        courier: Courier,
        ranks: Sequence[int],
        series: str,
        store: dist.Store,
        timeout: timedelta,
    ) -> None:
        super().__init__(ranks.index(courier.rank), len(ranks))
        self._courier = courier
        self._ranks = ranks
        self._series = series
        self._store = store
        self.timeout = timeout
        self._members = range(len(ranks))
        self._own = ranks.index(courier.rank)
        self._numbers: Counter[object] = Counter()  # of the transfers so far, by series
        self._call = self._name = self._description = ""
        self._is_of_script = self._has_copied = False  # in the current call
        self.machine_ranks = list(courier.machine_ranks)

    # -- Exchanges ---------------------------------------------------------------------------------

    @contextmanager
    def _calling(self, name: str, *tensors: Tensor) -> Iterator[None]:
        self._courier.wait_for_turn()
        with collectives.reporting_call(
            collectives.CollectiveCall(name, self, [*tensors])
        ) as is_of_script:
            self._call = f"{name}({', '.join(sorted({str(one.dtype) for one in tensors}))})"
            self._is_of_script, self._has_copied = is_of_script, False
            with timing_collective(name, is_of_script), torch.no_grad():
                yield
            if self._has_copied and is_of_script:
                note_copy(name)

    def _exchange(self, sent: Mapping[int, Tensor], received: Mapping[int, Tensor]) -> None:
        """Send tensors to members, and overwrite others with what members send, both by index."""
        values = self._fill_gaps(self._transfer(sent, received), received)
        for target, value in zip(received.values(), values, strict=True):
            target.copy_(value)

    def _fill_gaps(self, values: Mapping[int, Tensor], like: Mapping[int, Tensor]) -> list[Tensor]:
        """Return the value of each member in ``like``, with a copy in place of a lost one's."""
        copy = next(iter(values.values()), None)
        for member in like.keys() - values.keys():
            if copy is None or copy.shape != like[member].shape:
                self._give_up(member)
            self._has_copied = True
        return [values.get(member, cast(Tensor, copy)) for member in like]

    def _give_up(self, member: int) -> NoReturn:
        rank = self._ranks[member]
        raise ComputeError(
            f"the run cannot go on, because {self._call} at {find_line()} needs the values of "
            f"rank {rank} on {self._courier.name_machine(rank)}, which is lost."
        )

    def _find_limit_s(self, timeout: timedelta | None) -> float:
        """Return a call's ``timeout``. Torch marks an unset one by a value that is not positive."""
        return (timeout if timeout and timeout > timedelta(0) else self.timeout).total_seconds()

    def _transfer(
        self,
        sent: Mapping[int, Tensor],
        like: Mapping[int, Tensor],
        timeout: timedelta | None = None,
    ) -> dict[int, Tensor]:
        """Like ``_exchange``, but return new tensors on the host, and none for a lost member."""
        number, ranks, rank = self._numbers[None], self._ranks, self._courier.rank
        self._numbers[None] += 1
        encoded = {id(tensor): tensor for member, tensor in sent.items() if member != self._own}
        data = {key: _encode(tensor) for key, tensor in encoded.items()}
        is_for_all = len(sent) == len(ranks) and len(set(map(id, sent.values()))) == 1
        parcels = [
            Parcel(
                Address(self._series, number, rank, ranks[member]),
                self._call,
                data[id(tensor)],
                is_for_all,
            )
            for member, tensor in sent.items()
            if member != self._own
        ]
        senders = [member for member in like if member != self._own]
        awaited = [Address(self._series, number, ranks[member], rank) for member in senders]
        self._courier.send(Exchange(parcels, awaited), ranks)
        arrived = self._courier.receive(awaited, self._call, self._find_limit_s(timeout))
        by_sender = dict(zip(senders, arrived, strict=True))
        if self._own in like:
            by_sender[self._own] = _encode(sent[self._own])
        values = {
            member: _decode(own, tensor)
            for member, tensor in like.items()
            if (own := by_sender[member]) is not None
        }
        if self._is_of_script and self._own in values and values[self._own].nbytes <= DIRECT_BYTES:
            others = [value for member, value in values.items() if member != self._own]
            LinkGroup.recent_values.append([values[self._own], *others])
        return values

    def _for_all(self, tensor: Tensor) -> dict[int, Tensor]:
        return dict.fromkeys(self._members, tensor)

    def _divide(self, tensor: Tensor) -> dict[int, Tensor]:
        """Return each member's part of a contiguous tensor."""
        return dict(enumerate(tensor.view(-1).tensor_split(len(self._members))))

    def _reduce_parts(self, parts: Mapping[int, Tensor], options: Any) -> Tensor:
        """Return this rank's part, combined with the same part of all members."""
        like = self._for_all(parts[self._own])
        return _combine(self._fill_gaps(self._transfer(parts, like), like), options)

    def _reduce_everywhere(self, tensor: Tensor, options: Any) -> None:
        dense = tensor.to_dense().contiguous()
        LinkGroup.reduced_bytes += dense.nbytes
        if dense.nbytes <= DIRECT_BYTES:
            dense.copy_(self._reduce_parts(self._for_all(dense), options))
        else:
            parts = self._divide(dense)
            reduced = self._transfer(self._for_all(self._reduce_parts(parts, options)), parts)
            for member, part in parts.items():
                if member not in reduced:  # all survivors complete a lost member's part
                    reduced[member] = self._reduce_parts(self._for_all(part), options)
                part.copy_(reduced[member])
        tensor.copy_(dense.to_sparse(tensor.sparse_dim()) if tensor.is_sparse else dense)

    # -- Collectives -------------------------------------------------------------------------------

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> LinkWork:
        """Combine each tensor with those of all members."""
        with self._calling("all_reduce", *tensors):
            for tensor in tensors:
                self._reduce_everywhere(tensor, opts)
        return LinkWork(tensors)

    def reduce(self, tensors: list[Tensor], opts: Any) -> LinkWork:
        """Combine a tensor with those of all members, on the root."""
        (tensor,) = tensors
        with self._calling("reduce", tensor):
            like = self._for_all(tensor) if self._own == opts.rootRank else {}
            if pieces := self._fill_gaps(self._transfer({opts.rootRank: tensor}, like), like):
                tensor.copy_(_combine(pieces, opts))
        return LinkWork(tensors)

    def broadcast(self, tensors: list[Tensor], opts: Any) -> LinkWork:
        """Give all members the root's tensor."""
        (tensor,) = tensors
        root, is_root = opts.rootRank, self._own == opts.rootRank
        with self._calling("broadcast", tensor):
            is_small = tensor.nbytes <= DIRECT_BYTES or len(self._members) <= 2
            if is_small or self._courier.may_lose_ranks:
                self._broadcast_directly(tensor, root)
                return LinkWork(tensors)
            dense = tensor.contiguous()
            parts = self._divide(dense)
            own = parts[self._own]
            self._exchange(parts if is_root else {}, {} if is_root else {root: own})
            others = {member: own for member in self._members if member != root}
            self._exchange(others, {} if is_root else parts)
            if dense is not tensor and not is_root:
                tensor.copy_(dense)
        return LinkWork(tensors)

    def _broadcast_directly(self, tensor: Tensor, root: int) -> None:
        """In offbeat's and DDP's own calls, as for the buffers, any survivor can be the root."""
        for member in root, *self._members:
            if member == self._own:
                self._transfer(self._for_all(tensor), {})
                return
            if values := self._transfer({}, {member: tensor}):
                tensor.copy_(values[member])
                return
            if self._is_of_script:
                self._give_up(root)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Any:
        """Give all members the tensor of each."""
        with self._calling("all_gather", *inputs):
            for by_member, tensor in zip(outputs, inputs, strict=True):
                self._exchange(self._for_all(tensor), dict(enumerate(by_member)))
        return LinkWork([tensor for by_member in outputs for tensor in by_member])

    def allgather_coalesced(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> Any:
        """Like ``allgather``, where each member has one list of ``outputs``."""
        return self.allgather([list(one) for one in zip(*outputs, strict=True)], inputs)

    def all_gather_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> LinkWork:
        """Like ``allgather``, into the parts of one tensor for each input."""
        self.allgather([list(self._divide(one).values()) for one in outputs], inputs)
        return LinkWork(outputs)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> LinkWork:
        """Like ``allgather``, into the parts of one tensor."""
        return self.all_gather_single_coalesced([output], [tensor])

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> LinkWork:
        """Give the root the tensor of each member."""
        by_member = outputs[0] if self._own == opts.rootRank else []
        with self._calling("gather", *inputs):
            self._exchange({opts.rootRank: inputs[0]}, dict(enumerate(by_member)))
        return LinkWork(by_member)

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any) -> LinkWork:
        """Like ``gather``, into the parts of one tensor."""
        self.gather([list(self._divide(output).values())], [tensor], opts)
        return LinkWork([output])

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> LinkWork:
        """Give each member its tensor of the root's."""
        by_member = inputs[0] if self._own == opts.rootRank else []
        with self._calling("scatter", *outputs):
            self._exchange(dict(enumerate(by_member)), {opts.rootRank: outputs[0]})
        return LinkWork(outputs)

    def reduce_scatter(
        self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None
    ) -> LinkWork:
        """Give each member the combination of all members' tensors for it."""
        with self._calling("reduce_scatter", *outputs):
            for output, parts in zip(outputs, inputs, strict=True):
                output.copy_(self._reduce_parts(dict(enumerate(parts)), opts).view(output.shape))
        return LinkWork(outputs)

    def reduce_scatter_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> LinkWork:
        """Like ``reduce_scatter``, from the parts of one tensor for each output."""
        parts = [list(self._divide(tensor.contiguous()).values()) for tensor in inputs]
        return self.reduce_scatter(outputs, parts, opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> LinkWork:
        """Like ``reduce_scatter``, from the parts of one tensor."""
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> LinkWork:
        """Give each member its tensor of every member's."""
        with self._calling("all_to_all", *inputs):
            values = self._transfer(dict(enumerate(inputs)), dict(enumerate(outputs)))
            for member, output in enumerate(outputs):
                if member not in values:
                    self._give_up(member)
                output.copy_(values[member])
        return LinkWork(outputs)

    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_sizes: list[int],
        input_sizes: list[int],
        opts: Any = None,
    ) -> LinkWork:
        """Like ``alltoall``, between the rows of two tensors."""
        outputs, inputs = (
            list(whole.split(sizes) if sizes else whole.tensor_split(len(self._members)))
            for whole, sizes in ((output, output_sizes), (tensor, input_sizes))
        )
        self.alltoall(outputs, inputs)
        return LinkWork([output])

    def barrier(self, opts: Any = None) -> LinkWork:
        """Wait for all members."""
        self.monitored_barrier(getattr(opts, "timeout", opts))
        return LinkWork([])

    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        """Wait for all members. Like any call, it names one that does not come."""
        with self._calling("barrier"):
            nothing = self._for_all(torch.empty(0, device="cpu"))
            self._transfer(nothing, nothing, timeout)

    # Other names of these methods, in torch's compiled code or in its earlier versions.
    allreduce_coalesced = allreduce
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    gather_into_tensor = gather_single
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    # -- Between two ranks -------------------------------------------------------------------------

    def _address(self, sender: int, receiver: int, tag: int, counts: bool = True) -> Address:
        number = self._numbers[sender, receiver, tag]
        self._numbers[sender, receiver, tag] += counts
        return Address(f"{self._series} {tag}", number, self._ranks[sender], self._ranks[receiver])

    def send(self, tensors: list[Tensor], member: int, tag: int) -> LinkWork:
        """Send a tensor to a member."""
        with self._calling("send"):
            parcel = Parcel(self._address(self._own, member, tag), "recv()", _encode(tensors[0]))
            self._courier.send(Exchange([parcel], []), ())
        return LinkWork(tensors)

    def recv(self, tensors: list[Tensor], member: int, tag: int) -> LinkWork:
        """Return the handle whose ``wait`` receives a tensor from a member."""
        address = self._address(member, self._own, tag)

        def finish(timeout: timedelta | None) -> int:
            with self._calling("recv"):
                self._courier.send(Exchange([], [address]), ())
                (data,) = self._courier.receive([address], "recv()", self._find_limit_s(timeout))
                if data is None:
                    self._give_up(member)
                tensors[0].copy_(_decode(data, tensors[0]))
            return member

        return LinkWork(tensors, finish)

    def recv_anysource(self, tensors: list[Tensor], tag: int) -> LinkWork:
        """Return the handle whose ``wait`` receives a tensor from the member that sends first."""

        def finish(timeout: timedelta | None) -> int:
            others = (member for member in self._members if member != self._own)
            awaited = [self._address(member, self._own, tag, counts=False) for member in others]
            with self._calling("recv"):
                first = self._courier.wait_for_any(awaited, self._find_limit_s(timeout))
            self.recv(tensors, member := self._ranks.index(first.sender), tag).wait()
            return member

        return LinkWork(tensors, finish)

    # -- What torch asks of a group without a back end -------------------------------------------

    def get_backend(self, device: torch.device) -> "LinkGroup":
        """Return the group itself, which carries the tensors of all devices."""
        return self

    _get_backend = get_backend

    def set_timeout(self, timeout: timedelta) -> None:
        """Change how long a call may wait."""
        self.timeout = timeout

    def getBackendName(self) -> str:
        """Return the name under which the group's creator is registered."""
        return BACKEND

    def getGroupName(self) -> str:
        """Return the name by which compiled code finds the group."""
        return self._name

    def setGroupName(self, name: str) -> None:
        """Keep the group's name."""
        self._name = name

    def getGroupDesc(self) -> str:
        """Return the group's description."""
        return self._description

    def setGroupDesc(self, description: str) -> None:
        """Keep the group's description."""
        self._description = description

    def get_group_store(self) -> dist.Store:
        """Return the group's keys on this machine."""
        return self._store
