"""The emulation's hub, links and batches in one process. All times here are emulated ones."""

import itertools
import math
import random

import msgspec
import numpy as np
import pytest

from offbeat import ConfigError
from offbeat.runtime.emulation.batches import GivenTimes, MeasuredTimes, WorkCosts
from offbeat.runtime.emulation.fleets import check_can_finish, needs_emulation, parse_fleet
from offbeat.runtime.emulation.hub import Hub
from offbeat.runtime.emulation.links import FleetLinks
from offbeat.runtime.emulation.protocol import (
    NEVER_NS,
    CloseLinks,
    LinkChange,
    Message,
    OpenLinks,
    Report,
    ResetLink,
    to_ns,
    to_s,
)
from offbeat.workers.fleet.fleet import Fleet, Outage
from offbeat.workers.fleet.traffic import Traffic


class LoneScript:
    """Stands in for the ``ScriptTurns`` of a machine for which the clock never has to wait."""

    def __init__(self):
        self.now_ns = self.due_ns = 0
        self.busy_s = 0.0

    @property
    def now_s(self):
        return to_s(self.now_ns)

    def read_busy_s(self):
        return self.busy_s

    def wait_for_turn(self):
        self.now_ns = max(self.now_ns, self.due_ns)

    def run_ahead(self, until_s):
        self.due_ns = to_ns(until_s)

    def sleep_until(self, due_s):
        self.due_ns = max(self.due_ns, to_ns(due_s))
        self.wait_for_turn()


def pace_last_worker(fleet, script, sizes, **costs):
    speeds = fleet.law().clock(fleet.workers, 0, fleet.factors())
    return GivenTimes(
        script, Report(origin_ns=0), sizes, speeds, fleet.workers - 1, WorkCosts(**costs)
    )


@pytest.mark.parametrize("law", ["100ms", "lognormal(1.0)", "exponential", "1..3"])
def test_batches_take_the_simulators_times(law):
    fleet, script, expected_s = parse_fleet(f"3 {law} stragglers=1x4"), LoneScript(), 0.0
    pacer, timing = pace_last_worker(fleet, script, []), fleet.timing(0, 0)
    for share in range(3):
        pacer.begin_share(2)
        pacer.end_share()
        for number in 2 * share, 2 * share + 1:
            expected_s = timing.plan(2, number, 0, expected_s)[1]
        assert script.now_s == pytest.approx(expected_s)


def test_the_buckets_of_a_large_model_appear_during_the_last_backward_pass():
    script, times_s = LoneScript(), []
    pacer = pace_last_worker(parse_fleet("1 3s"), script, [2**23] * 4)
    pacer.begin_share(2)
    for index in [3, 2, 1, 0] * 2:
        pacer.add_gradient(index)
        times_s.append(script.now_s)
    assert times_s[4:] == pytest.approx([4.5, 5, 5.5, 6])


def test_a_share_includes_one_step_of_the_optimiser_and_further_ones_are_charged():
    script = LoneScript()
    pacer = pace_last_worker(parse_fleet("1 1s"), script, [], share_s=0.2, update_s=0.03, step_s=4)
    pacer.begin_share(1)
    pacer.end_share()
    pacer.add_updates(1)
    assert script.now_s == pytest.approx(1.23)
    pacer.add_updates(2)
    assert script.now_s == pytest.approx(1.23 + 2 * 4.03)


@pytest.mark.parametrize(("thread_s", "end_s"), [(1.0, 3.1), (2.0, 3.5)])
def test_the_hosts_work_on_early_buckets_is_hidden_by_the_backward_pass(thread_s, end_s):
    """That pass takes 2 s, and the first of its four buckets is complete 1.5 s before its end."""
    script, costs = LoneScript(), {"share_s": 0.1, "thread_s": thread_s, "overlap": 0.75}
    pacer = pace_last_worker(parse_fleet("1 3s"), script, [2**23] * 4, **costs)
    pacer.begin_share(1)
    pacer.end_share()
    assert script.now_s == pytest.approx(end_s)


