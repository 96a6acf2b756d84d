"""Turns the arguments of ``DistributedOptimizer`` into a gossip network, or refuses them."""

import hashlib
import logging
import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import LBFGS, SGD, Optimizer, SparseAdam

from offbeat.algorithms.base import get_method_name, is_torch_ddp
from offbeat.algorithms.gossip import ALGORITHMS, Gossip
from offbeat.algorithms.gossip.ddp_hooks import DDPHook, find_hook
from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import Permuted, Uniform
from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_LOCAL_STEPS, check_limit
from offbeat.core.state import hash_state, is_offbeat_class
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.distributed.comm.ranks import find_island
from offbeat.runtime.distributed.model.fields import find_fields
from offbeat.runtime.distributed.model.fragments import divide_model
from offbeat.runtime.distributed.model.parameters import LoopModel, LoopParameters
from offbeat.runtime.distributed.server_settings import (
    find_method_needs,
    fit_server_method,
    has_dylu,
    make_carrier,
)
from offbeat.runtime.experiment import checks
from offbeat.runtime.experiment.components import complete_topology, make_part
from offbeat.runtime.experiment.momentum import (
    fit_momentum,
    is_sgd,
    replaces_momentum,
)
from offbeat.runtime.experiment.script_methods import find_script_obstacle
from offbeat.runtime.experiment.script_server import MethodNeeds
from offbeat.runtime.experiment.training import (
    STEPPED_BY_METHOD,
    adapt_to_optimizer,
    corrects_drift,
    count_warmup_rounds,
    derives_outer_momentum,
    describe_declaration,
    find_optimizer_use,
    fit_bare_name,
    follows_data,
    has_gradient_rounds,
    has_outer_rounds,
    is_all_reduce_sgd,
)
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.settings import NetworkSettings
from offbeat.topologies import TOPOLOGIES, Topology
from offbeat.topologies.convert import TopologyLike, as_topology

log = logging.getLogger("offbeat")

COMPARED_ROUNDS = 16  # of a graph that changes


class _Default(int):
    """The value of an argument that the script has not passed."""


DEFAULT_LOCAL_STEPS: int = _Default(1)


class Options(NamedTuple):
    """The numbers and switches among the arguments of ``DistributedOptimizer``."""

    local_steps: int = 1
    seed: int = 0
    offload: bool | None = None
    fragments: int = 1
    balance: str | None = None
    max_grad_norm: float | None = None
    draws_own_batches: bool = False  # as in ``Setup``; the wrapper has no such arguments
    resizes_batches: bool = False


class MethodArguments(NamedTuple):
    """The arguments of ``DistributedOptimizer`` that describe the method."""

    algorithm: Algorithm | Gossip | str | Mapping[str, object]
    topology: TopologyLike | str | Mapping[str, object] | None
    options: Options


