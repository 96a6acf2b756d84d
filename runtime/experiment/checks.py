"""Every refusal of what no part of an experiment can see alone: what is wrong, and a sentence.

Each function yields the sentences that hold, the first to be told first; ``refuse`` raises it.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Cohorts
from offbeat.core.errors import ConfigError
from offbeat.core.registry import MOST_SEEDS
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.engines import Zmq
from offbeat.runtime.experiment.evaluation import evaluates_subsets
from offbeat.runtime.experiment.settings import BOUNDS
from offbeat.topologies.weights import TOLERANCE
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import SERVER
from offbeat.workers.tasks import OWN_FILE, TorchTask
from offbeat.workers.work.attacking import Attacking
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import WORK, hears, width
from offbeat.workers.work.personal import apart

MOST_NODES = 200  # whose losses are recorded one by one
MODES = ("synchronous", "asynchronous")
REPLICAS = ("links", "global")

Sentences = Iterator[str]


def refuse(sentences: Iterable[str]) -> None:
    """Raise ConfigError with the first of ``sentences``, if there is one."""
    for sentence in sentences:
        raise ConfigError(sentence)


def of_experiment(e: Any) -> Sentences:
    """What is wrong with the experiment ``e``."""
    parts = e.task.workers
    workers = e.fleet.workers
    any_shard = getattr(e.algorithm, "any_shard", None)  # gossip has none
    if parts < workers or (parts > workers and not any_shard):
        hint = "; for more shards than workers, take sample_shards = true"
        yield (
            f"the task is divided among {parts} workers, but the fleet has {workers}"
            + (hint if parts > workers and any_shard is False else "")
        )
    yield from of_clock(e)
    spec = getattr(e.task, "spec", None)
    served = isinstance(e.engine, Zmq) and not isinstance(e.algorithm, Gossip)
    if served and spec and spec.name == OWN_FILE and not e.own_loops:
        yield (
            f'task "{OWN_FILE}": workers over ZeroMQ run no file that a server names; take '
            'work = "own-loop", and let your loops join with offbeat.join'
        )
    for metric in e.stop.targets:
        try:
            metrics.better(metric, metrics.own(e.task), BOUNDS)
        except ConfigError as error:
            yield f"stop.{metric}: {error}"
        if e.evaluate.never:
            yield f"stop.{metric}: the run never evaluates; give evaluate.steps or the like"
    yield from of_seed(e.seed)
    yield from of_training(e)
    if not isinstance(e.algorithm, Gossip):
        yield from of_method(e)
    if e.fleet.attackers:
        yield from of_attackers(e)
    if isinstance(e.algorithm, Gossip):
        yield from of_gossip(e, e.algorithm)
    elif (e.topology, e.mode, e.replicas) != (None, None, "links"):
        yield "a method with a server has no topology, no mode and no replicas; remove them"
    elif e.fleet.lossy:
        yield "fleet.loss is for gossip; a server's messages are not lost"
    elif e.fleet.links is not None:
        e.fleet.links.route(SERVER, 0)  # which says what is missing
    if e.record.nodes and (e.topology is None or e.fleet.workers > MOST_NODES):
        yield f"record.nodes is for gossip on at most {MOST_NODES} nodes; remove it"


def of_seed(seed: Any) -> Sentences:
    """What is wrong with a run's seed."""
    if isinstance(seed, bool) or not isinstance(seed, int):
        yield f"seed must be a whole number, not {seed!r}"
    if not 0 <= seed < MOST_SEEDS:
        yield f"seed must be from 0 to {MOST_SEEDS - 1}, not {seed}"


