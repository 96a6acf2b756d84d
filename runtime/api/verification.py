"""Checks that a custom class keeps what its ``capabilities`` declare."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.contract import own_gossip
from offbeat.core.capabilities import Capabilities, get_declared
from offbeat.core.errors import ConfigError
from offbeat.core.instances import copy_instance
from offbeat.core.trial import rows_agree
from offbeat.runtime.api import api
from offbeat.runtime.api.result import Result
from offbeat.runtime.compute.isolation import list_shared
from offbeat.runtime.gossip.node.method_trial import try_method
from offbeat.topologies import Topology
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks import Task, quadratic
from offbeat.workers.work import batching
from offbeat.workers.work.compressed import compressed
from offbeat.workers.work.contract import Work
from offbeat.workers.work.optimizers import custom as custom_inner
from offbeat.workers.work.optimizers.contract import InnerOptimizer

NODES = 8  # enough for asynchronous nodes to be stacked
ROUNDS = 40
TOLERANCE = 1e-6
DIFFERS = "that path gives other numbers than the plain one"
STATE = "it keeps state on self, which stacked workers would share"


def verify_capabilities(
    part: object,
    *,
    task: Task | None = None,
    topology: Topology | str = "ring",
    work: Work | str | None = None,
) -> None:
    """Compare the fast paths that the class of ``part`` declares with the plain path.

    Args:
        part: A gossip method, inner optimiser, work, feedback, compressor or task. If its class
            declares nothing, there is nothing to check.
        task: What it is tried on; by default a small noisy quadratic of eight workers.
        topology: The graph, for a gossip method.
        work: The nodes' work, for a gossip method that needs a particular one.

    Raises:
        AssertionError: A declaration does not hold.
    """
    declared = get_declared(part)
    if declared is None:
        return
    task = task or quadratic(12, workers=NODES, noise=0.3)
    if hasattr(part, "ask"):
        _verify_gossip(own_gossip(part), declared, task, topology, work)
    elif isinstance(part, InnerOptimizer):
        verdict = custom_inner.compare_forms(part, task, task.dim)
        stateless = not custom_inner.make_instance_rows(part, 1, task.dim)
        _require(part, "batch_invariant=True", not declared.batch_invariant or verdict.stacks)
        _require(part, "elementwise=True", not declared.elementwise or verdict.slices)
        _require(part, "batch_invariant=True", not declared.batch_invariant or stateless, STATE)
    elif declared.batch_invariant:
        _require(part, "batch_invariant=True", _compare_batches(part, task) is True)


def _compare_batches(part: Any, task: Task) -> bool | None:
    if isinstance(part, Compressor):
        return batching.compare_compressor(part, task.dim)
    if isinstance(part, Feedback):
        return batching.compare_work(compressed("topk(0.5)", feedback=part), task, 0)
    if hasattr(part, "update"):
        return batching.compare_work(part, task, 0)
    if hasattr(part, "gradient"):
        return batching.compare_task(part, 0)
    raise ConfigError(f"verify_capabilities: a {type(part).__name__} has no fast paths to declare.")


def _verify_gossip(
    method: Gossip,
    declared: Capabilities,
    task: Task,
    topology: Topology | str,
    work: Work | str | None,
) -> None:
    def run(capabilities: Capabilities, mode: str) -> Result:
        variant = copy_instance(method)
        members = {"capabilities": capabilities, "__module__": "verified"}  # a custom class
        variant.__class__ = type(type(method).__name__, (type(method),), members)
        variant.spec = None
        fleet = f"{task.workers} lognormal(0.5)"
        stop = {"steps": ROUNDS}
        return api.run(
            task, variant, fleet, topology, work=work, mode=mode, stop=stop, progress=False
        )

    for mode in ("synchronous", "asynchronous"):
        if not getattr(method, mode) or (mode == "asynchronous" and method.needs_rounds):
            continue
        plain = run(Capabilities(), mode)
        if not declared.mutates_inputs:
            uncopied = run(Capabilities(mutates_inputs=False), mode)
            _require(method, "mutates_inputs=False", _is_same(plain, uncopied))
        if declared.batch_invariant:
            _require(method, "batch_invariant=True", _is_same(plain, run(declared, mode)))
    if declared.batch_invariant:  # at magnitudes and step counts that those runs did not reach
        prepared = plain.experiment.algorithm
        assert isinstance(prepared, Gossip)
        shared = list_shared(prepared, task, plain.experiment.topology)
        verdict = try_method(prepared, shared, task.workers, task.dim)
        _require(method, "batch_invariant=True", verdict.agrees)


def _is_same(one: Result, other: Result) -> bool:
    def collect(result: Result) -> list[NDArray]:
        consensus = [row["consensus"] for row in result.metrics]
        return [result.x[None], np.array([consensus])]

    return rows_agree(collect(one), collect(other), TOLERANCE)


def _require(part: object, claim: str, holds: bool, problem: str = DIFFERS) -> None:
    if not holds:
        raise AssertionError(
            f"{type(part).__name__} declares {claim}, but {problem}. Correct the class, or remove "
            "the declaration."
        )