class Setup(NamedTuple):
    """The validated arguments.

    Attributes:
        parameters: The model's parameters.
        network_settings: The method, its graph and the model, from which a ``Network`` is built.
        settings: What all ranks must agree on, and what must not change when a run resumes.
        transfers_on_host: Whether the rounds have gloo connections of their own, on which a thread
            can take part in them.
        is_balanced: Whether a step's micro-batches are divided among the ranks by their speeds.
        is_adaptive: Whether an optimiser may give small gradients steps as large as the others'.
        is_sgd: Whether the local steps of delayed Nesterov are proportional to the gradients.
        offloads_gradients: Whether "async-allreduce" moves each gradient to the host at once.
        server_method: A method with a server. ``method`` is then that of ``make_carrier``.
        method_needs: What its hooks need, unless the stepper runs only its plan.
        method_notes: What the method has derived from the optimiser.
        is_ddp: Whether the script has asked for "ddp", without options that PyTorch's lacks.
        hook: The communication hook of PyTorch that "ddp" emulates, if any.
        max_grad_norm: The norm to which gradients are clipped, from the argument or the method.
        dropped_settings: The script's settings that ``offbeat launch`` has replaced or removed.
        draws_own_batches: Whether every rank takes every step on batches of its own, as a script
            for DistributedDataParallel does.
        resizes_batches: Whether the slow ranks of such a script get smaller batches.
    """

    parameters: LoopParameters
    network_settings: NetworkSettings
    settings: dict[str, Any]
    transfers_on_host: bool = False
    is_balanced: bool = False
    is_adaptive: bool = False
    is_sgd: bool = False
    offloads_gradients: bool = False
    server_method: Algorithm | None = None
    method_needs: MethodNeeds | None = None
    method_notes: Sequence[str] = ()
    is_ddp: bool = False
    hook: DDPHook | None = None
    max_grad_norm: float | None = None
    dropped_settings: Sequence[str] = ()
    draws_own_batches: bool = False
    resizes_batches: bool = False

    @property
    def method(self) -> Gossip:
        """The method, as it runs with the user's optimiser."""
        return self.network_settings.method

    @property
    def name(self) -> str:
        """That of the method, without its options."""
        return get_method_name(self.server_method or self.method)

    @property
    def has_job_queues(self) -> bool:
        """Whether a server assigns single gradients, so that a rank may have several or none."""
        return self.server_method is not None and self.has_late_gradients

    @property
    def corrects_drift(self) -> bool:
        """Whether the method is delayed Nesterov with control variates, whatever the data."""
        return corrects_drift(self.server_method)

    @property
    def may_correct_drift(self) -> bool:
        """Whether it has them at least if the ranks have their own data."""
        return self.corrects_drift or follows_data(self.server_method)

    @property
    def shuffles_jobs(self) -> bool:
        """Whether it gives slow ranks as many jobs as fast ones."""
        order = getattr(getattr(self.server_method, "schedule", None), "order", None)
        return isinstance(order, Permuted | Uniform)

    def shares_sampler(self, shuffles: bool) -> bool:
        """Return whether the ranks must share the samples of a ``DistributedSampler``.

        Without shuffling, each has data of its own, which is what shuffled jobs are for.
        """
        return (self.is_timed or self.is_balanced) and (shuffles or not self.shuffles_jobs)

    @property
    def seed(self) -> int:
        """That of random graphs and compressors."""
        return self.network_settings.seed

    @property
    def warmup_steps(self) -> int:
        """The first steps of a DiLoCo, which average their gradients."""
        return count_warmup_rounds(self.method)

    @property
    def is_gossip(self) -> bool:
        """Whether the method's messages follow a graph."""
        return self.method._family is None

    @property
    def averages_gradients(self) -> bool:
        """Whether the method is "allreduce", whose backward passes communicate."""
        method = self.method
        return is_all_reduce_sgd(method) and method.is_plain_sgd and method.optimizer_use == "mean"

    def describe_gradients(self, shapes: Sequence[Sequence[int]], is_compressed: bool) -> Layout:
        """Return how gradients of tensors with these ``shapes`` are sent, from where they are."""
        device = self.parameters.device
        return Layout(
            self.method.compressor if is_compressed else None,
            [math.prod(shape) for shape in shapes],
            None if device.type == "cpu" or self.offloads_gradients else device,
            self.is_adaptive,
            reuses_memory=self.holds_one_model,
            may_be_clipped=True,
            fed_back=self.parameters.fed_back,
        )

    @property
    def has_late_gradients(self) -> bool:
        """Whether the method is "async-allreduce", or has job queues."""
        return has_gradient_rounds(self.method)

    @property
    def holds_one_model(self) -> bool:
        """Whether the user's optimiser takes the same steps on all ranks."""
        return self.has_late_gradients or (self.has_optimizer and self.averages_gradients)

    @property
    def keeps_copies_equal(self) -> bool:
        """Whether copies of the shared model are equal after the same rounds.

        An unchanged script may clamp or mask them, which each rank does between other rounds.
        """
        return not (self.draws_own_batches and self.has_late_gradients)

    @property
    def meetings_keep_weights(self) -> bool:
        """Whether the weights change only in ``step()``, and are then the same on all ranks."""
        return self.holds_one_model and not self.has_late_gradients and self.server_method is None

    @property
    def has_optimizer(self) -> bool:
        """Whether the user has given one. Otherwise the method makes its own step."""
        return self.settings["optimizer"] is not None

    @property
    def takes_gradients(self) -> bool:
        """Whether the method is given gradients, and not an optimiser's steps."""
        use = find_optimizer_use(self.method)
        return not self.has_optimizer or use in STEPPED_BY_METHOD

    @property
    def local_steps(self) -> int:
        """The steps between two exchanges of one parameter."""
        return int(self.settings["local_steps"])

    @property
    def fragments(self) -> int:
        """The parts in which the model is exchanged, one per round."""
        return int(self.settings.get("fragments", 1))

    @property
    def round_steps(self) -> int:
        """The steps of a round."""
        return self.local_steps // self.fragments

    @property
    def has_outer_step(self) -> bool:
        """Whether the method is a DiLoCo."""
        method = self.method
        if self.takes_gradients or self.averages_gradients or self.has_late_gradients:
            return False
        is_plain = is_all_reduce_sgd(method) and find_fields(method) is not None
        return has_outer_rounds(method) or (is_plain and is_offbeat_class(type(method)))

    @property
    def has_delay(self) -> bool:
        """Whether the ranks train on while a round's mean is on its way."""
        return bool(getattr(self.method, "max_delay", 0))

    @property
    def is_timed(self) -> bool:
        """Whether ranks may take unequal numbers of steps, and communicate at different ones."""
        method = self.method
        return self.has_late_gradients or (has_outer_rounds(method) and method.is_timed)

    @property
    def is_asynchronous(self) -> bool:
        """Whether a rank also takes part in the rounds while its script is elsewhere."""
        return self.is_timed and self.transfers_on_host


