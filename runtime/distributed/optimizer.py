"""``offbeat.DistributedOptimizer``: a gossip node in the shape of a torch optimiser."""

import logging
import math
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.allreduce import AllReduceSGD
from offbeat.core.errors import ConfigError
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.distributed import state_dicts
from offbeat.runtime.distributed.gradients import GradientAverager
from offbeat.runtime.distributed.loop_node import LoopNode
from offbeat.runtime.distributed.progress import LOSS, Progress
from offbeat.runtime.distributed.ranks import (
    Ranks,
    find_island,
    list_island_groups,
    select_gossip_group,
)
from offbeat.runtime.distributed.scaling import unscale_and_average, unscale_gradients
from offbeat.runtime.distributed.settings import check_optimized_parameters, make_setup
from offbeat.runtime.distributed.transport import Transport
from offbeat.topologies.convert import TopologyLike

log = logging.getLogger("offbeat")

Closure = Callable[[], Any]


def _share(name: str) -> Any:
    """Return a property for an attribute of the wrapped optimiser, which loading replaces."""
    return property(
        lambda self: getattr(self._inner, name),
        lambda self, value: setattr(self._inner, name, value),
    )


class DistributedOptimizer(Optimizer):
    """Trains one model per rank by gossip or all-reduce, in place of DistributedDataParallel.

        optimizer = offbeat.DistributedOptimizer(model, optimizer, "dsgd", topology="ring")

    Create it on every rank, after ``torch.distributed.init_process_group()`` and with the model on
    its device. All ranks start from the parameters and buffers of the first. Buffers, such as
    BatchNorm's statistics, then stay local. Use it like the optimiser that it wraps. A
    learning-rate scheduler may be created on either.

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

    defaults = _share("defaults")
    param_groups = _share("param_groups")
    state = _share("state")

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
        island = Ranks(group, device).run_on_all(lambda: find_island(model))
        island_groups = list_island_groups(model)
        everyone = Ranks(group, device, island_groups)
        gossip_group = everyone.run_on_all(lambda: select_gossip_group(everyone, island))
        self._ranks = ranks = Ranks(gossip_group, device, island_groups)
        options = {"local_steps": local_steps, "nodes": len(ranks.members), "seed": seed}
        setup = everyone.run_on_all(
            lambda: make_setup(model, optimizer, algorithm, topology, **options)
        )
        self._parameters = parameters = setup.parameters
        self._settings = setup.settings
        everyone.run_on_all(
            lambda: ranks.check_equal(setup.settings | parameters.describe_untrained())
        )

        method = setup.experiment.algorithm
        self.optimizer = optimizer
        if optimizer is None:  # a plain one holds the method's learning rate, for schedulers
            rate = {"lr": method.lr} if method.schedulable and hasattr(method, "lr") else {}
            self._inner = Optimizer(list(parameters.trainable.values()), rate)
        else:
            self._inner = optimizer
        super().__setstate__({})  # unlike __init__, it sets up the hooks but adds no groups

        self._transport = Transport(ranks.group, parameters.device, parameters.dtype)
        for tensor in parameters.list_state():
            self._transport.broadcast(tensor)
        self._progress = Progress(self._transport, ranks.gather(secrets.token_hex(8))[0])
        self._local_steps = local_steps
        self._steps = 0  # calls of ``step``
        self._steps_at_meeting = 0
        self._own_parameters: Tensor | None = None  # while the model holds the mean
        self._has_warned_of_idling = False
        averages = type(method) is AllReduceSGD and method.optimizer_use == "mean"
        self._loop = LoopNode(setup, self._transport, optimizer, is_given_means=averages)
        self._averager: GradientAverager | None = None
        if averages:
            # Inside an island, DDP or fully_shard must average first.
            self._averager = GradientAverager(
                parameters, self._transport, self._count_averaging, uses_hooks=len(island) == 1
            )
        self._uses_node = optimizer is None or not averages  # else it only counts bytes
        if self._uses_node:
            self._loop.start()
        if parameters.device.type == "cpu":
            retain_freed_memory()  # every round frees and allocates whole models

    # -- Steps -----------------------------------------------------------------------------------

    @torch.compiler.disable
    def step(self, closure: Closure | None = None) -> Any:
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
        self._check_not_averaged("step()")
        self._parameters.check_frozen()
        self._steps += 1
        if self._averager is not None:
            return self._step_on_mean(self._averager, closure)
        if self._loop.takes_gradients:
            return self._step_on_gradient(closure)
        loss = None
        if unscale_gradients(self, self._parameters):
            loss = self._inner.step() if closure is None else self._inner.step(closure)
        if self._steps % self._local_steps == 0:
            self._finish_round()
        return loss

    def _step_on_mean(self, averager: GradientAverager, closure: Closure | None) -> Any:
        """Apply the mean gradient. If ``GradScaler`` rejects any rank's, all skip the step."""

        def compute_means() -> Any:
            loss = _evaluate(closure)
            averager.finish()
            return self._average_loss(loss)

        if closure is not None and self.optimizer is not None:
            return self.optimizer.step(compute_means)
        loss = _evaluate(closure)
        if unscale_and_average(self, self._parameters, averager):
            if self.optimizer is None:
                self._finish_round([self._parameters.read_gradient()])
            else:
                self.optimizer.step()
        return loss

    def _average_loss(self, loss: Any) -> Any:
        """Return the mean of the ranks' losses, so that a line search decides alike on all."""
        self._progress.count_exchange(LOSS)
        own = loss.detach() if isinstance(loss, Tensor) else loss
        is_number = isinstance(own, int | float) or (isinstance(own, Tensor) and own.numel() == 1)
        values = self._ranks.gather(float(own) if is_number else None)
        if not is_number:
            return loss
        mean = fmean(value for value in values if value is not None)
        return torch.full_like(own, mean) if isinstance(own, Tensor) else mean

    def _step_on_gradient(self, closure: Closure | None) -> Any:
        """Give the method the gradient at each of its points; zero if ``GradScaler`` rejects it."""
        if (count := len(self._loop.points)) > 1 and closure is None:
            raise ConfigError(
                f"algorithm: it needs gradients at {count} points on one batch. Call "
                "optimizer.step(closure), with a closure that computes the loss and its gradient."
            )
        others = self._loop.compute_other_gradients(lambda: _evaluate(closure))
        loss = _evaluate(closure)
        is_valid = unscale_gradients(self, self._parameters)
        self._finish_round([self._parameters.read_gradient(), *others] if is_valid else None)
        return loss

    def _finish_round(self, gradients: list[Tensor] | None = None) -> None:
        if self._averager is None:
            self._progress.count_exchange()
        self._loop.finish_round(self.param_groups[0].get("lr"), gradients)

    def _count_averaging(self) -> None:
        self._progress.count_exchange()
        parameters = self._parameters
        self._loop.node.count_all_reduce(sum(parameters.sizes) * parameters.dtype.itemsize)

    def _check_not_averaged(self, call: str) -> None:
        if self._own_parameters is not None:
            raise ConfigError(f"{call} was called inside averaged(). Call it outside that block.")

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
        self._inner.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of the model's parameters to the wrapped optimiser."""
        if self.optimizer is None:
            raise ConfigError(
                "add_param_group: the method has one learning rate. Pass an optimizer."
            )
        self.optimizer.add_param_group(param_group)
        try:
            check_optimized_parameters(self.optimizer, self._parameters)
        except ConfigError:
            self.param_groups.pop()
            raise

    # -- Calls of all ranks ------------------------------------------------------------------------

    def synchronize(self) -> None:
        """Wait until all ranks have called this. Every rank must.

        A rank with fewer batches than the others keeps relaying their messages, with steps of zero.

        Raises:
            ConfigError: With "allreduce", the ranks have had unequal numbers of batches.
            ComputeError: Another rank has failed or ended.
        """
        if self._averager is not None:
            self._averager.discard_failed_pass()
        missed = self._progress.wait_for_all(self._exchange_idly)
        counts = self._ranks.gather((self._steps - self._steps_at_meeting, missed))
        taken = [steps for steps, _ in counts]
        # From here on, all ranks end their rounds at the same steps again.
        self._steps = self._steps_at_meeting = self._steps_at_meeting + max(taken)
        if len(set(counts)) == 1:
            return
        text = f"the ranks have had unequal numbers of batches, and have taken {taken} steps."
        if self._averager is not None:
            raise ConfigError(
                f"{text} allreduce needs every backward pass on every rank. Give all the same "
                "number of batches, as DistributedSampler does, or use a gossip method."
            )
        if self._transport.index == 0 and not self._has_warned_of_idling:
            log.warning("%s Those with fewer made up for them with steps of zero.", text)
        self._has_warned_of_idling = True

    def _exchange_idly(self, kind: str) -> None:
        """Take part in an exchange of the other ranks, without a batch."""
        if kind == LOSS:
            self._average_loss(None)
        elif self._averager is not None:
            self._averager.contribute_nothing()
        else:
            self._finish_round()

    def _read_model(self) -> Tensor:
        self._parameters.reshard()
        return self._loop.read_model() if self._uses_node else self._parameters.read()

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
        self._ranks.check_equal(parameters.describe_untrained())  # a buffer may have grown
        with parameters.preserved() as own:
            if self._uses_node:
                parameters.write(self._transport.compute_mean(self._read_model()))
            for buffer in filter(torch.is_floating_point, parameters.list_buffers()):
                precise = buffer.to(torch.promote_types(buffer.dtype, torch.float32))
                buffer.copy_(self._transport.compute_mean(precise.contiguous()))
            self._own_parameters = own
            try:
                yield
            finally:
                self._own_parameters = None

    def consensus_distance(self) -> float:
        """Return the root of the nodes' mean squared distance to their mean model.

        Every rank must call it. For a sharded model it covers this rank's shard.
        """
        self._check_not_averaged("consensus_distance()")
        self.synchronize()
        gap = self._read_model()
        gap -= self._transport.compute_mean(gap)
        return math.sqrt(float(self._transport.compute_mean(gap.dot(gap).reshape(1))))

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent in training, counted as in the simulator."""
        return self._loop.node.counts["bytes"]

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
        own: dict[str, Any] = {"steps": self._steps, "bytes": self.bytes_sent}
        if self._uses_node:
            hidden = self._own_parameters
            own["index"] = self._transport.index
            own["parameters"] = self._parameters.read() if hidden is None else hidden.clone()
            own["node"] = state_dicts.convert_to_tensors(self._loop.state())
        return self._inner.state_dict() | state_dicts.make_entry(self._settings, own)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from what ``state_dict`` returned on this rank. Every rank must call it.

        Raises:
            ConfigError: On all ranks, if a state is of another rank, step, world size, graph,
                method or model.
        """
        self._check_not_averaged("load_state_dict()")
        self.synchronize()
        index = self._transport.index
        own = self._ranks.run_on_all(
            lambda: state_dicts.read_entry(state_dict, self._settings, index)
        )
        steps = self._ranks.gather(own["steps"])
        self._ranks.run_on_all(lambda: state_dicts.check_same_step(steps))
        rest = {key: value for key, value in state_dict.items() if key != state_dicts.KEY}
        self._ranks.run_on_all(lambda: self._inner.load_state_dict(rest))
        self._steps = self._steps_at_meeting = own["steps"]
        if self._uses_node:
            self._loop.restore(state_dicts.convert_to_arrays(own["node"]))
            self._parameters.reshard()
            self._parameters.write(own["parameters"].to(self._parameters.device))
        self._loop.node.counts["bytes"] = own["bytes"]

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("DistributedOptimizer cannot be pickled or copied. Save its state_dict().")


def _evaluate(closure: Closure | None) -> Any:
    if closure is None:
        return None
    with torch.enable_grad():
        return closure()
