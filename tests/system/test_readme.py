"""The commands of the README that start processes, which CI leaves out."""

import re
from pathlib import Path

import pytest
from test_docs import blocks

from offbeat.runtime.cli.new import new
from offbeat.runtime.report.report import collect_data

README = Path(__file__).parents[2] / "README.md"
MARK = "<!-- not run: tested in tests/system/test_readme.py -->\n"


def run_marked_blocks(folder, word, method="delayed-nesterov-auto"):
    """Return what the marked blocks with this ``word`` print, beside the starter script."""
    text = README.read_text().replace("delayed-nesterov-auto --steps", f"{method} --steps")
    new("script", str(folder / "train"))
    marked = re.findall(f"{MARK}(```sh\n.*?```\n)", text, re.DOTALL)
    page = folder / "page.md"
    page.write_text("\n".join(one for one in marked if word in one))
    return blocks.run_page(page, folder)


def read_losses(output):
    return [float(loss) for loss in re.findall(r"final loss ([\d.e-]+)", output)]


def test_the_readme_shows_the_output_that_the_tutorial_checks():
    (shown,) = re.findall(r"```text\n.*?```", README.read_text(), re.DOTALL)
    tutorial = README.with_name("docs") / "tutorials" / "emulate-stragglers.md"
    assert f"<!-- output: checked -->\n{shown}" in tutorial.read_text()


@pytest.mark.soak
def test_the_core_methods_learn_on_emulated_ray_actors(tmp_path):
    pytest.importorskip("ray")
    losses = read_losses(run_marked_blocks(tmp_path, "--engine ray"))
    assert len(losses) == 3
    assert max(losses) < 0.3
    settings = dict(collect_data([tmp_path / "runs" / "asgrad"])["configuration"])
    assert settings["clock"] == "emulated"
    assert "lr" not in settings["algorithm"]
    assert settings["learning_rate"] == "first_step = 0.01"
    assert "0.25 times its rate" in settings["derived"]


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("shuffled-auto", marks=pytest.mark.soak),
        pytest.param("delayed-nesterov-auto", marks=pytest.mark.wide),
        pytest.param("motef-auto --topology ring", marks=pytest.mark.soak),
    ],
)
def test_three_machines_finish_with_one_model(method, tmp_path):
    output = run_marked_blocks(tmp_path, "--hosts", method)
    assert re.search(r"offbeat: step [\d,]+ after [\d.]+ s, loss ", output)
    logs = "".join(path.read_text() for path in tmp_path.glob("runs/a/logs/*.log"))
    assert read_losses(logs) == 3 * read_losses(output)
    assert read_losses(output)[0] < 0.05
