"""What a step adds on a GPU. A small model with small pieces has the counts of GPT-2."""

from collections import Counter

import pytest
import ranks
import torch
from fused_costs import count_fused_stages
from step_counts import UNCORRECTED_NESTEROV, OperationCounter, count_step
from torch.utils._python_dispatch import _disable_current_modes

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.fused import FUSED_VARIABLE
from offbeat.runtime.calibration.rates import make_gpu_jobs
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.studies.cell import CellJob
from offbeat.runtime.studies.script_cell import write_fleet_text
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.rates import Rates, find_earlier_rates

SHRINK = 64
KEYS = "operations", "waits", "transfers", "small_uploads", "device_bytes", "memory"


def count_on_rank(rank, method, is_fused=True):
    return count_step(rank, method, SHRINK, is_fused)


def wide(*values):
    return pytest.param(*values, marks=pytest.mark.wide)


@pytest.mark.parametrize(
    ("method", "is_fused", "limits"),
    [
        ("motef-pairs", False, (1450, 1, 5, 2, 182, 7.8)),
        wide("allreduce(compressor=int4)", False, (5800, 0, 0, 0, 103, 3.5)),
        wide("motef-pairs", True, (235, 1, 5, 2, 42, 7.8)),
        wide("motef-auto", True, (145, 1, 3, 0, 44, 10.5)),
        wide("allreduce(compressor=int4)", True, (440, 0, 0, 0, 12, 3.5)),
        wide("allreduce(compressor=rotated2)", True, (300, 0, 0, 0, 17.5, 3.5)),
        wide("asgrad(compressor=int4)", True, (160, 1, 13, 0, 40, 7.5)),  # its timing varies
        wide("delayed-nesterov-auto(compressor=int4)", True, (170, 1, 3.5, 0, 10.5, 2.5)),
        wide(UNCORRECTED_NESTEROV, True, (170, 1, 2.5, 0, 4.5, 0.5)),
        wide("async-diloco", True, (160, 1, 3.5, 0, 4.5, 0.5)),
    ],
)
def test_the_counts_of_a_step_do_not_grow(method, is_fused, limits, pool, monkeypatch):
    monkeypatch.setattr(ranks, "LIMIT_S", 600.0)  # Inductor schedules every stage
    pool.restart()
    counts = pool.run(count_on_rank, method, is_fused)[0]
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


@pytest.mark.wide
@pytest.mark.parametrize("rate", ["gpu_quantise", "gpu_rotate", "gpu_integers", "gpu_one_bit"])
def test_an_assumed_rate_follows_from_the_memory_traffic_of_the_fused_path(rate, monkeypatch):
    monkeypatch.setenv(FUSED_VARIABLE, "1")
    x, counts = torch.randn(2**18), Counter()
    with count_fused_stages(lambda **amounts: counts.update(amounts), _disable_current_modes):
        job, vectors = make_gpu_jobs(x)[rate]
        counts.clear()
        with OperationCounter() as unfused:
            job()
    seconds = (counts["device_bytes"] + unfused.nbytes) / Rates().gpu_pass
    assert getattr(Rates(), rate) == pytest.approx(vectors * x.nbytes / seconds, rel=0.1)


@pytest.mark.parametrize(
    ("release", "given", "rates"),
    [
        ("0.9.0", "", (8e9, 8e9, 8e9)),
        ("0.11.0", "", (8e9, 14.5e9, 10.5e9)),
        ("0.11.0", " rates={} device=cuda", (8e9, 14.5e9, 10.5e9)),
        ("0.11.0", " rates={gpu_one_bit=1GB/s} device=cuda", (8e9, 14.5e9, 1e9)),
        ("0.10.0", " rates={gpu_quantise=3e9}", (3e9, 3e9, 3e9)),
        ("0.12.0", "", (Rates().gpu_quantise, Rates().gpu_integers, Rates().gpu_one_bit)),
    ],
)
def test_a_stored_study_keeps_its_rates(release, given, rates, tmp_path, caplog):
    (file := tmp_path / "fleet.toml").write_text("[fleet]\nworkers = 2\nrates = {gloo = 2e9}\n")
    earlier = find_earlier_rates([offbeat.__version__, release])
    job = CellJob("a", {"fleet": f"{file}{given}"}, None, earlier_rates=earlier)
    fleet = Fleet.parse(write_fleet_text(job))
    assert (fleet.rates.gpu_quantise, fleet.rates.gpu_integers, fleet.rates.gpu_one_bit) == rates
    assert (fleet.rates.gloo, fleet.device) == (2e9, "cuda" if "cuda" in given else None)
    assert not caplog.records


def test_messages_take_a_given_rate_of_quantising():
    given = Fleet(rates={"gpu_quantise": "2GB/s", "gpu_one_bit": 1e9}).rates
    assert (given.gpu_integers, given.gpu_one_bit) == (2e9, 1e9)
    assert Fleet(rates={}).rates == Rates()
