"""The estimate of a process's peak memory, which plans, checks and deployment recipes share.

It counts "models": arrays of the size of the trainable parameters. ``benchmarks/memory.py``
compares it with measurements.
"""

from collections.abc import Mapping
from typing import Literal

from offbeat.algorithms.gossip.contract import Channel, Gossip, NeighbourChannel, PairChannel
from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import BarrierMean, Method, Schedule
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.topologies import Topology
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.external import External
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import WorkerState, make_worker_state
from offbeat.workers.work.steps import LocalSteps

Role = Literal["server", "worker", "peer"]

PYTHON_BYTES = 110 * 10**6  # the interpreter with NumPy, SciPy and offbeat
TORCH_BYTES = 260 * 10**6  # what torch and its optimisers add, without a GPU
ADAM_STATES = 2
MAX_SEARCHED_ROUNDS = 64  # of a changing graph, for a node's neighbours

LOOP_MODELS = 2  # the weights and the gradient of a user's loop
TASK_MODELS = 4  # a built-in task's module, its initial model, a gradient, and one for evaluation
EVALUATION_MODELS = 6  # on a server: a task's module, and the gradient norm that it measures
SERVER_MODELS = 3  # the initial model, and two temporaries of a step
WORKER_MODELS = 3  # the job's model, its result, and the next model
PEER_MODELS = 3  # its model, a job's result, and the next model
ALL_REDUCE_MODELS = 4  # the partial sums, the mean, and pieces sent in this round and the last
COMPRESSION_MODELS = 4  # temporaries of compressing and of mixing decoded vectors

# The tables below are by class name, so that no algorithm has to be imported.
# The state of a server's update rule.
RULE_MODELS = {"Momentum": 1, "Adam": 2, "DelayedNesterov": 2, "Buffer": 1, "BarrierMean": 2}
# What a server method that is not made of rules holds for each worker, with the worker's upload.
MODELS_PER_WORKER = {
    "Adiana": 4,
    "ByzMarina": 3,
    "DiPaCo": 1,
    "Eager": 4,
    "ElasticAveraging": 3,
    "LSVRG": 3,
    "PAGE": 3,
    "Ringleader": 4,
    "Savic": 4,
    "Scaffold": 3,
    "StreamingFragments": 3,
}
ASYNCHRONOUS_MODELS_PER_WORKER = 2  # the model of its job, and its upload
OTHER_METHOD_MODELS = 3
# What a gossip method keeps besides its model; one for any other.
NODE_MODELS = {
    "Adom": 5,
    "AdomPlus": 8,
    "Choco": 0,
    "DSGD": 0,
    "DSGT": 2,
    "MoTEF": 2,
    "OuterRounds": 3,
    "QuasiGlobalDSGD": 2,
    "SlowMo": 2,
}


def estimate_memory(
    role: Role,
    algorithm: Algorithm | Gossip,
    parameters: int,
    *,
    frozen_bytes: int = 0,
    optimizer_states: float = ADAM_STATES,
    workers: int = 1,
    neighbours: int = 2,
    is_fixed: bool = True,
    parameter_bytes: int = 4,
    own_loops: bool = True,
    uses_torch: bool | None = None,
    stored_states: float = 0,
) -> int:
    """Return the expected peak memory of one process in bytes, without data and activations.

    A server's peak is reached when all workers upload at once. Everything counts as host memory.

    Args:
        role: The parameter "server", one of its "worker"s, or a gossip "peer".
        algorithm: The method.
        parameters: The number of trainable parameters.
        frozen_bytes: The size of the frozen weights and buffers that this process loads.
        optimizer_states: The models that a worker keeps between jobs: 0 for SGD, 2 for Adam.
        workers: The number of workers of a server.
        neighbours: The number of neighbours of a peer, in all rounds together.
        is_fixed: Whether its graph is the same in every round.
        parameter_bytes: The size of one trainable parameter.
        own_loops: Whether jobs are computed by users' loops, and not from a task.
        uses_torch: Whether the process imports torch; by default all but a server of loops do.
        stored_states: Those of the ``optimizer_states`` that the server stores too.
    """
    # A task's job works on a copy of the state, and a worker also keeps the previous one.
    state_copies = 1 if own_loops else 3
    training = (LOOP_MODELS if own_loops else TASK_MODELS) + state_copies * optimizer_states
    if role == "worker":
        models = training + WORKER_MODELS
    elif isinstance(algorithm, Gossip):
        models = training + count_peer_models(algorithm, neighbours, is_fixed)
    else:
        models = _count_server_models(algorithm, workers) + 2 * workers * stored_states
        models += 0 if own_loops else EVALUATION_MODELS
    if uses_torch is None:
        uses_torch = not (own_loops and role == "server")
    libraries = PYTHON_BYTES + (TORCH_BYTES if uses_torch else 0)
    return libraries + frozen_bytes + round(models * parameters * parameter_bytes)


