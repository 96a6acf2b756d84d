"""What a step adds on a GPU. A small model with small pieces has the counts of GPT-2."""

import pytest
import torch
from step_counts import UNCORRECTED_NESTEROV, OperationCounter, count_step

from offbeat.algorithms.base import ALGORITHMS
from offbeat.runtime.calibration.rates import make_pair_exchange
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.studies.cell import CellJob
from offbeat.runtime.studies.script_cell import write_fleet_text
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.rates import Rates

SHRINK = 64
KEYS = "operations", "waits", "transfers", "small_uploads", "device_bytes", "memory"


def count_on_rank(rank, method):
    return count_step(rank, method, SHRINK)


def wide(*values):
    return pytest.param(*values, marks=pytest.mark.wide)


@pytest.mark.parametrize(
    ("method", "limits"),
    [
        ("motef-pairs", (1400, 7, 25, 8, 170, 6.7)),
        wide("motef-auto", (1600, 7, 27, 4, 170, 9.9)),
        wide("allreduce(compressor=int4)", (5000, 0, 0, 0, 100, 3.5)),
        wide("allreduce(compressor=rotated2)", (1500, 0, 0, 0, 120, 3.5)),
        wide("asgrad(compressor=int4)", (5400, 10, 13, 0, 200, 7.5)),  # its timing varies
        wide("delayed-nesterov-auto(compressor=int4)", (470, 2.5, 2.5, 0, 10.5, 2.5)),
        wide(UNCORRECTED_NESTEROV, (170, 2.5, 2.5, 0, 4.5, 0.5)),
        wide("async-diloco", (160, 2.5, 3.5, 0, 4.5, 0.5)),
    ],
)
def test_the_counts_of_a_step_do_not_grow(method, limits, pool):
    pool.restart()
    counts = pool.run(count_on_rank, method)[0]
    pool.restart()
    assert counts["operations"] > limits[0] / 2
    excess = {
        key: counts[key] for key, most in zip(KEYS, limits, strict=True) if counts[key] > most
    }
    assert not excess


@pytest.mark.parametrize(
    ("method", "workers", "models"),
    [
        ("asgrad(compressor=int4)", 4, 7.5),  # the limit above
        ("asgrad(compressor=int4)", 64, 22.5),
        ("asgrad(compressor=int4)", 0, 4.75),
        ("asgrad", 64, 3),
    ],
)
def test_the_estimate_has_a_byte_per_entry_for_each_sender_to_adam(method, workers, models):
    assert estimate_loop_memory(ALGORITHMS.parse(method), adaptive_workers=workers).gpu == models


def test_ddp_copies_each_gradient_to_its_bucket_and_back(pool):
    counts = pool.run(count_on_rank, "DDP")[0]
    assert (counts["operations"], counts["device_bytes"], counts["memory"]) == (2 * 148, 4, 1)


@pytest.mark.parametrize(
    ("compressor", "rate"), [("int4", "gpu_integers"), ("rotated1", "gpu_one_bit")]
)
def test_the_assumed_rate_of_messages_follows_from_their_memory_traffic(compressor, rate):
    x = torch.randn(2**20)
    exchange = make_pair_exchange(compressor, x)
    with OperationCounter() as counter:
        exchange()
    seconds = counter.nbytes / Rates().gpu_pass
    assert getattr(Rates(), rate) == pytest.approx(x.nbytes / seconds, rel=0.05)


@pytest.mark.parametrize(("is_earlier", "rates"), [(True, (8e9, 8e9)), (False, (14.5e9, 10.5e9))])
def test_a_stored_study_keeps_its_rates(is_earlier, rates, tmp_path):
    (file := tmp_path / "fleet.toml").write_text("[fleet]\nworkers = 2\nrates = {gloo = 2e9}\n")
    job = CellJob("a", {"fleet": str(file)}, None, has_earlier_rates=is_earlier)
    charged = Fleet.parse(write_fleet_text(job)).rates
    assert (charged.gloo, charged.gpu_integers, charged.gpu_one_bit) == (2e9, *rates)


def test_messages_take_a_given_rate_of_quantising():
    given = Fleet(rates={"gpu_quantise": "2GB/s", "gpu_one_bit": 1e9}).rates
    assert (given.gpu_integers, given.gpu_one_bit) == (2e9, 1e9)
    assert Fleet(rates={}).rates == Rates()
