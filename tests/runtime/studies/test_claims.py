"""Each verdict of benchmarks/studies.py holds on supporting data and fails on contrary data."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[3] / "benchmarks"))
import studies
from claims import MEASURED

GRAPHS = ("ring", "path")


def topology(slopes, lost=()):
    """Return rows with rounds = 10 gap ** slope. The gaps in ``lost`` miss the target."""
    gaps = [0.5, 0.2, 0.08, 0.04, 0.02, 0.01, 0.005]
    return [
        {
            "algorithm": f"{method}(gamma=1)",
            "topology": "ring",
            "gap": gap,
            "steps_to_target": None if gap in lost else 10 * gap**slope,
        }
        for method, slope in slopes.items()
        for gap in gaps
    ]


def verdicts(claims):
    return {claim.said.split(":")[0]: claim.holds for claim in claims}


def test_spectral_gap_claims_can_hold_and_fail():
    as_claimed = {"dsgd": -1.0, "dsgt": -0.9, "choco": -1.6, "beer": -1.0, "motef": -0.2}
    otherwise = {"dsgd": -0.5, "dsgt": -1.4, "choco": -0.8, "beer": -1.5, "motef": -1.0}
    assert set(verdicts(studies.topology(topology(as_claimed))).values()) == {True}
    assert set(verdicts(studies.topology(topology(otherwise))).values()) == {False}
    few = topology(as_claimed, lost=(0.08, 0.04, 0.02, 0.01))  # no three gaps are left for a fit
    assert set(verdicts(studies.topology(few)).values()) == {False}


def test_a_fit_excludes_gaps_below_an_unreached_one():
    """0.005 is reached by luck, quickly; 0.01 is not."""
    rows = topology({"dsgd": -1.0}, lost=(0.01,))
    rows[-1]["steps_to_target"] = 11.0
    (claim,) = studies.topology(rows)
    assert claim.holds
    assert "1 of 7 not reached, the largest gap of them 0.01" in claim.found


def test_a_noisy_fit_confirms_no_claim():
    rows = topology({"dsgd": -1.0, "motef": 0.0})
    for at, row in enumerate(rows):
        row["steps_to_target"] *= 30 ** (at % 2)
    assert set(verdicts(studies.topology(rows)).values()) == {False}


@pytest.mark.parametrize(
    ("sync", "asyn", "word", "holds"),
    [
        (100.0, 10.0, "10.0", True),
        (10.0, 20.0, "0.5", False),
        (None, 10.0, "only asynchronous", True),
        (10.0, None, "only synchronous", False),
        (None, None, "neither", False),
    ],
)
def test_straggler_claim_for_each_outcome(sync, asyn, word, holds):
    rows = [
        {"algorithm": "dsgt", "topology": graph, "mode": mode, "seconds_to_target": seconds}
        for graph in GRAPHS
        for mode, seconds in (("synchronous", sync), ("asynchronous", asyn))
    ]
    (claim,) = studies.straggler(rows)
    assert claim.holds == holds
    assert f"ring {word}" in claim.found


def test_asgrad_claims_can_hold_and_fail():
    def rows(pure, random, shuffled, minibatch):
        floors = dict(pure=pure, random=random, shuffled=shuffled, minibatch=minibatch)
        return [
            {"algorithm": name, "fleet.speeds": law, "floor": floor}
            for name, floor in floors.items()
            for law in ("1..10", "uniform(1..10)")
        ]

    assert [claim.holds for claim in studies.asgrad(rows(0.4, 0.18, 0.1, 0.09))] == [True] * 4
    assert [claim.holds for claim in studies.asgrad(rows(0.2, 0.25, 0.1, 0.11))] == [False] * 4
    assert not studies.asgrad(rows(None, 0.2, 0.1, 0.1))[1].holds


def test_local_sgd_claims_can_hold_and_fail():
    def rows(vanilla, delayed, dylu, spans):
        floors = {"diloco": 1.0, "async": vanilla, "delayed": delayed, "dylu": dylu}
        seconds = {"diloco": spans[0], "async": 1.0, "delayed": 1.0, "dylu": spans[1]}
        return [
            {"algorithm": n, "fleet.speeds": p, "floor": f, "time_s": seconds[n]}
            for n, f in floors.items()
            for p in ("[1, 1]", "[1, 4]")
        ]

    held = studies.local_sgd(rows(1.05, 1.02, 1.0, (33.0, 10.0)))
    assert [claim.holds for claim in held] == [True] * 4
    broken = studies.local_sgd(rows(1.5, 1.2, 1.1, (10.0, 10.0)))
    assert [claim.holds for claim in broken] == [False] * 4


def test_time_varying_graph_claims_can_hold_and_fail():
    def rows(ring, peers, base):
        bytes_of = {"ring": ring, "one-peer-exponential": peers, "base(peers=1)": base}
        return [
            {"algorithm": "dsgd", "topology": g, "bytes_to_target": b} for g, b in bytes_of.items()
        ]

    assert [claim.holds for claim in studies.time_varying(rows(9e6, 3e6, 2e6))] == [True] * 3
    assert [claim.holds for claim in studies.time_varying(rows(1e6, 3e6, 4e6))] == [False] * 3
    assert [claim.holds for claim in studies.time_varying(rows(None, None, None))] == [False] * 3


def test_communication_probability_claims_can_hold_and_fail():
    def rows(best_of):
        return [
            {"topology": graph, "gap": gap, "algorithm.p": p, "bytes_to_target": 1 + abs(p - best)}
            for (graph, gap), best in zip(
                {"ring": 0.1, "complete": 1.0}.items(), best_of, strict=True
            )
            for p in (1.0, 0.7, 0.3, 0.1)
        ]

    for best_of, holds in (((0.7, 0.3), [True, True]), ((0.3, 1.0), [False, False])):
        assert [claim.holds for claim in studies.how_seldom(rows(best_of))] == holds


def test_step_size_claims_can_hold_and_fail():
    powers = {
        "pure": 0,
        "random": 1,
        "sgd": 1,
        "shuffled": 2,
        "random-reshuffling": 2,
        "shuffle-once-sgd": 2,
        "minibatch": 2,
    }

    def rows(shift):
        return [
            {"algorithm": name, "algorithm.lr": lr, "floor": lr ** (power + shift)}
            for name, power in powers.items()
            for lr in (0.1, 0.05, 0.02)
        ]

    assert all(claim.holds for claim in studies.step_size(rows(0.05)))
    assert not any(claim.holds for claim in studies.step_size(rows(0.5)))


def test_error_feedback_claims_can_hold_and_fail():
    def rows(power, grown):
        rules = ("none", "ef14", "ef21", "econtrol(eta=0.05)", "ef21-sgdm(eta=0.1)")
        return [
            {
                "work.feedback": rule,
                "task.noise": noise,
                "task.spread": spread,
                "floor": (grown if spread > 1 else 1)
                if rule in rules[:2]
                else noise**power * (7 if rule == "ef21" else 1),
            }
            for rule in rules
            for noise in (0.2, 0.02, 0.002)
            for spread in (1.0, 5.0)
        ]

    assert {claim.holds for claim in studies.error_feedback(rows(2, 12))} == {True}
    assert [claim.holds for claim in studies.error_feedback(rows(1, 1))].count(False) == 5


def test_noise_claims_can_hold_and_fail():
    def rows(powers):
        return [
            {"work.compressor": name, "task.noise": noise, "floor": noise**power}
            for name, power in zip(("identity", "randk", "sign"), powers, strict=True)
            for noise in (1.0, 2.0, 4.0)
        ]

    assert [claim.holds for claim in studies.noise_laws(rows((2, 2, 1)))] == [True] * 3
    assert [claim.holds for claim in studies.noise_laws(rows((1, 1, 2)))] == [False] * 3


def test_total_traffic_claims_can_hold_and_fail():
    def rows(independent, alike):
        ways = {
            ("identity", False): (1, 1, 1),
            ("randk", False): independent,
            ("randk", True): alike,
        }
        return [
            {
                "algorithm.compressor": way[0],
                "algorithm.shared": way[1],
                "fleet.workers": n,
                "bytes_to_target": n / saved,
            }
            for way, savings in ways.items()
            for n, saved in zip((4, 16, 64), savings, strict=True)
        ]

    assert [c.holds for c in studies.total_cost(rows((2, 4, 8), (1, 1, 1)))] == [True] * 3
    assert [c.holds for c in studies.total_cost(rows((0.9, 0.8, 1), (1, 2, 3)))] == [False] * 3


def test_privacy_claims_can_hold_and_fail():
    def rows(*floors):
        names = [f"{rule}({noise})" for rule in ("clip", "clip21", "sgd2m") for noise in (1, 3, 10)]
        return [
            {"work.feedback": name, "floor": floors[at // 3], "epsilon": 10.0}
            for at, name in enumerate(names)
        ]

    assert [claim.holds for claim in studies.private(rows(3, 2, 1))] == [True, True]
    assert [claim.holds for claim in studies.private(rows(1, 2, 3))] == [False, False]


def test_clipping_level_claim_can_hold_and_fail():
    def rows(*floors):
        return [{"work.feedback": str(at), "floor": floor} for at, floor in enumerate(floors)]

    assert studies.private_clip(rows(9, 1, 10, 3, 4, 2, 1, 2, 2))[0].holds
    assert not studies.private_clip(rows(9, 1, 10, 1, 4, 2, 3, 2, 2))[0].holds


def test_acceleration_claims_can_hold_and_fail():
    def rows(powers, mean):
        methods = ("adom(boost=5.0)", "adom", "dsgt(lr=1.0)")
        return [
            {
                "task.name": task,
                "task.condition": k,
                "algorithm": method,
                "steps_to_target": scale * k ** (power if task == "quadratic" else mean),
            }
            for task in ("quadratic", "least-squares")
            for method, power, scale in zip(methods, powers, (10, 50, 1), strict=True)
            for k in (10.0, 100.0, 1000.0)
        ]

    held = studies.conditioned_graphs(rows((0.5, 0.5, 1.0), 0.5))
    assert [claim.holds for claim in held] == [True] * 5
    broken = studies.conditioned_graphs(rows((1.0, 1.0, 0.5), 0.5))
    assert [claim.holds for claim in broken] == [False] * 4 + [True]


def test_byzantine_claims_can_hold_and_fail():
    def rows(bare, clipped):
        return [
            {"algorithm": name, "algorithm.cohort": cohort, "floor": floor}
            for name, floors in (("marina", bare), ("marina clip", clipped))
            for cohort, floor in zip((3, 4, 12), floors, strict=True)
        ]

    held = (50.0, 4.0, 0.01)
    broken = (0.02, 0.02, 0.01)
    assert [c.holds for c in studies.attackers(rows(held, (0.01, 0.012, 0.01)))] == [True, True]
    assert [c.holds for c in studies.attackers(rows(broken, (0.01, 0.03, 0.01)))] == [False, False]


def test_saddle_escape_claim_can_hold_and_fail():
    def rows(*rounds):
        graphs = {"ring": 0.05, "hypercube": 0.4, "complete": 1.0}
        return [
            {"topology": graph, "gap": gap, "task.noise": 0.3, "steps_to_target": found}
            for (graph, gap), found in zip(graphs.items(), rounds, strict=True)
        ]

    assert [studies.escape(rows(*found))[0].holds for found in ((180, 30, 25), (30, 30, 25))] == [
        True,
        False,
    ]


def test_regional_server_claim_can_hold_and_fail():
    def rows(*seconds):
        ways = (4, 8), (1, 8), (1, 32)
        return [
            {"algorithm.regions": regions, "work.steps": steps, "seconds_to_target": found}
            for (regions, steps), found in zip(ways, seconds, strict=True)
        ]

    held = [studies.regions(rows(*found))[0].holds for found in ((9, None, 10), (9, 8, 10))]
    assert held == [True, False]


def test_loss_basin_claim_can_hold_and_fail():
    def rows(common, independent):
        rises = {0: common, 1000: independent}
        return [
            {"algorithm": "pure", "between.seed": s, "barrier": rise} for s, rise in rises.items()
        ]

    found = [studies.one_basin(rows(*rises))[0].holds for rises in ((0.01, 1.0), (0.5, 1.0))]
    assert found == [True, False]


def test_certification_claims_can_hold_and_fail():
    def rows(*shares):
        return [
            {"topology": graph, "fleet.speeds": "1", "evaluate.probe": probe, "certified": share}
            for probe, both in zip(("none", "half", "all", "own"), shares, strict=True)
            for graph, share in zip(("ring", "alone"), both, strict=True)
        ]

    paper = (0.6, 0.3), (0.65, 0.4), (0.7, 0.5), (0.7, 0.8)
    assert [claim.holds for claim in studies.certified(rows(*paper))] == [True] * 4
    assert [claim.holds for claim in studies.certified(rows(*[(0.3, 0.3)] * 4))] == [False] * 4


def test_goodput_claims_can_hold_and_fail():
    fleets = [(n, law) for law in ("a year", "half") for n in (1, 8, 16)]

    def rows(*shares):
        return [
            {"algorithm": name, "fleet.workers": n, "fleet.availability": law, "goodput": share}
            for name, its in zip(("diloco", "decoupled"), shares, strict=True)
            for (n, law), share in zip(fleets, its, strict=True)
        ]

    held = rows((0.58, 0.64, 0.64, 0.4, 0.5, 0.5), (0.58, 0.88, 0.93, 0.4, 0.82, 0.84))
    assert [claim.holds for claim in studies.goodput(held)] == [True] * 7
    assert [claim.holds for claim in studies.goodput(rows((0.5, 0.7) * 3, (0.7,) * 6))] == [
        False
    ] * 7


def test_shaped_link_claims_can_hold_and_fail():
    def rows(factor):
        return [
            {"work.steps": steps, "fleet.bandwidth": line, "busy": factor * busy}
            for steps, measured in MEASURED.items()
            for line, busy in enumerate(measured)
        ]

    found = {f: [claim.holds for claim in studies.shaped_links(rows(f))] for f in (1.1, 1.2, 1.5)}
    assert found == {1.1: [True, True], 1.2: [True, False], 1.5: [False, False]}


def test_restart_claims_can_hold_and_fail():
    def rows(*times):
        ways = ("diloco", 50), ("diloco", 10), ("diloco", 1), ("async", 10)
        return [
            {"algorithm": name, "work.steps": steps, "time_s": 1e5 * time}
            for (name, steps), time in zip(ways, times, strict=True)
        ]

    assert [claim.holds for claim in studies.restarts(rows(1.25, 1.18, 1.03, 1.02))] == [True] * 3
    assert [claim.holds for claim in studies.restarts(rows(1.1, 1.1, 1.1, 1.02))] == [False] * 3
