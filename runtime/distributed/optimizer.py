"""``offbeat.DistributedOptimizer``: a gossip node in the shape of a torch optimiser."""

import itertools
import math
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn, Self, SupportsIndex, cast, overload

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core.errors import ConfigError
from offbeat.core.system import is_in_signal_handler, retain_freed_memory
from offbeat.runtime.distributed import checkpoints
from offbeat.runtime.distributed.data.feeds import find_length
from offbeat.runtime.distributed.data.sampler import check_count
from offbeat.runtime.distributed.launchers import find_backend
from offbeat.runtime.distributed.loop.schedule import Schedule, Scheduler
from offbeat.runtime.distributed.place import before_wrapping
from offbeat.runtime.distributed.replica import Replica
from offbeat.runtime.distributed.reporting.records import RunStats
from offbeat.runtime.distributed.server_settings import find_own_rate
from offbeat.runtime.distributed.settings import (
    DEFAULT_LOCAL_STEPS,
    Options,
    check_optimized_parameters,
)
from offbeat.runtime.distributed.stages import open_replica
from offbeat.runtime.distributed.state import state_dicts
from offbeat.runtime.distributed.steppers.base import Closure
from offbeat.topologies.convert import TopologyLike

_numbers = itertools.count()  # of the wrappers

type BatchSource[Batch] = Iterable[Batch] | Callable[[], Batch]


def _share(name: str) -> Any:
    """Return a property for an attribute of the wrapped optimiser, which loading replaces."""
    return property(
        lambda self: getattr(self._inner, name),
        lambda self, value: setattr(self._inner, name, value),
    )


def _convert_to_count(setting: str, value: SupportsIndex) -> int:
    """Return an integer of Python, NumPy or torch as an int, or raise ConfigError."""
    problem = f"{setting} must be a whole number of at least 0, not {value!r}."
    try:
        count = operator.index(value)
    except TypeError:
        raise ConfigError(problem) from None
    if count < 0:
        raise ConfigError(problem)
    return count


