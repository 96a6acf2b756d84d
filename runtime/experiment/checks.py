"""Checks that an experiment's settings fit together; each setting has been validated alone.

Each ``find_*_errors`` function yields error messages, the most important first, and later checks
assume that the earlier ones passed. ``raise_first`` raises the first message.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.ddp_hooks import find_hook
from offbeat.algorithms.server import Algorithm, Cohorts
from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_LOCAL_STEPS, check_limit
from offbeat.core.registry import SEED_LIMIT
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.engines import Ray, Zmq, uses_process_group
from offbeat.runtime.experiment.evaluation import evaluates_subsets
from offbeat.runtime.experiment.fields import ExperimentFields
from offbeat.runtime.experiment.settings import BOUNDS, EARLY_STOPPING
from offbeat.runtime.experiment.training import (
    WITHOUT_CORRECTION,
    can_divide_steps,
    corrects_drift,
    is_gradient_or_clip,
    keeps_whole_batches,
)
from offbeat.topologies import Topology
from offbeat.topologies.all_reduce import AllReduceSchedule
from offbeat.topologies.spectral import WINDOW
from offbeat.topologies.weights import TOLERANCE, has_unit_rows
from offbeat.workers.fleet.fixed_cost import MIN_SAMPLES
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.fleet_file import LINK_SETTINGS
from offbeat.workers.fleet.links import SERVER
from offbeat.workers.tasks import TorchTask
from offbeat.workers.work.balanced import BalancedWork
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.configured import find_local_epochs
from offbeat.workers.work.contract import (
    WORK,
    Work,
    as_work,
    find_personal_layer,
    get_server_input_shapes,
    get_update_size,
    iter_layers,
)
from offbeat.workers.work.steps import LocalSteps

MAX_RECORDED_NODES = 200  # whose models record.nodes evaluates one by one
MODES = ("synchronous", "asynchronous")
REPLICAS = ("links", "global")

Messages = Iterator[str]


def raise_first(messages: Iterable[str]) -> None:
    """Raise ConfigError with the first of ``messages``, if there is one."""
    for message in messages:
        raise ConfigError(message)


def find_experiment_errors(experiment: ExperimentFields) -> Messages:
    """Yield every conflict between the settings of an experiment."""
    parts = experiment.task.workers
    workers = experiment.fleet.workers
    any_shard = getattr(experiment.algorithm, "any_shard", None)  # gossip has none
    if parts < workers or (parts > workers and not any_shard):
        hint = "; for more shards than workers, set sample_shards = true"
        yield (
            f"the task is divided among {parts} workers, but the fleet has {workers}"
            + (hint if parts > workers and any_shard is False else "")
        )
    if uses_process_group(experiment.engine):
        yield from find_process_group_errors(experiment)
    yield from find_clock_errors(experiment)
    if isinstance(experiment.engine, Zmq) and not experiment.engine.starts_all(workers):
        yield from find_remote_worker_errors(experiment)
    for metric in experiment.stop.targets:
        try:
            directions = metrics.get_custom_directions(experiment.task)
            metrics.get_direction(metric, directions, BOUNDS + EARLY_STOPPING)
        except ConfigError as error:
            yield f"stop.{metric}: {error}"
        if experiment.evaluate.never:
            yield f"stop.{metric}: the run never evaluates; set evaluate.steps or another interval"
    yield from find_monitor_errors(experiment)
    yield from find_seed_errors(experiment.seed)
    yield from find_training_errors(experiment)
    yield from find_balance_errors(experiment)
    yield from find_min_replica_errors(experiment)
    if not isinstance(experiment.algorithm, Gossip):
        yield from find_method_errors(experiment, experiment.algorithm)
    if experiment.fleet.attackers:
        yield from find_attack_errors(experiment)
    if isinstance(experiment.algorithm, Gossip):
        yield from find_gossip_errors(experiment, experiment.algorithm)
    elif (experiment.topology, experiment.mode, experiment.replicas) != (None, None, "links"):
        yield "a method with a server has no topology, no mode and no replicas; remove them"
    elif experiment.fleet.lossy:
        yield "fleet.loss is for gossip; a server's messages are not lost"
    elif experiment.fleet.links is not None:
        experiment.fleet.links.route(SERVER, 0)  # raises if the server's place is not known
    if experiment.record.nodes and (
        experiment.topology is None or experiment.fleet.workers > MAX_RECORDED_NODES
    ):
        yield f"record.nodes is for gossip on at most {MAX_RECORDED_NODES} nodes; remove it"


def find_min_replica_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error if ``min_replicas`` is out of range, or would have no effect."""
    count, workers = experiment.min_replicas, experiment.fleet.workers
    if count is None:
        return
    if type(count) is not int or not 1 <= count <= workers:
        yield f"min_replicas must be a whole number from 1 to the {workers} workers, not {count!r}."
    if not experiment.can_lose_nodes:
        yield (
            "min_replicas applies only to async-allreduce, and to async-diloco without "
            "step_counts. Remove it."
        )
    if uses_process_group(experiment.engine):
        yield (
            "min_replicas: torch.distributed cannot continue without a rank. Remove it, or use "
            'engine = "ray" or "zmq".'
        )


