"""The checks of `make storm` detect the faults that they are meant to detect."""

import sys
from pathlib import Path

import numpy as np

import offbeat
from offbeat.runtime.api import api
from offbeat.runtime.run.records import read_trace

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))
import storm
import storm_stalls


def test_a_duplicated_or_missing_update_is_detected(tmp_path):
    offbeat.run("quadratic(5)", "pure(lr=0.01)", "3 1..3", stop={"steps": 50}, folder=tmp_path)
    trace, state = read_trace(tmp_path / "trace.jsonl"), api.read_checkpoint(tmp_path)
    worker, job = trace[7, 1:3].astype(int)
    assert storm.unsound(trace, state) == []
    (twice,) = storm.unsound(np.insert(trace, 20, trace[7], 0), state)
    assert twice == f"job {job} of worker {worker} counts twice"
    (gone,) = storm.unsound(np.delete(trace, 7, 0), state)
    assert gone == f"job {job} of worker {worker} is gone without a word"


def test_faults_have_the_requested_rate_and_are_reproducible():
    one, same, other = (storm.storm(seed, 60.0, 36_000.0, 4, ("kill", "cut")) for seed in (1, 1, 2))
    assert one == same != other
    assert 500 < len(one) < 700
    assert storm.storm(1, 0.0, 3600.0, 4, ("kill",)) == []


def test_a_job_that_counts_twice_is_detected_unless_its_node_has_rejoined(tmp_path):
    job, joined = "[0.1, 1, 7, 0, 0, 0.0, 0.1]", '{"inputs": {"1": [["start", 2, true, 0]]}}'
    trace = tmp_path / "trace.jsonl"
    trace.write_text("\n".join(["[]", job, joined, job]))
    assert list(storm_stalls.find_repeated_jobs(trace)) == []
    trace.write_text("\n".join(["[]", job, job]))
    assert list(storm_stalls.find_repeated_jobs(trace)) == [f"job 7 of 1 counts twice in {trace}"]
