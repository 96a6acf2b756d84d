"""Network models: routes, fair sharing against an exact solver, spec strings and errors."""

import math
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat import ConfigError, Fleet
from offbeat.workers.fleet.links import SERVER, Route, direct, graph
from offbeat.workers.fleet.traffic import Layers, Traffic


def rates(messages, capacity):
    """Return max-min fair rates: raise all equally until a message or a link is saturated."""
    rate, rising = dict.fromkeys(messages, Fraction(0)), set(messages)
    while rising:
        room = {
            m: min(
                [m[2] - rate[m]]
                + [
                    (capacity[link] - sum(rate[o] for o in messages if link in o[3]))
                    / sum(link in o[3] for o in rising)
                    for link in m[3]
                ]
            )
            for m in rising
        }
        step = min(room.values())
        for m in rising:
            rate[m] += step
        rising = {m for m in rising if room[m] > step}
    return rate


def solved(messages, capacity):
    """Return when each message ``(start, bytes, most, links, name)`` has been sent."""
    left, now, ends = {m: Fraction(m[1]) for m in messages}, Fraction(0), {}
    while left:
        under_way = [m for m in left if m[0] <= now]
        rate = rates(under_way, capacity)
        marks = [now + left[m] / rate[m] for m in under_way] + [m[0] for m in left if m[0] > now]
        for m in under_way:
            left[m] -= rate[m] * (min(marks) - now)
        now = min(marks)
        ends |= {m[4]: now for m in under_way if not left[m]}
        left = {m: rest for m, rest in left.items() if rest or m not in under_way}
    return ends


whole = st.integers(1, 9)
LINKS = st.sets(st.integers(0, 2), max_size=3).map(lambda links: tuple(sorted(links)))


@settings(max_examples=60, deadline=None)
@given(
    capacity=st.tuples(whole, whole, whole),
    drawn=st.lists(st.tuples(st.integers(0, 9), whole, whole, LINKS), min_size=1, max_size=6),
)
def test_shared_links_match_the_exact_solver(capacity, drawn):
    messages = sorted((*one, name) for name, one in enumerate(drawn))
    traffic, ends = Traffic([float(c) for c in capacity]), {}

    def until(time_s):
        while traffic.next_s <= time_s and traffic.lines:
            for link, most in enumerate(capacity):
                on = [kind for kind in traffic.ends if link in kind[1]]
                used = sum(traffic.rates[kind] * len(traffic.ends[kind]) for kind in on)
                assert used <= most * (1 + 1e-12)
            now_s = traffic.next_s
            ends.update(dict.fromkeys(traffic.through(), now_s))

    for start, nbytes, most, shared, name in messages:
        until(start)
        traffic.send(start, name, name, nbytes, most, shared)
    until(math.inf)
    expected = solved(messages, capacity)
    assert ends.keys() == expected.keys()
    for name, end in expected.items():
        assert ends[name] == pytest.approx(float(end), rel=1e-9)


def test_a_line_sends_one_message_at_a_time():
    traffic = Traffic([10.0])
    traffic.send(0.0, 0, "a", 20.0, 5.0)
    traffic.send(1.0, 0, "b", 20.0, 20.0, (0,))
    traffic.send(1.0, 1, "c", 90.0, shared=(0,))
    found = [(traffic.next_s, traffic.through()) for _ in range(3)]
    assert found == [(4.0, ["a"]), (8.0, ["b"]), (12.0, ["c"])]
    traffic.send(12.0, 0, "d", 20.0, shared=(0,))
    traffic.send(12.0, 1, "e", 20.0, shared=(0,))
    traffic.drop(13.0, 0, "d")
    assert (traffic.next_s, traffic.through()) == (14.5, ["e"])


@pytest.mark.parametrize(("own_bandwidth", "first_s"), [(math.inf, 5.0), (4.0, 10.0)])
def test_a_weighted_message_gets_its_share_up_to_its_own_bandwidth(own_bandwidth, first_s):
    """Weights of 4 and 1 divide 10 bytes per second as 8 and 2, and the link is never idle."""
    traffic = Traffic([10.0])
    traffic.send(0.0, 0, "heavy", 40.0, own_bandwidth, (0,), weight=4)
    traffic.send(0.0, 1, "light", 80.0, shared=(0,))
    found = [(traffic.next_s, traffic.through()) for _ in range(2)]
    assert found == [(first_s, ["heavy"]), (12.0, ["light"])]


def test_an_older_round_goes_first():
    """Node 1 starts its old round during node 0's new one, which gets the remaining capacity."""
    layers, route = Layers([10.0]), [Route(shared=(0,))]
    nodes, nbytes = np.arange(2), np.array([50.0, 100.0])
    first = layers.through(np.array([0.0, 10.0]), nodes, nbytes, 2 * route)
    np.testing.assert_allclose(first, [5.0, 20.0])
    then = layers.through(np.array([5.0, 20.0]), nodes, np.array([100.0, 50.0]), 2 * route)
    np.testing.assert_allclose(then, [30.0, 30.0])  # 50 until 10, nothing until 20, then half