def find_monitor_errors(experiment: ExperimentFields) -> Messages:
    """Yield the errors in early stopping and in the metric of the best model."""
    if (metric := experiment.evaluate.monitor) is not None:
        try:
            metrics.get_direction(metric, metrics.get_custom_directions(experiment.task))
        except ConfigError as error:
            yield f"evaluate.monitor: {error}"
    if experiment.stop.patience is not None and experiment.evaluate.never:
        yield "stop.patience: the run never evaluates; set evaluate.steps or another interval"


def find_remote_worker_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error for each setting that a worker started with ``offbeat join`` would refuse."""
    if isinstance(experiment.algorithm, Gossip) or experiment.own_loops:
        return
    for setting in () if experiment.has_server_optimizer else ("optimizer", "scheduler"):
        given = getattr(experiment, setting)
        # Only the server needs the schedule of its own steps, but workers read the whole table.
        if given is not None and not given.portable:
            yield (
                f"{setting}: remote workers over ZeroMQ run no Python code that a server names. "
                "Use a torch.optim class with plain options, such as "
                "partial(torch.optim.SGD, lr=0.1), or its text."
            )


def find_process_group_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error for each setting that nodes on torch.distributed do not support."""
    engine = experiment.engine
    fleet = experiment.fleet
    name = get_method_name(experiment.algorithm)
    where = 'engine = "torch"'
    if isinstance(engine, Ray):
        where = """engine = "ray(transport='torch')\""""
        if engine.workers_per_actor != 1:
            yield f"{where}: each actor is one rank with one node. Remove workers_per_actor."
    others = 'engine = "ray" or "zmq"'
    if not isinstance(experiment.algorithm, Gossip):
        yield (
            f"{where}: {name} needs a parameter server. Use {others}, or a gossip or all-reduce "
            "method."
        )
    if experiment.asynchronous:
        yield f"{where}: ranks work in synchronous rounds. For asynchronous {name}, use {others}."
    if experiment.own_loops:
        yield f"{where}: runs no training loops. Use offbeat.DistributedOptimizer in the loop."
    if not experiment.real:
        yield f'{where}: has only the real clock, not clock = "{experiment.clock}". Remove clock.'
    # Message loss is not timing: all ranks draw it from the seed.
    timing = ["stragglers", *LINK_SETTINGS, "links", "outages", "availability"]
    emulated = [f"fleet.{key}" for key in timing if key != "loss" and getattr(fleet, key)]
    if not fleet.law().measured:
        emulated.insert(0, "fleet.speeds")
    if experiment.pace != 1.0:
        emulated.append("pace")
    if emulated:
        yield (
            f"{where}: ranks run at their real speed, and do not emulate {', '.join(emulated)}. "
            f"Remove {'it' if len(emulated) == 1 else 'them'}, or use {others}."
        )
    yield from find_real_clock_errors(experiment)