def of_training(e: Any) -> Sentences:
    """What is wrong with its optimiser, schedule, weight decay, buffers and evaluation."""
    decay = e.weight_decay
    name = called(e.algorithm)
    if isinstance(decay, bool) or not isinstance(decay, int | float) or not 0 <= decay < math.inf:
        yield f"weight_decay must be a number >= 0, not {decay!r}."
    if e.buffers not in (None, "local", "average"):
        yield f'buffers must be "local" or "average", not {e.buffers!r}.'
    for setting in ("optimizer", "scheduler", "weight_decay"):
        if e.own_loops and getattr(e, setting):
            yield f"{setting}: a training loop that joins has its own. Remove it from the run."
    if e.own_loops and e.buffers == "average":
        yield 'buffers = "average": training loops that join keep their buffers local. Remove it.'
    for setting in ("optimizer", "scheduler"):
        given = getattr(e, setting)
        # Only the server needs the schedule of its own steps, but workers read the whole table.
        if isinstance(e.engine, Zmq) and given is not None and not given.portable:
            yield (
                f"{setting}: workers over ZeroMQ run no Python code that a server names. Use a "
                "torch.optim class with plain options, such as partial(torch.optim.SGD, lr=0.1), "
                "or its text."
            )
    if e.scheduler is not None:
        lacks_lr = isinstance(e.algorithm, Gossip) and not hasattr(e.algorithm, "lr")
        if not e.algorithm.schedulable or (e.schedules_method and lacks_lr):
            yield f"scheduler: {name} has no single learning rate to schedule. Remove scheduler."
    if not isinstance(e.task, TorchTask) and e.execution is not None and not e.is_legacy:
        yield "execution applies to torch tasks only. Remove it."
    if e.evaluate.samples is not None and not evaluates_subsets(e.task):
        yield "evaluate.samples applies to TorchTask, cnn and resnet only. Remove it."


def of_method(e: Any) -> Sentences:
    """What is wrong with a server method and what its workers do, or who does it."""
    method = e.algorithm
    name = called(e.algorithm)
    yield from of_work(e)
    if method.any_shard and apart(e.work):
        yield f"{e.work.spec}: a worker's own parts belong to its data; leave out sample_shards"
    if method.any_shard and isinstance(e.work, Compressed) and e.work.facts(1):
        yield f"{e.work.spec}: epsilon is of workers with their own data; leave out sample_shards"
    links = e.fleet.links
    if links is not None and method.regional and len(links.regions) != method.regional:
        yield (
            f"{name}: {method.regional} regions have servers, and the fleet's links have "
            f"{len(links.regions)} regions; name as many, as in links = direct(regions=...)"
        )
    if method.own_data and e.fleet.on_outage == "reassign":
        yield (
            f"{name}: a job belongs to its worker alone, and nobody else can take it over unasked; "
            'take on_outage = "pause" or "lose"'
        )


def of_attackers(e: Any) -> Sentences:
    """What the fleet's attackers cannot see, or answer."""
    attack = e.fleet.liars().attack
    name = called(e.algorithm)
    if not isinstance(e.algorithm, Cohorts):
        yield (
            "fleet.attackers see whole rounds of a method such as byz-marina, scaffold or qsr; for "
            f'{name} take work = "attacking({e.fleet.attackers}, sign-flip)"'
        )
    if attack.models and width(e.work, e.task.dim) != e.task.dim:
        yield f"{attack.spec.name}: updates of {name} are no models; take sign-flip, alie or ipm"


def of_work(e: Any) -> Sentences:
    """What is wrong with what its workers do, for this method."""
    work = e.work
    parts = e.task.workers
    while work is not None:
        if isinstance(work, Attacking) and max(work.attackers, default=0) >= parts:
            yield f"attacking: there is no worker {max(work.attackers)}; they are 0..{parts - 1}"
        work = getattr(work, "work", None)
    needs = e.algorithm.needs
    spec = getattr(e.work, "spec", None)
    name = called(e.algorithm)
    if needs and spec is not None and not fits(needs, e.work, e.seed):
        wanted = " or ".join(f'"{need}"' for need in needs)
        yield f'{name}: its workers are to do {wanted}, not "{spec}"; give that as work, or no work'
    elif spec is not None and half(e) and not needs:
        yield f'work "{spec.name}" is the workers\' half of a method, and {name} is not that one'


