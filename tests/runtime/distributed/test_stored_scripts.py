"""Scripts that a release has stored in mid-training continue to the numbers of that release.

Only "shuffled-auto" of a release before 0.11 continues by another rule, since its own was faulty.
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
from gossip_ranks import save_and_load
from packaging.version import Version

import offbeat
from offbeat.runtime.distributed.peers.disk.saved_state import StateFolder
from offbeat.workers.work.optimizers.step_length import READINGS, Readings

COMPAT = Path(__file__).parents[2] / "compat"
RELEASES = sorted(
    path.name.removesuffix("-presets.pt") for path in COMPAT.glob("optimizer_states/*-presets.pt")
)
KEPT = [preset for preset in scripts.PRESETS if preset != "shuffled-auto"]
WITH_MOMENTUM = [release for release in RELEASES if Version(release) >= Version("0.11.0.dev")]
TOLERANCE = 1e-9  # a rate that differs by 1% moves these weights by more than 1e-4


@pytest.mark.parametrize(
    ("preset", "release"), [*product(KEPT, RELEASES), *product(["shuffled-auto"], WITH_MOMENTUM)]
)
def test_the_state_dicts_of_a_preset_continue_by_their_releases_rule(release, preset, pool):
    path = COMPAT / "optimizer_states" / f"{release}-presets.pt"
    states, expected = torch.load(path, weights_only=True)[preset]
    found = pool.run(scripts.continue_state_dicts, preset, states)
    np.testing.assert_allclose(found, expected, rtol=0, atol=TOLERANCE)


@pytest.mark.parametrize("release", [one for one in RELEASES if one not in WITH_MOMENTUM])
def test_the_state_dicts_of_shuffled_auto_continue_with_momentum_at_about_its_pace(release, pool):
    path = COMPAT / "optimizer_states" / f"{release}-presets.pt"
    states, expected = torch.load(path, weights_only=True)["shuffled-auto"]
    found = pool.run(scripts.continue_state_dicts, "shuffled-auto", states)
    start = torch.cat([weights.flatten() for weights in states[0]["model"].values()]).numpy()
    assert found == [found[0]] * len(found)
    assert 0.5 < np.linalg.norm(found[0] - start) / np.linalg.norm(expected[0] - start) < 1.5


def continue_paper_form(rank, name):
    """Return the losses when a paper's form is saved, and after its bare name has continued."""
    paper = f"{name}(lr={0.7 if name == 'dylu' else 1})"
    saved, losses = None, []
    for method in paper, name:
        model = scripts.build_model()
        inner = torch.optim.AdamW(model.parameters(), 0.002)
        graph = "ring" if name == "motef" else None
        with offbeat.DistributedOptimizer(model, inner, method, graph) as optimizer:
            if saved is not None:
                optimizer.load_state_dict(saved)
            for step in range(16):
                scripts.take_step(model, optimizer, rank, step)
            saved = save_and_load(optimizer.state_dict())
        losses.append(sum(scripts.compute_loss(model, one, 0).item() for one in range(4)))
    return losses


@pytest.mark.parametrize("name", ["shuffled", "dylu", "motef"])
def test_a_bare_name_continues_the_state_that_it_has_saved_in_its_papers_form(name, pool):
    before, after = pool.run(continue_paper_form, name)[0]
    assert after < before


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
REPEATABLE = list(product(KEPT, RELEASES))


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
