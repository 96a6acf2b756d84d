"""Begins a stage of training: checks the arguments on all ranks, and takes over the model."""

import logging
import multiprocessing
from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from offbeat.algorithms.gossip.contract import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.checks.ownership import find_ownerships
from offbeat.runtime.distributed.comm.groups import (
    borrow_group,
    has_gloo,
    open_host_group,
    warn_of_launch_order,
)
from offbeat.runtime.distributed.comm.ranks import (
    Ranks,
    find_island,
    list_island_groups,
    select_gossip_group,
)
from offbeat.runtime.distributed.comm.transport import choose_wire_device
from offbeat.runtime.distributed.launchers import choose_method, find_backend
from offbeat.runtime.distributed.model.optimizer_set import list_parameter_ids, list_state_tensors
from offbeat.runtime.distributed.replica import Replica
from offbeat.runtime.distributed.settings import (
    MethodArguments,
    Options,
    Setup,
    make_setup,
    place_rounds,
)
from offbeat.topologies.convert import TopologyLike

log = logging.getLogger("offbeat")

SHARED_SETTINGS = ("the world size", "algorithm", "topology", "local_steps", "fragments", "seed")

# The DistributedDataParallel that a trainer has put around a module, out of the script's sight.
trainer_wrappers: dict[nn.Module, nn.Module] = {}


def _check_main_guard() -> None:
    """Raise ConfigError in a new process of ``multiprocessing`` that is importing the script."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):  # as Python checks it
        raise ConfigError(
            "DistributedOptimizer(): a worker process, such as a DataLoader's, has imported the "
            "script and is running its training again. That happens on macOS, and from Python "
            '3.14 on. Move the training under: if __name__ == "__main__":'
        )


def open_replica(
    model: nn.Module,
    optimizer: Optimizer | None,
    algorithm: Algorithm | Gossip | str | Mapping[str, object],
    topology: TopologyLike | str | Mapping[str, object] | None,
    group: dist.ProcessGroup | None,
    options: Options,
) -> Replica:
    """Return a new replica of ``model``. ``DistributedOptimizer`` describes the arguments.

    Earlier replicas are closed only once the arguments have proved valid.
    """
    _check_main_guard()
    is_module = isinstance(model, nn.Module)
    model = trainer_wrappers.get(model, model) if is_module else model
    earlier: list[Replica] = [one.owner for one in find_ownerships(model)] if is_module else []
    for old in earlier:
        old.check_not_averaged("DistributedOptimizer()")
        if old.can_communicate:  # some ranks may still be training
            old.synchronize(checks_model=False)
    first = next(model.parameters(), None) if is_module else None
    device = torch.device("cpu") if first is None else first.device
    island = Ranks(group, device).run_on_all(lambda: find_island(model))
    island_groups = list_island_groups(model)
    everyone = Ranks(group, device, island_groups)
    backend = find_backend()
    replica_size = backend.count_replica_processes()
    gossip_group = everyone.run_on_all(lambda: select_gossip_group(everyone, island, replica_size))
    ranks = Ranks(gossip_group, device, island_groups)
    uses_gloo = _sends_by_gloo(gossip_group, device)

    def validate() -> Setup:
        nodes = len(ranks.members)
        run_nodes = backend.count_replicas(nodes)
        given = MethodArguments(algorithm, topology, options)
        used, notes, dropped = choose_method(given, run_nodes or nodes, optimizer is not None)
        for note in notes if dist.get_rank() == 0 else ():
            log.warning("offbeat: %s", note)
        setup = make_setup(model, optimizer, *used, nodes, run_nodes)
        setup = setup._replace(dropped_settings=dropped)
        setup = place_rounds(setup, used.options.offload, uses_gloo, has_group=group is not None)
        return backend.adapt_setup(setup, optimizer, len(island))

    setup = everyone.run_on_all(validate)
    compared = setup.settings | setup.parameters.describe_untrained()
    compared |= {"offload": options.offload, "balance": options.balance}
    compared |= {"max_grad_norm": setup.max_grad_norm}
    everyone.run_on_all(lambda: ranks.check_equal(compared))

    unstarted = {
        key: one
        for old in earlier
        if not old.connection.board.own.steps
        for key, one in old.optimizers.in_use.items()
    }
    for old in earlier:
        has_own_moments = old.can_communicate and not old.setup.holds_one_model
        if has_own_moments and (setup.holds_one_model or setup.warmup_steps):
            _share_moments(old)
        old.close()
    ranks = Ranks(_separate_group(gossip_group, setup), device, island_groups)
    replica = Replica(setup, ranks, optimizer, earlier, backend)
    if replica.stepper.overlaps:
        warn_of_launch_order(ranks.group, replica.transport.device)
    for old in earlier:
        if _shares_steps(old, replica):
            _take_over_optimizers(old, replica, unstarted)
    return replica


def _share_moments(replica: Replica) -> None:
    """Give all ranks the first one's optimiser states, before they step on one mean gradient."""
    tensors = list_state_tensors(replica.optimizers.in_use.values(), replica.parameters)
    shapes = replica.connection.ranks.gather([tensor.shape for tensor in tensors])
    if all(theirs == shapes[0] for theirs in shapes):  # else the check of the models reports it
        for tensor in tensors:
            replica.transport.broadcast(tensor)


def _separate_group(group: dist.ProcessGroup, setup: Setup) -> dist.ProcessGroup:
    """Return a group in which the method's collectives cannot be paired with the user's own.

    That would happen to a rank which has skipped a step, or sends at another step than the others.
    """
    if group is not dist.group.WORLD or setup.averages_gradients:
        return group
    if setup.has_delay and not setup.transfers_on_host:
        return borrow_group([dist.get_process_group_ranks(group)], group)
    return open_host_group() if _sends_by_gloo(group, setup.parameters.device) else group


def _sends_by_gloo(group: dist.ProcessGroup, device: torch.device) -> bool:
    return choose_wire_device(group, device).type == "cpu" and has_gloo(group)


def _shares_steps(old: Replica, new: Replica) -> bool:
    """Return whether the optimisers of ``old`` may go on stepping, beside that of ``new``."""
    before, now = old.setup.settings, new.setup.settings
    setups = old.setup, new.setup
    calls_optimizer = any(one.takes_gradients and not one.holds_one_model for one in setups)
    if calls_optimizer or old.setup.max_grad_norm != new.setup.max_grad_norm:
        return False
    return all(before.get(key) == now.get(key) for key in SHARED_SETTINGS)


def _take_over_optimizers(old: Replica, new: Replica, unstarted: dict[int, Optimizer]) -> None:
    """Let the earlier optimisers step. Only those that are yet to begin are waited for."""
    known = set(map(id, new.parameters.module.parameters()))
    for number, optimizer in old.optimizers.allowed.items():
        if list_parameter_ids(optimizer) <= known:
            new.optimizers.allowed[number] = optimizer
            if number in unstarted:
                new.optimizers.add(number, optimizer)
