"""Synchronous cells that differ only in their fleet train once, and equal separate runs."""

from pathlib import Path

import pytest

import offbeat
from offbeat.runtime.studies import cell
from offbeat.runtime.studies.lines import decode_line
from offbeat.runtime.studies.shared_training import group_by_training, run_shared_training
from offbeat.runtime.studies.study import Study

BENCHMARKS = sorted((Path(__file__).parents[3] / "examples" / "benchmark").glob("*.toml"))
BASE = {
    "task": "logistic:digits",
    "algorithm": "dsgd",
    "topology": "ring",
    "stop": {"steps": 11},
    "evaluate": {"steps": 4},
}
LINKS = {"name": "direct", "regions": {"a": "0..1", "b": "2..3"}, "shared": {"a": 100}}
FLEETS = ["4", "4 lognormal(1.0) bandwidth=1e4 jitter_s=0.1", {"workers": 4, "links": LINKS}]


def list_jobs(fleets=FLEETS, **changed):
    study = Study({"experiment": BASE | changed, "grid": {"fleet": fleets}})
    return [cell.CellJob(one.key, one.table, None) for one in study.plan({})[0]]


def drop_timing(text):
    return {k: v for k, v in decode_line(text).items() if k not in ("wall_s", "stacked")}


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"stop": {"steps": 400, "loss": 2.0}},
        {"algorithm": "allreduce", "topology": ""},
        {"algorithm": "motef(compressor='threshold(0.01)')", "topology": "matching"},
        {"algorithm": "choco(order=overlapped)", "record": {"nodes": True}},
        {"algorithm": "relaysgd", "topology": "double-binary-tree"},
        {"algorithm": "slowmo(period=3)", "work": "local-steps(steps=2)"},
    ],
)
def test_the_lines_equal_those_of_separate_runs(changed):
    jobs = list_jobs(**changed)
    assert group_by_training(jobs) == [jobs]
    shared = run_shared_training(jobs)
    for job in jobs:
        assert drop_timing(shared[job.cell]) == drop_timing(cell.run_cell(job))
    assert len({decode_line(text)["final"]["time_s"] for text in shared.values()}) == 3


@pytest.mark.parametrize(
    "changed",
    [
        {"mode": "asynchronous"},
        {"algorithm": "ad-psgd"},
        {"algorithm": "minibatch", "topology": ""},
        {"stop": {"seconds": 10}},
        {"evaluate": {"seconds": 3}},
        {"fleets": ["4", "5"]},
        {"fleets": ["4", "4 loss=0.1"]},
        {"fleets": ["4", "4 availability=failures(9, 2)"]},
    ],
)
def test_cells_whose_training_depends_on_the_fleet_run_alone(changed):
    assert group_by_training(list_jobs(**changed)) == []


@pytest.mark.wide
def test_a_study_mixes_servers_graphs_and_all_reduce(tmp_path):
    methods = {
        "algorithm": ["allreduce", "dsgd", "pure", "diloco"],
        "topology": ["", "ring", "", ""],
        "work": ["", "", "", "local-steps(steps=2)"],
    }
    base = {"task": "logistic:digits", "stop": {"steps": 8}, "scheduler": "warmup(warmup=2)"}
    source = {"experiment": base, "zip": [methods], "grid": {"fleet": ["4", "4 1..3"]}}
    result = offbeat.study(source | {"tune": {"grid": {"scheduler.scale": [0.1, 1]}}}, tmp_path)
    assert [(row["error"], row["scheduler.scale"]) for row in result.rows] == [(None, 1)] * 8
    assert result.report().exists()


@pytest.mark.parametrize("path", BENCHMARKS, ids=lambda path: path.stem)
def test_the_standard_benchmark_compares_methods_at_equal_times(path, monkeypatch):
    monkeypatch.chdir(path.parent)
    expected = {"small": 11 * 6, "full": 12 * 4 * 2, "momentum": 3 * 3}
    assert len(Study.read(path, build=False).settings()) == expected[path.stem]
