"""Communication topologies: graphs, mixing matrices, time-varying graphs and spectral gaps."""

from offbeat.topologies import files, graphs, saved, sequences, trees
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.topologies.convert import from_matrix, from_networkx
from offbeat.topologies.spectral import consensus_length, effective_gap, facts, slem, spectral_gap
from offbeat.topologies.weights import WEIGHTS, check, weigh

__all__ = [
    "TOPOLOGIES",
    "WEIGHTS",
    "Topology",
    "check",
    "consensus_length",
    "effective_gap",
    "facts",
    "files",
    "from_matrix",
    "from_networkx",
    "graphs",
    "saved",
    "sequences",
    "slem",
    "spectral_gap",
    "trees",
    "weigh",
]
