"""What to build extensions with: methods, tasks, compressors, topologies, engines of one's own.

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
from offbeat.algorithms.gossip.contract import Channel, Gossip, Node
from offbeat.algorithms.server import ALGORITHMS, Algorithm, Server, Update
from offbeat.core.capabilities import Capabilities
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import (
    Count,
    File,
    Finite,
    Fraction,
    Natural,
    NonNegative,
    Positive,
    Reads,
    Registry,
    Seed,
    Share,
    Spec,
)
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import ENGINES, Engine
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.workers.fleet.availability import AVAILABILITY, Availability
from offbeat.workers.fleet.links import LINKS, Links, Route
from offbeat.workers.fleet.speeds import SPEEDS, Clock, Law
from offbeat.workers.probes import PROBES, Probe
from offbeat.workers.tasks.contract import TASKS, Task
from offbeat.workers.work.contract import INNERS, WORK, Inner, Work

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
    "Capabilities",
    "Channel",
    "Clock",
    "Compressor",
    "ComputeBackend",
    "Count",
    "Engine",
    "File",
    "Finite",
    "Fraction",
    "Gossip",
    "Inner",
    "Job",
    "Law",
    "Links",
    "Message",
    "Natural",
    "Node",
    "NonNegative",
    "Positive",
    "Probe",
    "Reads",
    "Registry",
    "Route",
    "Seed",
    "Server",
    "Share",
    "Spec",
    "Streams",
    "Task",
    "Topology",
    "Update",
    "Work",
    "rng",
]