REGIONS = {"eu": [0, 1, 2], "us": [3, 4]}
MATRIX = [[0.001, 0.04], [0.05, 0.002]]


def test_direct_routes_combine_endpoints_matrices_and_shared_links():
    links = direct(
        latency_s=MATRIX, bandwidth=[8.0, 4.0], down=[9.0, 6.0], regions=REGIONS, server="eu",
        shared={"us": [3.0, 2.0], "server": 7.0},
    )  # fmt: skip
    assert links.capacity == [3.0, 2.0, 7.0, 7.0]
    assert links.route(0, 1) == Route(0.001, 8.0)
    assert links.route(0, 3) == Route(0.04, 6.0, shared=(1,))
    assert links.route(3, SERVER) == Route(0.05, 4.0, shared=(0, 3))
    assert links.route(SERVER, 3) == Route(0.04, 6.0, shared=(1, 2))
    assert links.route(SERVER - 2, 4) == Route(0.002, 4.0)  # of the server in "us"
    separate = direct(latency_s=[0.1, 0.3], loss=[0.0, 0.5])
    assert separate.route(0, 1) == Route(0.3, loss=0.5)
    assert separate.route(SERVER, 0) == Route(0.1)


NETWORK = "source,target,bandwidth,latency_s\n0,a,5,1\n1,a,5,1\na,server,9,1\n1,server,1,3\n"


def test_a_message_takes_the_shortest_route(tmp_path):
    (path := tmp_path / "links.csv").write_text(NETWORK)
    links = graph(str(path))
    assert links.route(0, 1) == Route(2.0, shared=(0, 3))
    assert links.route(1, SERVER) == Route(2.0, shared=(2, 4))
    assert links.route(SERVER, 1) == Route(2.0, shared=(5, 3))
    assert [links.capacity[link] for link in (0, 4)] == [5.0, 9.0]
    with pytest.raises(ConfigError, match='has no node "2"; known: 0, 1, a, server'):
        Fleet(workers=3, links=links)
    path.write_text(NETWORK + "a,0,7,2\n")  # the reverse direction differs
    links = graph(str(path))
    assert [links.capacity[link] for link in links.route(1, 0).shared] == [5.0, 7.0]
    assert links.route(1, 0).latency_s == 3.0


@pytest.mark.parametrize(
    ("lines", "said"),
    [
        ("0,server,5,1\n0,server,7,1\n1,server,5,1", "at most once in each direction"),
        ("0,0,5,1\n0,server,5,1\n1,server,5,1", "a link must join two nodes"),
        ("0,server,5,1\n1,a,5,1", 'there is no route from "0" to "1"'),
        ("0,server,0,1\n1,server,5,1", "bandwidth must be positive"),
    ],
)
def test_mistakes_in_a_network_file_are_refused(lines, said, tmp_path):
    (path := tmp_path / "links.csv").write_text(f"source,target,bandwidth,latency_s\n{lines}\n")
    with pytest.raises(ConfigError, match=said):
        Fleet(workers=2, links=graph(str(path)))


def test_links_round_trip_through_spec_and_table(tmp_path):
    (tmp_path / "links.csv").write_text(NETWORK)
    for links in (
        f"direct(latency_s={MATRIX}, regions={REGIONS}, server='eu', shared={{'us': [3.0, 2.0]}})",
        f"graph('{tmp_path / 'links.csv'}')",
    ):
        fleet = Fleet.parse(f"{5 if 'direct' in links else 2} 1..4 links={links} stragglers=1x2")
        assert str(Fleet.parse(str(fleet))) == str(fleet)
        table = fleet.links.spec.table()
        assert str(Fleet(workers=fleet.workers, links=table).links.spec) == str(fleet.links.spec)


@pytest.mark.parametrize(
    ("links", "said"),
    [
        ("direct(latency_s=[1.0, 2.0])", "latency_s: use a number, a list of 3 (one per worker)"),
        ("direct(regions={'a': [0, 1]})", "worker 2 is named 0 times; name each of 0..2 once"),
        ("direct(regions={'a': [0, 1], 'b': [1, 2]})", "worker 1 is named 2 times"),
        ("direct(regions={'server': [0, 1, 2]})", '"server" is the server'),
        ("direct(latency_s=[0.1, -0.1, 0.1])", '"latency_s.1" should be greater than or equal'),
        ("direct(bandwidth='1G')", '"bandwidth" should be a valid number of bytes per second'),
        ("direct(server='eu')", 'server: there is no worker "eu"'),
        ("direct(shared={'eu': 1.0})", 'shared: there is no region "eu"; known: server'),
        ("direct(latncy_s=1.0)", 'unknown key "latncy_s"; did you mean "latency_s"?'),
        ("direct(bandwidth=0.0)", "bandwidth"),
        ("drect()", 'unknown network "drect"; did you mean "direct"?'),
        ("direct() latency_s=1.0", "fleet.latency_s cannot be combined with fleet.links"),
    ],
)
def test_invalid_links_are_refused(links, said):
    with pytest.raises(ConfigError) as caught:
        Fleet.parse(f"3 1.0 links={links}")
    assert said in str(caught.value)
    assert "\n" not in str(caught.value)
