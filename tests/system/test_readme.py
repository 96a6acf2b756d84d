"""The commands of the README that start processes, which CI leaves out."""

import re
from pathlib import Path

import pytest
from test_docs import blocks, find_unprinted_lines

from offbeat.runtime.advice.script_study import complete_fleet_text
from offbeat.runtime.cli.new import new
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.report.report import collect_data

README = Path(__file__).parents[2] / "README.md"
MARK = "<!-- not run: tested in tests/system/test_readme.py -->\n"
COMMAND_AND_OUTPUT = re.compile(f"{MARK}(```sh\n.*?```\n).*?(```text\n.*?```\n)", re.DOTALL)


def run_command(folder, word, method="delayed-nesterov-auto"):
    """Run the marked command with this ``word`` beside the starter, and check the shown output."""
    ((command, shown),) = [
        pair for pair in COMMAND_AND_OUTPUT.findall(README.read_text()) if word in pair[0]
    ]
    new("script", str(folder / "train"))
    page = folder / "page.md"
    page.write_text(command.replace("delayed-nesterov-auto", method))
    output = blocks.run_page(page, folder)
    if method == "delayed-nesterov-auto":
        assert find_unprinted_lines(f"<!-- output: checked -->\n{shown}", output) == [], output
    return output


def read_losses(output):
    return [float(loss) for loss in re.findall(r"final loss ([\d.e-]+)", output)]


def test_each_marked_command_has_its_output_and_a_test():
    commands = [command for command, _ in COMMAND_AND_OUTPUT.findall(README.read_text())]
    words = "calibrate", "advise", "--engine ray", "launch --hosts"
    for word, command in zip(words, commands, strict=True):
        assert word in command


@pytest.mark.wide
def test_the_measured_fleet_is_one_that_advise_takes(tmp_path):
    run_command(tmp_path, "calibrate")
    fleet = parse_fleet(complete_fleet_text(str(tmp_path / "fleet.toml"), device=None))
    assert (fleet.workers, fleet.parameters, fleet.device) == (3, 4810, "cpu")


@pytest.mark.wide
def test_the_advice_for_the_starter_is_the_one_shown(tmp_path):
    run_command(tmp_path, "advise")
    assert (tmp_path / "runs" / "train-advice" / "report.html").exists()


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("asgrad --balance --non-iid", marks=pytest.mark.soak),
        pytest.param("delayed-nesterov-auto", marks=pytest.mark.wide),
        pytest.param("motef-auto --topology ring --balance", marks=pytest.mark.soak),
    ],
)
def test_the_core_methods_learn_on_emulated_ray_actors(method, tmp_path):
    pytest.importorskip("ray")
    (loss,) = read_losses(run_command(tmp_path, "--engine ray", method))
    assert loss < 0.3
    settings = dict(collect_data([tmp_path / "runs" / "ray"])["configuration"])
    assert settings["clock"] == "emulated"
    assert settings["learning_rate"] == "first_step = 0.01"
    if method.startswith("asgrad"):
        assert "lr" not in settings["algorithm"]
        assert "1/4 of a step" in settings["derived"]


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("asgrad", marks=pytest.mark.soak),
        pytest.param("delayed-nesterov-auto", marks=pytest.mark.wide),
        pytest.param("motef-auto --topology ring", marks=pytest.mark.soak),
    ],
)
def test_three_machines_finish_with_one_model(method, tmp_path):
    output = run_command(tmp_path, "launch --hosts", method)
    assert re.search(r"offbeat: step [\d,]+ after [\d.]+ s, loss ", output)
    logs = "".join(path.read_text() for path in tmp_path.glob("runs/a/logs/*.log"))
    assert read_losses(logs) == 3 * read_losses(output)
    assert read_losses(output)[0] < 0.05
