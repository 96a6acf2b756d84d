"""The merged records and their report, from journals whose times are given."""

import math
from contextlib import closing
from pathlib import Path

import pytest

from offbeat.runtime.distributed.reporting import journal as entries
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.launch.fleet import agent
from offbeat.runtime.launch.fleet.folder import FleetFolder
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.fleet.records import FleetRecords
from offbeat.runtime.report import report, script_timeline
from offbeat.runtime.report.recorded import read_rows
from offbeat.runtime.run.loop_folder import ACTIVITIES

SETTINGS = """seed = 0
clock = "real"
task = {name = "training loop"}
algorithm = {name = "allreduce"}
fleet = {workers = 2}
training_loop = {local_steps = 1}
"""


def record_run(out, settings=SETTINGS, fleet="2", **first_step):
    """Steps take 5 s, of which w0 computes 1 s, w1 4 s, and the mean travels 1 s. w0 misses one."""

    def start(time_s):
        opened = entries.Opened(time_s, settings, 0), entries.Joined(time_s)
        return [*opened, entries.Began(time_s), entries.FirstStep(time_s, first_step)]

    def take_step(step, work_s, count):
        entered_s, end_s = 5 * step - 5 + work_s, 5 * step
        return [
            entries.RoundEntered(entered_s, str(step)),
            entries.Blocked(end_s - 0.5, entered_s),
            entries.MeanArrived(end_s, str(step)),
            entries.Blocked(end_s, end_s - 0.5),
            entries.Counted(end_s, 0, step, {"batches": count}, {"loss": (work_s / step, 1)}),
        ]

    fast = [*start(0), *take_step(1, 1, 1), entries.Died(5.5, ""), *start(10), *take_step(3, 1, 1)]
    slow = [*start(0), *(entry for step in (1, 2, 3) for entry in take_step(step, 4, step))]
    plan = FleetPlan(parse_fleet("2"), fleet, None, Path("train.py"), [], out)
    with closing(FleetFolder(plan)) as folder:
        records = FleetRecords(folder, plan.names)
        for index, own in enumerate([fast, [*slow, entries.Blocked(30, 20)]]):
            for entry in own:
                records.add(index, entry, entry.time_s + 1000)
        return records.finish("finished")


def test_each_second_of_each_machine_has_one_activity(tmp_path):
    summary = record_run(tmp_path)
    assert summary["time_s"] == 15
    times_s = [[worker[f"{key}_s"] for key in ACTIVITIES] for worker in summary["workers"]]
    assert times_s == [[2.5, 2, 6, 4.5], [12, 3, 0, 0]]
    assert [worker["batches"] for worker in summary["workers"]] == [2, 3]


def test_the_curve_goes_on_without_the_first_machine(tmp_path):
    record_run(tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    assert [(row["step"], row["time_s"]) for row in rows] == [(1, 5), (2, 10), (3, 15)]
    assert [row["loss"] for row in rows] == pytest.approx([2.5, 2, 2.5 / 3])


@pytest.mark.parametrize("first_step", [0, 2])
def test_a_second_optimizer_continues_the_curve(tmp_path, first_step):
    plan = FleetPlan(parse_fleet("1"), "1", None, Path("train.py"), [], tmp_path)
    with closing(FleetFolder(plan)) as folder:
        records = FleetRecords(folder, plan.names)
        for start_s, step in (0, 0), (3, first_step):
            joined, *steps = (
                entries.Counted(start_s + k, 0, step + k, {"steps": k}, {"loss": (k, k)})
                for k in range(3)
            )
            opened = entries.Opened(start_s, SETTINGS, 0), entries.Joined(start_s)
            for entry in *opened, joined, entries.Began(start_s), *steps:
                records.add(0, entry, entry.time_s)
        records.finish("finished")
    rows = read_rows(tmp_path / "metrics.jsonl")
    assert [(row["step"], row["gradients"]) for row in rows] == [(k, k) for k in range(1, 5)]
    assert all(row["loss"] == 1 for row in rows)


def test_a_report_names_the_graphs_and_rates_of_scripts(tmp_path):
    for folder, graph, rate in ("a", "ring", 0.1), ("b", "office", 0.2):
        record_run(tmp_path / folder, graph=graph, learning_rate={"first_step": rate})
    data = report.collect_data([tmp_path / "a", tmp_path / "b"])
    assert [one["name"].split()[-1] for one in data["timelines"]] == ["ring", "office"]
    assert dict(data["configuration"])["learning_rate"] == "first_step = 0.1 | 0.2"


def test_a_report_tells_the_runs_apart(tmp_path, monkeypatch):
    a, b, c = (tmp_path / name for name in "abc")
    record_run(a)
    record_run(b, SETTINGS + 'balance = "micro-batches"')
    record_run(c, fleet="2 1s")
    data = report.collect_data([a, b])
    assert (data["measures"][0]["key"], data["y"][-1]) == ("seconds_to_target", "alive")
    first, second = data["timelines"]
    assert (first["name"], second["name"]) == ("allreduce", "allreduce with balance")
    assert first["shares"]["away"] == 4.5 / 30
    assert sum(first["load"][1]) == pytest.approx(80, abs=0.1)
    monkeypatch.setattr(script_timeline, "MAX_SPANS", 4)
    cut = report.collect_data([a, c])["timelines"][1]
    assert (cut["name"], cut["until_s"], cut["end_s"]) == ("2 1s", 5, 15)


def test_a_journal_is_read_whole_and_stays_small(tmp_path, monkeypatch):
    monkeypatch.setattr(agent, "MAX_JOURNAL_BYTES", 200)
    journal, read = entries.Journal(), []
    journal.open(tmp_path)
    with closing(agent.JournalReader(tmp_path / entries.JOURNAL)) as reader:
        for step in range(20):
            journal.note(entries.Counted, 0, step, {}, {"loss": (math.nan, 1)})
            read += map(entries.decode_entry, reader.read_lines())
    assert [entry.step for entry in read] == list(range(20))
    assert math.isnan(read[0].recent["loss"][0])
    assert (tmp_path / entries.JOURNAL).stat().st_size <= 200