def half(e: Any) -> bool:
    """Whether its work is told something, answers another number of numbers, or no gradients."""
    d = e.task.dim
    strange = getattr(e.work, "half", False)
    return strange or bool(hears(e.work, d)) or width(e.work, d) != d


def fits(needs: Sequence[str], work: Any, seed: int) -> bool:
    """Whether ``work`` is among those that a method needs: by name, or in full with ``seed``."""
    if isinstance(work, Attacking):
        return fits(needs, work.work, seed)
    inner = getattr(work, "work", work).spec  # of compressed work
    names = {need for need in needs if "(" not in need}
    whole = {str(WORK.parse(need, seed=seed).spec) for need in needs if "(" in need}
    own = {getattr(spec, "name", None) for spec in (inner, work.spec)}
    return inner is None or bool(own & names) or str(work.spec) in whole


def of_clock(e: Any) -> Sentences:
    """What is wrong with its clock, pace and speeds."""
    clocks = e.engine.clocks
    measured = e.fleet.law().measured
    if e.clock is not None and e.clock not in clocks:
        yield (
            f'clock must be {" or ".join(clocks)} with engine = "{e.engine.spec}", not "{e.clock}"'
        )
    if isinstance(e.pace, bool) or not isinstance(e.pace, int | float):
        yield f"pace must be a number, not {e.pace!r}"
    if not 0 < e.pace < math.inf:
        yield f"pace must be positive and finite, not {e.pace}"
    if measured and not e.real:
        yield (
            'fleet.speeds = "real" needs a real clock; take clock = "real" and '
            'engine = "ray" or "zmq", or a speed law such as "lognormal(1.0)"'
        )
    if measured and e.fleet.stragglers:
        yield "fleet.stragglers: nothing is emulated where speeds are real"


def called(method: Any) -> str:
    """The name of a method."""
    return method.spec.name if method.spec else type(method).__name__


def of_gossip(e: Any, method: Gossip) -> Sentences:
    """What is wrong with a gossip run."""
    name = called(method)
    if e.topology is None:
        yield f'{name} is a gossip method: give a topology, as topology = "ring"'
    yield from of_work(e)
    if half(e) and not method.needs:
        yield f"{name}: its work is half of a method with a server; gossip has none"
    if apart(e.work):
        yield f"{name}: models with parts of their own need a server; take local-sgd or pure"
    if isinstance(e.work, Compressed):
        yield (
            f"{name}: gossip compresses what it sends by the method's own compressor; give "
            "the work that is compressed alone"
        )
    if method.points > 1 and e.own_loops:
        yield (
            f"{name} wants gradients at {method.points} points on one sample, and a training "
            "loop makes its steps from one; take motef"
        )
    if e.mode not in (None, *MODES):
        yield f'mode must be one of {", ".join(MODES)}, not "{e.mode}"'
    if e.replicas not in REPLICAS:
        yield f"replicas must be one of {', '.join(REPLICAS)}"
    trouble = e.fleet.lossy or dropping(e.fleet)
    if e.replicas == "global" and not (e.asynchronous or method.exact) and trouble:
        yield (
            'replicas = "global" needs every message to reach everybody; with lost messages or '
            'nodes that are away, take "links"'
        )
    if e.mode == "synchronous" and not method.synchronous:
        yield f"{name} is asynchronous by its nature; leave mode out"
    if e.fleet.links is not None and e.replicas == "global" and not e.asynchronous:
        yield 'replicas = "global" is for links that are all alike; take "links"'
    yield from of_links(e, method)
    method.suits(e.task.dim)


def dropping(fleet: Fleet) -> bool:
    """Whether gossip nodes lose rounds while they are away."""
    return fleet.on_outage != "pause" and fleet.unsteady


