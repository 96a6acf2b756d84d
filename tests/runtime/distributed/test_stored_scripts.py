"""Scripts that a release has stored in mid-training continue to the numbers of that release.

A preset whose rule changes must therefore keep the earlier rule for such a state.
``tests/compat/tools/write_script_states.py`` has written the fixtures.
"""

import json
import shutil
from itertools import product
from pathlib import Path

import numpy as np
import preset_scripts as scripts
import pytest
import torch
from compat.tools.write_script_states import STOPPED_RUNS
from forked_launches import launch_functions

from offbeat.runtime.distributed.peers.disk.saved_state import StateFolder
from offbeat.workers.work.optimizers.step_length import READINGS, Readings

COMPAT = Path(__file__).parents[2] / "compat"
RELEASES = sorted(
    path.name.removesuffix("-presets.pt") for path in COMPAT.glob("optimizer_states/*-presets.pt")
)
TOLERANCE = 1e-9  # a rate that differs by 1% moves these weights by more than 1e-4


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("preset", scripts.PRESETS)
def test_the_state_dicts_of_a_preset_continue_by_their_releases_rule(release, preset, pool):
    path = COMPAT / "optimizer_states" / f"{release}-presets.pt"
    states, expected = torch.load(path, weights_only=True)[preset]
    found = pool.run(scripts.continue_state_dicts, preset, states)
    np.testing.assert_allclose(found, expected, rtol=0, atol=TOLERANCE)


@pytest.fixture
def launch(tmp_path):
    def launch(names, function, continues=False, **options):
        """Return the last report of the first machine."""
        codes = launch_functions(tmp_path, function, *[options] * len(names), continues=continues)
        assert set(codes) == {0}
        return json.loads((tmp_path / "a.jsonl").read_text().splitlines()[-1])

    return launch


def copy_stored_run(release, name, folder):
    """Copy the machines' run folders, and return what the release has reported."""
    shutil.copytree(COMPAT / "launch_states" / release / name, folder, dirs_exist_ok=True)
    return json.loads((folder / "expected.json").read_text())


# AsGrad's measured factor follows the order of the gradients, which depends on real time.
MEASURED_ASGRAD = [("shuffled-auto", release) for release in RELEASES if release != "0.7.0"]
REPEATABLE = [case for case in product(scripts.PRESETS, RELEASES) if case not in MEASURED_ASGRAD]


@pytest.mark.parametrize(("preset", "release"), MEASURED_ASGRAD)
def test_the_saved_state_of_asgrad_continues_with_its_meter(preset, release, launch, tmp_path):
    def read_summed_squares():
        state = StateFolder(tmp_path / "a" / "state").read(checks_sum=True)
        return Readings(*state["method"]["meters"]["0"][:READINGS].tolist()).given

    copy_stored_run(release, preset, tmp_path)
    stored = read_summed_squares()
    options = {"preset": preset, "steps": scripts.STORED_STEP + 2}
    found = launch(scripts.MACHINES[preset], "preset_scripts.train_launched", **options)
    assert found["first"] == scripts.STORED_STEP
    assert read_summed_squares() > stored > 0  # a new meter would have only these two steps


@pytest.mark.parametrize(("preset", "release"), REPEATABLE)
def test_the_saved_state_of_a_preset_continues_by_its_releases_rule(
    release, preset, launch, tmp_path
):
    expected = copy_stored_run(release, preset, tmp_path)
    options = {"preset": preset, "steps": scripts.LAST_STEP}
    found = launch(scripts.MACHINES[preset], "preset_scripts.train_launched", **options)
    assert found["first"] == expected["first"] == scripts.STORED_STEP
    np.testing.assert_allclose(found["weights"], expected["weights"], rtol=0, atol=TOLERANCE)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", STOPPED_RUNS)
def test_a_stored_finished_run_trains_on_only_with_the_flag(release, name, launch, tmp_path):
    expected = copy_stored_run(release, name, tmp_path)
    assert launch("a", **STOPPED_RUNS[name]) == expected
    assert launch("a", continues=True, **STOPPED_RUNS[name])["step"] > expected["step"]
