"""``offbeat.DistributedOptimizer``: a gossip node in the shape of a torch optimiser.

Between two steps, the parameters hold the point at which the method wants its next gradient. A step
gives the node that gradient, or the change that the user's optimiser has made, and loads the next
point. Messages that the method does not need yet travel during the next forward and backward pass.
"""

import logging
import math
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.allreduce import AllReduceSGD
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.system import retain_freed_memory
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.distributed import settings, state_dicts
from offbeat.runtime.distributed.gradients import GradientAverager
from offbeat.runtime.distributed.node import DistributedNode
from offbeat.runtime.distributed.parameters import LoopParameters, get_local
from offbeat.runtime.distributed.progress import ADVICE, Progress
from offbeat.runtime.distributed.ranks import Ranks, find_island, select_gossip_group
from offbeat.runtime.distributed.transport import Transport
from offbeat.runtime.gossip.node.network import Network
from offbeat.topologies.convert import TopologyLike

log = logging.getLogger("offbeat")

MANY_IDLE_STEPS = 100  # more suggest that only some ranks made a call that all must make

Closure = Callable[[], Any]


class DistributedOptimizer(Optimizer):
    """Trains one model per rank by gossip or all-reduce, in place of DistributedDataParallel.

        optimizer = offbeat.DistributedOptimizer(model, optimizer, "dsgd", topology="ring")

    Create it on every rank, after ``torch.distributed.init_process_group()`` and with the model on
    its device. All ranks start from the parameters and buffers of the first. Buffers, such as
    BatchNorm's statistics, then stay local. Use it like the optimiser that it wraps, and create
    learning-rate schedulers on it.

    With "allreduce", gradients are averaged during the backward pass, exactly as with
    DistributedDataParallel. With other methods they stay local, and ``step`` communicates.

    Args:
        model: The module. If it is wrapped in DistributedDataParallel or ``fully_shard`` over a
            subgroup, the ranks of that subgroup are one node.
        optimizer: Takes the local steps. None for a method that makes its own, such as "motef".
        algorithm: A synchronous gossip or all-reduce method, as a spec string or a ``Gossip``.
        topology: The graph, in any form that ``offbeat.run`` takes. Methods that only all-reduce
            need none.
        local_steps: The number of steps between two rounds of communication.
        group: The ranks that gossip with each other; by default all.
        seed: The seed of random graphs and compressors, the same on all ranks.

    Raises:
        ConfigError: On all ranks, if an argument is invalid on one or differs between them.
    """

    # GradScaler then calls step() also when it found infinite gradients, so no rank misses a round.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | None,
        algorithm: Gossip | str | Mapping[str, Any],
        topology: TopologyLike | str | Mapping[str, Any] | None = None,
        *,
        local_steps: int = 1,
        group: dist.ProcessGroup | None = None,
        seed: int = 0,
    ) -> None:
        first = next(model.parameters(), None) if isinstance(model, nn.Module) else None
        device = torch.device("cpu") if first is None else first.device
        everyone = Ranks(group, device)
        island = everyone.run_on_all(lambda: _find_island(model))
        self._ranks = Ranks(select_gossip_group(everyone, island), device)
        self.optimizer = optimizer
        self._local_steps = local_steps
        everyone.run_on_all(lambda: self._configure(model, algorithm, topology, seed))
        everyone.run_on_all(
            lambda: self._ranks.check_equal(self._settings | self._describe_state())
        )

        parameters = self._parameters
        self._transport = Transport(self._ranks.group, parameters.device, parameters.dtype)
        for tensor in parameters.list_state():
            self._transport.broadcast(tensor)
        self._progress = Progress(self._transport, self._ranks.gather(secrets.token_hex(8))[0])
        self._steps = 0  # calls of ``step``
        self._steps_at_meeting = 0
        self._idle_steps = 0  # since this rank began to wait for the others
        self._own_parameters: Tensor | None = None  # while the model holds the mean
        self._has_warned_of_idling = False
        self._link_groups()
        self._averager: GradientAverager | None = None
        method = self._experiment.algorithm
        if type(method) is AllReduceSGD and method.optimizer_use == "mean":
            # Inside an island, DDP or fully_shard must average first.
            self._averager = GradientAverager(
                parameters, self._transport, self._count_averaging, uses_hooks=len(island) == 1
            )
        self._node = self._make_node()
        if not self._steps_alone:
            self._node.start()
            parameters.write(self._points[0])
        if parameters.device.type == "cpu":
            retain_freed_memory()  # every round frees and allocates whole models

    def _configure(self, model: nn.Module, algorithm: Any, topology: Any, seed: int) -> None:
        """Validate the arguments on this rank, without communicating."""
        method, note = settings.make_method(algorithm, self.optimizer, self._local_steps)
        self._parameters = parameters = LoopParameters(model)
        if self.optimizer is not None:
            settings.check_optimized_parameters(self.optimizer, parameters)
        nodes = len(self._ranks.members)
        self._experiment = settings.make_experiment(method, topology, parameters, nodes, seed)
        self._settings = settings.describe_settings(
            self._experiment, parameters, self.optimizer, self._local_steps
        )
        Network(self._experiment)  # the method's own checks of the graph
        for text in [note, *self._experiment.notes] if dist.get_rank() == 0 else ():
            if text:
                log.warning("%s", text)

    def _describe_state(self) -> dict[str, Any]:
        """Return the shapes of the tensors that are only copied at the start or averaged."""
        others = self._parameters.list_state()[len(self._parameters.sizes) :]
        shapes = [(str(tensor.dtype), list(tensor.shape)) for tensor in others]
        return {f"frozen parameter or buffer {index}": shape for index, shape in enumerate(shapes)}

    def _link_groups(self) -> None:
        """Become a torch optimiser that shares its groups and its state with the wrapped one."""
        method = self._experiment.algorithm
        defaults = {"lr": method.lr} if method.schedulable and hasattr(method, "lr") else {}
        self._is_linked = False
        super().__init__(list(self._parameters.trainable.values()), defaults)
        self._is_linked = True
        self._share_groups()

    def _share_groups(self) -> None:
        if self.optimizer is not None:
            self.defaults = self.optimizer.defaults
            self.param_groups = self.optimizer.param_groups
            self.state = self.optimizer.state

    def _make_node(self) -> DistributedNode:
        experiment = copy(self._experiment)
        method = copy(experiment.algorithm)
        experiment._set("algorithm", method)
        if self.optimizer is not None and method.optimizer_use == "mean":
            experiment._set("mean_optimizer", _MeanStep(self._parameters, self.optimizer))
        node = DistributedNode(Network(experiment), self._transport)
        node.is_contribution_mean = self._averager is not None
        return node

    @property
    def _steps_alone(self) -> bool:
        """Whether a step is only the wrapped optimiser's, on averaged gradients."""
        return self._averager is not None and self.optimizer is not None

    @property
    def _points(self) -> tuple[Array, ...]:
        assert self._node.job is not None
        return self._node.job.points

    # -- Steps -----------------------------------------------------------------------------------

    @torch.compiler.disable
    def step(self, closure: Closure | None = None) -> Any:  # type: ignore[override]
        """Take a step, and communicate if it ends a round.

        Args:
            closure: Computes the loss and its gradient, and returns the loss. Only methods with
                gradients at several points, such as "motef-vr", and optimisers such as LBFGS
                need one.

        Returns:
            The closure's loss, or None without one.

        Raises:
            Diverged: A compressed method's model is not finite.
            ComputeError: Another rank has failed or ended.
        """
        if self._own_parameters is not None:
            raise ConfigError("step() was called inside averaged(). Train outside of that block.")
        self._parameters.check_frozen()
        self._steps += 1
        if self._averager is not None:
            return self._step_on_mean(self._averager, closure)
        if self.optimizer is None or self._experiment.algorithm.optimizer_use == "mean":
            return self._step_on_gradient(closure)
        loss = self._step_wrapped(closure) if self._unscale_gradients() else None
        if self._steps % self._local_steps == 0:
            self._finish_round((self._parameters.subtract_from(self._points[0]),))
        return loss

    def _step_wrapped(self, closure: Closure | None) -> Any:
        assert self.optimizer is not None
        return self.optimizer.step() if closure is None else self.optimizer.step(closure)

    def _step_on_mean(self, averager: GradientAverager, closure: Closure | None) -> Any:
        """Apply the mean gradient. If any rank's was not finite, all skip the step."""

        def compute_mean_gradient() -> Any:
            assert closure is not None
            loss = closure()
            averager.finish()
            if is_tensor(loss):  # a line search must decide alike on all ranks
                self._transport.add_over_nodes(mean := loss.detach() / len(self._ranks.members))
                return mean
            return loss

        if closure is not None and self.optimizer is not None:
            return self._step_wrapped(compute_mean_gradient)
        loss = _evaluate(closure)
        averager.finish()
        if not self._unscale_gradients(is_shared=True):
            return loss
        if self.optimizer is not None:
            self.optimizer.step()
        else:
            self._finish_round((self._parameters.read_gradient(),))
        return loss

    def _step_on_gradient(self, closure: Closure | None) -> Any:
        """Give the method the gradient at each of its points; zero if ``GradScaler`` rejects it."""
        points = self._points
        if len(points) > 1 and closure is None:
            raise ConfigError(
                f"algorithm: it needs gradients at {len(points)} points on one batch. Call "
                "optimizer.step(closure), with a closure that computes the loss and its gradient."
            )
        self._adopt_edits()
        others = [self._compute_gradient_at(point, closure) for point in points[1:]]
        loss = _evaluate(closure)
        gradient = self._parameters.read_gradient() if self._unscale_gradients() else None
        self._finish_round((self._make_zeros() if gradient is None else gradient, *others))
        return loss

    def _compute_gradient_at(self, point: Array, closure: Closure | None) -> Tensor:
        """Return the gradient at another point, leaving buffers and random streams as they were."""
        parameters = self._parameters
        buffers = [get_local(buffer) for buffer in parameters.module.buffers()]
        saved = [buffer.clone() for buffer in buffers]
        own = parameters.read()
        parameters.write(point)
        self.zero_grad()
        devices = [] if parameters.device.type == "cpu" else [parameters.device]
        kind = {"device_type": parameters.device.type} if devices else {}
        with torch.random.fork_rng(devices, **kind):
            _evaluate(closure)
        gradient = parameters.read_gradient()
        self.zero_grad()
        parameters.write(own)
        for buffer, value in zip(buffers, saved, strict=True):
            buffer.copy_(value)
        return gradient

    def _unscale_gradients(self, is_shared: bool = False) -> bool:
        """Do ``GradScaler``'s part of a step, and return False if the step must be skipped."""
        found_inf = getattr(self, "found_inf", None)
        if found_inf is None:
            return True
        gradients = [p.grad for p in self._parameters.trainable.values() if p.grad is not None]
        if bool(found_inf):
            return False
        if is_shared and not all(g.is_sparse or is_finite(get_local(g)) for g in gradients):
            return False  # they were averaged after the scaler had checked them
        if (scale := getattr(self, "grad_scale", None)) is not None:
            factor = scale.double().reciprocal().float() if scale.is_cpu else scale.reciprocal()
            for gradient in gradients:
                (gradient if gradient.is_sparse else get_local(gradient)).mul_(factor)
        return True

    def _adopt_edits(self) -> None:
        """Apply to the node's model what the user has written to the parameters."""
        if self._parameters.were_modified:
            change = self._parameters.subtract_from(self._points[0])
            node = self._node.node
            node.x = node.x - (change if is_tensor(node.x) else to_numpy(change))

    def _make_zeros(self) -> Tensor:
        return self._parameters.allocate().zero_()

    def _finish_round(self, gradients: Sequence[Tensor]) -> None:
        """Give the node its gradients, and load the next point."""
        node = self._node
        if self._averager is None:
            self._progress.count_exchange()
        else:
            self._adopt_edits()
        lr = self.param_groups[0].get("lr")
        if lr is not None:
            node.network.override_rate("lr" if self.optimizer is None else "work_lr", float(lr))
        try:
            node.accept(tuple(gradients))
        except ConfigError:
            if all(map(is_finite, (node.node.x, *gradients))):
                raise
            what = f"the model or the gradient of rank {dist.get_rank()}"
            raise make_divergence_error(what, f"at step {self._steps}") from None
        self._parameters.write(self._points[0])

    def _count_averaging(self, nbytes: int) -> None:
        self._progress.count_exchange()
        self._node.count_all_reduce(nbytes)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within the block, "allreduce" accumulates gradients without communicating, as in DDP.

        Other methods communicate only in ``step``, so for them it changes nothing.
        """
        averager = self._averager
        with nullcontext() if averager is None else averager.disabled():
            yield

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of all trainable parameters."""
        if self.optimizer is not None:
            self.optimizer.zero_grad(set_to_none)
        else:
            super().zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of the model's parameters to the wrapped optimiser."""
        if not self._is_linked:
            super().add_param_group(param_group)
        elif self.optimizer is None:
            raise ConfigError(
                "add_param_group: the method has one learning rate. Pass an optimizer."
            )
        else:
            self.optimizer.add_param_group(param_group)
            settings.check_optimized_parameters(self.optimizer, self._parameters)

    # -- Calls of all ranks ------------------------------------------------------------------------

    def synchronize(self) -> None:
        """Wait until all ranks have called this. Every rank must.

        A rank with fewer batches than the others keeps relaying their messages, with steps of zero.

        Raises:
            ConfigError: With "allreduce", the ranks have taken unequal numbers of steps.
        """
        self._idle_steps = 0
        self._progress.wait_for_all(self._exchange_idly)
        taken = self._ranks.gather(self._steps - self._steps_at_meeting)
        self._steps_at_meeting = self._steps
        if len(set(taken)) == 1:
            return
        text = f"the ranks have taken unequal numbers of steps, {taken}."
        if self._averager is not None:
            raise ConfigError(
                f"{text} allreduce needs a batch from every rank in every step. Give all the same "
                "number of batches, as DistributedSampler does, or use a gossip method."
            )
        if dist.get_rank() == self._ranks.members[0] and not self._has_warned_of_idling:
            log.warning("%s Those with fewer made up for them with steps of zero.", text)
        self._has_warned_of_idling = True

    def _exchange_idly(self) -> None:
        """Take part in a round without a batch of its own."""
        self._idle_steps += 1
        if self._idle_steps == MANY_IDLE_STEPS:
            text = "rank %d has waited for the others for %d rounds, without training. %s"
            log.warning(text, dist.get_rank(), self._idle_steps, ADVICE)
        if self._averager is not None:
            self._averager.contribute_nothing()
        elif self.optimizer is None or self._experiment.algorithm.optimizer_use == "mean":
            self._finish_round([self._make_zeros() for _ in self._points])
        else:
            self._finish_round((self._parameters.subtract_from(self._points[0]),))

    def _read_model(self) -> Tensor:
        """Return this node's model, which for a few methods is not the point of its gradient."""
        model = self._parameters.read()
        if not self._steps_alone and (own := self._node.model) is not self._points[0]:
            model += self._parameters.as_tensor(own) - self._parameters.as_tensor(self._points[0])
        return model

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Within the block, the model is the mean over all nodes. Every rank must enter it.

        Floating-point buffers are averaged too. Afterwards each rank has its own values again.
        """
        if self._own_parameters is not None:
            yield
            return
        self.synchronize()
        parameters = self._parameters
        parameters.reshard()
        if self.optimizer is None:
            self._adopt_edits()
        buffers = [get_local(buffer) for buffer in parameters.module.buffers()]
        saved = [buffer.clone() for buffer in buffers]
        own = parameters.read()
        mean = own if self._steps_alone else self._transport.compute_mean(self._read_model())
        for buffer in buffers:
            if buffer.is_floating_point():
                buffer.copy_(self._transport.compute_mean(buffer.contiguous()))
        parameters.write(mean)
        self._own_parameters = own
        try:
            yield
        finally:
            self._own_parameters = None
            parameters.reshard()
            parameters.write(own)
            for buffer, value in zip(buffers, saved, strict=True):
                buffer.copy_(value)

    def consensus_distance(self) -> float:
        """Return the root of the nodes' mean squared distance to their mean model.

        Every rank must call it. For a sharded model it covers this rank's shard.
        """
        if self._own_parameters is not None:
            raise ConfigError("consensus_distance() is 0 inside averaged(). Call it outside.")
        self.synchronize()
        gap = self._read_model()
        gap -= self._transport.compute_mean(gap)
        return math.sqrt(float(self._transport.compute_mean(gap.dot(gap).reshape(1))))

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent in training, counted as in the simulator."""
        return self._node.counts["bytes"]

    @property
    def seconds_waited(self) -> float:
        """How long this rank's host thread has waited for others. A GPU's stream may wait too."""
        return self._transport.waited_s

    # -- Checkpoints -------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with its parameters and the messages that it is sending.

        It does not communicate. Each rank saves its own, after the same step. Only with "allreduce"
        and a wrapped optimiser do all ranks have the same.
        """
        state = super().state_dict() if self.optimizer is None else self.optimizer.state_dict()
        own: dict[str, Any] = {"steps": self._steps, "bytes": self.bytes_sent}
        if not self._steps_alone:
            parameters = self._own_parameters
            own["index"] = self._transport.index
            own["parameters"] = (
                self._parameters.read() if parameters is None else parameters.clone()
            )
            own["node"] = state_dicts.convert_to_tensors(self._node.state())
        return state | state_dicts.make_entry(self._settings, own)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from what ``state_dict`` returned on this rank. Every rank must call it.

        Raises:
            ConfigError: On all ranks, if a state is of another rank, step, world size, graph,
                method or model.
        """
        self.synchronize()
        index = self._transport.index
        own = self._ranks.run_on_all(
            lambda: state_dicts.read_entry(state_dict, self._settings, index)
        )
        tree = state_dicts.convert_to_arrays(own.get("node"))
        position = own["steps"] if tree is None else tree["fields"]["jobs"]
        if len(set(positions := self._ranks.gather(position))) > 1:
            raise ConfigError(
                f"load_state_dict: the ranks' states are of different rounds, {positions}. "
                "Load a checkpoint that all ranks completed."
            )
        rest = {key: value for key, value in state_dict.items() if key != state_dicts.KEY}
        load = super().load_state_dict if self.optimizer is None else self.optimizer.load_state_dict
        self._ranks.run_on_all(lambda: load(rest))
        self._share_groups()
        self._steps = self._steps_at_meeting = own["steps"]
        self._node.counts["bytes"] = own["bytes"]
        if tree is not None:
            self._node.discard_messages()
            self._node = self._make_node()
            self._node.restore(tree)
            self._parameters.reshard()
            self._parameters.write(own["parameters"].to(self._parameters.device))

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("DistributedOptimizer cannot be pickled or copied. Save its state_dict().")


class _MeanStep:
    """The wrapped optimiser, as the ``mean_optimizer`` of a custom method. It has its own state."""

    def __init__(self, parameters: LoopParameters, optimizer: Optimizer) -> None:
        self._parameters = parameters
        self._optimizer = optimizer

    def init_state(self, x: Array) -> dict[str, Array]:
        return {}

    def step(self, x: Array, gradient: Array, state: Any, index: int) -> tuple[Array, Any]:
        return self.step_in_place(x, gradient, state, index), state

    def step_in_place(self, x: Array, gradient: Array, state: Any, index: int) -> Array:
        parameters = self._parameters
        parameters.write(x)
        for p, piece in parameters.split(gradient):
            p.grad = torch.empty_like(p)
            get_local(p.grad).copy_(piece)
        self._optimizer.step()
        return parameters.read() if is_tensor(x) else to_numpy(parameters.read())


def _find_island(model: object) -> list[int]:
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model must be a torch module, not {type(model).__name__}.")
    return find_island(model)


def _evaluate(closure: Closure | None) -> Any:
    if closure is None:
        return None
    with torch.enable_grad():
        return closure()
