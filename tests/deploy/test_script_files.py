"""Which files travel with a script."""

from pathlib import Path

import pytest

from offbeat.deploy.script_plan import plan_script
from offbeat.deploy.scripts import Script
from offbeat.runtime.launch.project import script_files
from offbeat.runtime.launch.project.files import list_project_files

HYDRA = '@hydra.main(config_path="settings", config_name="base")\ndef main(config): ...\n'
NEEDED = {
    "train.py": HYDRA,
    "defaults.yaml": "",
    "added_tokens.json": "{}",
    "settings/base.yaml": "defaults: [model: small]\ndata: rows.csv",
    "settings/model/small.yaml": "_target_: networks.mlp.Mlp",
    "networks/mlp.py": "import layers",
    "layers.py": "",
}
UNNEEDED = ["notes.txt", "plot.py", "credentials.json", "outputs/old.yaml", "settings/a.key_secret"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name, text in (NEEDED | dict.fromkeys([*UNNEEDED, "rows.csv"], "1")).items():
        path = tmp_path / "code" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(tmp_path / "code")


def plan(*include):
    return plan_script(Script("train.py", ()), nodes=2, run=None, include=include, overrides=())


@pytest.mark.parametrize("include", [[], [Path("settings/base.yaml")]])
def test_a_recipe_has_hydras_configuration_and_the_modules_that_it_names(include):
    before = plan(*include)
    assert {name.split("/", 2)[2] for name in before.files} == set(NEEDED)
    assert "suggest secrets: credentials.json" in str(before.notes)
    assert "working directory" not in str(before.notes)
    Path("settings/model/small.yaml").write_text("width: 2")
    assert plan(*include).script.path != before.script.path


def test_a_recipe_names_the_configuration_that_the_script_would_not_find():
    Path("../configs").mkdir()
    Path("train.py").write_text(HYDRA.replace("settings", "../configs") + 'open("defaults.yaml")')
    notes = str(plan().notes)
    assert "../configs is not copied, because it is outside" in notes
    assert "names defaults.yaml relative to the working directory" in notes


def test_named_data_are_copied_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(script_files, "MAX_DATA_BYTES", 100)
    Path("large.bin").write_bytes(bytes(101))
    root, arguments = Path.cwd(), ["--data=large.bin", "--save", "outputs/model.pt"]
    found = list_project_files(root / "train.py", arguments, workdirs=[root])
    assert set(filter(Path.is_file, found.listing)) == {
        root / name for name in [*NEEDED, "rows.csv"]
    }
    assert root / "outputs" in found.listing
    assert "2,000 files: large.bin" in str(found.list_notes())
