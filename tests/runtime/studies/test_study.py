"""Studies run every cell exactly once, despite interruptions, and tabulate the results."""

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pandas
import pytest
from cells import work

import offbeat
from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.api import api
from offbeat.runtime.cli import commands as cli
from offbeat.runtime.report import report
from offbeat.runtime.studies import cell, judge, lines, pool, runner, stored, table
from offbeat.runtime.studies.lines import decode_line, encode_line
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study, build_rows

SMALL = {
    "seeds": 2,
    "experiment": {
        "task": "quadratic(3)",
        "fleet": {"workers": 4, "speeds": "1..4"},
        "stop": {"steps": 60},
    },
    "grid": {"algorithm": ["pure", "shuffled"], "fleet.workers": [4, 6]},
}


def small(**more):
    return Study(json.loads(json.dumps({**SMALL, **more})))


# -- Planning ---------------------------------------------------------------------------------


def test_a_grid_has_every_combination_and_zipped_keys_are_paired():
    sweep = small(zip=[{"fleet.speeds": ["1..4", "1..9"], "stop.steps": [60, 30]}])
    cells, wanted = sweep.plan({})
    assert len(cells) == len(wanted) == 2 * 2 * 2 * 2
    assert len({one.key for one in cells}) == 16
    together = {(one.table["fleet"]["speeds"], one.table["stop"]["steps"]) for one in cells}
    assert together == {("1..4", 60), ("1..9", 30)}


def test_a_cell_key_depends_on_the_complete_settings():
    """Spelling out a default keeps the key, and changing a value changes it."""
    keys = {}
    for text in ("pure", "pure(lr=0.1)", "pure(lr=0.1, wait=1)", "pure(lr=0.2)"):
        (one,), _ = Study({**SMALL, "seeds": 1, "grid": {"algorithm": [text]}}).plan({})
        keys[text] = one.key
    assert len(set(keys.values())) == 2
    assert keys["pure"] == keys["pure(lr=0.1)"] == keys["pure(lr=0.1, wait=1)"]


def test_a_cell_equals_a_direct_run_of_its_settings(tmp_path):
    ((one, line), *_) = run_study(small(), tmp_path, jobs=1)
    alone = api.execute(cell.build_experiment(one.table))
    assert line["final"] == alone.final
    assert line["curve"]["loss"][-1] == float(f"{alone.final['loss']:.6g}")


BOUND = {"name": "theory", "axis": "fleet.workers", "x": [1.0], "y": [1.0]}


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"grids": {}}, 'unknown key "grids"; did you mean "grid"?'),
        ({"grid": {"algorythm": ["pure"]}}, 'unknown key "algorythm"; did you mean "algorithm"?'),
        ({"grid": {"algorithm": ["pure", "shufled"]}}, 'did you mean "shuffled"?'),
        ({"grid": {"algorithm": "pure"}}, "must be a list"),
        ({"grid": {"seed": [1]}}, "seeds = "),
        ({"zip": [{"stop.steps": [1, 2], "fleet.speeds": ["1..4"]}]}, "the same length"),
        ({"zip": [{"fleet.workers": [4, 6]}]}, "varied twice"),
        ({"tune": {"grid": {"fleet.workers": [4, 6]}}}, "varied twice"),
        ({"zip": 3}, "zip must be tables"),
        ({"zip": [{}]}, "zip must be a table of dotted keys"),
        ({"experiment": {"task": "quadratic(3)", "record": 3}}, "[record] must be a table"),
        ({"seeds": "3"}, "seeds must be"),
        ({"seeds": True}, "seeds must be"),
        (
            {"tune": {"grid": {"algorithm.lrate": [1.0]}}},
            'unknown key "lrate"; known: compressor, lr, wait',
        ),
        ({"tune": {"grid": {}}}, "name a key"),
        (
            {"target": {"acuracy": 1.0}},
            'target: it is not known whether a higher or lower "acuracy"',
        ),
        ({"target": {"loss": 0.1, "accuracy": 0.9}}, "as [target] accuracy = 0.9"),
        ({"tune": {"grid": {"algorithm.lr": [1.0]}, "by": "flor"}}, 'did you mean "floor"?'),
        ({"bound": BOUND | {"axis": "fleet.worker"}}, "bound: fleet.worker is not varied; did you"),
        ({"bound": BOUND | {"y": [-1.0]}}, "should be greater than 0, not -1.0"),
        ({"bound": BOUND | {"y": [1.0, 2.0]}}, "1 x and 2 y"),
    ],
)
def test_an_invalid_study_is_rejected_before_it_runs(more, message):
    with pytest.raises(ConfigError) as error:
        small(**more)
    assert message in str(error.value)


