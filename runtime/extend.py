"""Base classes and registries for custom methods, tasks, compressors, topologies and engines.

>>> from offbeat.extend import ALGORITHMS, Algorithm, Positive
>>> class Mine(Algorithm):
...     def __init__(self, lr):
...         self.lr = lr
...     def start(self, server):
...         for worker in range(server.n):
...             server.assign(worker)
...     def arrive(self, server, update):
...         server.apply(self.lr * update.payload)
...         server.assign(update.worker)
>>> @ALGORITHMS.register("mine")
... def mine(lr: Positive = 0.1) -> Mine:
...     '''Pure asynchronous SGD, in ten lines.'''
...     return Mine(lr)
>>> import offbeat
>>> offbeat.run("quadratic(5)", "mine(lr=0.05)", "10 1..10", stop={"steps": 50}).reason
'steps'
"""

from offbeat.algorithms.compression.contract import COMPRESSORS, Compressor, Message
from offbeat.algorithms.gossip.contract import Channel, Gossip, NeighbourChannel, Node, PairChannel
from offbeat.algorithms.server import ALGORITHMS, Algorithm, Server, Update
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.capabilities import Capabilities
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import (
    File,
    Finite,
    Fraction,
    NonNegative,
    NonNegativeInt,
    Positive,
    PositiveInt,
    Reads,
    Registry,
    Seed,
    Share,
    Spec,
)
from offbeat.runtime.compute.backend import ComputeBackend, JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.engines.contract import Engine
from offbeat.runtime.experiment.engines import ENGINES, LoopHooks
from offbeat.runtime.gossip.live.backend import GossipBackend
from offbeat.runtime.gossip.live.driver import GossipDriver
from offbeat.runtime.gossip.live.messages import (
    Begin,
    Command,
    Envelope,
    NodeReport,
    Notify,
    Query,
    Transmitted,
)
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.workers.fleet.availability import AVAILABILITY, Availability
from offbeat.workers.fleet.links import LINKS, Links, Route
from offbeat.workers.fleet.speeds import SPEEDS, Clock, Law
from offbeat.workers.probes import PROBES, Probe
from offbeat.workers.tasks.batch_window import select_window
from offbeat.workers.tasks.contract import TASKS, Task
from offbeat.workers.work.contract import WORK, Work
from offbeat.workers.work.optimizers.contract import INNERS, InnerOptimizer

__all__ = [
    "ALGORITHMS",
    "AVAILABILITY",
    "COMPRESSORS",
    "ENGINES",
    "INNERS",
    "LINKS",
    "PROBES",
    "SPEEDS",
    "TASKS",
    "TOPOLOGIES",
    "WORK",
    "Algorithm",
    "Availability",
    "Begin",
    "Capabilities",
    "Channel",
    "Clock",
    "Command",
    "Compressor",
    "ComputeBackend",
    "Engine",
    "Envelope",
    "File",
    "Finite",
    "Forecast",
    "Fraction",
    "Gossip",
    "GossipBackend",
    "GossipDriver",
    "InnerOptimizer",
    "Job",
    "JobFailed",
    "Law",
    "Links",
    "LoopHooks",
    "Message",
    "NeighbourChannel",
    "Node",
    "NodeLoop",
    "NodeReport",
    "NonNegative",
    "NonNegativeInt",
    "Notify",
    "PairChannel",
    "Positive",
    "PositiveInt",
    "Probe",
    "ProcessLost",
    "ProcessReady",
    "Query",
    "Reads",
    "Registry",
    "Route",
    "Runner",
    "Seed",
    "Server",
    "Share",
    "Spec",
    "Streams",
    "Task",
    "Topology",
    "Transmitted",
    "Update",
    "Work",
    "rng",
    "select_window",
]
