"""Checkpoint format 1 to 2: asynchronous gossip got one kind of node for every engine.

Format 1 had two. The virtual clock exchanged in two messages and kept all nodes in shared tables;
live nodes exchanged in three, as all nodes do now.
"""

from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip
from offbeat.core.state import dump_state, load_state
from offbeat.runtime.experiment.experiment import Experiment

State = dict[str, Any]
Channels = dict[str, dict[str, Any]]  # "value", "got", "out" or "back" -> channel -> its contents

DONE, OFFER, ANSWER, SHARES, LEFT, AGAIN = range(6)  # events of the virtual clock
IDLE, OFFERED, ANSWERED = range(3)  # phases of an exchange
OPEN = 0  # state of a link
EVALUATION_MARKS = ("_next_step", "_next_s", "_next_gradients")


def upgrade_1_to_2(state: State, experiment: Experiment) -> None:
    """Convert ``state`` in place."""
    method = experiment.algorithm
    if not isinstance(method, Gossip):
        return
    if "state" in state:
        _upgrade_virtual_exchanges(state)
    elif "wires" not in state.get("node", {}):  # the live nodes of a whole run, or one peer
        for hosted in state["nodes"] if "nodes" in state else [state["node"]]:
            hosted["uplink"] = {"free_s": 0.0, "serials": hosted.pop("serials")}
            if experiment.asynchronous:
                _upgrade_live_node(hosted["node"], method)


def _build_pair(fields: Any, channels: Channels, frames: dict[str, bytes]) -> State:
    """Return the state of a ``PairNode``; ``fields`` is the tree of the method's own state."""
    held = {
        "_values": channels["value"],
        "_got": {name: got for name, got in channels["got"].items() if not isinstance(got, float)},
        "_out": channels["out"],
        "_back": channels["back"],
    }
    all_frames = {name: frames.get(name) for name in channels["value"]}
    return {
        "fields": fields,
        "held": dump_state(held),
        "frames": dump_state(all_frames),
    }


def _upgrade_live_node(node: State, method: Gossip) -> None:
    frames = load_state(None, node["fields"].pop("frames"))
    if (old := node["node"]) is None:  # it was still joining
        return
    channels = load_state(None, old["channels"])
    exchanges = []
    for neighbour, tree in old["exchanges"]:
        exchange = load_state(None, tree)
        sides = {"mine": exchange["said"], "theirs": exchange["told"]}
        # On a compressed link these were differences from the link's copies. Now they are the sums.
        for side, copies in (("mine", channels["out"]), ("theirs", channels["back"])):
            for name, value in sides[side].items():
                if method.channels[name].memory and not method.exact:
                    sides[side][name] = copies[name].get(neighbour, 0.0) + value
        phase = exchange["is_"]
        sent = None
        if phase == ANSWERED:
            sent = ["answer", list(exchange["items"])]
        elif phase == OFFERED:
            sent = ["shares" if method.pushes else "offer", list(exchange["items"])]
        entry = [
            exchange["number"],
            phase,
            exchange["weight"],
            dump_state(sides),
            dump_state(sent),
        ]
        exchanges.append([neighbour, entry])
    node["node"] = {"pair": _build_pair(old["fields"], channels, frames), "exchanges": exchanges}


def _upgrade_virtual_exchanges(state: State) -> None:
    stored = state["state"]
    channels = [
        {name: load_state(None, tree) for name, tree in node["fields"].items()}
        for node in stored.pop("channels")
    ]
    old = {name: load_state(None, tree) for name, tree in stored.items()}
    for job in old["jobs"].values():
        job["gradients"] = job.pop("found")
    points = {i: job["points"] for i, job in old["jobs"].items()}
    heap = []
    for time_s, order, kind, i, arguments in sorted(old["heap"], key=lambda event: event[:2]):
        if kind == DONE:
            heap.append((time_s, order, "done", i, ()))
        elif kind == LEFT:
            heap.append((time_s, order, "left", i, arguments))
        elif kind == AGAIN:
            (points[i],) = arguments
            heap.append((time_s, order, "back", i, ()))
        else:
            _deliver_message(kind, channels[i], arguments)
    counts = {name: old[name] for name in ("bytes", "messages", "messages_lost")}
    for i, fields in enumerate(state["nodes"]):
        progress = {"round": old["rounds"][i], "jobs": old["numbers"][i], "begun": old["begun"][i]}
        fresh = {"joining": False, "heard": {}, "first": OPEN, "flow": {}, "seen": {}}
        node_fields = progress | fresh | {"count": old["count"]}
        state["nodes"][i] = {
            "node": {"pair": _build_pair(fields, channels[i], {}), "exchanges": []},
            "links": [],
            "job": [old["numbers"][i] - 1, list(points[i])] if i in points else None,
            "counts": counts if i == 0 else {},  # only their sum was kept
            "fields": {name: dump_state(value) for name, value in node_fields.items()},
        }
    state["uplinks"] = [{"free_s": free_s, "serials": []} for free_s in old["link_s"]]
    unchanged = ("now_s", "order", "jobs", "kept", "seen", "ages", *EVALUATION_MARKS)
    new = {name: old[name] for name in unchanged}
    new |= {"heap": heap, "gradients_done": old["told"], "undelivered": 0}
    state["state"] = {name: dump_state(value) for name, value in new.items()}


def _deliver_message(kind: int, receiver: Channels, arguments: tuple[Any, ...]) -> None:
    """Apply a message in flight at once, so that the sum over all nodes is preserved.

    An offer has moved nothing yet and is dropped.
    """
    moved: dict[str, NDArray] = {}
    if kind == ANSWER:  # the other end has moved already
        _, moved = arguments
    elif kind == SHARES:
        sender, _, totals = arguments
        for name, total in totals.items():
            moved[name] = total - receiver["back"][name].get(sender, 0.0)
            receiver["back"][name][sender] = total
    for name, amount in moved.items():
        receiver["got"][name] = receiver["got"][name] + amount