def make_setup(
    model: nn.Module,
    optimizer: Optimizer | None,
    algorithm: Algorithm | Gossip | str | Mapping[str, object],
    topology: TopologyLike | str | Mapping[str, object] | None,
    options: Options,
    nodes: int,
    run_nodes: int | None = None,
) -> Setup:
    """Validate the arguments on this rank, without communicating.

    The process group has so many ``nodes``. A graph spans the ``run_nodes``, if those differ.
    """
    given, server_method = make_part(ALGORITHMS, algorithm), None
    given = given if optimizer is None else fit_bare_name(given)
    options = options._replace(local_steps=_choose_local_steps(given, options.local_steps))
    local_steps, seed, name = options.local_steps, options.seed, get_method_name(given)
    notes: list[str] = []
    if (hook := find_hook(given)) is not None and options.balance is not None:
        raise ConfigError(
            f"balance: ddp(hook={hook.name}) stands in for PyTorch's DDP, which "
            'cannot divide a step. Leave balance out, or use "allreduce(compressor=int4)".'
        )
    if obstacle := find_script_obstacle(given, run_nodes or nodes):
        raise ConfigError(f"algorithm: {obstacle}")
    if not isinstance(given, Gossip):
        server_method, notes = fit_server_method(given, optimizer, local_steps, run_nodes or nodes)
        given = make_carrier(server_method)
        if topology is not None:
            notes.append(f"{name} sends its updates to all ranks, so the topology has no effect.")
            topology = None
        if options.balance == "micro-batches" and corrects_drift(server_method):
            server_method.fit_to_balance()
        elif options.balance == "micro-batches" and has_dylu(server_method):
            notes.append(f"balance: {name} gives slow ranks fewer local steps, with whole batches.")
            options = options._replace(balance=None)
    method, note = given, ""
    if server_method is None or optimizer is not None:
        method, note = make_method(given, optimizer, local_steps)
    if method._family is None:
        nodes = run_nodes or nodes
    parameters = LoopParameters(model)
    if optimizer is not None:
        check_optimized_parameters(optimizer, parameters)
        check_local_optimizer(optimizer, method, find_island(model), name)
    graph, graph_notes = complete_topology(make_topology(topology, nodes, seed), method, nodes)
    if graph is not None:
        method = method._fit_to_model(graph, parameters.dim)
    notes += [note, *(() if optimizer is None else fit_momentum(method, optimizer, nodes))]
    network = make_network_settings(method, graph, LoopModel(parameters, nodes), options)
    Network(network)  # the method's own checks of the graph
    if dist.get_rank() == 0:
        for text in filter(None, [*notes, *graph_notes, *method.list_mode_warnings(False)]):
            log.warning("%s", text)
    settings = describe_settings(network, parameters, optimizer, local_steps)
    needs = None
    if server_method is not None:
        settings["algorithm"] = str(server_method.spec or _describe_object(server_method))
        tensors, has_optimizer = parameters.parameters(), optimizer is not None
        needs = find_method_needs(server_method, tensors, run_nodes or nodes, has_optimizer)
    parameters.note_optimizer(optimizer)
    setup = Setup(
        parameters,
        network,
        settings,
        is_balanced=options.balance is not None,
        offloads_gradients=has_gradient_rounds(method)
        and (bool(options.offload) or not may_share_device(parameters.device)),
        is_adaptive=optimizer is not None and not _is_plain_sgd(optimizer, parameters),
        is_sgd=derives_outer_momentum(server_method) and is_sgd(optimizer),
        server_method=server_method,
        method_needs=needs,
        method_notes=[text for text in notes if text and text.startswith(name)],
        is_ddp=(is_torch_ddp(algorithm) or bool(hook)) and method.exact and not options.balance,
        hook=hook,
        max_grad_norm=find_max_grad_norm(method, options),
        draws_own_batches=options.draws_own_batches,
        resizes_batches=options.resizes_batches,
    )
    _check_outer_options(setup, options)
    _check_balance(setup, options.balance)
    if options.fragments > 1:  # else the settings are those of earlier releases' states
        settings["fragments"] = options.fragments
    return setup