def estimate_experiment_memory(experiment: Experiment, role: Role) -> int:
    """Return ``estimate_memory`` for one process of an experiment, in bytes.

    A user's own loop is assumed to use Adam. Its frozen weights are unknown, and are left out.
    """
    task = experiment.task
    states: float = ADAM_STATES
    stored_states = 0.0
    if isinstance(task, External):  # its model may not fit on this machine
        dtype = task.dtype
    else:
        x = task.initial(experiment.seed)
        dtype = x.dtype
        state = make_worker_state(experiment.work, 1, x)
        states = _count_bytes(state) / x.nbytes
        inner = innermost(experiment.work)
        if experiment.moments_stay and isinstance(inner, LocalSteps):
            state = {k: rows for k, rows in state.items() if k not in inner.optimizer_state_names}
        stored_states = _count_bytes(state) / x.nbytes
        if experiment.mean_optimizer is not None:
            states += _count_bytes(experiment.mean_optimizer.init_state(x)) / x.nbytes
    neighbours, is_fixed = 0, True
    if isinstance(experiment.algorithm, Gossip) and experiment.topology is not None:
        graph = experiment.algorithm.select_topology(experiment.topology)
        neighbours, is_fixed = count_neighbours(graph), graph.period == 1
    frozen_bytes = 0
    if isinstance(task, TorchTask):
        tensors = [*task.module.parameters(), *task.module.buffers()]
        frozen_bytes = sum(one.nbytes for one in tensors if not one.requires_grad)
    return estimate_memory(
        role,
        experiment.algorithm,
        task.dim,
        frozen_bytes=frozen_bytes,
        optimizer_states=states,
        workers=experiment.fleet.workers,
        neighbours=neighbours,
        is_fixed=is_fixed,
        parameter_bytes=dtype.itemsize,
        own_loops=experiment.own_loops,
        uses_torch=isinstance(task, TorchTask) or (experiment.own_loops and role != "server"),
        stored_states=stored_states,
    )


def _count_server_models(algorithm: Algorithm, workers: int) -> int:
    if not isinstance(algorithm, Method):
        each = _look_up(MODELS_PER_WORKER, algorithm, ASYNCHRONOUS_MODELS_PER_WORKER)
        return SERVER_MODELS + OTHER_METHOD_MODELS + each * workers
    barriers = [rule for rule in algorithm.rules if isinstance(rule, BarrierMean)]
    plan = algorithm.schedule
    each = ASYNCHRONOUS_MODELS_PER_WORKER
    if any(barrier.combine for barrier in barriers):
        each = 3  # a robust mean stacks all updates, and sorts or centres them
    elif barriers or (isinstance(plan, Schedule) and plan.synchronous):
        each = 1  # all jobs share one model
    rules = sum(_look_up(RULE_MODELS, rule, 0) for rule in algorithm.rules)
    return SERVER_MODELS + rules + each * workers


def count_peer_models(method: Gossip, neighbours: int, is_fixed: bool = True) -> int:
    """Return what a gossip peer holds beside its training loop."""
    models = PEER_MODELS + _look_up(NODE_MODELS, method, 1)
    models += ALL_REDUCE_MODELS if method.allreduce_scheme else 0
    models += 2 * neighbours if method.has_neighbour_channels else 0  # a model each way, in all
    for channel in method.channels.values():
        if isinstance(channel, NeighbourChannel):
            continue
        # Two are its own value and the mix.
        models += 2 + neighbours * _count_link_models(method, channel, is_fixed)
    return models if method.exact else models + COMPRESSION_MODELS


def _count_link_models(method: Gossip, channel: Channel, is_fixed: bool) -> int:
    """Return what a channel holds for each neighbour: its message or copies, and its flow."""
    flows = int(channel.conserved or method.pushes)
    if isinstance(channel, PairChannel):
        return channel.memory + flows
    has_copy_each_way = channel.memory and not (is_fixed or method.exact)
    return (2 if has_copy_each_way else 1) + flows


def _look_up(table: Mapping[str, int], instance: object, default: int) -> int:
    """Return the entry of the closest class of ``instance`` that has one."""
    names = (cls.__name__ for cls in type(instance).__mro__)
    return next((table[name] for name in names if name in table), default)


def _count_bytes(state: WorkerState) -> int:
    return sum(rows.nbytes for rows in state.values())


def count_neighbours(topology: Topology) -> int:
    """Return the most neighbours that a node has in all rounds together."""
    if topology.period is None:
        return topology.n - 1
    rounds = range(min(topology.period, MAX_SEARCHED_ROUNDS))
    links = abs(topology.matrix(0))
    for k in rounds[1:]:
        links = links + abs(topology.matrix(k))
    return int(((links != 0).sum(axis=1) - (links.diagonal() != 0)).max())
