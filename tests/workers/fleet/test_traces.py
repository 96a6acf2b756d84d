"""Traces written by other programs: what counts as a job, and what is refused."""

import json
import random
from pathlib import Path

import pytest

import offbeat
from offbeat import ConfigError, Fleet
from offbeat.core import input_rules
from offbeat.runtime.report.timeline import export
from offbeat.workers.fleet.traces import recorded_times, recorded_workers

HERE = Path(__file__).parent / "traces"
SWF = """; Version: 2.2
; MaxNodes: 4
1 0 5 30 1 -1 -1 1 -1 -1 1 7 1 -1 1 -1 -1 -1
2 1 0 -1 1 -1 -1 1 -1 -1 0 7 1 -1 1 -1 -1 -1
3 9 1 20 1 -1 -1 1 -1 -1 1 12 1 -1 1 -1 -1 -1
4 2 1 40 1 -1 -1 1 -1 -1 1 7 1 -1 1 -1 -1 -1
"""
ISO = """host,start,end
b,2026-01-01T00:00:09Z,2026-01-01 01:00:10+01:00
a,2026-01-01T00:00Z,2026-01-01T00:00:03Z
"""
RATES = {"__name__": "offbeat_worker_jobs_per_second", "worker": "w0"}
PROMETHEUS = {
    "status": "success",
    "data": {
        "resultType": "matrix",
        "result": [
            {"metric": {"__name__": "up"}, "values": []},
            {"metric": RATES, "values": [[0, "2"], [1, "0"], [9, "0.5"], [10, "1"]]},
        ],
    },
}

TWICE = {
    "data": {
        "result": [
            {"metric": RATES | {"instance": port}, "values": [[0, "2"], [1, "0"]]} for port in "ab"
        ]
    }
}


@pytest.mark.parametrize(
    ("text", "times"),
    [
        (SWF, [[40.0, 30.0], [20.0]]),
        (ISO, [[3.0], [1.0]]),
        ("node,elapsed\n9,1-00:00:01\n4,00:00:02\n", [[2.0], [86401.0]]),
        (json.dumps(PROMETHEUS), [[0.5, 0.5, 2.0]]),
    ],
)
def test_each_trace_format_is_read(tmp_path, text, times):
    path = tmp_path / "trace.txt"
    path.write_text(text)
    assert recorded_times(path, recorded_workers(path)) == times
    assert Fleet.parse(f"trace:{path}").workers == len(times)


def test_real_files_of_slurm_ray_and_torch_are_read():
    """A Slurm job counts once per node, whatever its steps; each array element is one job."""
    assert recorded_workers(HERE / "slurm.txt") == 2
    slurm = recorded_times(HERE / "slurm.txt", 2)
    assert slurm == [[2.0, 3.0, 2.0, 3.0, 2.0], [2.0, 3.0, 2.0, 3.0]]  # two were cancelled
    # A task of Ray has four spans, and its submission; a step of torch has operators.
    assert recorded_workers(HERE / "ray.json") == 3
    ray = recorded_times(HERE / "ray.json", 3)
    later = [seconds for mine in ray for seconds in mine[1:]]  # the first ones load what they need
    assert later == pytest.approx([0.1, 0.03, 0.03, 0.15, 0.05], abs=0.002)
    torch = recorded_times(HERE / "torch.json", 1)
    assert torch[0] == pytest.approx([0.02, 0.03, 0.04], abs=0.002)
    rates = recorded_times(HERE / "prometheus.json", 2)
    assert [len(mine) for mine in rates] == [52, 26]
    assert [mine[5] for mine in rates] == pytest.approx([0.25, 0.5], rel=0.01)
    # Written by evalys 4.0.7, of a simulation by Batsim; nobody knows whose job 60 was.
    users = [[265.8, 35.932, 88.51, 593.59, 593.59], [279.99, 279.99, 26.481, 290.53]]
    assert recorded_times(HERE / "swf.txt", 2) == users


