"""Creates the nodes of a gossip run under the real clock."""

from offbeat.core.array_types import as_declared
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.checks import find_real_clock_errors, raise_first
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.asynchronous import AsynchronousNode
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.gossip.node.outer import OuterNode
from offbeat.runtime.gossip.node.synchronous import SynchronousNode
from offbeat.runtime.messaging.effects import Compute


def make_node(
    experiment: Experiment,
    i: int,
    *,
    incarnation: int = 0,
    joining: bool = False,
    is_pipelined: bool = True,
) -> GossipNode:
    """Return node ``i`` of ``experiment``, synchronous or asynchronous.

    ``GossipNode`` and ``ExperimentNetwork`` describe the options.

    Raises:
        ConfigError: The experiment has settings that need the virtual clock.
    """
    raise_first(find_real_clock_errors(experiment))
    node_class: type[GossipNode] = AsynchronousNode if experiment.asynchronous else SynchronousNode
    if experiment.has_quorum_rounds:
        from offbeat.runtime.gossip.live.surviving.nodes import QuorumGradientNode, QuorumOuterNode

        node_class = QuorumOuterNode if experiment.has_outer_rounds else QuorumGradientNode
    elif experiment.has_outer_rounds:
        node_class = OuterNode
    elif experiment.has_gradient_rounds:
        node_class = GradientNode
    return node_class(
        ExperimentNetwork(experiment, is_pipelined), i, incarnation=incarnation, joining=joining
    )


def make_loop_job(i: int, request: Compute, steps: int) -> Job:
    """Convert a request of node ``i`` into a job for a user's training loop."""
    (x,) = request.points
    job = Job(request.number, i, request.number, as_declared(x), request.number)
    return job.set_input(i, steps * request.number, steps)
