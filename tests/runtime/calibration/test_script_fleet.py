"""The fleet that ``calibrate --hosts`` derives from its measurements."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from devices import DEVICES, simulate_named_device  # noqa: F401

from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.deploy.bandwidth import choose_targets
from offbeat.runtime.calibration import rates
from offbeat.runtime.calibration.output import write_fleet
from offbeat.runtime.calibration.script_fleet import build_fleet_table, summarize_machine
from offbeat.runtime.distributed import batch_timer
from offbeat.runtime.distributed.batch_timer import ShareTime, UnchangedTimer
from offbeat.runtime.distributed.peers.fleet.timed import ModelOpened, ScriptEnded, ShareTimed
from offbeat.runtime.emulation.fleets import check_can_finish, parse_fleet
from offbeat.workers.fleet.rates import Rates


def list_entries(times_s, batches=1, parameters=100):
    shares = [ShareTimed(ShareTime(batches, float(time_s), 0.0)) for time_s in times_s]
    return [ModelOpened(parameters, "cpu"), *shares]


def make_fleet(folder, slots, links, host_rates=({"gloo": 1e9},)):
    machine = summarize_machine("a", list_entries([1] * 10))
    machines = {f"m{index}": machine for index in range(sum(slots.values()))}
    table, notes = build_fleet_table(machines, slots, links, host_rates)
    write_fleet(folder / "fleet.toml", table, "in a test", notes)
    fleet = parse_fleet(str(folder / "fleet.toml"))
    check_can_finish(fleet, 1)
    return fleet, notes


def connect(hosts, find_link):
    return {(a, b): find_link(a, b) for a in hosts for b in hosts if a != b}


def test_the_spread_of_micro_batches_is_recovered_from_whole_steps():
    times_s = np.random.default_rng(0).lognormal(0.0, 0.2, (2000, 4))
    machine = summarize_machine("a", list_entries(times_s.sum(1), batches=4))
    assert machine.batch_s == pytest.approx(np.exp(0.2**2 / 2), rel=0.01)
    assert machine.sigma == pytest.approx(0.2, rel=0.05)
    assert not machine.notes


def test_an_unchanged_script_is_charged_its_loader_and_its_step_but_no_waits(monkeypatch):
    clock, entries = SimpleNamespace(busy_s=0.0, waited_s=0.0), [ModelOpened(1, "cpu")]
    clock.perf_counter = lambda: clock.busy_s + clock.waited_s
    monkeypatch.setattr(batch_timer, "time", clock)
    optimizer = torch.optim.SGD([torch.zeros(1)])
    monkeypatch.setattr(
        batch_timer, "register_optimizer_step_post_hook", optimizer.register_step_post_hook
    )
    timer = UnchangedTimer(
        before_share=lambda: None,
        after_share=lambda share: entries.append(ShareTimed(share)),
        wait_for_device=lambda: None,
        read_waited_s=lambda: clock.waited_s,
    )
    for step in range(21):
        for _ in range(4):
            clock.busy_s += 1  # the loader
            timer.begin_fetching()
            timer.begin_share(1)
            clock.busy_s += 5
            clock.waited_s += 30  # as in SyncBatchNorm
            timer.end_share()
        optimizer.step()
        clock.busy_s += 8 + 100 * (step % 5 == 0)  # the step, and an evaluation
        clock.waited_s += 70
    machine = summarize_machine("a", entries, kind=ScriptKind.UNCHANGED)
    assert (machine.batch_s, machine.sigma, machine.batches) == (1 + 5 + 8 / 4, 0, 40)
    assert "a batch takes 13,000.0 ms" in machine.notes[0]


def test_a_short_run_loses_its_warm_up_and_gets_a_note():
    machine = summarize_machine("a", [*list_entries([9] * 5 + [1] * 3), ScriptEnded("it saves.")])
    assert machine.batch_s == 1
    assert ["it saves" in machine.notes[0], "only 8 steps" in machine.notes[1]] == [True, True]


def test_the_last_model_counts():
    machine = summarize_machine("a", list_entries([1] * 6) + list_entries([3] * 10, parameters=7))
    assert (machine.batch_s, machine.model.parameters) == (3, 7)
    assert "2 models" in machine.notes[0]


def test_machines_without_steps_or_with_different_models_are_refused():
    with pytest.raises(ConfigError, match="on a it has ended without a step"):
        summarize_machine("a", [])
    machines = {
        name: summarize_machine(name, list_entries([1] * 10, parameters=size))
        for name, size in {"a": 5, "b": 6}.items()
    }
    with pytest.raises(ConfigError, match="5 on a, 6 on b"):
        build_fleet_table(machines, {"a": 2}, {}, [{"gloo": 1e9}])


def test_equal_links_scale_to_more_workers_with_the_slowest_rates(tmp_path):
    links = connect("abc", lambda a, b: (0.01, 1e6 if a == "a" else 1.05e6))
    host_rates = [{"gloo": 2e9, "zeromq": 1e8}, {"gloo": 1e9, "zeromq": 2e8, "gpu_copy": 5e9}]
    make_fleet(tmp_path, dict.fromkeys("abc", 1), links, host_rates)
    fleet = parse_fleet(f"{tmp_path / 'fleet.toml'} workers=16")
    assert (fleet.workers, fleet.latency_s, fleet.bandwidth) == (16, 0.01, 1.05e6)
    assert fleet.rates == Rates(gloo=1e9, zeromq=1e8, gpu_copy=5e9)


def test_unequal_links_keep_their_directions_and_slots_share_one(tmp_path):
    slots = {"server": 2, "b": 1, "far": 1}
    links = connect(slots, lambda a, b: (0.05 * ("far" in (a, b)), 1e6 if a == "far" else 1e8))
    found = make_fleet(tmp_path, slots, links)[0].links
    assert found.route(3, 0)[:2] == (0.05, 1e6)
    assert found.route(0, 3)[:2] == (0.05, 1e8)
    assert found.route(1, 2)[:2] == (0.0, 1e8)
    assert (found.route(0, 1).bandwidth, found.route(0, 1).shared) == (1e9, ())
    assert found.route(0, 2).shared == found.route(1, 2).shared != ()


def test_a_slow_host_is_found_from_a_sample_of_many_links(tmp_path):
    hosts = [f"h{index}" for index in range(12)]

    def find_link(a, b):
        is_measured = b in choose_targets(hosts, hosts.index(a))
        return 0.001, (1e6 if "h5" in (a, b) else 1e8) if is_measured else None

    fleet, notes = make_fleet(tmp_path, dict.fromkeys(hosts, 1), connect(hosts, find_link))
    for a, b in connect(range(12), lambda a, b: None):
        assert fleet.links.route(a, b).bandwidth == (1e6 if 5 in (a, b) else 1e8)
    assert "84 of the 132 bandwidths were not measured" in notes[0]


@pytest.mark.parametrize("name", DEVICES)
def test_every_rate_of_a_gpu_is_measured(name, monkeypatch):
    monkeypatch.setattr(rates, "ENTRIES", 2**14)
    measured = rates.measure_gpu_rates(name)
    assert measured.keys() == {key for key in vars(Rates()) if key.startswith("gpu")}
    assert vars(Rates(**measured)).items() >= measured.items()


@pytest.mark.parametrize(
    ("device", "measured", "bandwidth"),
    [("cpu", {}, 1e9), ("cuda", {"nccl": 8e10}, 8e10), ("cuda", {}, 1e10)],
)
def test_the_slots_of_a_host_are_joined_by_the_back_end_of_ddp(device, measured, bandwidth):
    machine = summarize_machine("a", [ModelOpened(100, device), *list_entries([1] * 10)[1:]])
    host_rates = [{"gloo": 1e9} | measured]
    table, notes = build_fleet_table({"a": machine, "b": machine}, {"h": 2}, {}, host_rates)
    assert (table["bandwidth"], table["rates"]) == (bandwidth, {"gloo": 1e9})
    assert any("assumed" in note for note in notes) == (bandwidth == 1e10)


def test_nccl_has_the_rate_of_the_bytes_that_a_ring_sends(monkeypatch):
    times_s, zeros = [0.0], torch.zeros
    monkeypatch.setattr(rates, "ENTRIES", 1000)
    monkeypatch.setattr(rates, "time", SimpleNamespace(perf_counter=lambda: sum(times_s)))
    monkeypatch.setattr(torch, "zeros", lambda count, device: zeros(count))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr("torch.cuda.nccl.is_available", lambda tensors: True)
    monkeypatch.setattr("torch.cuda.nccl.all_reduce", lambda tensors: times_s.append(2.0))
    assert rates.measure_nccl(4) == 1.5 * 4000 / 2.0
    assert rates.measure_nccl(1) is None