def test_shuffled_rows_are_the_same_fleet(tmp_path):
    head, *rows = [f"{w},{t * 7 % 5},{t % 3 + t * 7 % 5 + 1}" for t in range(20) for w in "ab"]
    times = []
    for seed in range(3):
        random.Random(seed).shuffle(rows)
        (tmp_path / "t.csv").write_text("\n".join(["worker,start,end", head, *rows]))
        times.append(recorded_times(tmp_path / "t.csv", 2))
    assert times[0] == times[1] == times[2]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("JobID|State\n1|FAILED\n", "--format=JobID,NodeList,Start,End"),
        (
            "JobID  NodeList  Start\n------ -------- -----\n",
            "write it with TZ=UTC sacct --parsable2",
        ),
        (
            "JobID|NodeList|Start|End|State\n1.0|a|2026-01-01|2026-01-02|COMPLETED\n",
            "no job that began and ended",
        ),
        ("JobID|NodeList|Start|End\n1|a|b|c|d\n", "has 5 columns, and line 1 has 4"),
        ("; log\n1 2 3\n", "which has 18 numbers"),
        ("1 0 5 30 1 -1 -1 1 -1 -1 1 -1 -1 -1 -1 -1 -1 -1\n", "no job has a user id"),
        ('{"traceEvents": [{"ph": "X", "name": "aten::mm", "cat": "cpu_op"}]}', "with steps"),
        ('{"nodes": []}', "is not a Ray timeline"),
        ("[1, 2", "is not a Ray timeline"),
        ("host,start,end\na,5,2026-01-01\n", 'written as "5" and as "2026-01-01"'),
        (json.dumps(TWICE), 'worker "w0" is in several instances'),
        ("a,1700000000000,1700000001000\n", "its start is too large; times are in seconds"),
        ("1.5,0\n2.5,1\n", '"1.5" is not a worker; a trace has worker,seconds'),
        ("host,seconds\na,2026-01-01\n", 'its seconds "2026-01-01" is not a time'),
    ],
)
def test_unknown_trace_files_are_refused(tmp_path, text, said):
    (tmp_path / "file").write_text(text)
    with pytest.raises(ConfigError) as caught:
        recorded_workers(tmp_path / "file")
    assert said in str(caught.value)


def test_jobs_that_did_not_complete_are_left_out(tmp_path, caplog):
    states = ["COMPLETED", "FAILED", "CANCELLED by 1000", "TIMEOUT", "OUT_OF_MEMORY", "NODE_FAIL"]
    rows = [f"{k}|a|2026-01-01T00:00:00|2026-01-01T00:00:0{9 - k}" for k in range(len(states))]
    header = "JobID|NodeList|Start|End"
    path = tmp_path / "sacct"
    path.write_text("\n".join(map("|".join, zip([header, *rows], ["State", *states], strict=True))))
    assert recorded_times(path, 1) == [[9.0]]
    assert caplog.messages == []
    with input_rules.use(input_rules.LEGACY):  # a stored run keeps its times
        assert len(recorded_times(path, 1)[0]) == 6

    path.write_text("\n".join([header, *rows]))
    with pytest.raises(ConfigError, match=r"no column State.*Start,End,State"):
        recorded_times(path, 1)
    with input_rules.use(input_rules.LENIENT):
        assert len(recorded_times(path, 1)[0]) == 6

    jobs = [f"1 0 0 {9 - status} 1 -1 -1 1 -1 -1 {status} 7" + " -1" * 6 for status in (0, 1, 5)]
    path.write_text("\n".join(jobs))
    assert recorded_times(path, 1) == [[8.0]]


def test_the_wrong_file_of_a_run_is_refused(tmp_path):
    (tmp_path / "metrics.jsonl").write_text('{"time_s": 0, "loss": 1}\n')
    with pytest.raises(ConfigError, match="no job that began and ended"):
        recorded_workers(tmp_path / "metrics.jsonl")


def test_an_exported_run_is_the_trace_of_another(tmp_path):
    fleet = "3 lognormal(1.0) latency_s=0.5 availability=failures(20, 5) on_outage=lose"
    options = {"work": "local-steps(sgd, steps=5)", "stop": {"steps": 60}}
    offbeat.run("quadratic(3)", "async-local-sgd", fleet, folder=tmp_path / "a", **options)
    count = export(tmp_path / "a", path := tmp_path / "timeline.json")
    events = json.loads(path.read_text())
    assert len(events) == count
    assert sum(event["ph"] == "b" for event in events) == 60
    assert {event["name"] for event in events if event["ph"] == "i"} == {"left", "joined"}
    for one, other in zip(recorded_times(path, 3), recorded_times(tmp_path / "a", 3), strict=True):
        assert one == pytest.approx(other, abs=1e-8)
    (tmp_path / "runs.txt").write_text("a\na\n")  # as a comparison
    export(tmp_path, path)
    with pytest.raises(ConfigError, match="has the jobs of several runs"):
        recorded_workers(path)


def test_a_run_with_varying_local_steps_is_refused_as_a_trace(tmp_path):
    folder, path = tmp_path / "a", tmp_path / "timeline.json"
    offbeat.run("quadratic(3)", "scaffnew(p=0.3)", "3 1..3", stop={"steps": 9}, folder=folder)
    export(folder, path)
    for trace in (folder, path):
        with pytest.raises(ConfigError, match="how many local steps each job has"):
            recorded_workers(trace)