def of_links(e: Any, method: Gossip) -> Sentences:
    """What ``method`` cannot bear of a graph, of lost messages, and of nodes that are away."""
    topology = e.topology
    fleet = e.fleet
    asynchronous = e.asynchronous
    name = called(method)
    n = fleet.workers
    if topology.n != n:
        yield f"the topology has {topology.n} nodes, but the fleet has {n} workers"
    if fleet.on_outage == "reassign":
        yield (
            'on_outage = "reassign" is for methods with a server; a gossip node can "pause", '
            'or "lose" the rounds it is away'
        )
    gone = [outage.worker for outage in fleet.outages if outage.to_s is None]
    if gone and not asynchronous and not dropping(fleet):
        yield (
            f"worker {gone[0]} pauses for ever, and in a synchronous run its neighbours would "
            'wait for it: give its outage an end, or take on_outage = "lose"'
        )
    if asynchronous and (method.pauses or not method.asynchronous):
        yield (
            f"{name} needs nodes that do equally many rounds; run it synchronously, or take "
            "dsgd, ad-psgd, dsgt, choco, beer or motef"
        )
    if asynchronous and topology.directed and not method.pushes:
        yield (
            f"{name} exchanges both ways when asynchronous, and this graph is directed; take "
            "an undirected one, or gradient-push"
        )
    if asynchronous and method.pushes and topology.matrix(0).diagonal().min() <= 0:
        yield (
            f"{name} needs nodes that keep a share of what they have when asynchronous, and "
            "here the diagonal of the weights is not positive; take lazy weights"
        )
    troubles = [(fleet.lossy, "messages are lost"), (dropping(fleet), "nodes sit rounds out")]
    trouble = next((trouble_name for there, trouble_name in troubles if there), "")
    if not method.varying and (trouble or topology.period != 1):
        yield (
            f"{name} is right only while the weights do not change, and here "
            f"{trouble or 'the graph does'}; take dsgd, dsgt, choco, beer or motef"
        )
    if trouble and topology.directed and not method.pushes:
        yield (
            f"{name} would lose the nodes' mean where {trouble} on a directed graph: its links "
            "cannot be paired; take an undirected graph, or gradient-push"
        )
    if topology.directed and not method.varying:
        yield (
            f"{name} may diverge where weights are not symmetric, and this graph is directed; "
            "take an undirected one, or dsgd, dsgt or gradient-push"
        )
    columns, rows = (np.abs(topology.matrix(0).sum(axis=axis) - 1).max() for axis in (0, 1))
    if not method.pushes and rows > TOLERANCE:
        yield f"{name} needs weights whose rows sum to 1; these suit gradient-push only"
    if columns > TOLERANCE:
        yield (
            f"{name} needs weights whose columns sum to 1: with these the sum over the nodes "
            "would not be kept"
        )


def of_live_nodes(e: Any) -> Sentences:
    """What only virtual time can do in gossip."""
    if dropping(e.fleet):
        yield (
            'on_outage = "lose" is for virtual time: here nodes are away when they are; '
            'take "pause"'
        )
    if e.replicas == "global":
        yield 'replicas = "global" is for virtual time; take "links"'


def of_peers(e: Any) -> Sentences:
    """What peers cannot run by themselves."""
    if not isinstance(e.algorithm, Gossip):
        yield "a method with a server has no peers; see offbeat serve"
    if e.record.track:
        yield "record.track: peers only write their own folders; let offbeat run watch them"
    if e.fleet.links is not None and e.fleet.links.capacity:
        yield (
            "links that messages share: no peer sees what others send; let offbeat run watch them, "
            "or give each a line of its own"
        )
    if e.stop.epochs is not None and e.asynchronous:
        yield "stop.epochs: asynchronous peers cannot count each other's gradients. Use stop.steps."
    if unseen := [*e.stop.targets, *(["gradients"] if e.stop.gradients is not None else [])]:
        yield (
            "peers stop after steps (rounds), seconds or wall_s: none of them sees the others' "
            f"models; remove stop.{' and stop.'.join(unseen)}, or let offbeat run watch them"
        )