def test_a_straggler_without_speeds_multiplies_its_own_time():
    script = LoneScript()
    pacer = MeasuredTimes(script, Report(), [], factor=4, wait_for_gpu=None)

    def compute(seconds):
        script.busy_s += seconds

    for _ in range(3):
        compute(100)  # an evaluation
        pacer.begin_fetching()
        pacer.begin_share(1)
        pacer.finish_before_step(lambda: compute(2))()
        compute(0.5)  # the optimiser's step
        pacer.end_share()
    assert script.now_s == pytest.approx(3 * 4 * 2.5)


# -- Links ---------------------------------------------------------------------------------------


def make_message(peer, nbytes, number=0):
    return Message(peer, nbytes, msgspec.Raw(msgspec.msgpack.encode(number)))


def take_all(links):
    """Return (seconds, receiver, arrival) of all that is on its way."""
    arrivals = []
    while (now_ns := links.next_ns) < NEVER_NS:
        arrivals += [(to_s(now_ns), *pair) for pair in links.take_arrivals(now_ns)]
    return arrivals


def open_links(fleet):
    fleet = parse_fleet(fleet) if isinstance(fleet, str) else fleet
    links = FleetLinks(fleet, seed=0)
    for index in range(fleet.workers):
        links.apply_requests(index, [OpenLinks()], 0)
    take_all(links)
    links.has_delays = True
    return links


def transfer(text, messages):
    """Send (sender, bytes) to the last machine, and return the arrivals' numbers and times."""
    links = open_links(text)
    for number, (sender, nbytes) in enumerate(messages):
        links.apply_requests(sender, [make_message(max(links.ports), nbytes, number)], 0)
    return [(msgspec.msgpack.decode(one.body), time_s) for time_s, _, one in take_all(links)]


def test_messages_queue_on_their_senders_link():
    arrivals = transfer("3 bandwidth=100 latency_s=0.5", [(0, 100), (0, 300), (1, 200)])
    np.testing.assert_allclose(arrivals, [(0, 1.5), (2, 2.5), (1, 4.5)])


def test_workers_on_one_machine_share_its_link():
    arrivals = transfer("4 bandwidth=100 machines=2", [(0, 100), (1, 100)])
    np.testing.assert_allclose(arrivals, [(0, 1), (1, 2)])


def test_with_rates_a_short_message_is_encrypted_before_it_is_sent_and_a_long_one_meanwhile():
    fleet = Fleet(workers=2, bandwidth=1e9, rates={"zeromq": 5e8})
    assert transfer(fleet, [(0, 10**6)]) == [(0, pytest.approx(0.002 + 0.001))]
    assert transfer(fleet, [(0, 10**9)] * 2) == [(0, pytest.approx(2)), (1, pytest.approx(4))]


@pytest.mark.parametrize(
    ("rates", "nbytes", "last_s"),
    [(None, 100, 2), ({}, 100, 2 / 0.85), ({}, 1, 1.01)],
    ids=["without rates", "two streams", "one stream and a note"],
)
def test_with_rates_streams_to_several_peers_leave_a_part_of_the_link_idle(rates, nbytes, last_s):
    links = open_links(Fleet(workers=3, bandwidth=100, rates=rates))
    links.apply_requests(0, [make_message(1, 100), make_message(2, nbytes)], 0)
    assert take_all(links)[-1][0] == pytest.approx(last_s, rel=0.01)


@pytest.mark.parametrize("seed", range(5))
def test_a_shared_link_ends_an_exchange_when_the_simulators_does(seed):
    """The simulator shares it fairly, so only the order within the exchange differs."""
    fleet = parse_fleet("8 bandwidth=100 machines=2")
    messages = np.random.default_rng(seed).integers([0, 1], [4, 500], size=(12, 2)).tolist()
    traffic = Traffic(fleet.links.capacity)
    for sender, nbytes in messages:
        route = fleet.links.route(sender, 7)
        traffic.send(0.0, sender, None, nbytes, route.bandwidth, route.shared)
    while traffic.lines:
        traffic.through()
    assert transfer(fleet, messages)[-1][1] == pytest.approx(traffic.now_s)


