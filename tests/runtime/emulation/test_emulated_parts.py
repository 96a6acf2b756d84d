"""The emulation's clock, links and batches in one process. All times here are emulated ones."""

import math
import threading
import time
from contextlib import closing

import numpy as np
import pytest

from offbeat import ConfigError
from offbeat.runtime.emulation.fleets import check_can_finish, needs_emulation, parse_fleet
from offbeat.runtime.emulation.links import LinkDelays
from offbeat.runtime.emulation.machine import EmulatedMachine, EmulationSettings
from offbeat.runtime.emulation.shared_clock import DRIVER
from offbeat.runtime.gossip.messages import Envelope
from offbeat.runtime.gossip.node.effects import Send
from offbeat.runtime.launch.fleet import emulator as emulator_module
from offbeat.runtime.launch.fleet.emulator import Emulator
from offbeat.runtime.network.links import LinkEvent


@pytest.fixture
def open_machine(tmp_path):
    """Return a function that makes the last machine of a fleet, at the start of its run."""
    clocks = []

    def make(text):
        fleet = parse_fleet(text)
        settings = EmulationSettings(fleet, fleet.law(), pace=0.001)
        clocks.append(clock := settings.open_clock(tmp_path))
        machine = EmulatedMachine(settings, clock, fleet.workers - 1)
        machine.script.set_active(True)
        with clock.changing() as now_s:
            clock.start_run(now_s)
            clock.limits_s[DRIVER] = math.inf
        return machine

    yield make
    for clock in clocks:
        clock.close()


def read_run_s(machine):
    return machine.clock.read_s() - machine.clock.origin_s


@pytest.mark.parametrize("law", ["100ms", "lognormal(1.0)", "exponential", "1..3"])
def test_batches_take_the_simulators_times_however_slow_the_host_is(law, open_machine):
    machine = open_machine(f"3 {law} stragglers=1x4")
    pacer, timing = machine.make_pacer([4], lambda: None), machine.fleet.timing(0, 0)
    expected_s = 0.0
    for share in range(3):
        pacer.begin_share(2)
        time.sleep(0.03)  # 30 emulated seconds
        pacer.end_share()
        for number in 2 * share, 2 * share + 1:
            expected_s = timing.plan(2, number, 0, expected_s)[1]
        assert read_run_s(machine) == pytest.approx(expected_s)


def test_the_buckets_of_a_large_model_appear_during_the_last_backward_pass(open_machine):
    machine = open_machine("1 3s")
    pacer, times_s = machine.make_pacer([2**23] * 4, lambda: None), []
    pacer.begin_share(2)
    for index in [3, 2, 1, 0] * 2:
        pacer.add_gradient(index)
        times_s.append(read_run_s(machine))
    assert times_s[4:] == pytest.approx([4.5, 5, 5.5, 6])


def test_a_straggler_without_speeds_multiplies_its_own_time(open_machine):
    machine, busy_s = open_machine("2 stragglers=1x4"), [0.0]
    machine.script.read_busy_s = lambda: sum(busy_s)
    pacer = machine.make_pacer([4], lambda: None)
    for _ in range(3):
        busy_s.append(100)  # an evaluation
        pacer.begin_fetching()
        pacer.begin_share(1)
        pacer.finish_before_step(lambda: busy_s.append(2))()
        busy_s.append(0.5)  # the optimiser's step
        pacer.end_share()
    assert read_run_s(machine) == pytest.approx(3 * 4 * 2.5)


def test_no_time_passes_while_a_woken_thread_gets_to_work(open_machine):
    machine, seen_s = open_machine("1 1s"), []
    machine.thread.set_active(True)

    def wait_for_script():
        while not machine.woken.wait(1000):
            pass
        time.sleep(0.05)
        seen_s.append(read_run_s(machine))

    thread = threading.Thread(target=wait_for_script)
    thread.start()
    machine.script.sleep_until(machine.clock.origin_s + 7)
    machine.woken.set()
    machine.script.set_active(False)
    thread.join()
    assert seen_s == pytest.approx([7])


def transfer(machine, messages):
    """Send (sender, bytes) to the machine, and return the numbers and times of the arrivals."""
    ends = [LinkDelays(machine.clock, machine.fleet, 0, one) for one in range(machine.index + 1)]
    for end in ends[:-1]:
        list(end.deliver([LinkEvent(machine.index, True)]))
    for number, (sender, nbytes) in enumerate(messages):
        send = ends[sender].stamp(Send(machine.index, "part", number, (bytes(nbytes), None)))
        envelope = Envelope(send.to, sender, 0, 0, send.kind, number, send.items)
        assert list(ends[-1].deliver([envelope])) == []
    arrivals = []
    while ends[-1].next_due_s < math.inf:
        machine.script.sleep_until(ends[-1].next_due_s)
        arrivals += [(one.number, read_run_s(machine)) for one in ends[-1].deliver([])]
    return arrivals


def test_messages_queue_on_their_senders_link(open_machine):
    machine = open_machine("3 bandwidth=100 latency_s=0.5")
    arrivals = transfer(machine, [(0, 100), (0, 300), (1, 200)])
    np.testing.assert_allclose(arrivals, [(0, 1.5), (2, 2.5), (1, 4.5)])


def test_workers_on_one_machine_share_its_link(open_machine):
    arrivals = transfer(open_machine("4 bandwidth=100 machines=2"), [(0, 100), (1, 100)])
    np.testing.assert_allclose(arrivals, [(0, 1), (1, 2)])


def test_jitter_keeps_the_order_of_a_link(open_machine):
    numbers, times_s = zip(*transfer(open_machine("2 jitter_s=1"), [(0, 1)] * 50), strict=True)
    assert numbers == tuple(range(50))
    assert len(set(times_s)) > 1


def test_the_clock_gives_up_on_a_script_that_sleeps(monkeypatch):
    monkeypatch.setattr(emulator_module, "IDLE_S", 0.02)
    monkeypatch.setattr(emulator_module, "_is_running", lambda pid: False)
    with closing(Emulator(parse_fleet("1 1s"), None, math.inf)) as emulator:
        clock = emulator.clock
        with clock.changing() as held_s:
            clock.limits_s[clock.script_slots] = held_s
        for _ in range(5):
            emulator.poll()
            time.sleep(0.02)
        assert clock.read_s() > held_s
        assert "stopped waiting" in emulator.describe_pace()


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
