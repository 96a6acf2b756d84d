"""Studies, files and restarted servers can have the defaults of an earlier release."""

import ast
import inspect
import json
import tomllib
from pathlib import Path

import pytest
import tomli_w

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.errors import ConfigError
from offbeat.runtime.api.api import load_experiment, read_checkpoint
from offbeat.runtime.experiment.loading import from_table, read
from offbeat.runtime.run import folders
from offbeat.runtime.studies.study import Study
from offbeat.runtime.studies.study_table import PARTS, expand_part
from offbeat.workers.work.contract import WORK

RECORDED = json.loads((Path(__file__).parent / "recorded_defaults.json").read_text())
REGISTRIES = {"algorithm": ALGORITHMS, "work": WORK}


def read_defaults(release, key):
    """Return the defaults that a release had for a registered part."""
    texts = RECORDED[release].get(key, {})
    return {name: ast.literal_eval(text) for name, text in texts.items() if text != "inf"}


@pytest.mark.parametrize(("release", "revision"), [("ba5da97", 3), ("f6812d40", 9)])
def test_a_stored_study_gets_every_default_that_its_release_had(release, revision):
    changed = []
    for key, texts in RECORDED[release].items():
        part, name = key.split()
        now = expand_part(part, name, revision)
        parameters = inspect.signature(PARTS[part][name]).parameters
        for option, text in texts.items():
            is_retired = option not in parameters
            if not is_retired and repr(now.get(option)) != text:
                changed.append(f"{key}: {option} was {text}")
    assert changed == []


@pytest.mark.parametrize("given", ["savic", "savic(steps=3)", {"name": "savic"}, ["savic"]])
def test_a_file_can_ask_for_the_first_defaults(given):
    table = {"task": "quadratic(5)", "algorithm": given}
    assert from_table(table)[0].algorithm.spec.options["lr"] == 0.001
    assert from_table(table | {"defaults": "0.1"})[-1].algorithm.spec.options["lr"] == 0.01


def test_a_given_option_overrides_an_earlier_default():
    (experiment,) = from_table({"task": "quadratic(5)", "algorithm": "savic(0.5)", "defaults": 0.1})
    assert experiment.algorithm.spec.options["lr"] == 0.5


def test_a_new_study_can_ask_for_the_first_defaults():
    study = Study({"experiment": {"task": "quadratic(5)", "algorithm": "savic", "defaults": "0.1"}})
    assert study.base["algorithm"]["lr"] == 0.01


def test_an_unknown_release_is_refused():
    with pytest.raises(ConfigError, match='defaults: "old" is not a release'):
        from_table({"task": "quadratic(5)", "algorithm": "savic", "defaults": "old"})


def write_short_file(release, folder, file):
    """Write a stored run's settings as a user of that release did: without its defaults."""
    table = tomllib.loads((folder / "experiment.toml").read_text())
    table["stop"].pop("metric", None)
    for kind in REGISTRIES:
        defaults = read_defaults(release, f"{kind} {table[kind]['name']}")
        table[kind] = {k: v for k, v in table[kind].items() if defaults.get(k, object()) != v}
    file.write_text(tomli_w.dumps(table))


@pytest.mark.each(7)
@pytest.mark.parametrize("release", ["4b9d885", "ba5da97"])
@pytest.mark.parametrize(
    "name",
    ["delayed-nesterov", "async-local-sgd", "eager-diloco", "compressor-topk", "torch"],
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
