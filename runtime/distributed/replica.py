"""One rank's copy of a model, and all communication about it. Its optimisers' wrappers share it."""

import logging
import secrets
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, ClassVar, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ComputeError, ConfigError, Diverged
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.consistency import ConsistencyCheck
from offbeat.runtime.distributed.gradients import GradientAverager
from offbeat.runtime.distributed.loop_node import LoopNode, Rate
from offbeat.runtime.distributed.members import Members
from offbeat.runtime.distributed.outer_loop_node import OuterLoopNode
from offbeat.runtime.distributed.ownership import Ownership
from offbeat.runtime.distributed.parameters import compute_checksums
from offbeat.runtime.distributed.progress import LOSS, START, Progress
from offbeat.runtime.distributed.ranks import Ranks
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.stalls import watch_for_stalls
from offbeat.runtime.distributed.transport import Transport

log = logging.getLogger("offbeat")

# Why a rank waits for the others:
CALL = "call"  # of averaged() or the like
EPOCH_END = "epoch end"  # it has used up its share of an asynchronous epoch
NO_CALL = "no call"  # it has then caught up with ranks that made a call, and has not made it


class Arrival(NamedTuple):
    """What a rank tells the others when they meet."""

    reason: str
    steps: int  # since the last meeting
    idle_exchanges: int
    batches: tuple[int, int]  # from ``epoch``: in the current one, and in all
    note: Any  # what its caller would otherwise need a further collective for


