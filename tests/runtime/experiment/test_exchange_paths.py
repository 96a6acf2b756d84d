"""The costs of each method's path. The expected times are worked by hand."""

from dataclasses import replace

import pytest

from offbeat import ConfigError, Fleet
from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.runtime.calibration.rates import measure_rates
from offbeat.runtime.experiment.components import fleet_table, make_fleet
from offbeat.runtime.experiment.exchange_paths import (
    PATHS,
    Deployment,
    charge_path,
    count_replicated_s,
)
from offbeat.workers.fleet.rates import Rates

PARAMETERS = 250_000_000  # 1 GB
FREE = dict.fromkeys(vars(Rates()), 1e30)


def charge(algorithm, rate, has_gpu=True, costs=None, **deployment):
    """Return the costs if only one ``rate`` counts, at which the model takes a second."""
    fleet = Fleet(workers=4, rates=FREE | {rate: 1e9}, costs=costs)
    method = ALGORITHMS.parse(algorithm)
    charged = charge_path(fleet, method, Deployment(PARAMETERS, has_gpu, **deployment))
    return charged.costs and charged.costs.for_method(get_method_name(method))


def count_seconds(costs):
    return costs.step_s + costs.staging_s + 2e9 * costs.byte_s if costs else 0


@pytest.mark.parametrize("rate", [one for one in FREE if "gpu" not in one] + ["gpu_copy"])
def test_an_all_reduce_on_gpus_does_not_touch_the_host(rate):
    for algorithm in ("allreduce", "allreduce(compressor=int4)"):
        assert count_seconds(charge(algorithm, rate)) == 0


@pytest.mark.parametrize("rate", [one for one in FREE if "gpu" in one])
def test_cpus_pay_nothing_for_a_gpu(rate):
    for algorithm in ("allreduce", "async-allreduce(compressor=int4)", "async-diloco", "pure"):
        assert count_seconds(charge(algorithm, rate, has_gpu=False)) == 0


@pytest.mark.parametrize(
    ("algorithm", "deployment", "rate", "seconds"),
    [
        ("allreduce", {"has_gpu": False}, "gloo", 1),
        ("allreduce(compressor=int8)", {}, "gpu_quantise", 1),
        ("allreduce(compressor=rotated2)", {}, "gpu_rotate", 1),
        ("allreduce(compressor=rotated2)", {"has_gpu": False}, "host_rotate", 1),
        ("async-allreduce", {}, "gloo", 1),
        ("async-allreduce", {}, "zeromq", 0),
        ("async-allreduce", {}, "gpu_copy", 0.2),  # through pinned memory
        ("async-allreduce", {"shards": 4}, "gpu_copy", 0.05),
        ("async-allreduce(compressor=int4)", {"has_gpu": False}, "host_quantise", 1),
        ("async-allreduce", {"is_launched": True}, "gloo", 0),
        ("async-allreduce", {"is_launched": True}, "zeromq", 1),
        ("async-allreduce(compressor=int4)", {"is_launched": True}, "host_quantise", 0.3),
        ("async-diloco", {}, "gloo", 1),
        ("motef(compressor=topk(0.1))", {}, "gpu_sparsify", 2),
        ("motef(compressor=int4)", {}, "gpu_integers", 2),
        ("motef(compressor=int4)", {}, "gpu_one_bit", 0),
        ("motef(compressor=rotated1)", {}, "gpu_one_bit", 2),
        ("motef(compressor=rotated1)", {}, "gpu_quantise", 0),
        ("motef(compressor=rotated1)", {"has_gpu": False}, "host_quantise", 2),
        ("pure", {}, "zeromq", 1),
    ],
)
def test_each_method_pays_for_its_own_path(algorithm, deployment, rate, seconds):
    assert count_seconds(charge(algorithm, rate, **deployment)) == pytest.approx(seconds)


INT4 = 66 / 512  # of the bytes
SITES = {"name": "direct", "regions": {"a": [0, 1], "b": [2, 3]}, "shared": {"a": 1e9}}


@pytest.mark.parametrize(
    ("algorithm", "network", "seconds"),
    [
        ("pure", {}, 0),
        ("pure", {"bandwidth": 1e9}, 3),  # to each of the others
        ("shuffled-auto(compressor=int4)", {"bandwidth": 1e9}, 3 * INT4),
        ("shuffled-auto", {"links": SITES}, 4),
        ("delayed-nesterov-auto", {"bandwidth": 1e9}, 1.5),  # an all-reduce
        ("delayed-nesterov-auto(correct_drift=true)", {"bandwidth": 1e9}, 3),
        (
            "delayed-nesterov-auto(correct_drift=true, compressor=int4)",
            {"bandwidth": 1e9},
            3 * INT4,
        ),
    ],
)
def test_a_script_without_a_server_sends_to_the_other_ranks(algorithm, network, seconds):
    fleet = make_fleet({"workers": 4, "rates": FREE, **network})
    found = count_replicated_s(fleet, ALGORITHMS.parse(algorithm), Deployment(PARAMETERS, True))
    assert found == pytest.approx(seconds)


def test_every_path_has_only_known_rates():
    steps = {
        step
        for pair in PATHS.values()
        for one in pair
        for step in one.blocking | one.staged | one.per_worker
    }
    assert steps <= {*FREE, "own_pass", "own_compress", "own_message", "host_compress"}


def test_only_the_last_backward_pass_of_an_all_reduce_overlaps():
    share = charge("allreduce", "gloo").backward_share
    assert share == pytest.approx(2 / 3, rel=0.03)
    assert charge("allreduce", "gloo", accumulate=4).backward_share == share / 4
    assert charge("async-allreduce", "gloo").backward_share == pytest.approx(2 / 3 * 15 / 16)
    assert charge("async-allreduce", "gloo", shards=2).backward_share == 0


@pytest.mark.parametrize(("measured_s", "total_s"), [(0.5, 3), (4, 4)])
def test_measured_costs_count_as_a_part_of_the_path(measured_s, total_s):
    costs = {"methods": {"async-allreduce": {"step_s": measured_s}}}
    assert count_seconds(charge("async-allreduce", "gpu_pass", costs=costs)) == pytest.approx(
        total_s
    )


def test_a_calibrated_server_keeps_its_costs():
    assert count_seconds(charge("pure", "zeromq", costs={"methods": {"pure": {"step_s": 3}}})) == 3


def test_a_small_model_costs_nothing():
    fleet = Fleet(workers=4)
    assert charge_path(fleet, ALGORITHMS.parse("async-allreduce"), Deployment(1000, True)) is fleet


def test_rates_are_stored_with_the_fleet_and_validated():
    fleet = Fleet(rates={"gloo": "2GB/s"})
    assert make_fleet(fleet_table(fleet)).rates == replace(Rates(), gloo=2e9)
    assert "rates" not in fleet_table(Fleet())
    for rates in ({"gloo": 0}, {"glue": 1e9}):
        with pytest.raises(ConfigError, match=next(iter(rates))):
            Fleet(rates=rates)


@pytest.mark.wide
def test_ranks_that_share_a_core_share_its_rates(monkeypatch):
    monkeypatch.setattr("offbeat.runtime.calibration.rates.ENTRIES", 2**14)
    monkeypatch.setattr("offbeat.runtime.calibration.rates.statistics.median", lambda times: 1.0)
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    alone, shared = measure_rates(2), measure_rates(8)
    assert alone.keys() == {one for one in FREE if "gpu" not in one}
    assert shared == {name: rate / 4 for name, rate in alone.items()}