def test_with_rates_one_stream_carries_only_its_window_in_a_round_trip():
    fleet = Fleet(workers=2, bandwidth=1e9, latency_s=0.05, rates={"zeromq": 1e12})
    last_s = transfer(fleet, [(0, 255 * 10**5)] * 2)[-1][1]
    assert last_s == pytest.approx(20 * 0.1 + 0.05, rel=1e-3)


def test_the_notes_of_a_free_evaluation_overtake_gossip_but_no_update():
    links = open_links("3 latency_s=1")
    gossip, update, *notes = (make_message(2, 1, number) for number in range(4))
    gossip.is_gossip, update.lead_ns = True, 10**8
    for sender, (first, note) in enumerate(zip((gossip, update), notes, strict=True)):
        note.lead_ns = NEVER_NS
        links.apply_requests(sender, [first, note], 0)
    links.hasten_messages(0)
    arrivals = [(msgspec.msgpack.decode(one.body), time_s) for time_s, _, one in take_all(links)]
    assert arrivals == [(2, 0), (1, 0.9), (3, 0.9), (0, 1)]


def test_jitter_keeps_the_order_of_a_link():
    numbers, times_s = zip(*transfer("2 jitter_s=1", [(0, 1)] * 50), strict=True)
    assert numbers == tuple(range(50))
    assert len(set(times_s)) > 1


def test_closed_links_deliver_their_messages_and_those_of_a_dead_machine_do_not():
    links = open_links("3 latency_s=1")
    for sender in 0, 1:
        links.apply_requests(sender, [make_message(2, 1)], 0)
    links.apply_requests(0, [CloseLinks()], 0)
    links.cut_links(1, 0)
    expected = [(0, LinkChange(1, False)), (1, make_message(0, 1)), (1, LinkChange(0, False))]
    assert [(time_s, one) for time_s, _, one in take_all(links)] == expected


def test_a_message_for_an_earlier_process_does_not_reach_its_successor():
    links = open_links("2 latency_s=1")
    links.apply_requests(0, [make_message(1, 1)], 0)
    links.cut_links(1, 0)
    links.apply_requests(1, [OpenLinks()], 0)
    links.apply_requests(0, [make_message(1, 1)], 0)  # it does not know of the change yet
    assert [one for _, to, one in take_all(links) if to == 1] == [LinkChange(0, True)]


def test_a_link_that_was_reset_comes_up_again_at_both_ends():
    links = open_links("2 1s")
    links.apply_requests(0, [ResetLink(1)], 0)
    changes = sorted((time_s, to, one.is_up) for time_s, to, one in take_all(links))
    assert changes == [(0, 0, False), (0, 1, False), (1, 0, True), (1, 1, True)]


# -- The hub -------------------------------------------------------------------------------------


def start_hub(fleet, **fields):
    """Return a hub whose machines have opened their links, and begun a batch of a second."""
    hub = Hub(fleet, seed=0)
    for index in range(fleet.workers):
        assert hub.list_awaited() == list(range(index, fleet.workers))
        hub.connect(index)
    for index in hub.begin_turns(hub.find_next_ns()):
        hub.add_report(index, Report(to_ns(1), [OpenLinks()], batches=1, origin_ns=0, **fields))
    return hub


def gossip_at_random(order_seed):
    """Return all turns of machines that pass messages on, and report in a random order."""
    hub, history = start_hub(parse_fleet("4 1s bandwidth=100 machines=2")), []
    order, numbers = random.Random(order_seed), itertools.count()
    while hub.now_ns < to_ns(10):
        turns = hub.begin_turns(hub.find_next_ns())
        history.append(turns)
        reports = {}
        for index, turn in turns.items():
            peer = (index + 2 + len(turn.arrivals) % 2) % 4
            messages = [make_message(peer, 10, next(numbers))]
            reports[index] = Report(turn.now_ns + to_ns(1), messages)
        for index in order.sample(sorted(reports), len(reports)):
            hub.add_report(index, reports[index])
    return history


def test_the_order_in_which_machines_report_changes_nothing():
    history = gossip_at_random(0)
    assert sum(len(turns) > 1 for turns in history) > 10
    assert all(gossip_at_random(seed) == history for seed in (1, 2, 3))


