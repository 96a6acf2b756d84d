"""Why a round leaves out a live node's update, and how the run reports that."""

from collections.abc import Mapping

from offbeat.core.logs import report_fault

# These are also the keys of a node's counters.
NOT_FINITE = "not finite"
DIVERGED = "diverged"
REASONS = {
    NOT_FINITE: "its gradient or loss is not finite",
    DIVERGED: "its model differs from that of the others",
}


def report_rejections(
    notes: list[str], before: Mapping[int, Mapping[str, int]], now: Mapping[int, Mapping[str, int]]
) -> None:
    """Warn of each node whose count of rejected updates has grown since ``before``."""
    for node in sorted(before.keys() & now.keys()):
        for key, why in REASONS.items():
            if now[node].get(key, 0) > before[node].get(key, 0):
                text = f"an update of node {node} is left out, and it copies a peer's state: {why}"
                report_fault(notes, "left_out", text, why=why)