def find_seed_errors(seed: object) -> Messages:
    """Yield an error if ``seed`` is not a valid seed."""
    if isinstance(seed, bool) or not isinstance(seed, int):
        yield f"seed must be a whole number, not {seed!r}"
    elif not 0 <= seed < SEED_LIMIT:
        yield f"seed must be from 0 to {SEED_LIMIT - 1}, not {seed}"


def find_training_errors(experiment: ExperimentFields) -> Messages:
    """Yield the errors in the optimiser, schedule, weight decay, buffers and evaluation."""
    decay = experiment.weight_decay
    name = get_method_name(experiment.algorithm)
    if isinstance(decay, bool) or not isinstance(decay, int | float) or not 0 <= decay < math.inf:
        yield f"weight_decay must be a number >= 0, not {decay!r}."
    if experiment.buffers not in (None, "local", "average"):
        yield f'buffers must be "local" or "average", not {experiment.buffers!r}.'
    for setting in ("optimizer", "scheduler", "weight_decay"):
        if experiment.own_loops and getattr(experiment, setting):
            yield f"{setting}: a training loop that joins has its own. Remove it from the run."
    if experiment.own_loops and experiment.buffers == "average":
        yield 'buffers = "average": training loops that join keep their buffers local. Remove it.'
    if experiment.scheduler is not None:
        lacks_lr = isinstance(experiment.algorithm, Gossip) and not hasattr(
            experiment.algorithm, "lr"
        )
        if not experiment.algorithm.schedulable or (experiment.schedules_method and lacks_lr):
            yield f"scheduler: {name} has no single learning rate to schedule. Remove scheduler."
    if (
        not isinstance(experiment.task, TorchTask)
        and experiment.execution is not None
        and not experiment.is_legacy
    ):
        yield "execution applies to torch tasks only. Remove it."
    if experiment.evaluate.samples is not None and not evaluates_subsets(experiment.task):
        yield "evaluate.samples applies to TorchTask, cnn and resnet only. Remove it."


def find_method_errors(experiment: ExperimentFields, method: Algorithm) -> Messages:
    """Yield the conflicts of a parameter-server method with the work and the fleet."""
    name = get_method_name(experiment.algorithm)
    yield from find_work_errors(experiment)
    if method.any_shard and find_personal_layer(experiment.work):
        yield (
            f"{experiment.work.spec}: personal parameters belong to one shard; leave out "
            "sample_shards"
        )
    if method.any_shard and isinstance(experiment.work, Compressed) and experiment.work.facts(1):
        yield (
            f"{experiment.work.spec}: epsilon assumes one shard per worker; leave out sample_shards"
        )
    links = experiment.fleet.links
    if links is not None and method.regional and len(links.regions) != method.regional:
        yield (
            f"{name}: {method.regional} regions have servers, and the fleet's links have "
            f"{len(links.regions)} regions; name as many, as in links = direct(regions=...)"
        )
    if method.own_data and experiment.fleet.on_outage == "reassign":
        further_fix = f". {WITHOUT_CORRECTION}" if corrects_drift(method) else ""
        yield (
            f"{name}: each job belongs to one worker and cannot be reassigned; "
            f'use on_outage = "pause" or "lose"{further_fix}'
        )


