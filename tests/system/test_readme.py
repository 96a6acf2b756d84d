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
METHOD = "motef-pairs"
# Another processor's rounding changes these by more than the 3% that other numbers may differ.
UNSTABLE = re.compile(r"[\d.]+% (better|worse)\.|(?<=s,) rate_factor .*")


def run_command(folder, word, method=METHOD):
    """Run the marked command with this ``word`` beside the starter, and check the shown output."""
    ((command, shown),) = [
        pair for pair in COMMAND_AND_OUTPUT.findall(README.read_text()) if word in pair[0]
    ]
    new("ddp", str(folder / "train"))
    page = folder / "page.md"
    page.write_text(command.replace(METHOD, method))
    output = blocks.run_page(page, folder)
    if method == METHOD:
        shown = UNSTABLE.sub("", shown)
        assert find_unprinted_lines(f"<!-- output: checked -->\n{shown}", output) == [], output
    return output


def read_losses(output):
    return [float(loss) for loss in re.findall(r"epoch 5: val loss ([\d.]+)", output)]


def test_each_marked_command_has_its_output_and_a_test():
    commands = [command for command, _ in COMMAND_AND_OUTPUT.findall(README.read_text())]
    words = "calibrate", "advise", "--engine ray", "launch --hosts"
    for word, command in zip(words, commands, strict=True):
        assert word in command


@pytest.mark.wide
def test_the_measured_fleet_is_one_that_advise_takes(tmp_path):
    run_command(tmp_path, "calibrate")
    fleet = parse_fleet(complete_fleet_text(str(tmp_path / "fleet.toml"), device=None))
    assert (fleet.workers, fleet.parameters, fleet.device) == (3, 8880, "cpu")


@pytest.mark.wide
def test_the_advice_for_the_starter_is_the_one_shown(tmp_path):
    run_command(tmp_path, "advise")
    assert (tmp_path / "runs" / "train-advice" / "report.html").exists()


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("asgrad", marks=pytest.mark.soak),
        pytest.param("delayed-nesterov-auto", marks=pytest.mark.soak),
        pytest.param(METHOD, marks=pytest.mark.wide),
    ],
)
def test_the_core_methods_learn_on_emulated_ray_actors(method, tmp_path):
    pytest.importorskip("ray")
    (loss,) = read_losses(run_command(tmp_path, "--engine ray", method))
    assert loss < 2.3
    settings = dict(collect_data([tmp_path / "runs" / "ray"])["configuration"])
    assert settings["clock"] == "emulated"
    assert settings["learning_rate"] == "first_step = 0.05, initial_lr = 0.05"
    if method.startswith("asgrad"):
        assert "lr" not in settings["algorithm"]
        assert "1/4 of a step" in settings["derived"]


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("asgrad -- --non-iid", marks=pytest.mark.soak),
        pytest.param("delayed-nesterov-auto", marks=pytest.mark.soak),
        pytest.param(METHOD, marks=pytest.mark.wide),
    ],
)
def test_three_machines_learn_and_return_the_saved_model(method, tmp_path):
    output = run_command(tmp_path, "launch --hosts", method)
    (loss,) = read_losses(output)
    assert loss < 2.3
    assert len(list(tmp_path.glob("runs/a/files/*/model.pt"))) == 1
