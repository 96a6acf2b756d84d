"""The vectors of a method that an edit of the weights has to reset."""

from typing import NamedTuple

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.training import is_all_reduce_sgd


class Fields(NamedTuple):
    """The names of a node's ``models`` and ``momenta``, and of those ``shared`` by all nodes."""

    models: tuple[str, ...] = ()
    momenta: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()


FIELDS = {
    "slowmo": Fields(("z",), ("slow",)),
    "noloco": Fields(("x",), ("m",)),
    "relaysgd": Fields(),  # older models are on their way through the tree, so it must restart
}


def find_fields(method: Gossip) -> Fields | None:
    """Return what an edit must reset; None if the method may take it for a local step."""
    if is_all_reduce_sgd(method):
        is_plain_mean = method.is_plain_sgd and method.lr == 1 and not method.momentum
        return None if is_plain_mean else Fields(("x",), ("u",), ("x", "u"))
    return FIELDS.get(get_method_name(method))