def find_attack_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error if the fleet's attack cannot be applied to the method's updates."""
    attackers = experiment.fleet.liars()
    assert attackers is not None
    attack = attackers.attack
    name = get_method_name(experiment.algorithm)
    if not isinstance(experiment.algorithm, Cohorts):
        yield (
            "fleet.attackers needs a method with whole rounds, such as byz-marina, scaffold or "
            f'qsr; for {name} use work = "attacking({experiment.fleet.attackers}, sign-flip)"'
        )
    if (
        attack.models
        and get_update_size(experiment.work, experiment.task.dim) != experiment.task.dim
    ):
        attack_name = get_method_name(attack)
        yield f"{attack_name}: updates of {name} are not models; use sign-flip, alie or ipm"


def find_work_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error if the workers' local update rule does not suit the method."""
    for layer in iter_layers(as_work(experiment.work)):
        yield from layer.list_task_errors(experiment.task)
    needs = experiment.algorithm.compatible_work
    spec = experiment.work.spec
    name = get_method_name(experiment.algorithm)
    if needs and spec is not None and not is_compatible(needs, experiment.work, experiment.seed):
        wanted = " or ".join(f'"{need}"' for need in needs)
        yield f'{name}: its workers must do {wanted}, not "{spec}"; set that as work, or omit work'
    elif spec is not None and is_method_specific(experiment) and not needs:
        yield f'work "{spec.name}" is the workers\' half of another method than {name}'


def find_local_epoch_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error if the configured work's passes over the data do not suit the run."""
    local = find_local_epochs(experiment.work)
    if local is None:
        return
    if experiment.balance is not None:
        yield (
            "balance: it shortens batches, so local-steps(epochs=...) would not pass over all the "
            "data. Remove balance, or set steps instead of epochs."
        )
    longest = local.epochs * int(local.batches.max())
    check_limit("work", longest, MAX_LOCAL_STEPS, "local steps")
    if isinstance(experiment.algorithm, Gossip) and local.batches.min() < local.batches.max():
        yield (
            f"work: gossip nodes take equally many local steps, but an epoch has from "
            f"{local.batches.min()} to {local.batches.max()} on these shards. Set steps instead of "
            "epochs, or use a method with a server, such as fedavg."
        )


def is_method_specific(experiment: ExperimentFields) -> bool:
    """Return whether the work belongs to one method: it has server inputs or special updates."""
    d = experiment.task.dim
    return (
        experiment.work.half
        or bool(get_server_input_shapes(experiment.work, d))
        or get_update_size(experiment.work, d) != d
    )


def is_compatible(needs: Sequence[str], work: Work, seed: int) -> bool:
    """Return whether ``work`` is one of ``needs``, each a name or a complete spec string."""
    if as_work(work).only_alters_updates:
        return is_compatible(needs, as_work(work.work), seed)
    inner = as_work(work.work or work).spec  # of compressed work
    names = {need for need in needs if "(" not in need}
    whole = {str(WORK.parse(need, seed=seed).spec) for need in needs if "(" in need}
    own = {getattr(spec, "name", None) for spec in (inner, work.spec)}
    return inner is None or bool(own & names) or str(work.spec) in whole


def find_clock_errors(experiment: ExperimentFields) -> Messages:
    """Yield the conflicts between the clock, the engine, the time scale and the speeds."""
    clocks = experiment.engine.clocks
    measured = experiment.fleet.law().measured
    if experiment.clock is not None and experiment.clock not in clocks:
        yield (
            f'clock must be {" or ".join(clocks)} with engine = "{experiment.engine.spec}", not '
            f'"{experiment.clock}"'
        )
    if isinstance(experiment.pace, bool) or not isinstance(experiment.pace, int | float):
        yield f"pace must be a number, not {experiment.pace!r}"
    if not 0 < experiment.pace < math.inf:
        yield f"pace must be positive and finite, not {experiment.pace}"
    if measured and not experiment.real:
        yield (
            'fleet.speeds = "real" needs a real clock; use clock = "real" and '
            'engine = "ray" or "zmq", or a compute-time model such as "lognormal(1.0)"'
        )
    if measured and experiment.fleet.stragglers:
        yield 'fleet.stragglers: nothing is emulated with speeds = "real"; remove one of the two'