def find_max_grad_norm(method: object, options: Options) -> float | None:
    """Return the norm to which the arguments or the method's options clip, if they do."""
    given = options.max_grad_norm
    own = method.max_grad_norm if has_gradient_rounds(method) else None
    if given is None:
        return own
    if isinstance(given, bool) or not isinstance(given, Real) or not 0 < float(given) < math.inf:
        raise ConfigError(f"max_grad_norm must be a positive number or None, not {given!r}.")
    if own not in (None, given):
        raise ConfigError(
            f"max_grad_norm: the argument is {given}, but the method's option is {own}. Remove one."
        )
    return float(given)


def _choose_local_steps(method: Algorithm | Gossip, given: int) -> int:
    if isinstance(given, _Default):
        return method.default_local_steps if derives_outer_momentum(method) else int(given)
    if type(given) is not int or given < 1:
        raise ConfigError(f"local_steps must be a whole number of at least 1, not {given!r}.")
    return given


def _is_plain_sgd(optimizer: Optimizer, parameters: LoopParameters) -> bool:
    """Return whether torch's SGD has all ``parameters``, so that no other optimiser follows."""
    count = sum(p.requires_grad for group in optimizer.param_groups for p in group["params"])
    return type(optimizer) is SGD and count == len(parameters.trainable)


def _check_balance(setup: Setup, balance: object) -> None:
    if balance is None:
        return
    if balance != "micro-batches":
        raise ConfigError(
            f'balance must be "micro-batches" or None, not {balance!r}. Set their number with '
            "optimizer.batches(loader, accumulate=...)."
        )
    averages = setup.averages_gradients or setup.has_late_gradients
    if not (averages or setup.is_gossip or setup.corrects_drift):
        raise ConfigError(
            f"balance: {setup.settings['algorithm']} does not average the ranks' gradients, so it "
            'has no step to divide among them. Leave balance out, or use "allreduce", '
            '"async-allreduce", "asgrad", "delayed-nesterov-auto" or a gossip method.'
        )


def may_share_device(device: torch.device) -> bool:
    """Return whether a second thread may use it. On Apple's GPU, that can end the process."""
    return device.type != "mps"


def _check_outer_options(setup: Setup, options: Options) -> None:
    offload, fragments = options.offload, options.fragments
    if offload is not None and type(offload) is not bool:
        raise ConfigError(f"offload must be True, False or None, not {offload!r}.")
    if type(fragments) is not int or fragments < 1:
        raise ConfigError(f"fragments must be a whole number of at least 1, not {fragments!r}.")
    if offload is False and setup.offloads_gradients:
        raise ConfigError(
            f"offload: only one thread may use Apple's GPU, so {setup.name} sends its gradients "
            "from the host. Leave offload out."
        )
    offloads_state = offload and not setup.offloads_gradients
    if (offloads_state or fragments > 1) and not setup.has_outer_step:
        option = "offload" if offloads_state else "fragments"
        raise ConfigError(
            f"{option}: {setup.name} has no outer optimiser to which it could apply. Leave it out, "
            'or use "async-diloco".'
        )
    if fragments > 1 and setup.server_method is not None:
        raise ConfigError(
            f'fragments: {setup.name} sends whole updates. Leave it out, or use "async-diloco".'
        )
    if options.local_steps % fragments:
        raise ConfigError(
            f"fragments: {fragments} of them cannot take equal turns in {options.local_steps} "
            f"local steps. Set local_steps to a multiple of {fragments}."
        )
    if fragments > 1 and not all(divide_model(setup.parameters, fragments)):
        raise ConfigError(
            f"fragments: the {setup.parameters.dim} parameters of this rank are too few for "
            f"{fragments} of them. Use fewer."
        )


