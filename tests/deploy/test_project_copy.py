"""What ``offbeat launch --hosts`` copies, where the script works, and what a second start sends."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from offbeat import ConfigError
from offbeat.deploy import logins
from offbeat.deploy.remote.project import Project
from offbeat.deploy.remote.request import HostsRequest
from offbeat.deploy.remote.variables import describe_uneven_variables, parse_variables
from offbeat.deploy.remote.working_copy import CopyLayout, CopyUpdate, HostListing, Stamp
from offbeat.runtime.launch.project import files as project_files


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return Path.cwd()


def write(files):
    for name, text in (files if isinstance(files, dict) else dict.fromkeys(files, "")).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text, newline="")


def collect(*arguments, script="train.py", **options):
    settings = {"hosts": "a", "module": "", "processes": 1, "grace_s": None, "forwarded": {}}
    paths = {"script": Path(script), "out": Path("runs/a")}
    return Project(HostsRequest(arguments=arguments, **paths, **settings | options))


def list_files(project):
    return sorted(os.path.relpath(path) for path, status in project.listing.items() if status)


@pytest.mark.parametrize("newline", ["\n", "\r\n"], ids=["Unix", "Windows"])
def test_the_copy_is_what_git_does_not_ignore(newline):
    rules = ["\ufeff# logs", "*.log", "!keep.log", "/top.txt", "build/", "a/**/deep", "\\#x", "!"]
    names = "train.py top.txt a/top.txt a/x.log a/keep.log b/x.log build/y a/b/c/deep #x forced.log"
    write([*names.split(), "b/build", "größe 1.txt"])
    write({".gitignore": newline.join(rules), "b/.gitignore": "!x.log"})
    subprocess.run("git init -q . && git add -f forced.log", shell=True, check=True)
    listed = subprocess.check_output(["git", "ls-files", "-zco", "--exclude-standard"], text=True)
    expected = sorted(name for name in listed.split("\0") if name and ".gitignore" not in name)
    assert list_files(project := collect()) == expected
    assert "excludes them: #x, build, top.txt, a/b/c/deep, a/x.log." in project.notes[0]


def test_ignored_configuration_is_copied_only_if_the_script_names_it():
    write(["kaggle.json", "config/local.yaml", "named.yaml", "given.json", "plain.yaml"])
    write({"train.py": "open('named.yaml')", ".gitignore": "*.json\nlocal.yaml\nnamed.yaml"})
    copied = list_files(collect("--settings=given.json"))
    assert copied == ["given.json", "named.yaml", "plain.yaml", "train.py"]


def test_a_methods_file_and_its_imports_are_copied_wherever_they_are(root):
    rule = root.parent / "rules" / "rule.py"
    write(
        {"train.py": "", rule: "import helper", "../rules/helper.py": "", "../rules/other.py": ""}
    )
    forwarded = {"algorithm": f"{rule}:Rule(lr=0.5)"}
    project = collect(forwarded=forwarded)
    assert list_files(project) == ["../rules/helper.py", "../rules/rule.py", "train.py"]
    words = project._request.list_launch_words(workdir=project.workdir)
    assert words[0] == "--algorithm=../rules/rule.py:Rule(lr=0.5)"
    write({"own.py": "", ".gitignore": "own.py"})
    assert "own.py" in list_files(collect(forwarded={"algorithm": "own.py:Rule"}))
    with pytest.raises(ConfigError, match="leaves out the method"):
        collect(forwarded={"algorithm": "own.py:Rule"}, exclude=["own.py"])


def test_secrets_environments_and_runs_stay_here_unless_they_are_included():
    private = [".env", "prod.env", "hf_token.txt", "conf/secrets.yaml", "id_rsa", "secrets/aws"]
    never = ["env/pyvenv.cfg", "runs/a/x", "runs/b/driver.lock", "a.key_secret", "__pycache__/x"]
    write(["train.py", "tokens.txt", *private, *never])
    assert list_files(project := collect()) == ["tokens.txt", "train.py"]
    assert all(name.removesuffix("/aws") in str(project.notes) for name in private)
    project = collect(include=[".env", "conf/secrets.yaml", "*rsa"], exclude=["*.txt"])
    assert list_files(project) == [".env", "conf/secrets.yaml", "train.py"]
    for options, text in [
        ({"include": ["nothing"]}, "no file or folder nothing"),
        ({"include": ["a.key_secret"]}, "is a secret key"),
        ({"exclude": ["*.py"]}, "leaves out the script"),
    ]:
        with pytest.raises(ConfigError, match=text):
            collect(**options)


def test_ignored_data_are_copied_if_they_are_named_and_a_part_is_never_silent():
    write({"train.py": 'glob("corpus/*/*.txt"); open("old/1.pt")', ".gitignore": "corpus\nold"})
    write(["corpus/de/0.txt", "corpus/en/0.txt", "old/1.pt", "old/2.pt"])
    project = collect()
    assert list_files(project) == ["corpus/de/0.txt", "corpus/en/0.txt", "old/1.pt", "train.py"]
    (note,) = project.notes
    assert note.startswith("old is not copied whole: of its files, only the 1 ")
    assert collect(include=["old"]).notes == []


def test_what_is_too_large_is_named_and_can_be_included(monkeypatch):
    monkeypatch.setattr(project_files, "MAX_FILE_BYTES", 10)
    monkeypatch.setattr(project_files, "MAX_FOLDER_BYTES", 20)
    write({f"data/train/{number}": "12345678" for number in range(3)})
    write({"train.py": "", "data/val/0": "1", "data/model.bin": "12345678901"})
    project = collect()
    assert list_files(project) == ["data/val/0", "train.py"]
    assert [note.split(": ")[1].split(". ")[0] for note in project.notes] == [
        "data/model.bin",
        "data/train",
    ]
    assert len(list_files(collect(include=["data"]))) == 6


def test_the_root_is_that_of_git_but_never_the_home_folder(root, monkeypatch):
    write([".git/HEAD", "data/x.csv", "jobs/train.py"])
    monkeypatch.chdir("jobs")
    assert list_files(collect()) == ["../data/x.csv", "train.py"]
    monkeypatch.setenv("HOME", str(root))
    assert list_files(collect()) == ["train.py"]
    monkeypatch.chdir(root)
    assert list_files(collect(script="jobs/train.py")) == ["jobs/train.py"]


def test_a_script_outside_the_working_directory_gets_the_one_file_that_is_meant(root, monkeypatch):
    write({"train.py": "", "both.json": "1", "beside.json": "", "run/both.json": "2"})
    write(["run/here.json"])
    monkeypatch.chdir("run")
    assert collect("--config=here.json", script="../train.py").workdir == root / "run"
    assert collect("beside.json", script="../train.py").workdir == root  # as in 0.9.0
    for arguments in ["both.json"], ["here.json", "beside.json"]:
        with pytest.raises(ConfigError, match=arguments[0]):
            collect(*arguments, script="../train.py")


def test_own_packages_come_first_but_a_plain_folder_hides_no_installed_one(root, monkeypatch):
    write(["train.py", "src/numpy/__init__.py", "lib/tools.py"])
    assert collect().list_import_folders() == []
    monkeypatch.setattr(sys, "path", [*sys.path, str(root / "lib")])
    write(["pyproject.toml"])
    assert collect().list_import_folders() == [root / "lib", root / "src"]


def test_a_second_start_sends_changes_and_keeps_what_the_run_has_written(root):
    write({name: "1" for name in ("train.py", "same", "edited", "best", "deleted", "logged")})
    layout = CopyLayout(root, root)
    first = CopyUpdate(collect().listing, layout, HostListing({}, {}, {}))
    statuses = {layout.place(path): path.stat() for path in root.iterdir()}
    sent = {place: Stamp(1, int(status.st_mtime)) for place, status in statuses.items()}
    sources = {
        place: [status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode]
        for place, status in statuses.items()
    }
    assert first.to_send.keys() > sent.keys()
    written = {layout.place(root / name): Stamp(7, 0) for name in ("best", "logged", "new")}
    write({"edited": "22", "best": "22", "new": "22"})
    for name in "deleted", "logged":
        Path(name).unlink()
    second = CopyUpdate(collect().listing, layout, HostListing(sent | written, sent, sources))
    assert [path.name for path in second.to_send.values() if path.is_file()] == ["edited"]
    assert sorted(path.name for path in second.kept) == ["best", "new"]
    assert second.to_remove == [layout.place(root / "deleted")]


def test_a_moved_project_keeps_its_places():
    layout = CopyLayout(Path("/old/project"), Path("/new/place"))
    assert layout.place(Path("/new/place/a/b")) == "old/project/a/b"


def test_variables_are_checked_without_showing_their_values(monkeypatch):
    monkeypatch.setenv("DATASET", "full")
    assert parse_variables(["DATASET", "A=b=c", "B="]) == {"DATASET": "full", "A": "b=c", "B": ""}
    for word in "hf_secret-value", "hf_secret":
        with pytest.raises(ConfigError, match="--env") as error:
            parse_variables([word])
        assert "secret" not in str(error.value)


def test_a_mentioned_variable_that_some_workers_lack_is_named(monkeypatch):
    write({"train.py": 'os.getenv("DATASET"); os.environ["SAME"]', "a.yaml": "a: ${oc.env:ROOT_B}"})
    monkeypatch.setenv("DATASET", "full")
    names = {"a": ["DATASET", "SAME", "UNUSED"], "b": ["SAME", "ROOT_B"]}
    first, second = describe_uneven_variables(collect().listing, names)
    assert "DATASET, which the workers on b will lack" in first
    assert second.endswith("--env ROOT_B=VALUE.")


@pytest.mark.parametrize(
    ("message", "tries"),
    [("kex_exchange_identification: read: Connection reset by peer", 3), ("Permission denied", 1)],
)
def test_only_a_dropped_login_is_tried_again(message, tries, monkeypatch):
    monkeypatch.setattr(logins, "FIRST_PAUSE_S", 0)
    ssh = f"echo >>tries; [ $(wc -l <tries) = 3 ] || {{ echo '{message}' >&2; exit 255; }}"
    logins.run_login(["bash", "-c", ssh], 60)
    assert Path("tries").read_text().count("\n") == tries