def find_gossip_errors(experiment: ExperimentFields, method: Gossip) -> Messages:
    """Yield the conflicts of a gossip method with the work, the mode and the network."""
    name = get_method_name(method)
    if (hook := find_hook(method)) is not None:
        yield hook.describe_refusal()
    yield from find_topology_errors(method, experiment.topology, experiment.fleet.workers)
    yield from find_work_errors(experiment)
    if is_method_specific(experiment) and (not method.compatible_work or not method.channels):
        yield f"{name}: this work is half of a parameter-server method, and gossip has no server"
    if find_personal_layer(experiment.work):
        yield f"{name}: personal parameters need a server; use local-sgd or pure"
    if experiment.has_outer_rounds:
        yield from find_outer_round_errors(experiment)
    if experiment.has_gradient_rounds:
        yield from find_gradient_round_errors(experiment)
    yield from find_contract_errors(experiment, method)
    if isinstance(experiment.work, Compressed):
        yield (
            f"{name}: gossip compresses with the method's own compressor option. Pass the work "
            "without compressed(...), and use a method that has this option, such as choco."
        )
    if method.points > 1 and experiment.own_loops:
        yield (
            f"{name} needs gradients at {method.points} points on one sample, and a training "
            "loop computes them at one; use motef"
        )
    if experiment.mode not in (None, *MODES):
        yield f'mode must be one of {", ".join(MODES)}, not "{experiment.mode}"'
    if experiment.replicas not in REPLICAS:
        yield f"replicas must be one of {', '.join(REPLICAS)}"
    if experiment.replicas == "global" and method._exchanges_in_pairs:
        yield f'replicas: {name} keeps one reference for each pair. Remove replicas = "global".'
    trouble = experiment.fleet.lossy or misses_rounds(experiment.fleet)
    if (
        experiment.replicas == "global"
        and not (experiment.asynchronous or method.exact)
        and trouble
    ):
        yield (
            'replicas = "global" needs every message to reach every node; with lost messages or '
            'outages, use "links"'
        )
    if experiment.mode == "synchronous" and not method.synchronous:
        yield f"{name} is always asynchronous; leave mode out"
    if (
        experiment.fleet.links is not None
        and experiment.replicas == "global"
        and not experiment.asynchronous
    ):
        yield 'replicas = "global" needs identical links; with fleet.links, use "links"'
    yield from find_network_errors(experiment, method)
    yield from find_compressor_errors(method, experiment.task.dim)


def find_topology_errors(method: Gossip, topology: Topology | None, nodes: int) -> Messages:
    """Yield an error unless there is a graph of ``nodes`` nodes."""
    if topology is None:
        name = get_method_name(method)
        yield f'{name} is a gossip method: set a topology, such as topology = "ring"'
    elif topology.n != nodes:
        yield f"the topology has {topology.n} nodes, but the fleet has {nodes} workers"


def find_compressor_errors(method: Gossip, dim: int) -> Messages:
    """Yield an error if the method's compressor does not suit it, with ``dim`` parameters."""
    if method.has_neighbour_channels and not method.exact:
        name = get_method_name(method)
        yield f"{name}: messages on a NeighbourChannel are not compressed. Remove the compressor."
    method.validate_compressor(dim)


def find_outer_round_errors(experiment: ExperimentFields) -> Messages:
    """Yield what keeps a method from taking its local steps one at a time."""
    name = get_method_name(experiment.algorithm)
    work = experiment.work
    if type(work) is not LocalSteps or work.fresh or work.epochs is not None:
        yield (
            f"work: {name} with these options takes its local steps one at a time. Use "
            '"local-steps(steps=...)" without fresh and epochs. Compress by the method\'s '
            "compressor, and run your own loop with offbeat.DistributedOptimizer."
        )
    if experiment.balance is not None:
        yield (
            f"balance: {name} with these options takes whole batches. Remove balance; "
            "async-diloco gives slow workers fewer steps instead."
        )


