"""Checkpoint format 4 to 5: synchronous gossip sends its messages in parts and segments."""

from typing import Any

import numpy as np

from offbeat.runtime.experiment.experiment import Experiment

State = dict[str, Any]


def upgrade_4_to_5(state: State, experiment: Experiment) -> None:
    """Convert the state of a simulated synchronous run, of a driver, or of one peer."""
    if "_crossing" in state.get("loop", {}):
        _gather_round_clock(state["loop"])
    for hosted in state.get("nodes", [state["node"]] if "node" in state else []):
        node = hosted["node"]
        if "mail" not in node["fields"]:  # it is asynchronous
            continue
        node["fields"]["early_bytes"] = None
        if all_reduce := (node["node"] or {}).get("all_reduce"):
            _upgrade_all_reduce(all_reduce, experiment.fleet.workers)


def _gather_round_clock(loop: State) -> None:
    """The times become one object. No part of the next round's messages has left yet."""
    end_s = loop.pop("end_s")
    clock = {
        "start_s": end_s,
        "end_s": end_s,
        "free_s": loop.pop("free_s"),
        "uplink_s": np.zeros_like(end_s),
        "sent": [loop.pop("_sent")],
        "traffic": loop.pop("_crossing"),
    }
    loop["clock"] = {"state": clock}


def _upgrade_all_reduce(all_reduce: State, n: int) -> None:
    """Nodes now add shares of the mean. The run keeps one segment, which its messages assume."""
    all_reduce["step"] = [all_reduce["step"]]
    if all_reduce["vectors"] is not None:
        all_reduce["vectors"] = [vector / n for vector in all_reduce["vectors"]]
    for name in ("received", "sent"):
        messages = all_reduce[name]["dict"]
        all_reduce[name] = {
            "dict": [[number, [piece / n for piece in pieces]] for number, pieces in messages]
        }