class Replica:
    """Connects this rank's model to those of the other ranks, starting from that of the first.

    Args:
        setup: The parameters and the method.
        ranks: Those that are the nodes.
        optimizer: The user's optimiser, or None if the method makes its own step.

    Attributes:
        steps: The steps of the model. They are the same on all ranks after a meeting.
        uses_node: Whether ``loop`` holds a model, and does not only count bytes.
        own_parameters: This rank's parameters, while the model holds the mean.
        after_step: Functions to call after each step, by their purpose.
        find_weight: Returns the weight of the current step, if ranks are weighted by samples.
        is_out_of_step: Whether the ranks may have taken unequal steps since they last met.
        calls: How often all ranks have met for a call of the user.
        successor: The replica that has taken over the model.
    """

    in_timed_epoch: ClassVar["weakref.WeakSet[Replica]"] = weakref.WeakSet()

    def __init__(self, setup: Setup, ranks: Ranks, optimizer: Optimizer | None) -> None:
        self.setup = setup
        self.parameters = parameters = setup.parameters
        self.ranks = ranks
        self.transport = transport = Transport(ranks.group, parameters.device, parameters.dtype)
        for tensor in parameters.list_state():
            transport.broadcast(tensor)
        self.name = ranks.gather(secrets.token_hex(8))[0]
        self.progress = Progress(transport, self.name)
        self.members = Members(parameters)
        self.frozen_checksums: list[int | None] = [*compute_checksums(parameters.list_frozen())]
        self.steps = self._steps_at_meeting = 0
        self.batches = 0, 0
        self.calls = 0
        self.own_parameters: Tensor | None = None
        self.after_step: dict[str, Callable[[], None]] = {}
        self.find_weight: Callable[[], float] | None = None
        self.is_out_of_step = False
        self.has_stepped = False
        self.is_closed = False
        self.successor: Replica | None = None
        self.lock = threading.RLock()  # held while communicating, which ``stalls`` may do too
        self._world = weakref.ref(dist.group.WORLD)
        self._has_failed = self._has_started = self._is_in_step = False
        self._warnings: set[str] = set()
        self._writes = parameters.count_writes()

        self.has_outer_rounds = setup.experiment.has_outer_rounds
        loop_class = OuterLoopNode if self.has_outer_rounds else LoopNode
        self.loop = loop_class(setup, transport, ranks, self.progress, optimizer)
        self._averager = GradientAverager(parameters, transport, ranks, self._start_averaging)
        self._consistency = ConsistencyCheck(
            parameters, transport, ranks, self._averager, is_strict=optimizer is not None
        )
        self.uses_node = optimizer is None or not setup.averages_gradients
        if self.uses_node:
            self.loop.start()
        self._ownership = Ownership(self, parameters.module)
        self._hooks = [
            p.register_post_accumulate_grad_hook(partial(_on_gradient, weakref.ref(self), index))
            for index, p in enumerate(parameters.trainable.values())
        ]
        if transport.device.type == "cpu" and not (setup.averages_gradients or ranks.is_in_island):
            watch_for_stalls(self._relay_round)

    def find_latest(self) -> "Replica":
        """Return the replica that has the model now."""
        replica = self
        while replica.successor is not None:
            replica = replica.successor
        return replica

    def warn_once(self, text: str, *arguments: object) -> None:
        """Log a warning, unless this replica has logged it before."""
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning(text, *arguments)

    @contextmanager
    def _communicating(self) -> Iterator[None]:
        with self.lock:
            try:
                yield
            except (ComputeError, Diverged):
                self._has_failed = True
                raise

    # -- Steps -----------------------------------------------------------------------------------

    @property
    def averager(self) -> GradientAverager | None:
        """Averages the gradients, with "allreduce" or during a warm-up; else None."""
        setup = self.setup
        averages = setup.averages_gradients or self.steps < setup.experiment.warmup_rounds
        return self._averager if averages and not self.is_closed else None

    @property
    def lr(self) -> Rate:
        """The scheduled learning rate, if there is one."""
        return next(reversed(self.members.in_use.values())).param_groups[0].get("lr")

    def on_gradient(self, index: int) -> None:
        """Note that a backward pass has reached a parameter."""
        if self.own_parameters is not None:
            return  # it is part of an evaluation
        self.members.with_gradient.add(index)
        # Inside an island, DDP or fully_shard must average first.
        if self.averager is not None and not self.ranks.is_in_island:
            self._averager.on_gradient(index)

    def _start_averaging(self) -> float | None:
        self.progress.count_exchange()
        self._consistency.count_all_reduce()
        sizes = zip(self.parameters.sizes, self.parameters.dtypes, strict=True)
        self.loop.node.count_all_reduce(sum(size * dtype.itemsize for size, dtype in sizes))
        return self.get_weight()

    def get_weight(self) -> float | None:
        """Return the weight of this rank's current step; None if all ranks have the same."""
        return None if self.find_weight is None else self.find_weight()

    @contextmanager
    def stepping(self, number: int, optimizer: Optimizer) -> Iterator[None]:
        """Let the optimiser of wrapper ``number`` step in the block, and then communicate."""
        self.check_not_averaged("step()")
        self.parameters.check_shared()
        if self.in_timed_epoch and self not in self.in_timed_epoch:
            raise ConfigError(
                "step(): inside the epoch() of async-diloco ranks take unequal steps, so no second "
                "model can be trained. Put both into one module, and pass it to all wrappers."
            )
        if self.is_out_of_step and self not in self.in_timed_epoch:
            self.synchronize()
        with self._communicating():
            self._begin_step(number, optimizer)
            yield
            if self.members.count_call(number):
                self._end_step()

    def _begin_step(self, number: int, optimizer: Optimizer) -> None:
        members = self.members
        if number not in members.in_use:
            members.add(number, optimizer)
        if self.uses_node:
            members.update_frozen(optimizer)
            self.loop.set_roles(members.frozen, members.find_foreign() if self.loop.anchors else ())
        if self.averager is not None:
            self._averager.begin_step(number)
        elif not self._is_in_step:
            if not (self._has_started or self.steps):
                self._restart_if_loaded()
            self.loop.begin_step()
        self._is_in_step = True

    def _end_step(self) -> None:
        has_averaged = self.averager is not None
        self._is_in_step = False
        self.has_stepped = True
        self.steps += 1
        if has_averaged:
            self._consistency.finish_step(list(self.members.in_use.values()))
            if isinstance(self.loop, OuterLoopNode):
                if self.averager is None:  # all must start their local steps from one anchor
                    self._consistency.check_now(list(self.members.in_use.values()))
                self.loop.end_warmup_step()
        elif not self.loop.takes_gradients:
            self.loop.end_step(self.steps, self.lr, self.get_weight())
        self._writes = self.parameters.count_writes()
        for function in list(self.after_step.values()):
            function()

    def _restart_if_loaded(self, may_restart: bool = True) -> None:
        """Start the method again, if all ranks have loaded the same weights before any step."""
        self._has_started = True
        self.progress.count_exchange(START)
        self.loop.restart_if_loaded(
            may_restart and self.parameters.differ_from(self.loop.points[0])
        )

    def average_loss(self, loss: Any) -> Any:
        """Return the mean of the ranks' losses, so that a line search decides alike on all."""
        self.progress.count_exchange(LOSS)
        own = loss.detach() if isinstance(loss, Tensor) else loss
        is_number = isinstance(own, int | float) or (isinstance(own, Tensor) and own.numel() == 1)
        sums = torch.zeros(2, dtype=torch.float64, device=self.transport.device)
        if is_number:
            sums[0].fill_(1)
            sums[1].add_(own.reshape(()).to(sums.device) if isinstance(own, Tensor) else own)
        self.transport.add_over_nodes(sums)
        if not is_number:
            return loss
        mean = sums[1] / sums[0]
        return torch.empty_like(own).copy_(mean) if isinstance(own, Tensor) else float(mean)

    def set_steps(self, steps: int) -> None:
        """Continue from a checkpoint after that many steps."""
        self.steps = self._steps_at_meeting = steps
        self._has_started = self._is_in_step = False
        self._writes = self.parameters.count_writes()

    def _relay_round(self) -> bool:
        """Take part in an exchange that other ranks have begun, and return whether there is one."""
        if not self.lock.acquire(blocking=False):
            return False
        try:
            is_training = not self.is_closed and self.own_parameters is None
            if (
                not is_training
                or self.averager is not None
                or self._world() is not dist.group.WORLD
            ):
                return False
            kind = self.progress.find_missed_exchange()
            if kind == START:
                self._restart_if_loaded(may_restart=False)
            elif kind is not None:
                self.warn_once(
                    "rank %d has skipped a step that the others took, and made up for it with a "
                    "step of zero after a delay. To skip a batch at once, and on NCCL, call "
                    "zero_grad() and then step().",
                    dist.get_rank(),
                )
                self.loop.relay_round(self.lr)
                local_steps = self.setup.settings["local_steps"]
                done = (self.steps - self.setup.experiment.warmup_rounds) % local_steps
                self.steps += local_steps - done
            return kind is not None
        finally:
            self.lock.release()

    # -- Calls of all ranks ------------------------------------------------------------------------

    def check_not_averaged(self, call: str) -> None:
        """Raise ConfigError inside ``averaged``."""
        if self.own_parameters is not None:
            raise ConfigError(f"{call} was called inside averaged(). Call it outside that block.")

    def synchronize(
        self, checks_model: bool = True, make_note: Callable[[], Any] = tuple
    ) -> list[Any]:
        """Wait for all ranks, check that "allreduce" has kept one model, and return their notes."""
        if self.is_closed:
            return []
        if self.own_parameters is not None:  # all have met on entering the block
            self.transport.barrier()
            return []
        arrivals = self.meet(CALL, make_note)
        while any(arrival.reason != CALL for arrival in arrivals):
            arrivals = self.meet(CALL, make_note)  # those ranks catch up, and make this call too
        self.calls += 1
        self.is_out_of_step = self in self.in_timed_epoch
        if checks_model and self.averager is not None:
            self._consistency.check_now(list(self.members.in_use.values()))
        return [arrival.note for arrival in arrivals]

    def meet(self, reason: str, make_note: Callable[[], Any] = tuple) -> list[Arrival]:
        """Wait for all ranks, take part in their exchanges until then, and return their reasons."""
        # The node's new vectors must be writable after an evaluation in inference mode.
        with self._communicating(), torch.inference_mode(False):
            self._averager.discard_failed_pass()
            self._averager.release_late_ranks()
            self.loop.settle()
            idle = self.progress.wait_for_all(self._exchange_idly)
            own = Arrival(
                reason, self.steps - self._steps_at_meeting, idle, self.batches, make_note()
            )
            with self.transport.waiting_for(None):
                arrivals = self.ranks.gather(own)
        taken = [arrival.steps for arrival in arrivals]
        averages = self.setup.averages_gradients
        averages |= self._steps_at_meeting + min(taken) < self.setup.experiment.warmup_rounds
        # From here on, all ranks end their rounds at the same steps again.
        self.steps = self._steps_at_meeting = self._steps_at_meeting + max(taken)
        if any(arrival.reason == NO_CALL for arrival in arrivals):
            raise ConfigError(
                "epoch(): only some ranks have left the loop, or have called averaged(), "
                "state_dict() or synchronize() in it. Make the same calls on all ranks, best "
                "between two epochs; epoch(loader, steps=...) makes short ones."
            )
        if len({(arrival.steps, arrival.idle_exchanges) for arrival in arrivals}) > 1:
            self._report_unequal_steps(taken, averages)
        return arrivals

    def _report_unequal_steps(self, taken: list[int], averages: bool) -> None:
        text = "the ranks have had unequal numbers of batches, and have taken %s steps."
        if averages:
            raise ConfigError(
                f"{text % taken} allreduce needs every backward pass on every rank. Give all the "
                "same number of batches, as DistributedSampler does, or use a gossip method."
            )
        is_intended = self.is_out_of_step or getattr(self.loop.node.method, "step_counts", None)
        if self.transport.index == 0 and not is_intended:
            self.warn_once(f"{text} Those with fewer made up for them with steps of zero.", taken)

    def _exchange_idly(self, kind: str) -> None:
        """Take part in an exchange of the other ranks, without a batch."""
        if kind == LOSS:
            self.average_loss(None)
        elif kind == START:
            self._restart_if_loaded()
        elif self.setup.averages_gradients:
            self._averager.contribute_nothing()
        elif self.averager is not None:
            raise ConfigError(
                "warmup_steps: this rank has run out of batches before the others, but the warm-up "
                "needs every step on every rank. Give all the same number of batches."
            )
        else:
            self.loop.finish_idle_round(self.lr)

    def read_model(self) -> Tensor:
        """Return a copy of this node's model."""
        self.parameters.reshard()
        has_node = self.uses_node and not self.is_closed
        return self.loop.read_model() if has_node else self.parameters.read_parameters()

    def _list_unequal_frozen(self) -> list[Tensor]:
        """Return the frozen parameters that differ between the ranks, as a teacher's do."""
        frozen = self.parameters.list_frozen()
        by_tensor = (
            zip(*self.ranks.gather(compute_checksums(frozen)), strict=True) if frozen else ()
        )
        return [one for one, sums in zip(frozen, by_tensor, strict=True) if len(set(sums)) > 1]

    def _load_mean(self, frozen: list[Tensor]) -> None:
        """Replace the parameters, the buffers and these ``frozen`` tensors by their means."""
        parameters = self.parameters
        tensors = [*filter(torch.is_floating_point, parameters.list_buffers()), *frozen]
        if not parameters.have_their_shapes():
            tensors += map(get_local, parameters.trainable.values())
        elif self.uses_node:
            parameters.write(self.transport.compute_mean(self.read_model()))
        if tensors:
            dtype = (
                torch.float64 if any(t.dtype == torch.float64 for t in tensors) else torch.float32
            )
            joined = torch.cat([t.to(parameters.device, dtype).reshape(-1) for t in tensors])
            means = self.transport.compute_mean(joined).split([t.numel() for t in tensors])
            for tensor, mean in zip(tensors, means, strict=True):
                tensor.copy_(mean.view(tensor.shape))

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Within the block, the model is the mean over all nodes."""
        if self.own_parameters is not None or self.is_closed:
            yield
            return
        parameters = self.parameters
        shapes = self.synchronize(make_note=parameters.describe_untrained)
        if any(theirs != shapes[0] for theirs in shapes):  # a buffer may have grown
            self.ranks.check_equal(parameters.describe_untrained())
        frozen = self._list_unequal_frozen()
        with self.lock, parameters.preserved(frozen) as own, parameters.keeping_gradients():
            self._load_mean(frozen)
            self.own_parameters = own
            writes = parameters.count_writes()
            try:
                yield
            finally:
                self.own_parameters = None
                self._writes += parameters.count_writes() - writes  # those are undone

    @property
    def can_communicate(self) -> bool:
        """Whether it is open, has not failed, and its process group still exists."""
        has_world = dist.is_initialized() and self._world() is dist.group.WORLD
        return has_world and not (self.is_closed or self._has_failed)

    def close(self, communicates: bool = True) -> None:
        """Leave the mean in the model if it ``communicates``, and give up the model."""
        if self.is_closed:
            return
        if communicates and self.can_communicate:
            self.check_not_averaged("close()")
            self.synchronize(checks_model=False)
            self._finish_training()
        with self.lock:
            self.is_closed = True
        for hook in self._hooks:
            hook.remove()
        self._ownership.release()
        self.in_timed_epoch.discard(self)
        self.members.in_use.clear()
        self.loop.release()

    def _finish_training(self) -> None:
        parameters = self.parameters
        self.loop.node.discard_messages()
        first, *others = self.ranks.gather(parameters.count_writes() != self._writes)
        if first and not any(others):  # as before DDP, only rank 0 has loaded weights
            if others and self.uses_node and self.steps and self.transport.index == 0:
                self.warn_once(
                    "only the first rank has written to the model since the last step, so all "
                    "continue with its weights, and not with the mean. To get the mean, swap or "
                    "edit weights on all ranks, or after close()."
                )
            for tensor in parameters.list_state():
                self.transport.broadcast(tensor)
        elif self.steps:
            if self.averager is not None and not first and parameters.have_their_shapes():
                self._consistency.check_now(list(self.members.in_use.values()))
            self.ranks.check_equal(parameters.describe_untrained())
            self._load_mean(self._list_unequal_frozen())


def _on_gradient(reference: "weakref.ref[Replica]", index: int, parameter: Tensor) -> None:
    if (replica := reference()) is not None:
        replica.on_gradient(index)