def find_gradient_round_errors(experiment: ExperimentFields) -> Messages:
    """Yield what keeps a method from adding plain gradients of whole batches."""
    name = get_method_name(experiment.algorithm)
    if experiment.own_loops:
        yield (
            f"work: {name} needs gradients, and offbeat.join sends changes of the parameters. Run "
            "your own loop with offbeat.DistributedOptimizer."
        )
    if not is_gradient_or_clip(experiment.given_work):
        yield (
            f"work: {name} steps on the mean of plain gradients. Leave work out, and use "
            "optimizer, scheduler and the method's max_grad_norm and compressor. For local steps, "
            "use async-diloco."
        )
    if (rules := experiment.balance_rules) is not None and rules.micro_batches is None:
        yield (
            f"balance: {name} takes fewer batches from slow workers instead. Remove balance, or "
            'use "micro-batches".'
        )


def find_contract_errors(experiment: ExperimentFields, method: Gossip) -> Messages:
    """Yield what rules out a method's all-reduce, or its separate messages to each neighbour."""
    name = get_method_name(method)
    fleet = experiment.fleet
    if experiment.asynchronous and method.needs_rounds:
        yield f'{name} works in synchronous rounds only. Remove mode = "asynchronous".'
    if method.allreduce_scheme is None:
        return
    AllReduceSchedule(method.allreduce_scheme, fleet.workers)  # raises if the scheme does not fit
    if isinstance(experiment.work, Compressed) and not method.channels:
        yield f"{name}: an all-reduce sums dense vectors. Pass the work without compressed(...)."
    if fleet.lossy:
        yield f"{name}: an all-reduce needs every message. Remove the fleet's loss, or use dsgd."
    if misses_rounds(fleet) and experiment.can_lose_nodes:
        return
    if misses_rounds(fleet):
        yield (
            f"{name}: an all-reduce needs every node, so none can miss a round. Use on_outage = "
            '"pause", in which all wait for it, or a method that goes on without it: '
            "async-allreduce, async-diloco without step_counts, or dsgd."
        )
    if gone := [outage.worker for outage in fleet.outages if outage.to_s is None]:
        other = "a method without all-reduce, such as dsgd"
        fix = 'on_outage = "lose"' if experiment.can_lose_nodes else other
        yield (
            f"{name}: worker {gone[0]} never returns, and the all-reduce would wait for it. Give "
            f"its outage an end, or use {fix}."
        )


def all_reduces(method: Algorithm | Gossip) -> bool:
    """Return whether ``method`` is a gossip method that takes the mean of all nodes."""
    return isinstance(method, Gossip) and method.allreduce_scheme is not None


def misses_rounds(fleet: Fleet) -> bool:
    """Return whether gossip nodes miss rounds during their outages, instead of pausing."""
    return fleet.on_outage != "pause" and fleet.unsteady


def find_network_errors(experiment: ExperimentFields, method: Gossip) -> Messages:
    """Yield what ``method`` does not support of the graph, message loss and outages."""
    topology = experiment.topology
    assert topology is not None
    fleet = experiment.fleet
    asynchronous = experiment.asynchronous
    name = get_method_name(method)
    topology = method.select_topology(topology)
    if fleet.on_outage == "reassign":
        yield (
            'on_outage = "reassign" is for methods with a server; a gossip node can "pause", '
            'or "lose" the rounds that it misses'
        )
    gone = [outage.worker for outage in fleet.outages if outage.to_s is None]
    if gone and not asynchronous and not misses_rounds(fleet):
        yield (
            f"worker {gone[0]} pauses for ever, and in a synchronous run its neighbours would "
            'wait for it: give its outage an end, or use on_outage = "lose"'
        )
    if asynchronous and (method.pauses or not method.asynchronous):
        yield (
            f"{name} needs nodes that do equally many rounds; run it synchronously, or use "
            "dsgd, ad-psgd, dsgt, choco, beer or motef"
        )
    if asynchronous and topology.directed and not method.pushes:
        yield (
            f"{name} exchanges both ways when asynchronous, and this graph is directed; use "
            "an undirected one, or gradient-push"
        )
    if asynchronous and method.pushes and topology.matrix(0).diagonal().min() <= 0:
        yield (
            f"{name} needs nodes that keep a share of what they have when asynchronous, and "
            "here the diagonal of the weights is not positive; use lazy weights"
        )
    trouble = ""
    if fleet.lossy:
        trouble = "messages are lost"
    elif misses_rounds(fleet):
        trouble = "nodes miss rounds"
    yield from find_weight_errors(method, topology, trouble)


