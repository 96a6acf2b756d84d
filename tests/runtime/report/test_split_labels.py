"""Tables and plots state whether a figure is measured on training, held-out or test data."""

import io
import re
import tomllib

import numpy as np
import pytest
from rich.console import Console

import offbeat
from offbeat import ConfigError
from offbeat.runtime.api.plots import draw_overview
from offbeat.runtime.api.shown import split_table_to_width
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.splits import read_splits
from offbeat.runtime.report import figures, report, watch

TASK_FILE = '''
import numpy as np

class Bowl:
    """Reports what a classifier with a test set would."""

    workers, dim = 2, 3
    splits = {"loss": "train", "f1": "train"}
    better = {"f1": "higher"}

    def initial(self, seed):
        return np.ones(3)

    def gradient(self, x, worker, draw):
        return (x * x).sum(axis=1) / 2, x.copy()

    def evaluate(self, x):
        loss = float(x @ x) / 2
        scores = {"f1": 1 / (1 + loss), "test_f1": 1 / (2 + loss)}
        return {"loss": loss, "test_loss": loss + 1, "test_accuracy": 1 / (1 + loss), **scores}
'''
RUN = {"algorithm": "pure(lr=0.1)", "fleet": 2, "stop": {"steps": 20}, "evaluate": {"steps": 5}}


@pytest.fixture
def bowl(tmp_path):
    (tmp_path / "bowl.py").write_text(TASK_FILE)
    return f"{tmp_path / 'bowl.py'}:Bowl"


def render(*parts, width=200):
    console = Console(file=io.StringIO(), width=width)
    console.print(*parts)
    return console.file.getvalue()


def get_headings(content):
    return [heading for heading, _ in content["table"]["columns"]]


@pytest.mark.wide
@pytest.mark.parametrize(
    ("task", "loss", "accuracy"),
    [
        ("logistic(iris)", "train loss", "train accuracy"),
        ("logistic(iris, holdout=0.2)", "train loss", "held-out accuracy"),
        ("noisy('logistic(iris, holdout=0.2)')", "train loss", "held-out accuracy"),
        ("lm(length=8, evaluated=2)", "held-out loss", "held-out perplexity"),
        ("quadratic(3)", "loss", None),
    ],
)
def test_every_view_of_a_run_names_the_split(tmp_path, task, loss, accuracy):
    result = offbeat.run(task, **RUN, folder=tmp_path / "run")
    content = report.collect_data([tmp_path / "run"])
    assert (
        draw_overview([result]).axes[0].get_ylabel() == loss == content["columns"]["loss"]["label"]
    )
    for label in filter(None, (loss, accuracy)):
        assert label in get_headings(content)
        assert f", {label} " in str(result)
        assert f"<th>{label}</th>" in result._repr_html_()
        assert f"  {label} " in render(watch.render_status(tmp_path / "run")[0])


def test_a_folder_without_recorded_splits_is_labelled_by_its_task(tmp_path):
    offbeat.run("logistic(iris, holdout=0.2)", **RUN, folder=tmp_path / "run")
    table = tomllib.loads((tmp_path / "run" / "experiment.toml").read_text())
    recorded = table.pop("splits")
    assert read_splits(table) == recorded


def test_an_unknown_split_is_rejected(tmp_path, bowl):
    (tmp_path / "bowl.py").write_text(TASK_FILE.replace('"f1": "train"', '"f1": "dev"'))
    with pytest.raises(ConfigError, match=r"splits..f1.. is 'dev'"):
        offbeat.run(bowl, **RUN)


def test_runs_that_differ_in_their_split_do_not_share_one_label(tmp_path):
    for name, holdout in (("a", 0.0), ("b", 0.2)):
        offbeat.run(f"logistic(iris, holdout={holdout})", **RUN, folder=tmp_path / name)
    headings = get_headings(report.collect_data([tmp_path / "a", tmp_path / "b"]))
    assert {"train loss", "train or held-out accuracy"} <= set(headings)