def test_quick_makes_a_study_small(tmp_path):
    path = tmp_path / "a.toml"
    path.write_text("""
seeds = 5
[experiment]
task = "quadratic(3)"
stop.steps = 1000
[grid]
algorithm = ["pure", "random"]
"algorithm.lr" = [0.1, 0.2]
[quick]
seeds = 1
grid.algorithm = ["pure"]
grid."algorithm.lr" = [0.3]
experiment.stop.steps = 10
""")
    assert len(Study.read(path).plan({})[0]) == 20
    ((quick,), _) = Study.read(path, quick=True).plan({})
    assert quick.table["stop"]["steps"] == 10
    assert quick.table["algorithm"]["lr"] == 0.3
    words = ["seeds=[7]", "grid.algorithm.lr=[0.5]", 'grid."fleet.workers"=[3]']
    (other,) = Study.read(path, words, quick=True).plan({})[0]
    assert (other.seed, other.table["algorithm"]["lr"]) == (7, 0.5)
    assert other.table["fleet"]["workers"] == 3


# -- Resuming --------------------------------------------------------------------------------------


@pytest.mark.wide
def test_finished_cells_are_not_repeated_when_the_grid_grows(tmp_path):
    run_study(small(), tmp_path)
    before = (tmp_path / lines.CELLS).read_bytes()
    run_study(small(), tmp_path)
    assert (tmp_path / lines.CELLS).read_bytes() == before
    run_study(small(seeds=3), tmp_path)
    after = (tmp_path / lines.CELLS).read_bytes()
    assert after.startswith(before)
    assert (before.count(b"\n"), after.count(b"\n")) == (8, 12)


@pytest.mark.wide
def test_an_incomplete_line_is_run_again_and_a_damaged_one_is_an_error(tmp_path):
    run_study(small(), tmp_path)
    path = tmp_path / lines.CELLS
    whole = path.read_bytes()
    path.write_bytes(whole[:-10])
    assert len(lines.read_cells(tmp_path)) == 7
    run_study(small(), tmp_path)
    assert len(lines.read_cells(tmp_path)) == path.read_bytes().count(b"\n") == 8
    path.write_bytes(whole.replace(b'{"cell"', b'{"call"', 1))
    with pytest.raises(StorageError, match="line 1: is damaged"):
        lines.read_cells(tmp_path)