def find_weight_errors(method: Gossip, topology: Topology, trouble: str = "") -> Messages:
    """Yield what ``method`` does not support of a graph's mixing weights.

    Args:
        method: The gossip method.
        topology: The part of the run's graph that the method has selected.
        trouble: What else changes the weights, such as "messages are lost"; empty if nothing does.
    """
    name = get_method_name(method)
    if not method.varying and (trouble or topology.period != 1):
        yield (
            f"{name} is correct only while the weights do not change, and here "
            f"{trouble or 'the graph does'}; use dsgd, dsgt, choco, beer or motef"
        )
    if trouble and topology.directed and not method.pushes:
        yield (
            f"{name} would not preserve the nodes' mean when {trouble} on a directed graph: its "
            "links cannot be paired; use an undirected graph, or gradient-push"
        )
    if topology.directed and not method.varying:
        yield (
            f"{name} may diverge if weights are not symmetric, and this graph is directed; "
            "use an undirected one, or dsgd, dsgt or gradient-push"
        )
    rounds = range(topology.period or WINDOW) if topology.directed else [0]
    if not method.pushes and not all(has_unit_rows(topology.matrix(k)) for k in rounds):
        yield (
            f"{name} needs weights whose rows sum to 1; these suit gradient-push only. Use that "
            "method, or graphs in which every edge lies on a cycle."
        )
    if np.abs(topology.matrix(0).sum(axis=0) - 1).max() > TOLERANCE:
        yield (
            f"{name} needs weights whose columns sum to 1: with these the sum over the nodes "
            "would not be preserved"
        )


def find_real_clock_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error for gossip settings that need the virtual clock."""
    if misses_rounds(experiment.fleet):
        yield 'on_outage = "lose" is for virtual time: real nodes can only pause; use "pause"'
    if experiment.replicas == "global":
        yield 'replicas = "global" is for virtual time; use "links"'


def find_balance_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error if ``balance`` cannot shorten the batches of the experiment."""
    if experiment.balance is None:
        return
    if experiment.own_loops:
        yield (
            "balance: training loops load their own batches. Remove balance; dylu=true gives slow "
            "loops fewer steps, and offbeat.BalancedBatchSampler works under torchrun."
        )
    elif not experiment.resizable_batch:
        yield (
            "balance: the task has no minibatches that could be made smaller. Give it a batch "
            "size, or in a custom task set resizable_batch and call select_window."
        )
    rules = experiment.balance_rules
    if rules is not None and rules.weights_by_samples and is_method_specific(experiment):
        yield (
            f"balance: the results of {get_method_name(experiment.algorithm)} are not plain "
            'updates, so they cannot be weighted by their samples. Use balance="batch".'
        )
    if rules is not None and rules.micro_batches is not None:
        yield from find_division_errors(experiment, rules.micro_batches.count)


