"""Timelines are computed from a stream of the trace, in memory that does not grow with the run."""

import shutil
import tracemalloc
from functools import partial

import numpy as np
import pytest

import offbeat
from offbeat.runtime.api.trace_summary import find_first_arrivals, summarize_timeline
from offbeat.runtime.report import report
from offbeat.runtime.run import records


def add_up_job_by_job(trace):
    """Return the seconds of computing, communicating and queueing."""
    free = {}
    compute = 0.0
    communicate = 0.0
    queue = 0.0
    for time_s, worker, _, read_step, _, start, end in sorted(trace.tolist(), key=lambda r: r[5]):
        assigned = min(start, trace[trace[:, 4] < read_step, 0].max(initial=0))
        waits = free.get(worker, 0) > assigned
        compute += end - start
        queue += waits * (start - assigned)
        communicate += (not waits) * (start - assigned) + time_s - end
        free[worker] = end
    return compute, communicate, queue


@pytest.mark.each(3)
@pytest.mark.parametrize("algorithm", ["pure", "random", "fedbuff"])
@pytest.mark.parametrize("chunks", [1, 7, 300])
def test_chunks_give_the_timeline_of_the_whole_trace(algorithm, chunks):
    fleet = "6 lognormal(1.0) stragglers=1x20 latency_s=0.2"
    trace = offbeat.run("quadratic(2)", algorithm, fleet, stop={"gradients": 300}).trace
    found = summarize_timeline(partial(np.array_split, trace, chunks), 6, gossip=False)
    shares = found["shares"]
    end_s = trace[:, 0].max()
    seconds = [6 * end_s * shares["compute"], 6 * end_s * shares["communicate"]]
    assert [*seconds, end_s * shares["queue"]] == pytest.approx(add_up_job_by_job(trace))
    assert found["spans"] == summarize_timeline(lambda: [trace], 6, gossip=False)["spans"]
    first = find_first_arrivals(np.array_split(trace[::-1], chunks), 20)
    np.testing.assert_array_equal(first[:, 0], trace[:20, 0])


def test_a_line_that_is_still_being_written_is_left_out(tmp_path):
    result = offbeat.run("quadratic(2)", "pure", 2, stop={"steps": 10}, folder=tmp_path)
    whole = result.trace
    with (tmp_path / "trace.jsonl").open("a") as file:
        file.write("[11.0,1,")
    np.testing.assert_array_equal(records.read_trace(tmp_path / "trace.jsonl"), whole)


@pytest.mark.parametrize(("algorithm", "topology"), [("pure", None), ("dsgd", "ring")])
@pytest.mark.parametrize("chunk_bytes", [1, 200, 2**20])
def test_a_result_keeps_its_own_trace_after_the_run_is_extended(
    algorithm, topology, chunk_bytes, tmp_path, monkeypatch
):
    monkeypatch.setattr(records, "CHUNK_BYTES", chunk_bytes)
    run = partial(offbeat.run, "quadratic(2)", algorithm, "3 1..3", topology)
    first = run(stop={"steps": 10}, folder=tmp_path)
    loaded = offbeat.resume(tmp_path)
    second = offbeat.resume(tmp_path, overrides=["stop.steps=20"])
    third = offbeat.resume(tmp_path, overrides=["stop.steps=30"])
    for result, steps in [(first, 10), (loaded, 10), (second, 20), (third, 30)]:
        expected = run(stop={"steps": steps}).trace
        np.testing.assert_array_equal(np.concatenate([*result.read_trace_chunks()]), expected)
        np.testing.assert_array_equal(result.trace, expected)


@pytest.mark.parametrize("steps", [5, 20])
def test_a_result_refuses_the_trace_of_a_later_run_in_its_folder(steps, tmp_path):
    run = partial(offbeat.run, "quadratic(2)", "pure", folder=tmp_path / "run")
    first = run(2, stop={"steps": 10})
    shutil.rmtree(tmp_path / "run")
    run(3, stop={"steps": steps})
    with pytest.raises(offbeat.StorageError, match="no longer has this result's trace"):
        len(first.trace)


@pytest.mark.wide
def test_the_memory_of_a_report_does_not_grow_with_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "CHUNK_BYTES", 2**16)
    peaks = []
    for steps in (5_000, 50_000):
        folder = tmp_path / str(steps)
        parts = "quadratic(2)", "pure(lr=0.001)", "20 lognormal(1.0)"
        offbeat.run(*parts, stop={"steps": steps}, folder=folder)
        tracemalloc.start()
        report.collect_data([folder])
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert (peaks[1] - peaks[0]) / 45_000 < 8  # bytes per step: not even one column


def summarize_run(folder, *arguments, **options):
    result = offbeat.run("quadratic(2)", *arguments, folder=folder, **options)
    (timeline,) = report.collect_data([folder])["timelines"]
    return result, timeline


def test_workers_that_are_always_busy_are_not_reported_as_waiting(tmp_path):
    """The stragglers' jobs are unfinished at the end, so the trace lacks them."""
    fleet = "16 lognormal(0.5) stragglers=2x10"
    result, timeline = summarize_run(tmp_path, "pure", fleet, stop={"steps": 40})
    assert result.final["busy"] == pytest.approx(1)
    assert timeline["shares"]["compute"] == pytest.approx(1)
    assert timeline["shares"]["wait"] == pytest.approx(0)


def test_a_short_gossip_run_is_drawn_whole(tmp_path):
    _, timeline = summarize_run(tmp_path, "dsgd", 8, "ring", stop={"steps": 100})
    assert timeline["until_s"] == timeline["end_s"] == 100
    assert len(timeline["spans"]) == 800


def test_a_long_run_has_its_first_jobs_and_the_load_of_the_whole_run(tmp_path):
    result, timeline = summarize_run(tmp_path, "dsgd", "4 1..4", "ring", stop={"steps": 500})
    assert timeline["until_s"] >= 25 * 4  # rounds of four seconds
    edges = np.linspace(0, timeline["end_s"], len(timeline["load"][0]) + 1)
    for worker, load in enumerate(timeline["load"]):
        starts, ends = result.trace[result.trace[:, 1] == worker, 5:].T
        overlaps = np.minimum(ends[:, None], edges[1:]) - np.maximum(starts[:, None], edges[:-1])
        assert load == pytest.approx(overlaps.clip(0).sum(axis=0) / edges[1], abs=0.0051)