def test_any_flipped_bit_in_a_line_is_detected(tmp_path):
    whole = encode_line({"cell": "a", "final": {"loss": 0.25}, "reason": "steps"})
    assert decode_line(whole)["final"] == {"loss": 0.25}
    for at in range(8 * (len(whole) - 1)):
        data = bytearray(whole)
        data[at // 8] ^= 1 << at % 8
        (tmp_path / lines.CELLS).write_bytes(data)
        with pytest.raises(StorageError, match="line 1: is damaged"):
            lines.read_cells(tmp_path)


def on_data(source, scale):
    np.savez(source, X=np.eye(8) * scale, y=[0, 1] * 4)
    experiment = {"task": f"logistic({source}, batch=2)", "stop": {"steps": 20}}
    return {"seeds": 2, "experiment": experiment, "grid": {"fleet.workers": [2, 4]}}


def losses(found):
    return [line["final"]["loss"] for _, line in found]


@pytest.mark.wide
def test_cell_keys_depend_on_file_contents_not_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = on_data("a.npz", 1.0)
    table["experiment"]["algorithm"] = "pure"
    first = losses(run_study(Study(table), tmp_path / "s"))
    on_data("a.npz", 4.0)
    other = losses(run_study(Study(table), tmp_path / "s"))
    assert other != first
    assert other == losses(run_study(Study(table), tmp_path / "new"))
    assert len(lines.read_cells(tmp_path / "s")) == 8
    (tmp_path / "a.npz").rename(tmp_path / "b.npz")
    table["experiment"]["task"] = "logistic(b.npz, batch=2)"
    assert losses(run_study(Study(table), tmp_path / "s")) == other
    assert len(lines.read_cells(tmp_path / "s")) == 8
    (tmp_path / "b.npz").unlink()  # opening a study needs only what was recorded
    monkeypatch.chdir("/")
    shown = Study.read(tmp_path / "s" / stored.FILE, build=False)
    missing, wanted = shown.plan(done := lines.read_cells(tmp_path / "s"))
    assert not missing
    assert losses((one, done[one.key]) for one in wanted) == other


def test_cells_fail_if_a_file_changes_during_the_study(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = on_data("a.npz", 1.0)
    table["experiment"]["algorithm"] = "pure"
    sweep = Study(table)
    on_data("a.npz", 2.0)
    done = run_study(sweep, tmp_path / "s", jobs=1)
    assert all('a.npz" has other contents' in line["error"] for _, line in done)


@pytest.mark.wide
def test_a_folder_is_locked_while_a_study_runs(tmp_path):
    first = lines.CellsFile(tmp_path)
    with pytest.raises(ConfigError, match="a study is running in it"):
        run_study(small(), tmp_path)
    first.close()
    assert len(run_study(small(), tmp_path)) == 8


@pytest.mark.wide
def test_a_failed_cell_is_a_row_and_is_run_again_only_when_asked(tmp_path):
    sweep = small(grid={"algorithm": ["pure(lr=0.1)", "pure(lr=1e200)"]})
    cells = run_study(sweep, tmp_path)
    rows = build_rows(sweep, cells)
    assert [row["error"] is None for row in rows] == [True, True, False, False]
    assert "Diverged" in rows[2]["error"]
    before = (tmp_path / lines.CELLS).read_bytes()
    run_study(sweep, tmp_path)
    assert (tmp_path / lines.CELLS).read_bytes() == before
    run_study(sweep, tmp_path, retry=True)
    assert (tmp_path / lines.CELLS).read_bytes().count(b"\n") == 6


@pytest.mark.wide
def test_a_process_that_raises_dies_or_hangs_fails_only_its_job():
    kinds = ["fine", "raise", "fine", "die", "fine", "fine", "hang", "fine", "fine", "fine"]
    items = list(zip(kinds, range(len(kinds)), strict=True))
    found = dict(pool.run_in_processes(work, items, 2, limit_s=3.0))
    assert sorted(found) == list(range(len(kinds)))
    for index, (answer, error) in found.items():
        if kinds[index] == "fine":
            assert (answer, error) == (index**2, None)
    assert found[1] == (None, "ValueError: cannot do 1")
    assert found[3] == (None, "its process died (signal SIGKILL)")
    assert found[6] == (None, "took longer than 3 s")


@pytest.mark.wide
def test_interrupted_and_resumed_without_running_a_finished_cell_again(tmp_path):
    """With the real signal, in a real process."""
    path = tmp_path / "s.toml"
    out = tmp_path / "out"
    path.write_text("""
seeds = 60
experiment.task = "quadratic(3)"
experiment.stop.steps = 3000
grid.algorithm = ["pure", "shuffled"]
""")
    words = [
        sys.executable,
        "-m",
        "offbeat.runtime.cli.commands",
        "study",
        str(path),
        "--out",
        str(out),
    ]
    first = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    cells = out / lines.CELLS
    deadline = time.monotonic() + 120
    while not cells.exists() or cells.read_bytes().count(b"\n") < 10:
        assert time.monotonic() < deadline
        assert first.poll() is None
        time.sleep(0.02)
    first.send_signal(signal.SIGINT)
    output, _ = first.communicate(timeout=60)
    assert first.returncode == 130, output
    before = cells.read_bytes()
    assert 10 <= before.count(b"\n") < 120
    assert f"interrupted; {before.count(chr(10).encode())} runs are done" in output
    again = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert again.returncode == 0, again.stderr
    after = cells.read_bytes()
    assert after.startswith(before)
    assert after.count(b"\n") == len(lines.read_cells(out)) == 120
    rows = pandas.read_parquet(out / "results.parquet")
    assert len(rows) == 120
    assert rows["loss"].notna().all()


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"target": {"accuracy": 0.1}}, 'target: runs have no metric "accuracy"'),
        (
            {"experiment": {**SMALL["experiment"], "stop": {"steps": 9, "perplexity": 2.0}}},
            'stop.perplexity: runs have no metric "perplexity"',
        ),
        (
            {"tune": {"grid": {"algorithm.lr": [0.1]}, "by": "accuracy"}},
            'tune.by: runs have no metric "accuracy"',
        ),
    ],
)
def test_an_unrecorded_metric_is_rejected_before_the_first_cell(more, message, tmp_path):
    with pytest.raises(ConfigError) as error:
        run_study(small(**more), tmp_path, jobs=1)
    assert message in str(error.value)
    assert lines.read_cells(tmp_path) == {}