def find_division_errors(experiment: ExperimentFields, count: int) -> Messages:
    """Yield an error if a step cannot be divided into ``count`` micro-batches per worker."""
    if not can_divide_steps(experiment.algorithm) or experiment.asynchronous:
        yield (
            "balance: micro-batches divides the step of allreduce, async-allreduce, AsGrad, "
            "delayed-nesterov-auto(correct_drift=true) or synchronous gossip, and "
            f'{get_method_name(experiment.algorithm)} has none. Use one of those, or "batch".'
        )
    if not (is_gradient_or_clip(experiment.given_work) or corrects_drift(experiment.algorithm)):
        yield (
            "balance: micro-batches divides one gradient, but these workers do other work. Leave "
            'work out, or use balance="batch".'
        )
    if experiment.real:
        yield (
            "balance: offbeat.run only simulates micro-batches, so it needs the virtual clock. On "
            'real processes, pass it to offbeat.DistributedOptimizer, or use balance="batch".'
        )
    batch = experiment.resizable_batch
    is_whole = keeps_whole_batches(experiment.task, experiment.algorithm)
    if not is_whole and (batch % count or batch < MIN_SAMPLES * count):
        yield (
            f"balance: a batch of {batch} samples cannot be split into {count} equal micro-batches "
            f'of at least {MIN_SAMPLES}. Change the batch, or set "micro-batches(count=...)".'
        )


def find_deadline_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error if a deadline cannot split the configured work into micro-batches."""
    rules = experiment.balance_rules
    if rules is None or rules.deadline is None:
        return
    balanced = next(one for one in iter_layers(experiment.work) if isinstance(one, BalancedWork))
    if not balanced.work.is_plain_gradient:
        yield (
            "balance: a deadline ends the accumulation of one gradient, but these workers take "
            'local steps. Use balance="batch", or a method that takes gradients, such as '
            "allreduce or minibatch."
        )


def find_peer_errors(experiment: ExperimentFields) -> Messages:
    """Yield an error for settings that need a driver, which independent peers do not have."""
    if not isinstance(experiment.algorithm, Gossip):
        yield "a method with a server has no peers; see offbeat serve"
    if experiment.record.track:
        yield "record.track: peers only write their own folders; start them with offbeat run"
    if experiment.fleet.links is not None and experiment.fleet.links.capacity:
        yield (
            "fleet.links: no peer sees what the others send over shared links; start them with "
            "offbeat run, or give each its own link"
        )
    if experiment.stop.epochs is not None and experiment.asynchronous:
        yield "stop.epochs: asynchronous peers cannot count each other's gradients. Use stop.steps."
    schedule_unit = experiment.scheduler and experiment.scheduler.unit
    counts_epochs = experiment.stop.epochs or experiment.evaluate.epochs
    if experiment.balance is not None and (counts_epochs or schedule_unit == "epochs"):
        yield (
            "balance: peers cannot count each other's samples, so they know no epochs. Stop, "
            "evaluate and schedule by steps, or start them with offbeat run."
        )
    if experiment.has_unequal_jobs and counts_epochs:
        yield (
            "epochs: this method's rounds have no fixed number of gradients, so peers cannot stop "
            "or evaluate by epochs. Use steps, or start them with offbeat run."
        )
    ends_with_run = experiment.scheduler is not None and experiment.scheduler.open_ended
    if ends_with_run and experiment.has_gradient_rounds:
        yield (
            "scheduler: it follows the gradients, of which peers cannot know how many their rounds "
            "will have. Set the cosine's total, or start them with offbeat run."
        )
    ends_by_time = ends_with_run and experiment.estimate_schedule_end() is None
    if ends_by_time and all_reduces(experiment.algorithm):
        yield (
            "scheduler: peers that all-reduce need the same learning rate, but each has its own "
            "clock. Set the cosine's total, or start them with offbeat run."
        )
    if experiment.evaluate.monitor is not None:
        yield (
            "evaluate.monitor: no peer sees the others' models, so none can keep the best one. "
            "Remove it, or start them with offbeat run."
        )
    if unseen := [
        *experiment.stop.targets,
        *(["patience"] if experiment.stop.patience is not None else []),
        *(["gradients"] if experiment.stop.gradients is not None else []),
    ]:
        yield (
            "peers stop after steps (rounds), seconds or wall_s: none of them sees the others' "
            f"models; remove stop.{' and stop.'.join(unseen)}, or start them with offbeat run"
        )