@pytest.mark.wide
def test_pictures_and_reports_draw_the_test_curves(tmp_path, bowl):
    result = offbeat.run(bowl, **RUN, folder=tmp_path / "run")
    panels = {axes.get_ylabel(): axes for axes in draw_overview([result]).axes}
    assert list(panels)[:4] == ["train loss", "", "test loss", "test accuracy"]
    drawn_accuracy = panels["test accuracy"].lines[0].get_ydata()
    np.testing.assert_array_equal(drawn_accuracy, result.column("test_accuracy"))
    content = report.collect_data([tmp_path / "run"])
    assert content["columns"]["loss"]["label"] == "train loss"
    assert content["test_y"] == ["test_loss", "test_accuracy"]
    assert {"test loss", "test accuracy", "test f1"} <= set(get_headings(content))
    written = {path.name for path in figures.draw(content, tmp_path / "figures")}
    assert {"progress.png", "progress-test_accuracy.png"} <= written


def test_a_final_only_metric_is_tabulated_but_not_plotted(tmp_path):
    offbeat.run("logistic(iris)", **RUN, folder=tmp_path / "run")
    path = tmp_path / "run" / "metrics.jsonl"
    text = path.read_text()
    path.write_text(text.replace('"grad_norm"', '"other"', text.count('"grad_norm"') - 1))
    content = report.collect_data([tmp_path / "run"])
    assert "grad_norm" not in content["y"]
    assert "train grad norm" in get_headings(content)


@pytest.mark.wide
def test_a_study_reaches_a_test_target_and_labels_its_table(tmp_path, bowl):
    experiment = RUN | {"task": bowl, "fleet": {"workers": 2}}
    found = offbeat.study({"experiment": experiment, "target": {"test_f1": 0.4}}, tmp_path / "s")
    (row,) = found.rows
    assert 0 < row["steps_to_target"] < 20
    assert row["test_loss"] == pytest.approx(row["loss"] + 1)
    assert {"train loss", "test accuracy", "test f1, last fifth"} <= set(found.summary()[0])
    assert "train f1" in get_headings(report.collect_data([found.folder]))


def test_test_and_node_forms_follow_their_base_metric(bowl):
    assert (
        metrics.get_direction("test_perplexity")
        == metrics.get_direction("loss_node_mean")
        == "lower"
    )
    assert metrics.get_direction("test_accuracy_node_worst") == "higher"
    assert metrics.get_direction("test_f1_node_mean", {"f1": "higher"}) == "higher"
    assert metrics.format_value("test_accuracy_node_worst", 0.5) == "0.500"
    assert metrics.describe("loss_node_worst", {"loss": "train"}).label == "train loss (worst node)"
    with pytest.raises(ConfigError, match="is not known"):
        metrics.get_direction("test_f1")
    result = offbeat.run(bowl, **RUN | {"stop": {"steps": 500, "test_accuracy": 0.9}})
    assert result.reason == "target test_accuracy"


@pytest.mark.parametrize("width", [40, 80, 400])
def test_a_wide_table_loses_no_number(width):
    heads = ["method", *(f"test accuracy {at} (worst node)" for at in range(8))]
    row = ["dsgd", *(f"0.1234{at}" for at in range(8))]
    tables = split_table_to_width(heads, [row], width)
    text = render(*tables, width=width)
    assert "…" not in text
    assert all(cell in text for cell in row)
    assert (len(tables) == 1) == (width == 400)


@pytest.mark.each(3)
@pytest.mark.parametrize("axes", [3, 7, 30])
def test_a_table_with_many_axes_has_each_row_on_one_line_of_100_columns(axes):
    heads = [
        *(f"algorithm.option_{at}" for at in range(axes)),
        *(f"metric {at}" for at in "abcdef"),
    ]
    rows = [[f"value({row}, {at})" for at in range(len(heads))] for row in range(12)]
    tables = split_table_to_width(heads, rows, 100, axes)
    found = {}
    for table in tables:
        lines = render(table, width=100).splitlines()
        assert len(lines) <= 2 + len(rows)
        for line in lines[-len(rows) :]:
            number, *cells = re.split(r" {2,}", line.strip())
            found.setdefault(number, []).extend(cells)
    assert found == {str(number): row for number, row in enumerate(rows, start=1)}
    assert all(head in render(*tables, width=100) for head in heads[:axes])


def test_a_setting_wider_than_the_terminal_is_folded_and_not_cut():
    setting = "x" * 130
    tables = split_table_to_width(["task", "seed", "loss"], [[setting, "1", "0.5"]], 100, 2)
    assert render(*tables, width=100).count("x") == len(setting)