@pytest.mark.wide
def test_a_rising_target_is_interpolated_linearly(tmp_path):
    """Compare with a linear interpolation up to the first evaluation with an accuracy of 0.9."""
    sweep = Study(
        {
            "experiment": {
                "task": "logistic:digits",
                "algorithm": "shuffled(lr=0.5)",
                "stop": {"steps": 200},
                "evaluate": {"steps": 10},
            },
            "grid": {"fleet.workers": [4]},
            "target": {"accuracy": 0.9},
        }
    )
    ((one, line),) = run_study(sweep, tmp_path, jobs=1)
    (found,) = build_rows(sweep, [(one, line)])
    values = line["curve"]["accuracy"]
    steps = line["curve"]["step"]
    at = next(at for at, value in enumerate(values) if value >= 0.9)
    part = (0.9 - values[at - 1]) / (values[at] - values[at - 1])
    assert at > 0
    assert found["steps_to_target"] == pytest.approx(steps[at - 1] + part * 10)
    assert found["floor"] == pytest.approx(np.mean(values[-5:]))  # of 21


@pytest.mark.each(3)
@pytest.mark.parametrize("tune", [{}, {"by": "floor"}, {"by": "accuracy"}])
def test_tuning_maximises_a_metric_where_higher_is_better(tune, tmp_path):
    """After a few steps the tiny learning rate is best, and no run reaches the target."""
    sweep = Study(
        {
            "experiment": {"task": "logistic:digits", "algorithm": "pure", "stop": {"steps": 60}},
            "tune": {"grid": {"algorithm.lr": [0.2, 1e-9]}, **tune},
            "target": {"accuracy": 1.0},
        }
    )
    ((one, _),) = run_study(sweep, tmp_path, jobs=1)
    floors = {}
    for line in lines.read_cells(tmp_path).values():
        floors[line["settings"]["algorithm"]["lr"]] = table.build_row(line, sweep.target)["floor"]
    assert floors[1e-9] > floors[0.2] + 0.1
    assert one.axes["algorithm.lr"] == 1e-9