class DistributedOptimizer(Optimizer):
    """Trains one model per rank, in place of DistributedDataParallel.

        optimizer = offbeat.DistributedOptimizer(model, optimizer, "dsgd", topology="ring")

    Create it on every rank, after ``torch.distributed.init_process_group()`` and with the model on
    its device. All ranks start from the parameters and buffers of the first. Buffers, such as
    BatchNorm's statistics, then stay local. Use it like the optimiser that it wraps. A
    learning-rate scheduler may be created on either.

    With "allreduce", gradients are averaged during the backward pass, exactly as with
    DistributedDataParallel. With other methods they stay local, and ``step`` communicates. With
    "async-allreduce" it applies every mean gradient that has arrived: on a slow rank, several.
    With a server method, every rank holds the server's state, so none is special.

    A new wrapper takes the model over from earlier ones, starting from the ranks' mean. Wrap each
    of a model's optimisers with the same settings, and they share their communication.

    Args:
        model: The module. If it is wrapped in DistributedDataParallel or ``fully_shard`` over a
            subgroup, the ranks of that subgroup are one node.
        optimizer: Takes the local steps; with "motef", on the tracked gradient and without its own
            momentum. None leaves the step to the method.
        algorithm: A server method whose job is one gradient, such as "asgrad", "ringleader" or
            your own; delayed Nesterov ("delayed-nesterov-auto", "delayed-nesterov", "dylu");
            "async-allreduce"; "async-diloco"; or a synchronous gossip or all-reduce method such as
            "motef-auto". It is a spec string, such as "rule.py:MyRule", or an object.
        topology: The graph, in any form that ``offbeat.run`` takes. Methods that only all-reduce
            need none.
        local_steps: The number of steps between two rounds of communication; with "async-diloco"
            and DyLU, those of the fastest rank. Delayed Nesterov takes 8 unless it has a rate.
        group: The ranks that gossip with each other; by default all.
        seed: The seed of random graphs and compressors, the same on all ranks.
        offload: Whether a DiLoCo keeps its state and messages in host memory, sends them by
            gloo, and takes its outer step on the CPU. By default it does if it uses gloo anyway, as
            "async-diloco" does. With True, "async-allreduce" and AsGrad hold their gradients and
            their copies of the model on the host.
        fragments: A DiLoCo exchanges the model in so many parts, in turn: one in every
            ``local_steps / fragments`` steps. That divides its messages and their buffers.
        balance: With "micro-batches", ``batches`` divides the accumulated batches of each step
            among the ranks by their speeds. It is for "allreduce", "async-allreduce", AsGrad,
            gossip and "delayed-nesterov-auto(correct_drift=true)". With other methods that have
            DyLU it has no effect, since their slow ranks take fewer local steps instead.
        max_grad_norm: Clips to this norm in ``step``, as ``clip_grad_norm_`` does: the mean
            gradient with "allreduce" and "async-allreduce", and otherwise the rank's own.

    Raises:
        ConfigError: On all ranks, if an argument is invalid on one or differs between them.
    """

    # GradScaler then calls step() also when it found infinite gradients, so no rank misses a round.
    _step_supports_amp_scaling = True

    optimizer: Optimizer | None
    defaults = _share("defaults")
    param_groups = _share("param_groups")
    state = _share("state")

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | None,
        algorithm: Algorithm | Gossip | str | Mapping[str, Any],
        topology: TopologyLike | str | Mapping[str, Any] | None = None,
        *,
        local_steps: int = DEFAULT_LOCAL_STEPS,
        group: dist.ProcessGroup | None = None,
        seed: int = 0,
        offload: bool | None = None,
        fragments: int = 1,
        balance: str | None = None,
        max_grad_norm: float | None = None,
    ) -> None:
        if isinstance(optimizer, DistributedOptimizer):  # that of an earlier stage
            optimizer = optimizer.optimizer
        while before_wrapping:
            before_wrapping.pop()()
        options = Options(local_steps, seed, offload, fragments, balance, max_grad_norm)
        self._arguments = model, optimizer, algorithm, topology, group, options
        self._own_replica = replica = open_replica(*self._arguments)
        self._number = next(_numbers)
        self._settings = replica.setup.settings
        method = replica.setup.method
        self.optimizer = optimizer
        if optimizer is None and (server_method := replica.setup.server_method) is not None:
            rate = find_own_rate(server_method)  # by which the stepper divides again
            self._inner: Optimizer = torch.optim.SGD(replica.parameters.parameters(), rate)
        elif optimizer is None:  # a plain one holds the method's learning rate, for schedulers
            rates = {"lr": method.lr} if method.schedulable and hasattr(method, "lr") else {}
            self._inner = Optimizer(list(replica.parameters.trainable.values()), rates)
        else:
            self._inner = optimizer
        super().__setstate__({})  # unlike __init__, it sets up the hooks but adds no groups
        replica.optimizers.add(self._number, self._inner)
        if any(replica.connection.ranks.gather(state_dicts.KEY in self.param_groups[0])):
            self.load_state_dict(self._inner.state_dict())  # it was loaded before wrapping
        if replica.parameters.device.type == "cpu":
            retain_freed_memory()  # every round frees and allocates whole models

    @property
    def _replica(self) -> Replica:
        return self._own_replica.find_latest()

    @property
    def _is_open(self) -> bool:
        return not self._replica.is_closed and self._number in self._replica.optimizers.allowed

    def _reopen(self, balance: str | None = None) -> None:
        """Begin a new stage if it was closed or lacks this ``balance``. Every rank must call it."""
        model, optimizer, algorithm, topology, group, options = self._arguments
        has_balance = balance in (None, options.balance)
        if not (self._is_open and has_balance):
            options = options._replace(balance=balance or options.balance)
            self._arguments = model, optimizer, algorithm, topology, group, options
            self._own_replica = open_replica(*self._arguments)
            self._own_replica.optimizers.add(self._number, self._inner)
            self._settings = self._own_replica.setup.settings

    def _get_open_replica(self, call: str) -> Replica:
        if not self._is_open:
            raise ConfigError(
                f"{call}: this DistributedOptimizer was closed, or another DistributedOptimizer "
                "has taken over its model. Use the new one. To train one model with several "
                "optimisers, wrap each with the same model, method, topology, local_steps and "
                "max_grad_norm; motef, beer and dsgt take only one."
            )
        return self._replica

    def __getattr__(self, name: str) -> Any:
        """Forward the wrapped optimiser's own members, such as ``train`` and ``eval``."""
        if name.startswith("_") or name in ("found_inf", "grad_scale"):
            raise AttributeError(f"'DistributedOptimizer' object has no attribute '{name}'")
        return getattr(self._inner, name)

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
            ComputeError: Another rank has failed or ended. On NCCL, torch's watchdog ends the
                process instead.
        """
        if self._is_initializing_state():
            return None if self.optimizer is None else self.optimizer.step()
        replica = self._get_open_replica("step()")
        if self.param_groups[0].pop(state_dicts.KEY, None) and replica.uses_node:
            raise ConfigError(
                "step(): a DistributedOptimizer's state was loaded into the optimiser that it "
                "wraps, which drops the method's part. Call load_state_dict on the wrapper."
            )
        with replica.step_lock, replica.loop.rate_guard.stepping(hasattr(self, "found_inf")):
            return replica.step(self, self._number, self._inner, closure)

    def _is_initializing_state(self) -> bool:
        """Return whether torch.distributed.checkpoint steps only to make the optimiser's state."""
        has_state = getattr(self._inner, "state", True)  # one that wraps others may have none
        return not has_state and checkpoints.is_called_by(checkpoints.TORCH_CHECKPOINT)

    # -- The loop --------------------------------------------------------------------------------

    @overload
    def batches[Batch](
        self, loader: BatchSource[Batch], *, accumulate: None = None
    ) -> Iterator[Batch]: ...
    @overload
    def batches[Batch](
        self, loader: BatchSource[Batch], *, accumulate: int
    ) -> Iterator[list[Batch]]: ...
    def batches[Batch](
        self, loader: BatchSource[Batch], *, accumulate: int | None = None
    ) -> Iterator[Any]:
        """Yield this rank's share of the run's next step. Every rank must call it in every step.

            for step in range(optimizer.run_step, max_steps):
                for inputs, targets in optimizer.batches(loader):
                    ...  # zero_grad(), backward() and step()
                scheduler.step()

        A step of the run has as many batches as under DistributedDataParallel. With a synchronous
        method each rank takes one. With an asynchronous one, whichever rank is free takes the next,
        so a share is none, one or several. Collective calls then belong outside the inner loop.

        Args:
            loader: It continues from call to call, and begins its next pass by itself. With a
                ``SharedBatchSampler``, the ranks together use every sample once per epoch. In
                place of a loader, pass a function without arguments that returns one batch.
            accumulate: Yield lists of this many batches, each for one ``step()``. With ``balance``,
                a fast rank's list is longer and a slow rank's shorter. Divide each loss by
                ``accumulate`` all the same, and put all but the last backward pass in ``no_sync``.

        Raises:
            ConfigError: An argument is invalid, the run has stopped, or the inner loop does what
                ranks with unequal shares cannot.
        """
        replica = self._get_open_replica("batches()")
        replica.check_may_train("batches()")
        if accumulate is not None:
            check_count("batches(): accumulate", accumulate)
        if callable(loader) and not (hasattr(loader, "__iter__") or hasattr(loader, "__getitem__")):
            loader = replica.loop.position.function_loader.use(loader)
        shares = replica.loop.iterate_step(cast(Iterable[Any], loader), accumulate)
        return replica.loop.rate_guard.watch(shares, None) if self.is_asynchronous else shares

    def weigh_batch(self, count: int | torch.Tensor) -> float:
        """Weight this rank's next gradient by a ``count``, such as its tokens.

            tokens = optimizer.weigh_batch((targets != -100).sum())
            (cross_entropy(model(inputs), targets, reduction="sum") / tokens).backward()

        It replaces the all-reduce of that count under DistributedDataParallel. "allreduce" and
        "async-allreduce" then step on the mean over all ranks' tokens. With other methods, each
        rank steps on the mean over its own. Every rank must call it before each backward pass that
        ends in a ``step()``. If you accumulate, call it once, with the count of the whole list.

        Args:
            count: The number of terms in the sum of the loss. 0 counts as 1.

        Returns:
            The number to divide that sum by. It is ``count``, or its mean over the ranks that hold
            one model by DistributedDataParallel or ``fully_shard``.

        Raises:
            ConfigError: The count is not a whole number, is negative, or is a step's second.
        """
        replica = self._get_open_replica("weigh_batch()")
        return replica.loop.weigh_batch(_convert_to_count("weigh_batch(): count", count))

    def resume_at(
        self, step: int, loader: Iterable[Any] | None = None, *, batches: int | None = None
    ) -> None:
        """Set ``run_step`` after loading a checkpoint of DDP, which has none. All ranks must.

            optimizer.load_state_dict(saved["optimizer"])
            optimizer.resume_at(saved["step"], loader, batches=saved["step"] * accumulate)

        The call may stay in the script: a state of this class keeps its own position in the data.

        Args:
            step: The steps that the run has completed.
            loader: The loader that ``batches`` will get, to continue where that run has stopped.
                Without it, ``batches`` moves a shared sampler on by ``step * accumulate``.
            batches: Those that each rank has taken from ``loader``, in all epochs together.

        Raises:
            ConfigError: An argument is invalid or differs between the ranks, or the optimiser's
                own state is of another step.
        """
        replica = self._get_open_replica("resume_at()")
        if (loader is None) != (batches is None):
            raise ConfigError(
                "resume_at(): loader and batches belong together. Pass both, as in "
                "resume_at(step, loader, batches=step * accumulate)."
            )
        step = _convert_to_count("resume_at(): step", step)
        taken = 0 if batches is None else _convert_to_count("resume_at(): batches", batches)
        replica.loop.resume_at(step, loader, taken)

    @property
    def run_step(self) -> int:
        """The steps of the run that this rank has passed through. It is part of the state.

        Under ``offbeat launch``, the first read joins the other machines, and returns their step.
        After a checkpoint of DDP, reading it before ``resume_at`` is a ConfigError.
        """
        return self._replica.loop.find_run_step()

    @property
    def rank(self) -> int:
        """This process among those of all machines, also under ``offbeat launch``."""
        return self._replica.loop.team.get_place()[0]

    @property
    def world_size(self) -> int:
        """The processes of all machines, whether or not they are alive."""
        return self._replica.loop.team.get_place()[1]

    @property
    def is_main(self) -> bool:
        """Whether this is the one live rank that should save and log. It is usually rank 0.

        Under ``offbeat launch``, another takes over if that one's machine is lost. So read it
        each time, and do not keep it in a variable. If the script then fails there, as for lack of
        a log that only the main rank has opened, it restarts with ``is_main`` true from the start.
        """
        return self._replica.loop.team.is_main

    def count_epochs(self, loader: Iterable[Any], *, steps: int | None = None) -> int:
        """Return how many epochs of ``epoch`` the run has finished. It is part of the state.

        Unlike ``run_step // len(loader)``, it stays right if a run continues on more or fewer
        ranks. Under ``offbeat launch``, the first call joins the other machines.

        Args:
            loader: The epochs' loader. Its length converts a step that has come without a count,
                as after ``resume_at``.
            steps: The length of an epoch, if the script passes one to ``epoch``.

        Raises:
            ConfigError: The loader has no length, and ``steps`` is missing.
        """
        if not (length := steps or find_length(loader)):
            raise ConfigError("count_epochs(): the loader has no length. Pass the epoch's steps.")
        loop = self._replica.loop
        loop.find_run_step()
        return loop.position.count_epochs(length)

    def register_state(self, **objects: Any) -> None:
        """Name the objects that a returning machine copies from a peer, as ``scheduler=scheduler``.

        Each needs ``state_dict`` and ``load_state_dict``, or is a dict such as ``{"loss": inf}``,
        whose entries are then replaced in place. They do not become part of this optimiser's state
        dict. Only ``offbeat launch`` uses them, also to resume a run.

        Raises:
            ConfigError: A state holds more than tensors and plain values, or the loop has begun.
        """
        from offbeat.runtime.distributed.state.state_codec import StateLayout
        from offbeat.runtime.distributed.state.step_end import RegisteredDict

        loop = self._get_open_replica("register_state()").loop
        loop.check_not_started("register_state()")
        for name, one in objects.items():
            # It asks the class, since some dicts return their entries as attributes.
            if isinstance(one, dict) and not hasattr(type(one), "load_state_dict"):
                StateLayout(one, f"register_state(): {name}")
                objects[name] = RegisteredDict(one)
                continue
            if not (hasattr(one, "state_dict") and hasattr(one, "load_state_dict")):
                raise ConfigError(
                    f"register_state(): {name} has no state_dict() and load_state_dict(). Put it "
                    "into a dict, or into an object that has them, and register that."
                )
            if any(one is own for own in (self, self._inner, self._replica.parameters.module)):
                raise ConfigError(f"register_state(): {name} is always copied. Leave it out.")
            StateLayout(one.state_dict(), f"register_state(): {name}.state_dict()")
        loop.position.objects.update(objects)

    def log_to(
        self, folder: str | Path | None, *, track: Sequence[str] = (), metrics: str | int = ""
    ) -> None:
        """Write what ``stats`` has, for ``offbeat watch`` and ``report``. Every rank must call it.

        Args:
            folder: The run folder, which a restarted script continues. Under ``offbeat launch``,
                each machine writes its ``--out``, or else a folder of its name in this one.
            track: Trackers to log to as well, such as ``["tensorboard"]``.
            metrics: A port, or "host:port", at which to serve Prometheus metrics.

        Raises:
            ConfigError: The folder holds another run, or a tracker or the port is not available.
        """
        path = None if folder is None else Path(folder).expanduser().absolute()
        self._get_open_replica("log_to()").loop.open_log(path, track, str(metrics))

    @property
    def is_asynchronous(self) -> bool:
        """Whether ``batches`` gives fast ranks more batches than slow ones."""
        return self._replica.setup.is_asynchronous

    def request_stop(self, *, resumable: bool | None = None) -> None:
        """Ask all ranks to stop within a few steps. Any rank may, also in a signal handler.

        Args:
            resumable: Whether the next ``offbeat launch`` trains on from its saved state, as after
                a time limit. By default it does only if a signal handler has made this call.
                Otherwise the run is finished once it is closed, and trains on only with
                ``offbeat launch --continue``.
        """
        loop = self._replica.loop
        position = loop.position
        position.wants_stop = True
        if resumable is None and not position.is_stop_final:
            resumable = is_in_signal_handler()
            if not resumable:
                loop.team.explain_final_stop()
        position.is_stop_final |= not resumable

    @property
    def should_stop(self) -> bool:
        """Whether to leave the loop. It turns True at the same step on all ranks."""
        return self._replica.loop.position.should_stop

    def record(self, **values: float | torch.Tensor) -> None:
        """Report numbers of a batch, such as ``loss=loss``, for every rank's ``stats``.

        It waits for no other rank. Values on a GPU are read once in ten steps of the run.

        Inside ``averaged``, the values are an evaluation, such as ``val_loss=loss``. Reports show
        their mean over the ranks and calls of that step, and never smooth it with older values.

        Raises:
            ConfigError: A value is not a single number.
        """
        replica = self._get_open_replica("record()")
        if replica.own_parameters is None:
            replica.loop.record(values)
        else:
            replica.loop.record_evaluation(values)

    def stats(self) -> RunStats:
        """Return the ``means`` of what all ranks have recently recorded, by name.

        The result also has each rank's ``steps``, ``shares`` of the batches and ``seconds_waited``,
        and the ``sums`` and ``counts`` of all recorded values. Any rank may call it alone. It is
        complete after ``synchronize``, and otherwise lacks the batches that others are working on.
        """
        return self._get_counting_replica().loop.read_stats()

    def epoch[Batch](
        self,
        loader: Iterable[Batch],
        *,
        scheduler: Scheduler | Sequence[Scheduler] | None = None,
        steps: int | None = None,
    ) -> Iterator[Batch]:
        """Yield this rank's batches of one epoch, and step the scheduler. Every rank must call it.

        They are its shares of ``len(loader)`` calls of ``batches``. With a synchronous method that
        is the plain loop. With an asynchronous one, a counter in the loop is not the run's, so
        prefer ``batches`` for whatever depends on the step.

        If the ranks' loaders have different lengths, an epoch has their mean. A short loader then
        repeats, and a long one continues in the next epoch.

        Args:
            loader: This rank's batches.
            scheduler: One that is meant to advance with every step, or a list of them. It follows
                the mean steps of all ranks, so each rank finishes its schedule. So does a torch
                scheduler that the loop itself steps after every ``optimizer.step()``.
            steps: The epoch's batches per rank, instead of ``len(loader)``. The next epoch
                continues the loader, unless that has been shuffled again.

        Raises:
            ConfigError: An argument is invalid, or the loop does what ranks with unequal numbers of
                steps cannot, such as a collective call in each.
        """
        replica = self._get_open_replica("epoch()")
        if steps is not None:
            check_count("epoch(): steps", steps)
        schedule = Schedule(scheduler)
        batches = find_backend().iterate_epoch(replica, loader, schedule, steps)
        is_unequal = replica.setup.is_timed
        return replica.loop.rate_guard.watch(batches, schedule) if is_unequal else batches

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within the block, "allreduce" accumulates gradients without communicating, as in DDP.

        Other methods communicate only in ``step``. With all, it also enters ``no_sync`` of a
        DistributedDataParallel wrapper inside the machine, so the forward pass belongs in it too.
        """
        replica = self._replica
        with replica.stepper.current.no_sync(), replica.connection.inner_ddp.no_sync():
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
        self._replica.finish_pending_steps()
        if copied := self._replica.optimizers.copied_groups:  # a peer's state has brought some
            given = param_group["params"]
            members = [given] if isinstance(given, torch.Tensor) else list(given)
            param_group["params"] = members
            if (ids := {id(p[1] if isinstance(p, tuple) else p) for p in members}) in copied:
                copied.remove(ids)
                return
        self.optimizer.add_param_group(param_group)
        try:
            check_optimized_parameters(self.optimizer, self._replica.parameters)
        except ConfigError:
            self.param_groups.pop()
            raise

    # -- Calls of all ranks ------------------------------------------------------------------------

    def synchronize(self) -> None:
        """Wait until all ranks have called this. Every rank must.

        A rank with fewer batches than the others keeps relaying their messages, with steps of zero.

        Raises:
            ConfigError: With "allreduce", the ranks have had unequal numbers of batches, or no
                longer hold one model.
            ComputeError: Another rank has failed or ended.
        """
        self._replica.synchronize()

    def all_gather(self, value: Any) -> list[Any]:
        """Return the ``value`` of every live rank, in the order of the ranks. All must call it.

        Unlike a collective of ``torch.distributed``, it also reaches the other machines of
        ``offbeat launch``. Call it outside the loop over the batches. It unpickles no value.
        It waits for a slow machine, but leaves out one that is lost or still catching up.

        Args:
            value: Numbers, text, tensors and arrays, or lists and dictionaries of them. All ranks'
                values may take 1 MiB together. Tensors arrive on the CPU.

        Raises:
            ConfigError: The value is too large or of another type, or a batch is under way.
        """
        return self._get_open_replica("all_gather()").gather_values(value)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Within the block, the model is the mean over all nodes. Every rank must enter it.

        Floating-point buffers and frozen parameters are averaged too, and backward passes stay
        local. Afterwards each rank has its own values and gradients again. The buffers of a slow
        rank, such as BatchNorm's statistics, count less while they lag far behind the others'.

        Weights that the block loads or edits stay in the model, for ``close``. Training on with
        them is a ConfigError, since they may have been meant for the evaluation only.
        """
        replica = self._replica
        with replica.averaged():
            if not replica.is_closed:
                replica.loop.begin_evaluation()
            yield

    def consensus_distance(self) -> float:
        """Return the root of the nodes' mean squared distance to their mean model.

        Every rank must call it. For a sharded model it covers this rank's shard, and under
        ``offbeat launch`` all shards.
        """
        replica = self._replica
        replica.synchronize(checks_model=False)
        gap = replica.read_model()
        gap -= replica.stepper.average_vector(gap.clone())
        return math.sqrt(replica.stepper.average_number(gap.dot(gap)))

    def close(self) -> None:
        """Leave the ranks' mean in the model, and stop communicating. Every rank must call it.

        The model and the wrapped optimiser are then plain ones again. If the model has several
        wrappers, that happens when the last is closed. Leaving a ``with`` block closes it too.
        """
        self._close(communicates=True)

    def _close(self, communicates: bool) -> None:
        replica = self._replica
        if replica.optimizers.in_use.keys() == {self._number}:
            replica.close(communicates)
            replica.loop.close_log(is_finished=communicates)
            replica.loop.position.feeds.clear()  # which ends the loaders' workers
        elif communicates and self._number in replica.optimizers.in_use:
            replica.finish_pending_steps()
        replica.optimizers.remove(self._number)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_class: type[BaseException] | None, *_: object) -> None:
        self._close(communicates=error_class is None)  # the other ranks may not have failed

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent in training, counted as in the simulator."""
        return self._get_counting_replica().connection.counts["bytes"]

    @property
    def seconds_waited(self) -> float:
        """How long this rank's host has waited for others. It omits the waits of a GPU's stream."""
        return self._get_counting_replica().transport.waited_s

    def _get_counting_replica(self) -> Replica:
        latest = self._replica
        return latest if self._number in latest.optimizers.in_use else self._own_replica

    # -- Checkpoints -------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with its model and the messages that it is sending.

        Each rank saves its own, after the same step. Only with "allreduce" and a wrapped optimiser
        do all ranks have the same. It does not communicate, except that "async-diloco" waits for
        its transfer, and after unequal steps all ranks meet. After ``close`` it is the plain state.
        """
        if not self._is_open:
            return self._inner.state_dict()
        return checkpoints.save_state(self._replica, self._inner, self._settings)

    def gather_state_dict(self) -> dict[str, Any]:
        """Like ``state_dict``, but that of rank 0 serves all ranks. Every rank must call it."""
        replica = self._get_open_replica("gather_state_dict()")
        return checkpoints.save_state(replica, self._inner, self._settings, is_gathered=True)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from what ``state_dict`` returned on this rank. Every rank must call it.

        With a method that only all-reduces, the number of ranks may have changed. Each then loads
        the state of any earlier rank. Every method also loads a plain optimiser's state, as in a
        checkpoint of DDP. Call ``resume_at`` after that.

        Raises:
            ConfigError: On all ranks, if a state is of another step, method or model; with gossip,
                also of another rank, world size or graph.
        """
        replica = self._get_open_replica("load_state_dict()")
        replica.loop.check_not_started("load_state_dict()")
        checkpoints.load_state(replica, self._inner, self._settings, state_dict)

    def __getstate__(self) -> NoReturn:
        raise TypeError("DistributedOptimizer cannot be pickled or copied. Save its state_dict().")