def place_rounds(setup: Setup, offload: bool | None, uses_gloo: bool, has_group: bool) -> Setup:
    """Decide whether the rounds run on the host.

    Args:
        setup: The result of ``make_setup``.
        offload: The user's choice.
        uses_gloo: Whether the ranks' group would send the model through the host.
        has_group: Whether the user has passed that group.
    """
    parameters = setup.parameters
    has_thread = setup.has_late_gradients or (setup.has_delay and (uses_gloo or not has_group))
    has_thread |= setup.server_method is not None
    if setup.has_outer_step and parameters.device.type != "cpu":
        if has_thread and offload is False:
            raise ConfigError(
                f"offload: {setup.name} takes its outer steps on the host, where its thread has "
                "the updates. Leave offload out."
            )
        parameters.is_offloaded = has_thread or uses_gloo if offload is None else offload
    needs_gloo = parameters.is_offloaded and not uses_gloo
    return setup._replace(transfers_on_host=has_thread or needs_gloo)


def make_method(
    method: Gossip, optimizer: Optimizer | None, local_steps: int
) -> tuple[Gossip, str]:
    """Return the method as it runs with ``optimizer``, and a note if an option is ignored.

    Raises:
        ConfigError: It does not fit the other arguments.
    """
    name = get_method_name(method)
    if has_gradient_rounds(method) and (optimizer is None or isinstance(optimizer, LBFGS)):
        raise ConfigError(
            f"optimizer: {name} needs a torch optimiser that steps on one gradient, such as AdamW. "
            "Pass one."
        )
    if optimizer is None:
        if local_steps > 1 or method.compatible_work:
            raise ConfigError(
                f"optimizer: {name} with local steps needs one. Pass a torch optimiser; or, for a "
                "method that makes its own step, leave local_steps out."
            )
        return method, ""
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(f"optimizer must be a torch optimiser or None, not {optimizer!r}.")
    use = find_optimizer_use(method)
    if use is None:
        raise ConfigError(
            f"optimizer: {name} makes its own step. Pass optimizer=None, and set the learning rate "
            f"of the method.{describe_declaration(method)}"
        )
    if use == "mean" and local_steps > 1:
        raise ConfigError(
            f"local_steps: {name} averages every gradient. Leave local_steps out, or use "
            '"async-diloco".'
        )
    if use == "tracked" and local_steps > 1:
        raise ConfigError(
            f'local_steps: {name} tracks every gradient. Leave local_steps out, or use "choco".'
        )
    if use == "tracked" and isinstance(optimizer, LBFGS | SparseAdam):
        raise ConfigError(
            f"optimizer: {type(optimizer).__name__} cannot step on the one dense gradient that "
            f'{name} tracks. Use another optimiser, or "choco".'
        )
    return adapt_to_optimizer(method)


def check_local_optimizer(
    optimizer: Optimizer, method: Gossip, island: list[int], method_name: str
) -> None:
    """Raise ConfigError if ``optimizer`` communicates between the nodes itself."""
    classes = {cls.__name__ for cls in type(optimizer).__mro__}
    name = type(optimizer).__name__
    if "PostLocalSGDOptimizer" in classes:
        raise ConfigError(
            f"optimizer: {name} averages the models itself. Pass the optimiser that it wraps."
        )
    groups = [value for value in vars(optimizer).values() if isinstance(value, dist.ProcessGroup)]
    ranks = {rank for group in groups for rank in dist.get_process_group_ranks(group)}
    steps_together = method.optimizer_use == "mean" and not has_gradient_rounds(method)
    if not steps_together and not ranks.issubset(island):
        raise ConfigError(
            f"optimizer: {name} communicates between the ranks {sorted(ranks)}, and needs the same "
            f"gradient on all of them at once, which {method_name} does not give. Pass "
            'a plain optimiser, or use "allreduce".'
        )