@pytest.mark.wide
def test_cells_finished_by_another_process_before_the_lock_are_not_repeated(tmp_path, monkeypatch):
    """The other study finishes just before this one takes the lock."""
    opened = runner.CellsFile

    def wait(folder):
        monkeypatch.setattr(runner, "CellsFile", opened)
        run_study(small(), folder)
        return opened(folder)

    monkeypatch.setattr(runner, "CellsFile", wait)
    run_study(small(), tmp_path)
    assert (tmp_path / lines.CELLS).read_bytes().count(b"\n") == 8


@pytest.mark.wide
def test_a_script_needs_no_main_guard(tmp_path):
    """Worker processes do not import the script again."""
    path = tmp_path / "script.py"
    path.write_text(f"""
from pathlib import Path
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study
print("started")
cells = run_study(Study({SMALL!r}), Path({str(tmp_path)!r}), jobs=2)
print([line.get("error") for _, line in cells])
""")
    done = subprocess.run(
        [sys.executable, str(path)], capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stdout.splitlines() == ["started", str([None] * 8)], done.stderr


@pytest.mark.wide
def test_cells_keep_run_folders_on_request(tmp_path):
    shared = {
        **SMALL["experiment"],
        "fleet": "2 1..2",
    }  # a string, so the report must read the run's own file
    sweep = small(seeds=1, grid={"algorithm": ["pure"]}, experiment=shared)
    ((one, line),) = run_study(sweep, tmp_path, folders=True)
    folder = tmp_path / stored.FOLDERS / one.key
    assert api.replay(folder).final["loss"] == line["final"]["loss"]
    (drawn,) = report.collect_data([tmp_path])["timelines"]
    assert drawn["workers"] == 2


# -- Tuning ---------------------------------------------------------------------------------------


@pytest.mark.wide
def test_between_measures_the_loss_barrier_to_a_second_run(tmp_path):
    """A run has no barrier to itself, but has one to a run from another initialisation."""
    base = {"task": "mlp(iris, hidden=[8], seed=0)", "algorithm": "pure"}
    base |= {"fleet": {"workers": 4}, "stop": {"steps": 200}}
    table = {"seeds": 1, "experiment": base, "between": {"algorithm": "pure"}}
    sweep = Study({**table, "grid": {"between.seed": [0, 7]}})
    same, independent = (line["final"]["barrier"] for _, line in run_study(sweep, tmp_path, jobs=1))
    assert abs(same) < 1e-6 < 0.01 < independent
    assert report.collect_data([tmp_path])["measures"][0]["key"] == "barrier"  # no curve has it
    for wrong, message in (
        ({"algorithm": "pur"}, 'unknown algorithm "pur"'),
        ({"task": "mlp"}, "task"),
    ):
        with pytest.raises(ConfigError, match=message):
            Study({**table, "between": {**table["between"], **wrong}})
    with pytest.raises(ConfigError, match="sed"):
        Study({**table, "grid": {"between.sed": [7]}})


@pytest.mark.wide
def test_a_probe_metric_can_be_the_target(tmp_path):
    probe = {"steps": 20, "probe": ["certify(0.3, draws=20, risk=0.1)"]}
    base = {"task": "logistic(iris)", "algorithm": "pure(lr=0.1)", "evaluate": probe}
    base |= {"fleet": {"workers": 4}, "stop": {"steps": 200}}
    sweep = Study({"seeds": 1, "experiment": base, "grid": {}, "target": {"certified": 0.6}})
    (row,) = build_rows(sweep, run_study(sweep, tmp_path, jobs=1))
    assert 0 < row["steps_to_target"] < 200
    assert 0.6 < row["floor"] <= 1


@pytest.mark.wide
def test_each_setting_takes_its_best_candidate(tmp_path):
    values = [0.5, 0.1, 0.02, 1e200]
    sweep = small(seeds=[0, 1], tune={"grid": {"algorithm.lr": values}, "by": "floor"})
    cells = run_study(sweep, tmp_path)
    rows = build_rows(sweep, cells)
    done = lines.read_cells(tmp_path)
    for axes in sweep.settings():
        floors = {}
        for lr in values:
            line = done[sweep._make_cell(axes | {"algorithm.lr": lr}, 0).key]
            floors[lr] = table.build_row(line, None).get("floor", float("inf"))
        best = min(floors, key=floors.get)
        mine = [row for row in rows if all(row[key] == axes[key] for key in axes)]
        assert {row["algorithm.lr"] for row in mine} == {best}
        assert {row["tuned_at_edge"] for row in mine} == {best == 0.02}
        assert [row["seed"] for row in mine] == [0, 1]
    assert len(cells) == 8
    assert len(done) == 4 * (4 + 1)  # candidates on the first seed, the best on the other


@pytest.mark.wide
def test_halving_spends_the_same_on_every_method(tmp_path):
    values = [0.4, 0.2, 0.1, 0.05]
    tune = {"grid": {"algorithm.lr": values}, "by": "floor", "halving": 2.0}
    sweep = small(grid={"algorithm": ["pure", "shuffled"]}, tune=tune, seeds=1)
    run_study(sweep, tmp_path)
    spent = {"pure": [], "shuffled": []}
    for line in lines.read_cells(tmp_path).values():
        spent[line["settings"]["algorithm"]["name"]].append(line["final"]["step"])
    assert sorted(spent["pure"]) == sorted(spent["shuffled"]) == [15] * 4 + [30] * 2 + [60]


# -- The table -----------------------------------------------------------------------------------


def test_values_that_are_not_finite_become_none_in_a_row():
    """A metric that overflowed, or was not known at first, is null in the file."""
    line = {
        "cell": "a",
        "reason": "steps",
        "wall_s": 1.0,
        "topology": None,
        "final": {"step": 30},
        "curve": {"step": [0, 10, 20, 30], "loss": [None, None, 0.1, None]},
    }
    found = table.build_row(line, judge.Target(metric="loss", level=0.5))
    assert (found["steps_to_target"], found["floor"]) == (20, None)


def test_numbers_are_kept_to_six_digits():
    settings = {"task": "quadratic(3)", "algorithm": "pure", "stop": {"steps": 60}}
    kept = decode_line(cell.run_cell(cell.CellJob("a", settings, None)))["curve"]["loss"]
    whole = offbeat.run("quadratic(3)", "pure", stop={"steps": 60}).column("loss")
    assert kept == [float(f"{value:.6g}") for value in whole]
    assert kept != whole.tolist()


@pytest.mark.wide
def test_the_table_round_trips_through_csv_and_parquet(tmp_path):
    sweep = Study(
        {
            "seeds": 2,
            "experiment": {"task": "least-squares(5)", "stop": {"steps": 200}},
            "grid": {"algorithm": ["dsgd", "dsgt"], "topology": ["ring:8", "complete:8"]},
            "target": {"loss": 0.05},
        }
    )
    rows = build_rows(sweep, run_study(sweep, tmp_path))
    for read, ending in ((pandas.read_csv, "csv"), (pandas.read_parquet, "parquet")):
        frame = read(table.write(rows, tmp_path / f"t.{ending}"))
        assert len(frame) == 8
        assert set(zip(frame["algorithm"], frame["topology"], frame["seed"], strict=True)) == {
            (a, t, s) for a in ("dsgd", "dsgt") for t in ("ring:8", "complete:8") for s in (0, 1)
        }
        complete = frame[frame["topology"] == "complete:8"]
        assert complete["gap"].to_numpy() == pytest.approx(1.0)
        ring = frame[(frame["topology"] == "ring:8") & (frame["algorithm"] == "dsgt")]
        assert ring["gap"].to_numpy() == pytest.approx(0.19526, abs=1e-5)
        assert (frame["bytes_to_target"].dropna() > 0).all()
        assert frame[frame["algorithm"] == "dsgt"]["steps_to_target"].notna().all()
    with pytest.raises(ConfigError, match=r"\.csv or \.parquet"):
        table.write(rows, tmp_path / "t.xlsx")


def test_axis_values_are_formatted_for_tables():
    assert table.format_axis_value("fleet.stragglers", "") == "no stragglers"
    assert table.format_axis_value("fleet.stragglers", "2x10") == "2x10"
    assert table.format_axis_value("fleet.workers", 8) == 8
    assert table.format_axis_value("evaluate.probe", ["certify(0.5)"]) == "certify(0.5)"


STUDIES = sorted((Path(__file__).parents[3] / "examples" / "studies").glob("*.toml"))


@pytest.mark.each(10)
@pytest.mark.parametrize("path", STUDIES, ids=lambda path: path.stem)
def test_example_studies_build(path):
    """Every value of every axis builds, in full and in short."""
    assert len(Study.read(path).plan({})[0]) >= 12
    assert len(Study.read(path, quick=True).plan({})[0]) >= 2


@pytest.mark.parametrize("name", ["", "..", "../up"])
def test_a_study_name_cannot_leave_the_runs_folder(name, monkeypatch, capsys):
    words = ["offbeat", "study", str(STUDIES[0]), "--quick", "--set", f'name="{name}"']
    monkeypatch.setattr(sys, "argv", words)
    with pytest.raises(SystemExit) as end:
        cli.main()
    assert end.value.code == 2
    assert f'no folder can be called "{name}"' in capsys.readouterr().err


@pytest.mark.wide
def test_the_study_command_writes_a_table_and_a_report(tmp_path, monkeypatch, capsys):
    path = next(path for path in STUDIES if path.stem == "topology")
    words = ["offbeat", "study", str(path), "--quick", "--out", str(tmp_path / "out")]
    monkeypatch.setattr(sys, "argv", words)
    with pytest.raises(SystemExit) as end:
        cli.main()
    assert end.value.code == 0
    output = capsys.readouterr().out
    assert "8 rows" in output
    frame = pandas.read_csv(tmp_path / "out" / "results.csv")
    assert set(zip(frame["algorithm"], frame["topology"], strict=True)) == {
        (a, t) for a in ("dsgd", "dsgt") for t in ("ring", "complete")
    }
    assert 'id="data"' in (tmp_path / "out" / "report.html").read_text()


@pytest.mark.each(2)
@pytest.mark.parametrize("name", ["report.html", "results.csv", "results.parquet"])
def test_a_file_that_cannot_be_written_does_not_cost_the_result(name, tmp_path, caplog):
    (tmp_path / name).mkdir()
    experiment = {"task": "quadratic(3)", "algorithm": "pure", "fleet": 2, "stop": {"steps": 4}}
    result = offbeat.study({"experiment": experiment}, tmp_path, jobs=1)
    assert [row["error"] or None for row in result.rows] == [None]
    assert f"{name} could not be written (StorageError" in caplog.text
    written = {path.name for path in tmp_path.iterdir() if path.is_file()}
    assert {"report.html", "results.csv", "results.parquet"} - written == {name}


def test_an_error_in_the_report_is_logged_with_its_traceback(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.report.report.write", lambda *_: 1 / 0)
    experiment = {"task": "quadratic(3)", "algorithm": "pure", "fleet": 2, "stop": {"steps": 4}}
    result = offbeat.study({"experiment": experiment}, tmp_path, jobs=1)
    assert len(result.rows) == 1
    assert "report.html could not be written (ZeroDivisionError: division by zero)" in caplog.text
    assert "Traceback" in caplog.text
    with pytest.raises(ZeroDivisionError):
        result.report()
