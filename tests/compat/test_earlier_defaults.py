"""Programs, files and restarted servers can have the defaults of an earlier release."""

import ast
import json
import tomllib
from pathlib import Path

import pytest
import tomli_w

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.server.savic import Savic, savic
from offbeat.core.defaults import EARLIER_DEFAULTS
from offbeat.core.errors import ConfigError
from offbeat.deploy.plan import plan
from offbeat.runtime.api.api import load_experiment, read_checkpoint
from offbeat.runtime.experiment.loading import from_table, read
from offbeat.runtime.run import folders
from offbeat.runtime.studies.study import Study
from offbeat.workers.work.contract import WORK

RELEASES = Path(__file__).parent / "releases"
REGISTRIES = {"algorithm": ALGORITHMS, "work": WORK}
CHANGED = sorted(EARLIER_DEFAULTS[4])
ASYNC = "least-squares", "async-local-sgd", "4 1..4"
STEPS = {"stop": {"steps": 12}}


def read_defaults(release, key):
    """Return the defaults that the snapshot of a release has for a registered part."""
    texts = json.loads((RELEASES / release / "surface.json").read_text())["registries"].get(key, [])
    pairs = [text.split("=", 1) for text in texts if "=" in text]
    return {name: ast.literal_eval(value) for name, value in pairs if value not in ("...", "inf")}


@pytest.fixture
def old_defaults(monkeypatch):
    monkeypatch.setenv("OFFBEAT_DEFAULTS", "0.1")


@pytest.mark.parametrize("key", CHANGED)
def test_the_variable_gives_each_part_the_defaults_of_the_snapshot(key, old_defaults):
    kind, name = key.split()
    options = REGISTRIES[kind].parse(name).spec.options
    expected = read_defaults("ba5da97", key)
    assert {option: options[option] for option in expected} == expected


def test_it_reaches_factories_classes_and_nested_parts_but_not_given_options(old_defaults):
    assert savic().spec.options["lr"] == 0.01
    assert Savic().compatible_work == savic(0.01).compatible_work
    assert savic(0.5).spec.options["lr"] == savic(lr=0.5).spec.options["lr"] == 0.5
    nested = ALGORITHMS.parse("robust(method='clip-local-gdj')")
    assert nested.c0 == 30


def test_a_run_with_the_variable_equals_one_with_the_old_values(monkeypatch, tmp_path):
    today = offbeat.run(*ASYNC, **STEPS)
    explicit = offbeat.run(ASYNC[0], "async-local-sgd(lr=0.7, grace_s=0.0)", ASYNC[2], **STEPS)
    monkeypatch.setenv("OFFBEAT_DEFAULTS", "0.1")
    old = offbeat.run(*ASYNC, stop={"steps": 6}, folder=tmp_path / "run")
    monkeypatch.delenv("OFFBEAT_DEFAULTS")
    resumed = offbeat.resume(old.folder, overrides=["stop.steps=12"])
    assert resumed.x.tolist() == explicit.x.tolist() != today.x.tolist()


def test_a_stored_run_ignores_the_variable(monkeypatch, tmp_path):
    whole = offbeat.run(*ASYNC, **STEPS)
    offbeat.run(*ASYNC, stop={"steps": 6}, folder=tmp_path / "run")
    monkeypatch.setenv("OFFBEAT_DEFAULTS", "0.1")
    resumed = offbeat.resume(tmp_path / "run", overrides=["stop.steps=12"])
    assert resumed.x.tolist() == whole.x.tolist()


def test_a_new_study_takes_the_old_defaults(old_defaults):
    study = Study({"experiment": {"task": "quadratic(5)", "algorithm": "savic"}})
    assert study.base["algorithm"]["lr"] == 0.01


def test_a_recipe_carries_the_variable_to_its_machines(monkeypatch, tmp_path):
    file = tmp_path / "run.toml"
    file.write_text('task = "quadratic(5)"\nalgorithm = "eager-diloco"\n[fleet]\nworkers = 2\n')
    monkeypatch.setenv("OFFBEAT_DEFAULTS", "0.1")
    text = plan(file).text
    monkeypatch.delenv("OFFBEAT_DEFAULTS")
    assert from_table(tomllib.loads(text))[0].algorithm.spec.options["lr"] == 0.7


def test_an_unknown_release_is_refused(monkeypatch):
    monkeypatch.setenv("OFFBEAT_DEFAULTS", "old")
    with pytest.raises(ConfigError, match='OFFBEAT_DEFAULTS: "old" is not a release'):
        offbeat.run(*ASYNC, **STEPS)


def write_short_file(release, folder, file):
    """Write a stored run's settings as a user of that release did: without its defaults."""
    table = tomllib.loads((folder / "experiment.toml").read_text())
    table["stop"].pop("metric", None)
    for kind in REGISTRIES:
        defaults = read_defaults(release, f"{kind} {table[kind]['name']}")
        table[kind] = {k: v for k, v in table[kind].items() if defaults.get(k, object()) != v}
    file.write_text(tomli_w.dumps(table))


@pytest.mark.each(7)
@pytest.mark.filterwarnings("ignore:muloco with a compressor")
@pytest.mark.parametrize("release", ["4b9d885", "ba5da97"])
@pytest.mark.parametrize(
    "name",
    ["delayed-nesterov", "async-local-sgd", "eager-diloco", "muloco", "compressor-topk", "torch"],
)
def test_the_same_file_matches_an_old_folder_before_and_after_it_continues(
    release, name, stored, tmp_path
):
    folder = stored(release, f"runs/{name}")
    file = tmp_path / "short.toml"
    write_short_file(release, folder, file)
    for _ in range(2):
        (given,) = read(file, folders.read_original_rules(folder))
        folders.check_matches_checkpoint(folder, read_checkpoint(folder), given)  # as a peer does
        stop = given.stop.steps
        folders.check_matches_file(folder, load_experiment(folder), given)  # as a server does
        resumed = offbeat.resume(folder, overrides=[f"stop.steps={stop + 1}"])
        assert resumed.final["step"] > stop
        table = tomllib.loads(file.read_text())
        table["stop"]["steps"] = stop + 1
        file.write_text(tomli_w.dumps(table))
