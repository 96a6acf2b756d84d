"""Checkpoint format 2 to 3: each kind of loop had its own layout, and now has it under "loop"."""

import math
from typing import Any

from offbeat.core.state import dump_state
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.work.compressed import Compressed

State = dict[str, Any]

LINK_STATES = ("open", "opening", "closed")  # format 2 stored the index


def upgrade_2_to_3(state: State, experiment: Experiment) -> None:
    """Convert ``state`` in place."""
    if "workers" in state:
        _upgrade_server(state, experiment)
    elif "uplinks" in state:
        _upgrade_virtual_exchanges(state)
    elif "times" in state:
        _upgrade_virtual_rounds(state)
    elif "nodes" in state:
        state["loop"] = state.pop("counters") | {"_jobs": dump_state(dict(state.pop("told")))}
        for hosted in state["nodes"]:
            _upgrade_hosted_node(hosted)
    else:  # a single peer
        _upgrade_hosted_node(state["node"])


def _upgrade_server(state: State, experiment: Experiment) -> None:
    workers = state.pop("workers")
    counters = workers["counters"]
    models = workers.pop("models")
    del counters["_held"]
    workers["changes"] = _find_next_outages(experiment, counters.pop("_next_change"))
    counters.setdefault("failures", 0)
    counters.setdefault("restarts", 0)
    counters["lost_s"] = 0.0  # it was not recorded
    if isinstance(experiment.work, Compressed):  # every job was sent the whole model
        counters["downloaded"] = counters["_serial"] * state["x"].nbytes
    else:
        counters["uploaded"] = counters["downloaded"] = None
    for job in workers["jobs"]:
        job.update(x=models[job.pop("model")], note=None, dropped=False)
        job.setdefault("kept", None)
        job.setdefault("nbytes", 0)
    workers["stranded"] = [
        [None, models[model], step, options] for model, step, options in workers["stranded"]
    ]
    workers.update(seen=[], told=dump_state([{}, {}]))
    state["loop"] = {
        "_next_step": state.pop("next_step"),
        "_next_s": state.pop("next_s"),
        "_next_gradients": state.pop("next_gradients"),
        "workers": {"state": workers},
        "algorithm": state.pop("algorithm"),
        "attackers": None,
        "_lost": state.pop("lost"),
        "_uneven": False,
    }


def _find_next_outages(experiment: Experiment, passed: int) -> list[tuple[float, int, int]]:
    """Return each worker's next (time, 0 leaves or 1 returns, worker) after ``passed`` of all."""
    if experiment.fleet.on_outage == "pause":
        return []
    changes = sorted(
        (time_s, returns, worker)
        for worker, windows in experiment.fleet.windows().items()
        for window in windows
        for returns, time_s in enumerate(window)
        if time_s < math.inf
    )
    first: dict[int, tuple[float, int, int]] = {}
    for change in changes[passed:]:
        first.setdefault(change[2], change)
    return sorted(first.values())


def _upgrade_virtual_rounds(state: State) -> None:
    node = state.pop("node")
    stacked = {"fields": dict(node["fields"]["dict"]), "lines": node["wires"], "starting": False}
    end_s, free_s, sent = state.pop("times")
    state["loop"] = state.pop("counters") | {
        "node": {"state": stacked},
        "end_s": end_s,
        "free_s": free_s,
        "_sent": sent,
        "_kept": dump_state(state.pop("kept")),
        "_crossing": None,
    }


def _upgrade_virtual_exchanges(state: State) -> None:
    state["loop"] = state.pop("state") | {
        "nodes": [{"state": _upgrade_node(node)} for node in state.pop("nodes")],
        "uplinks": [{"state": _upgrade_uplink(uplink)} for uplink in state.pop("uplinks")],
        "traffic": None,
        "look_s": math.inf,
        "lost_s": 0.0,  # it was not recorded
    }


def _upgrade_hosted_node(hosted: State) -> None:
    _upgrade_node(hosted["node"])
    _upgrade_uplink(hosted["uplink"])


def _upgrade_uplink(uplink: State) -> State:
    uplink["serials"] = dump_state(dict(uplink["serials"]))
    return uplink


def _upgrade_node(node: State) -> State:
    fields = node["fields"]
    fields["newcomer"] = LINK_STATES[fields.pop("first")] == "closed"
    if "found" in fields:
        fields["gradient"] = fields.pop("found")
    for _, link in node["links"]:
        link["state"] = LINK_STATES[link.pop("is_")]
    if peer := (node["node"] or {}).get("peer"):  # a synchronous node
        peer["fields"] = dict(peer["fields"]["dict"])
        peer["lines"] = peer.pop("ends")
    return node
