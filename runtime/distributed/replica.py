"""One rank's copy of a model, and all communication about it. Its optimisers' wrappers share it."""

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core import clock
from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.checks.block_edits import BlockEdits
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.checks.ownership import Ownership
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.groups import return_group
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.distributed.data.workers import protect_loader_workers
from offbeat.runtime.distributed.loop.backend import Backend
from offbeat.runtime.distributed.loop.batch_loop import BatchLoop
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.model.max_norm import NormLimits
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.reporting.journal import Evaluated, journal
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.state.state_codec import decode_state, encode_state
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.background import BackgroundThread
from offbeat.runtime.distributed.steppers.base import Closure
from offbeat.runtime.distributed.steppers.clipping import make_clipper
from offbeat.workers.tasks.torch.buffer_age import weigh_by_age

BackendClass = Callable[[ReplicaContext], Backend]

MAX_GATHERED_BYTES = 2**20  # of all ranks in one all_gather()


class Replica:
    """Connects this rank's model to those of the other ranks, starting from that of the first.

    Args:
        setup: The parameters and the method.
        ranks: Those that are the nodes.
        optimizer: The user's optimiser, or None if the method makes its own step.
        earlier: The replicas that it succeeds, which are closed.
        backend_class: Connects it with the replicas that its launcher has started.

    Attributes:
        own_parameters: This rank's parameters, while the model holds the mean.
        leave_averaged: Ends an ``averaged`` block that a trainer has put around the user's hook.
        keeps_edits: Whether a trainer takes care of what hooks have changed in the open block.
        step_lock: Held during a step, so that a prefetcher's thread cannot end the epoch in it.
        script_thread: The identifier of the thread that has created the optimiser.
    """

    def __init__(
        self,
        setup: Setup,
        ranks: Ranks,
        optimizer: Optimizer | None,
        earlier: Sequence["Replica"],
        backend_class: BackendClass,
    ) -> None:
        protect_loader_workers()
        self.setup = setup
        self.parameters = parameters = setup.parameters
        self.connection = connection = GroupConnection(ranks, parameters)
        for tensor in parameters.list_state():
            self.transport.broadcast(tensor)
        self._cleanup = ExitStack()
        self.optimizers = OptimizerSet(parameters, writes_weights=not setup.holds_one_model)
        if setup.server_method is not None:
            limits = self._cleanup.enter_context(closing(NormLimits(parameters.module)))
            self.optimizers.on_add = limits.follow_optimizer
        parameters.note_frozen()
        self._edits = BlockEdits(parameters, connection.warn_once)
        self._successor: Replica | None = None
        position = RunPosition()
        for old in earlier:  # a stage may begin in the middle of a loop
            old._successor = self
            self.optimizers.after_step = old.optimizers.after_step
            position = old.loop.position
        context = ReplicaContext(setup, connection, self.optimizers, position)
        backend = backend_class(context)
        self.stepper = stepper = backend.make_stepper(optimizer)
        self._clipper = make_clipper(setup, self.optimizers)
        self.monitor = monitor = ScriptMonitor(connection, parameters.device, self._leave)
        self.meetings = Meetings(context, stepper, monitor)
        self.loop: BatchLoop = BatchLoop(context, stepper, self.meetings, monitor, backend)
        self.own_parameters: Tensor | None = None
        self.leave_averaged: Callable[[], None] | None = None
        self.keeps_edits = False
        self.is_closed = False
        self.step_lock = threading.RLock()
        self.script_thread = threading.get_ident()
        self._is_in_step = False
        self._writes = parameters.count_writes()
        self._cleanup.callback(Ownership(self, parameters.module).release)
        self._cleanup.callback(BackgroundThread(connection, stepper, monitor).stop)
        for index, p in enumerate(parameters.trainable.values()):
            hook = partial(_on_gradient, weakref.ref(self), index)
            self._cleanup.callback(p.register_post_accumulate_grad_hook(hook).remove)

    @property
    def transport(self) -> Transport:
        """The collectives between the nodes."""
        return self.connection.transport

    @property
    def uses_node(self) -> bool:
        """Whether each rank has a state of its own, beyond what DDP would save."""
        return self.stepper.has_own_state

    def find_latest(self) -> "Replica":
        """Return the replica that has the model now."""
        replica = self
        while replica._successor is not None:
            replica = replica._successor
        return replica

    # -- Steps -----------------------------------------------------------------------------------

    def on_gradient(self, index: int) -> None:
        """Note that a backward pass has reached a parameter."""
        if self.own_parameters is None:  # else it is part of an evaluation
            if self.connection.pacer is not None:
                self.connection.pacer.add_gradient(index)
            self.optimizers.with_gradient.add(index)
            if self._clipper is not None:
                self._clipper.on_gradient(index)
            self.stepper.current.on_gradient(index)

    def step(
        self, wrapper: Optimizer, number: int, optimizer: Optimizer, closure: Closure | None
    ) -> Any:
        """Step the ``optimizer`` of a wrapper, and communicate if it is the model's last."""
        self.check_may_train("step()")
        # A rank may take the others' step late, when its script has already changed the model.
        if getattr(wrapper, "found_inf", None) is not True:
            self.parameters.check_shared()
        self.parameters.adapters.note_step()
        self.loop.before_step()
        optimizers, stepper = self.optimizers, self.stepper.current
        if number not in optimizers.in_use:
            optimizers.add(number, optimizer)
        optimizers.update_frozen(optimizer)
        communicating = self.connection.communicating
        if closure is None:
            self._complete_gradient(wrapper, number)
        else:
            closure = partial(self._evaluate_closure, closure, wrapper, number)
        if (pacer := self.connection.pacer) is not None:
            closure = pacer.finish_before_step(closure)
        if not self._is_in_step:
            with communicating():
                stepper.begin_step()
            self._is_in_step = True
        # A closure is part of the script, so an asynchronous method's thread stays free during it.
        frees_thread = closure is not None and self.setup.is_timed and stepper is self.stepper
        with nullcontext() if frees_thread else communicating():
            loss = stepper.step(wrapper, number, closure)
        if not optimizers.count_call(number):
            return loss
        self._is_in_step = False
        with communicating():
            optimizers.steps += 1
            stepper.end_step()
        self._writes = self.parameters.count_writes()
        self.loop.after_step()
        for function in list(optimizers.after_step.values()):
            function()
        return loss

    def _evaluate_closure(self, closure: Closure, wrapper: Optimizer, number: int) -> Any:
        loss = closure()
        self._complete_gradient(wrapper, number)
        return loss

    def _complete_gradient(self, wrapper: Optimizer, number: int) -> None:
        self.connection.inner_ddp.finish()
        if self._clipper is not None and not self.stepper.current.clips_mean:
            self._clipper.clip(wrapper, number)

    def restore(self, entry: Entry) -> None:
        """Continue from a checkpoint, whose model is loaded. Every rank must call it."""
        with self.connection.communicating():
            self.stepper.restore(entry)
            self.loop.restore(entry["loop"])
        self.connection.counts["bytes"] = entry["bytes"]
        self.meetings.set_steps(entry["steps"])
        self._is_in_step = False
        self._writes = self.parameters.count_writes()

    # -- Calls of all ranks ------------------------------------------------------------------------

    def check_not_averaged(self, call: str) -> None:
        """Raise ConfigError inside the script's own ``averaged``."""
        if self.leave_averaged is not None:
            self.leave_averaged()
        if self.own_parameters is not None:
            raise ConfigError(f"{call} was called inside averaged(). Call it outside that block.")

    def check_may_train(self, call: str) -> None:
        """Raise ConfigError inside ``averaged``, or if such a block has damaged the model."""
        self.check_not_averaged(call)
        self._edits.check_trainable()

    def synchronize(
        self, checks_model: bool = True, make_note: Callable[[], Any] = tuple
    ) -> list[Any]:
        """Wait for all ranks, check that "allreduce" has kept one model, and return their notes."""
        if self.is_closed:
            return []
        if self.own_parameters is not None:  # all have met on entering the block
            self.transport.barrier()
            return []
        self._edits.check_next_call()
        with self._unmerging_adapters():  # an asynchronous method still changes the weights
            notes = self.meetings.synchronize(make_note)
        if checks_model:
            self.stepper.current.check_model()
        return notes

    def _unmerging_adapters(self) -> AbstractContextManager[None]:
        if self.setup.meetings_keep_weights:
            return nullcontext()  # a meeting changes no weights, and merging would round them
        return self.parameters.unmerging_adapters()

    def gather_values(self, value: object) -> list[Any]:
        """Return each live rank's ``value``, which travels without a pickle."""
        loop = self.loop
        if loop.position.is_in_step:
            raise ConfigError(
                "all_gather() was called inside the loop over the batches, where other ranks may "
                "have no batch. Call it behind that loop. For a log, use optimizer.record()."
            )
        loop.join(may_jump=False)
        data = encode_state([value], "all_gather(): the value").tobytes()
        if len(data) > (limit := MAX_GATHERED_BYTES // loop.team.get_place()[1]):
            raise ConfigError(
                f"all_gather(): the value takes {len(data):,} bytes, but each rank may send at "
                f"most {limit:,}. Gather sums and counts in place of whole outputs."
            )
        return [decode_state(one)[0] for one in loop.team.gather_bytes(data)]

    def finish_pending_steps(self) -> None:
        """Bring replicas of one model to the same step, before all ranks change an optimiser."""
        if self.setup.has_late_gradients and self.monitor.is_out_of_step:
            self.synchronize()

    def read_model(self) -> Tensor:
        """Return a copy of this node's own model, also inside ``averaged``."""
        self.parameters.reshard()
        own = self.own_parameters
        point = self.parameters.copy_parameters() if own is None else own.clone()
        return point if self.is_closed else self.stepper.convert_to_model(point)

    def _list_unequal_frozen(self) -> list[Tensor]:
        """Return the frozen parameters that differ between the ranks, as a teacher's do."""
        frozen = self.parameters.list_frozen()
        if not frozen:
            return []
        own = None if self.parameters.damage else compute_checksums(frozen)
        checksums = self.connection.ranks.gather(own)
        if None in checksums:  # a rank may have merged its adapters into them for good
            return []
        by_tensor = zip(*checksums, strict=True)
        return [one for one, sums in zip(frozen, by_tensor, strict=True) if len(set(sums)) > 1]

    def _may_models_differ(self) -> bool:
        """Return whether they need averaging, which would round equal ones. All must call it."""
        if not self.setup.has_late_gradients and self.setup.server_method is None:
            return not self.setup.holds_one_model
        own = compute_checksums(list(map(get_local, self.parameters.parameters())))
        return any(theirs != own for theirs in self.connection.ranks.gather(own))

    def _list_float_buffers(self) -> list[Tensor]:
        return list(filter(torch.is_floating_point, self.parameters.list_buffers()))

    def _weigh_buffers(self, buffers: list[Tensor]) -> list[float]:
        """Return this rank's factor on each buffer in the mean. All ranks must call it."""
        if not buffers:
            return []
        own = self.loop.buffer_age.mean_step, compute_checksums(buffers)
        mean_steps, checksums = zip(*self.connection.ranks.gather(own), strict=True)
        weights = weigh_by_age(mean_steps)
        factor = 1.0 if weights is None else weights[self.transport.index] * len(weights)
        # A factor would round the buffers that are equal on all ranks.
        return [factor if len(set(sums)) > 1 else 1.0 for sums in zip(*checksums, strict=True)]

    def _average_between_machines(self) -> None:
        buffers = self.parameters.list_buffers()
        self.loop.team.average_buffers(buffers, self.loop.buffer_age.mean_step)

    def _load_mean(self, frozen: list[Tensor]) -> None:
        """Replace the parameters, the buffers and these ``frozen`` tensors by their means."""
        parameters = self.parameters
        buffers = self._list_float_buffers()
        factors = self._weigh_buffers(buffers)
        tensors = [*buffers, *frozen]
        if not parameters.have_their_shapes():
            tensors += map(get_local, parameters.trainable.values())
        elif self._may_models_differ():
            parameters.write(self.stepper.average_vector(self.read_model()))
        if tensors:
            dtype = (
                torch.float64 if any(t.dtype == torch.float64 for t in tensors) else torch.float32
            )
            joined = torch.cat([t.to(parameters.device, dtype).reshape(-1) for t in tensors])
            sizes = [t.numel() for t in tensors]
            for piece, factor in zip(joined.split(sizes), factors, strict=False):
                if factor != 1:
                    piece.mul_(factor)
            means = self.transport.compute_mean(joined).split(sizes)
            for tensor, mean in zip(tensors, means, strict=True):
                tensor.copy_(mean.view(tensor.shape))

    def adopt_mean(self) -> None:
        """Continue from the weights that ``averaged`` would show. All ranks must call this."""
        with self._evaluating(), torch.no_grad():
            self.synchronize()
            if self._may_models_differ():
                self.parameters.write(self.stepper.average_vector(self.read_model()))

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Within the block, the model is the mean over all nodes."""
        if self.own_parameters is not None or self.is_closed:
            yield
            return
        with self._evaluating(), self._holding_mean():
            journal.note_weights()
            yield

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        pacer, began_s = self.connection.pacer, clock.read_s()
        with nullcontext() if pacer is None else pacer.evaluating(self.stepper.round_share):
            yield
        journal.note(Evaluated, began_s)

    @contextmanager
    def _holding_mean(self) -> Iterator[None]:
        restoring = ExitStack()
        try:
            with self._unmerging_adapters():
                self.own_parameters = self._swap_in_mean(restoring)
            with self.parameters.ignoring_writes():  # they are undone
                yield
        finally:
            self.own_parameters = None
            try:
                with self._unmerging_adapters():
                    restoring.close()
                    self._edits.finish()
            finally:
                self.leave_averaged, self.keeps_edits = None, False

    def _swap_in_mean(self, restoring: ExitStack) -> Tensor:
        """Load the mean until ``restoring`` is closed, and return this rank's own parameters."""
        parameters = self.parameters
        shapes = self.synchronize(make_note=parameters.describe_untrained)
        if any(theirs != shapes[0] for theirs in shapes):  # a buffer may have grown
            self.connection.ranks.check_equal(parameters.describe_untrained())
        frozen = self._list_unequal_frozen()
        # The lock keeps the thread from relaying a skipped step, but it must serve unequal ones.
        if not self.monitor.loop:
            restoring.enter_context(self.connection.lock)
        own = restoring.enter_context(parameters.preserved(frozen))
        restoring.enter_context(parameters.keeping_gradients())
        self._load_mean(frozen)
        self._average_between_machines()
        restoring.enter_context(self._edits.watching(lambda: self.keeps_edits))
        return own

    @property
    def can_communicate(self) -> bool:
        """Whether it is open, has not failed, and its process group still exists."""
        return self.connection.is_usable and not self.is_closed

    def close(self, communicates: bool = True) -> None:
        """Leave the mean in the model if it ``communicates``, and give up the model."""
        if self.is_closed:
            return
        if communicates and self.can_communicate:
            self.check_not_averaged("close()")
            with self._unmerging_adapters():
                self.synchronize(checks_model=False)
                self._average_between_machines()
                self.stepper.discard_messages()
                self._finish_training()
            journal.note_weights()
            return_group(self.connection.ranks.group)
        else:
            self._leave()
        self.is_closed = True
        self.monitor.end_loop()
        self._cleanup.close()
        with self.connection.lock:
            self.stepper.close()
        self.optimizers.close()

    def _leave(self) -> None:
        """Let the others complete what is in flight, or gloo would hold up the process's exit."""
        with self.connection.lock:
            self.stepper.hurry()

    def _finish_training(self) -> None:
        parameters = self.parameters
        first, *others = self.connection.ranks.gather(parameters.count_writes() != self._writes)
        if first and not any(others):  # as before DDP, only rank 0 has loaded weights
            if others and self.optimizers.steps and not self.setup.holds_one_model:
                self.connection.warn_on_first_rank(
                    "only the first rank has written to the model since the last step, so all "
                    "continue with its weights, and not with the mean. To get the mean, swap or "
                    "edit weights on all ranks, or after close()."
                )
            for tensor in parameters.list_state():
                self.transport.broadcast(tensor)
        elif self.optimizers.steps:
            if not first and parameters.have_their_shapes():
                self.stepper.current.check_model()
            self.connection.ranks.check_equal(parameters.describe_untrained())
            self._load_mean(self._list_unequal_frozen())


def _on_gradient(reference: "weakref.ref[Replica]", index: int, parameter: Tensor) -> None:
    if (replica := reference()) is not None:
        replica.on_gradient(index)
