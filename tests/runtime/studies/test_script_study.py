"""A study whose runs are launches of a training script."""

import csv
import shlex

import networkx as nx
import pytest

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.report.report import collect_data
from offbeat.runtime.studies.graphs import store_graphs
from offbeat.runtime.studies.study import Study, open_study

SCRIPT = """
import argparse
import torch
import offbeat
from start import START

parser = argparse.ArgumentParser()
parser.add_argument("--graph")
parser.add_argument("--lr", type=float)
parser.add_argument("--seed", type=int)
options = parser.parse_args()
assert options.lr > 0, "the rate must be positive"
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(model.weight, START + options.seed)
sgd = torch.optim.SGD(model.parameters(), options.lr)
optimizer = offbeat.DistributedOptimizer(model, sgd, "dsgd", options.graph)
for step in range(optimizer.run_step, 8):
    for _ in optimizer.batches(lambda: None):
        optimizer.zero_grad()
        (model.weight.square().sum() / 2).backward()
        optimizer.step()
    if step % 2:
        with optimizer.averaged():
            optimizer.record(val_loss=model.weight.abs())
optimizer.close()
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "start.py").write_text("START = 8.0\n")
    (tmp_path / "train.py").write_text(SCRIPT)
    return shlex.quote(str(tmp_path / "train.py"))


def plan(command, fleet="4 100ms", **sections):
    study = Study({"experiment": {"script": command, "fleet": fleet}, **sections})
    return study.plan({})[1]


def test_a_value_stays_one_argument_and_no_shell_sees_it(script):
    values = ["motef(lr=0.1, compressor='topk(0.5)')", "a b; echo $HOME", "{seed}", "", 0.5]
    cells = plan(
        f"{script} {{x}} --name=run-{{seed}} '{{{{\"k\": 1}}}}'", grid={"x": values}, seeds=[7]
    )
    rest = ["--name=run-7", '{"k": 1}']
    assert [cell.table["arguments"] for cell in cells] == [
        [str(value), *rest] if value != "" else rest for value in values
    ]


@pytest.mark.parametrize(
    ("fleet", "grid", "expected"),
    [
        ("4 100ms stragglers=1x2", {"stragglers": ["2x4"]}, "4 speeds=100ms stragglers=2x4"),
        ("4 100ms stragglers=1x2", {"stragglers": [""]}, "4 speeds=100ms"),
        ("4 100ms", {"fleet": {"workers": [8]}}, "8 speeds=100ms"),
        ("4 100ms", {"fleet.latency_s": [0.5]}, "4 speeds=100ms latency_s=0.5"),
        ("{n} 100ms", {"n": [3]}, "3 100ms"),
        ("4 100ms", {"fleet": ["2 1s"]}, "2 1s"),
        ({"workers": 2, "speeds": 0.5}, {}, "2 speeds=0.5"),
    ],
)
def test_an_axis_can_be_a_key_of_the_fleet(fleet, grid, expected, script):
    assert [cell.table["fleet"] for cell in plan(script, fleet, grid=grid)] == [expected]


def test_a_placeholder_with_the_name_of_a_fleets_key_is_only_the_scripts(script):
    (cell,) = plan(f"{script} --workers {{workers}}", grid={"workers": [2]})
    assert (cell.table["arguments"], cell.table["fleet"]) == (["--workers", "2"], "4 100ms")


@pytest.mark.parametrize(
    ("arguments", "sections", "message"),
    [
        ("--lr {lr}", {"grid": {"lr": [1], "lrr": [1]}}, 'nothing uses lrr.*did you mean "lr"'),
        ("", {"tune": {"grid": {"lr": [1, 2]}}}, "nothing uses lr"),
        ("--lr {lr}", {}, r"no axis gives \{lr\}"),
        ("{x}", {"grid": {"x": [[1, 2]]}}, "cannot be an argument"),
        ("'", {}, "cannot be split"),
        ("{lr}", {"tune": {"grid": {"lr": [1, 2]}, "halving": 2}}, "cannot shorten a script"),
        ("", {"grid": {"bandwidth": ["fast"]}}, "bandwidth"),
        ("", {"between": {}}, "no access to a script's models"),
    ],
)
def test_a_mistake_is_refused_before_any_run(arguments, sections, message, script):
    with pytest.raises(ConfigError, match=message):
        plan(f"{script} {arguments}", **sections)


@pytest.mark.parametrize(
    ("experiment", "message"),
    [
        ({"script": "missing.py", "fleet": 2}, r"no file missing\.py"),
        ({"script": "python train.py", "fleet": 2}, "leave out python"),
        ({"script": "train.py"}, "needs its workers"),
        ({"script": "train.py", "fleet": 2, "task": "mlp"}, "only script, fleet.*not task"),
        ({"script": "train.py", "fleet": 2, "stop": {"steps": 5}}, "only limit a script's time"),
        ({"script": "train.py", "ddp": "train.py", "fleet": 2}, "Keep one"),
        ({"script": "train.py", "fleet": 2, "metric": "loss"}, "metric is for ddp"),
        ({"ddp": "train.py", "fleet": 2, "metric": 1}, "metric must be a text"),
        ({"ddp": "missing.py", "fleet": 2}, r"ddp: there is no file missing\.py"),
        ({"ddp": "missing.module", "fleet": 2}, "no runnable module"),
    ],
)
def test_the_experiment_has_a_script_and_a_fleet(experiment, message):
    with pytest.raises(ConfigError, match=message):
        Study({"experiment": experiment})


def test_an_unchanged_script_balances_by_batch_size_except_with_ddp(script):
    def plan_unchanged(metric):
        experiment = {"ddp": script, "fleet": "2 1s", "metric": metric, "balance": True}
        table = {"experiment": experiment, "grid": {"algorithm": ["ddp", "allreduce"]}}
        return Study(table).plan({})[1]

    ddp, balanced = plan_unchanged("val loss")
    assert ddp.table["launch"] == {"algorithm": "ddp", "balance": "none"}
    assert balanced.table["launch"] == {"algorithm": "allreduce", "balance": "batch-size"}
    assert plan_unchanged(["val loss"])[0].key == ddp.key != plan_unchanged("loss")[0].key


def test_a_cell_depends_on_the_contents_of_its_files_and_not_on_their_place(script, tmp_path):
    def read_key(folder):
        (folder / "study.toml").write_text('[experiment]\nscript = "train.py c.yaml"\nfleet = 2')
        return Study.read(folder / "study.toml").plan({})[1][0].key

    (tmp_path / "c.yaml").write_text("a: 1")
    (copy := tmp_path / "a copy").mkdir()
    keys = {read_key(tmp_path)}
    for name in "train.py", "start.py", "c.yaml":
        (copy / name).write_text((tmp_path / name).read_text())
    assert keys == {read_key(copy)}
    for name in "train.py", "start.py", "c.yaml":
        (copy / name).write_text((copy / name).read_text() + "\n# changed")
        keys.add(read_key(copy))
    assert len(keys) == 4


def test_a_graph_travels_as_a_file_under_any_name(script, tmp_path):
    def make_cells(folder):
        experiment = {"script": f"{script} {{g}}", "fleet": 3}
        table = {
            "experiment": experiment,
            "grid": {"g": {"mine": nx.path_graph(3), "ring": "ring"}},
        }
        return Study(store_graphs(table, folder)).plan({})[1]

    own, named = make_cells(tmp_path / "first")
    assert own.table["arguments"][0].startswith("saved(path=")
    assert named.table["arguments"] == ["ring"]
    assert make_cells(tmp_path / "second")[0].key == own.key


@pytest.mark.wide
def test_a_study_tunes_compares_continues_and_keeps_a_failure_as_a_row(script, tmp_path):
    table = {
        "seeds": 2,
        "experiment": {
            "script": f"{script} --graph {{graph}} --lr {{lr}} --seed {{seed}}",
            "fleet": "4 100ms",
        },
        # A slope against the spectral gap needs three graphs.
        "grid": {
            "graph": {"mine": nx.path_graph(4), "ring": "ring", "all": "complete", "wrong": "rnig"}
        },
        "tune": {"grid": {"lr": [0.1, 0.5]}},
        "target": {"val_loss": 0.5},
    }
    folder, counts = tmp_path / "study", []
    result = offbeat.study(table, folder, progress=lambda *numbers: counts.append(numbers))
    with (folder / "results.csv").open() as file:
        rows = {(row["label.graph"], row["seed"]): row for row in csv.DictReader(file)}
    # Each step halves the weight. From 8 it reaches 0.5 at the evaluation after four steps.
    for graph in "mine", "ring":
        row = rows[graph, "0"]
        assert (row["lr"], float(row["steps_to_target"])) == ("0.5", pytest.approx(4))
        assert float(row["seconds_to_target"]) == pytest.approx(0.4, rel=1e-3)
        assert float(rows[graph, "1"]["val_loss"]) == pytest.approx(9 / 2**8)
    assert float(rows["ring", "0"]["gap"]) == pytest.approx(2 / 3)
    assert 'did you mean "ring"' in rows["wrong", "0"]["error"]

    data = collect_data([folder])
    assert "It is a tie" in data["answer"]
    assert data["measures"][0]["key"] == "seconds_to_target"
    assert [figure["id"] for figure in data["against"]] == ["gap"]
    assert "val\\_loss" in result.table(format="latex")
    assert result.plot(tmp_path / "figure.pdf").stat().st_size

    counts.clear()
    assert offbeat.study(table, folder, progress=lambda *n: counts.append(n)).rows == result.rows
    assert not counts
    (tmp_path / "start.py").write_text("START = 4.0\n")
    study, done = open_study(folder)
    assert not study.plan(done)[0]  # its report needs no file of the script
    assert Study(store_graphs(table, folder)).plan(done)[0]


@pytest.mark.wide
def test_a_target_that_the_script_does_not_record_ends_the_study_after_one_run(script, tmp_path):
    experiment = {"script": f"{script} --graph ring --lr 0.1 --seed {{seed}}", "fleet": "2 1ms"}
    table = {"seeds": 5, "experiment": experiment, "target": {"val_los": 1}}
    with pytest.raises(ConfigError, match='did you mean "val_loss"'):
        offbeat.study(table, tmp_path / "study", jobs=1)
    assert len(list((tmp_path / "study" / "runs").glob("*/output.log"))) == 1