def check_optimized_parameters(optimizer: Optimizer, parameters: LoopParameters) -> None:
    """Raise ConfigError if ``optimizer`` trains a tensor that the ranks would not share."""
    known = {id(p) for p in (*parameters.trainable.values(), *parameters.frozen.values())}
    if any(id(p) not in known for group in optimizer.param_groups for p in group["params"]):
        raise ConfigError(
            "optimizer: it has parameters that are not the model's, so the ranks would not share "
            "them. Put them into the model, and create the optimiser after any fully_shard."
        )


def make_topology(
    given: TopologyLike | str | Mapping[str, object] | None, nodes: int, seed: int
) -> Topology | None:
    """Build the graph that the user has passed or named, if there is one."""
    if given is None:
        return None
    graph = as_topology(given)
    if isinstance(graph, Topology) and graph.n != nodes:
        raise ConfigError(
            f"topology: it has {graph.n} nodes, but {nodes} ranks or groups of ranks gossip. "
            f'Pass a graph of {nodes} nodes, or a name such as "ring".'
        )
    topology: Topology = make_part(TOPOLOGIES, as_topology(given, nodes), n=nodes, seed=seed)
    return topology


def make_network_settings(
    method: Gossip, topology: Topology | None, model: LoopModel, options: Options
) -> NetworkSettings:
    """Return the description of a network whose nodes each train ``model``.

    Raises:
        ConfigError: The seed is invalid, or the method does not fit the graph or the model.
    """
    if has_outer_rounds(method):  # its reports count the local steps
        check_limit("work", options.local_steps, MAX_LOCAL_STEPS, "local steps")
    checks.raise_first(checks.find_seed_errors(options.seed))
    checks.raise_first(checks.find_topology_errors(method, topology, model.workers))
    assert topology is not None
    checks.raise_first(checks.find_weight_errors(method, method.select_topology(topology)))
    checks.raise_first(checks.find_compressor_errors(method, model.dim))
    method.check(model.workers)
    return NetworkSettings(
        method=method,
        topology=topology,
        seed=options.seed,
        model=model,
        shapes=[shape for _, shape in model.shapes],
        find_device=model.find_device,
    )


def describe_settings(
    network: NetworkSettings, parameters: LoopParameters, optimizer: Optimizer | None, steps: int
) -> dict[str, Any]:
    """Return what all ranks must agree on, and what must not change when a run resumes."""
    method = network.method
    return {
        "the world size": network.topology.n,
        "optimizer": None if optimizer is None else type(optimizer).__name__,
        "algorithm": str(method.spec) if method.spec else _describe_object(method),
        **({"the momentum's lam": method.lam} if optimizer and replaces_momentum(method) else {}),
        "topology": _describe_graph(network.topology),
        "local_steps": steps,
        "seed": network.seed,
        "the shard of the model": _describe_shard(parameters),
        "the dtype of the parameters": ", ".join(sorted(set(map(str, parameters.dtypes)))),
        **{f'the shape of "{name}"': list(shape) for name, shape in parameters.named_shapes},
        "the order of the parameters": _digest(repr(parameters.names).encode()),
    }


def _describe_shard(parameters: LoopParameters) -> str:
    """Return this rank's coordinates in the device meshes of the parameters."""
    meshes = {getattr(p, "device_mesh", None) for p in parameters.trainable.values()}
    places = {str(list(mesh.get_coordinate())) for mesh in meshes if mesh is not None}
    return ", ".join(sorted(places)) or "the whole"


def _describe_object(method: object) -> str:
    """Return a custom method's class and a digest of those attributes that can be stored."""
    digests = {}
    for name, value in sorted(vars(method).items()):
        try:
            digests[name] = hash_state(value)
        except ConfigError, RecursionError:  # such as a random generator
            digests[name] = type(value).__name__
    return f"{type(method).__name__} with settings {_digest(repr(digests).encode())}"


def _describe_graph(topology: Topology) -> str:
    rounds = range(min(topology.period or COMPARED_ROUNDS, COMPARED_ROUNDS))
    weights = b"".join(topology.matrix(k).toarray().round(9).tobytes() for k in rounds)
    name = topology.spec.name if topology.spec else "a graph"
    return f"{name} with weights {_digest(weights)}"


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=4).hexdigest()