def sleep_until(hub, end_s):
    """Let all machines sleep for good, and run until a machine is killed or awaited."""
    while not (hub.victims or hub.list_awaited()) and hub.find_next_ns() <= to_ns(end_s):
        for index in hub.begin_turns(hub.find_next_ns()):
            hub.add_report(index, Report(batches=1))


def test_the_clock_waits_for_a_killed_machine_only_at_the_end_of_its_outage():
    hub = start_hub(Fleet(workers=2, outages=[Outage(worker=1, from_s=100, to_s=250)]))
    sleep_until(hub, 1000)
    assert (hub.victims, to_s(hub.now_ns)) == ([1], 100)
    hub.victims.clear()
    sleep_until(hub, 1000)
    assert (hub.list_awaited(), to_s(hub.now_ns)) == ([1], 250)
    welcome = hub.connect(1)
    assert (to_s(welcome.start_ns), welcome.batches, hub.restarts) == (250, 1, 0)


def test_the_clock_stands_until_a_crashed_machine_is_back_or_has_ended():
    hub = start_hub(parse_fleet("3 1s"))
    hub.disconnect(0)
    hub.disconnect(1)
    assert hub.list_awaited() == [0, 1]
    hub.connect(0)
    hub.remove(1)
    assert (hub.list_awaited(), hub.now_ns, hub.restarts) == ([], 0, 1)


def test_a_frozen_machine_is_killed_and_the_others_go_on():
    hub = start_hub(parse_fleet("2 1s"))
    hub.begin_turns(hub.find_next_ns())
    hub.add_report(0, Report(to_ns(1)))
    hub.give_up(1)
    assert hub.victims == [1]
    hub.give_up(1)  # nor does its successor come
    assert (hub.list_awaited(), hub.is_stalled) == ([], True)
    assert hub.begin_turns(hub.find_next_ns())[0].arrivals == [LinkChange(1, False)]


def test_machines_that_time_a_shared_gpu_have_their_turns_one_by_one():
    hub = start_hub(parse_fleet("3 stragglers=1x4"), runs_alone=True)
    assert list(hub.begin_turns(hub.find_next_ns())) == [0]


def test_no_time_is_lost_between_seconds_and_nanoseconds():
    assert (to_ns(0.1 + 0.2), to_s(to_ns(math.inf))) == (to_ns(0.3), math.inf)


# -- Fleets --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("4 loss=0.1", "loss"),
        ("4 links=direct(loss=0.1)", "loss"),
        ("4 attackers=1 attack=sign-flip", "attackers"),
        ("4 fixed_cost=0.5", "fixed_cost"),
        ("4 availability=failures(100, 10) on_outage=pause", "on_outage=pause"),
    ],
)
def test_what_cannot_be_emulated_is_refused_by_name(text, name):
    with pytest.raises(ConfigError, match=f"{name} cannot be emulated"):
        parse_fleet(text)


def test_costs_are_refused_unless_the_fleet_has_the_rates_that_replace_them(tmp_path):
    path, text = tmp_path / "fleet.toml", "[fleet]\nworkers = 2\ncosts = {step_s = 1}\n"
    path.write_text(text)
    with pytest.raises(ConfigError, match="costs cannot be emulated"):
        parse_fleet(str(path))
    path.write_text(text + "rates = {}")
    assert needs_emulation(parse_fleet(str(path)))


def test_only_a_plain_number_emulates_nothing():
    texts = "4", "4 1.0", "4 stragglers=1x2", "4 latency_s=1ms", "4 availability=failures(9, 1)"
    assert [needs_emulation(parse_fleet(text)) for text in texts] == [False, *[True] * 4]


def test_outages_that_would_pause_the_run_for_good_are_refused(tmp_path):
    (tmp_path / "fleet.toml").write_text(
        "[fleet]\nworkers = 2\noutages = [{worker = 0, from_s = 1}]"
    )
    fleet = parse_fleet(str(tmp_path / "fleet.toml"))
    check_can_finish(fleet, min_replicas=1)
    with pytest.raises(ConfigError, match="leave 1 of 2 machines"):
        check_can_finish(fleet, min_replicas=2)
