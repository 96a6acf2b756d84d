"""Helpers for checking studies against published claims, and the claims about timing."""

import math
from typing import Any, NamedTuple

import numpy as np

from offbeat.runtime.studies import table

Rows = list[dict[str, Any]]
# Utilisation of four GPUs by local steps and Mbit/s, from github.com/Adnan082/diloco-measured.
MEASURED = {
    1: (0.0007, 0.0032, 0.0174, 0.0776),
    8: (0.0055, 0.0248, 0.1235, 0.4024),
    32: (0.0241, 0.1001, 0.3601, 0.6810),
    128: (0.1155, 0.3609, 0.7152, 0.8700),
}


class Claim(NamedTuple):
    """One claim, what was found, and whether the claim holds."""

    study: str
    said: str
    found: str
    holds: bool


def middle(rows: Rows, column: str, **axes: Any) -> float:
    """Return the median of ``column`` over the seeds, counting a missed target as infinity."""
    mine = [r for r in rows if all(r[key.replace("__", ".")] == v for key, v in axes.items())]
    found = table.median([r.get(column) for r in mine])
    return math.inf if found is None else found


def values(rows: Rows, column: str) -> list[Any]:
    return list(dict.fromkeys(row[column] for row in rows))


def goodput(rows: Rows) -> list[Claim]:
    waiting, decoupled = values(rows, "algorithm")
    fleets = list(dict.fromkeys((r["fleet.workers"], r["fleet.availability"]) for r in rows))
    found = {
        method: [
            middle(rows, "goodput", algorithm=method, fleet__workers=n, fleet__availability=law)
            for n, law in fleets
        ]
        for method in (waiting, decoupled)
    }
    made = []
    for said, at, low, high in (
        ("elastic data-parallel, 1.2 million chips: 58% (fitted)", 0, 0.58, 0.58),
        ("the same, 2.4 million: 40%", 3, 0.4, 0.4),
        ("decoupled, 8 learners, 1.2 million: 88%", 1, 0.88, 0.88),
        ("decoupled, 16 learners, 1.2 million: 93%", 2, 0.93, 0.93),
        ("decoupled, 8 learners, 2.4 million: 80 to 86%", 4, 0.8, 0.86),
        ("decoupled, 16 learners, 2.4 million: 80 to 86%", 5, 0.8, 0.86),
    ):
        share = found[waiting if at in (0, 3) else decoupled][at]
        close = low - 0.04 < share < high + 0.04
        made.append(Claim("goodput", said, f"{share:.1%}", close))
    decoupled_s, barrier = found[decoupled][1], found[waiting][1]
    said = "learners that wait for each other gain less than half of that"
    gained = (barrier - found[waiting][0]) / (decoupled_s - found[waiting][0])
    made.append(Claim("goodput", said, f"{barrier:.1%}, {gained:.0%} of the gain", gained < 0.5))
    return made


def shaped_links(rows: Rows) -> list[Claim]:
    lines = values(rows, "fleet.bandwidth")
    busy = np.array([
        [middle(rows, "busy", work__steps=h, fleet__bandwidth=line) for line in lines]
        for h in MEASURED
    ])  # fmt: skip
    ratio = busy / np.array([*MEASURED.values()])
    found = f"{ratio.min():.2f} to {ratio.max():.2f} times as busy as measured"
    near = bool((abs(np.log(ratio)) < np.log(1.35)).all())
    inner = ratio[:, 1:]  # without 50 Mbit/s
    return [
        Claim("shaped_links", "all 16 points within a factor 1.35", found, near),
        Claim("shaped_links", "from 200 Mbit/s on within 1.15",
              f"{inner.min():.2f} to {inner.max():.2f}",
              bool((abs(np.log(inner)) < np.log(1.15)).all())),
    ]  # fmt: skip


def restarts(rows: Rows) -> list[Claim]:
    laws = list(dict.fromkeys((r["algorithm"], r["work.steps"]) for r in rows))
    seldom, often, elastic, alone = (
        middle(rows, "time_s", algorithm=method, work__steps=steps) / 1e5 for method, steps in laws
    )
    made = []
    for said, time, job_s in (("500", seldom, 500.0), ("100", often, 100.0)):
        # Each 3,600 seconds lose half a job on average, and the restart takes another 600.
        expected = 4200 / (3600 - job_s / 2)
        said = f"restart, a checkpoint each {said} s: {expected:.2f} times as long as undisturbed"
        made.append(Claim("restarts", said, f"{time:.2f}", abs(time / expected - 1) < 0.03))
    said = "elastic and asynchronous training lose a fifth of that, and as much as each other"
    close = max(elastic, alone) - 1 < (often - 1) / 3 and abs(elastic - alone) < 0.02
    made.append(Claim("restarts", said, f"{elastic:.3f}, {alone:.3f}", close))
    return made
