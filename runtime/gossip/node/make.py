"""One node of an experiment: synchronous or asynchronous, as it says."""

from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.checks import of_live_nodes, refuse
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.asynchronous import PairingNode
from offbeat.runtime.gossip.node.effects import Compute
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.gossip.node.synchronous import RoundNode


def gossip_node(
    experiment: Experiment, i: int, *, incarnation: int = 0, joining: bool = False
) -> GossipNode:
    """Node ``i`` of a run under a real clock.

    Raises:
        ConfigError: only virtual time can do that.
    """
    refuse(of_live_nodes(experiment))
    kind: type[GossipNode] = PairingNode if experiment.asynchronous else RoundNode
    return kind(Network(experiment), i, incarnation=incarnation, joining=joining)


def loop_job(i: int, wanted: Compute, steps: int) -> Job:
    """What node ``i`` wants computed, as a training loop is given it."""
    (x,) = wanted.points
    job = Job(wanted.number, i, wanted.number, x, wanted.number)
    return job.addressed(i, steps * wanted.number, steps)
