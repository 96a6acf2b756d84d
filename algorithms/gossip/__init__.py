"""Gossip methods: decentralised training over a graph, without a server."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.algorithms.base import ALGORITHMS
    from offbeat.algorithms.gossip.adom import adom, adom_plus
    from offbeat.algorithms.gossip.allreduce import allreduce
    from offbeat.algorithms.gossip.async_allreduce import async_allreduce
    from offbeat.algorithms.gossip.async_diloco import async_diloco
    from offbeat.algorithms.gossip.cedas import cedas
    from offbeat.algorithms.gossip.choco import choco
    from offbeat.algorithms.gossip.contract import Channel, Gossip, NeighbourChannel, Node, Points
    from offbeat.algorithms.gossip.deepsqueeze import deepsqueeze
    from offbeat.algorithms.gossip.dsgd import ad_psgd, dsgd
    from offbeat.algorithms.gossip.exact_diffusion import exact_diffusion
    from offbeat.algorithms.gossip.gossip_pga import gossip_pga
    from offbeat.algorithms.gossip.innovation import innovation
    from offbeat.algorithms.gossip.motef import beer, motef, motef_auto, motef_vr
    from offbeat.algorithms.gossip.motef_pairs import motef_pairs
    from offbeat.algorithms.gossip.noloco import noloco
    from offbeat.algorithms.gossip.push import gradient_push
    from offbeat.algorithms.gossip.quasi_global import qg_dsgd
    from offbeat.algorithms.gossip.relaysgd import relaysgd
    from offbeat.algorithms.gossip.scaffnew import graph_scaffnew
    from offbeat.algorithms.gossip.slowmo import slowmo
    from offbeat.algorithms.gossip.sparta import sparta
    from offbeat.algorithms.gossip.tracking import dsgt, momentum_tracking
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "ALGORITHMS",
    "Channel",
    "Gossip",
    "NeighbourChannel",
    "Node",
    "Points",
    "ad_psgd",
    "adom",
    "adom_plus",
    "allreduce",
    "async_allreduce",
    "async_diloco",
    "beer",
    "cedas",
    "choco",
    "deepsqueeze",
    "dsgd",
    "dsgt",
    "exact_diffusion",
    "gossip_pga",
    "gradient_push",
    "graph_scaffnew",
    "innovation",
    "momentum_tracking",
    "motef",
    "motef_auto",
    "motef_pairs",
    "motef_vr",
    "noloco",
    "qg_dsgd",
    "relaysgd",
    "slowmo",
    "sparta",
]
