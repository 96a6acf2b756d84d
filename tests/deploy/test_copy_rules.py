"""The rules that all ways of copying a project share."""

import os
import shutil
import subprocess
import tempfile
from contextlib import chdir
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat.deploy import render
from offbeat.deploy.remote.project import Project
from offbeat.deploy.remote.request import HostsRequest
from offbeat.deploy.script_plan import plan_script
from offbeat.deploy.scripts import Script
from offbeat.runtime.launch.fleet import shipping
from offbeat.runtime.launch.project.files import list_project_files
from offbeat.runtime.launch.project_view import ProjectView
from tests.deploy.test_project_copy import write


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return Path.cwd()


def git(*words):
    settings = "-c", "user.name=a", "-c", "user.email=a@b", "-c", "protocol.file.allow=always"
    return subprocess.run(["git", *settings, *words], check=True, capture_output=True).stdout


def name_files(listing):
    return {os.path.relpath(path) for path, status in listing.items() if status}


def copy_to_hosts(include=()):
    options = {"hosts": "a", "module": "", "processes": 1, "grace_s": None, "forwarded": {}}
    paths = {"script": Path("train.py"), "out": Path("runs/a")}
    return name_files(
        Project(HostsRequest(arguments=(), include=include, **options, **paths)).listing
    )


def copy_to_ray(include=()):
    files = shipping.pack_script_folder(Path.cwd() / "train.py", Path.cwd(), include=include)
    return {name for name, file in files.items() if file.data is not None}


def copy_to_recipe(include=()):
    paths = list(map(Path, include))
    plan = plan_script(Script("train.py", ()), nodes=2, run=None, include=paths, overrides=())
    return {name.split("/", 2)[2] for name in plan.files}


WAYS = [copy_to_hosts, copy_to_ray, copy_to_recipe]
SECRETS = [
    *(".env", ".env.local", ".netrc", "prod.env", "id_rsa", "server.pem", "hf_token.txt"),
    *("kaggle.json", "credentials.json", "secrets/aws.yaml", ".aws/config", "w0.key_secret"),
]
PLACES = ["", "config/", "lab/", "data/"]
IGNORED = ["auth.json", "config/local.yaml", "lab/local.yaml", "lab/local_settings.py"]


def plant_secrets():
    """The script imports lab/, and names data/ and each secret."""
    planted = [place + name for place in PLACES for name in SECRETS]
    write([*planted, *IGNORED, "config/base.yaml", "lab/__init__.py", "data/rows.csv"])
    write(
        {"train.py": f"import lab\n__file__, 'data', {planted}", ".gitignore": "\n".join(IGNORED)}
    )
    Path("notes.yaml").symlink_to("id_rsa")
    return {*planted, "notes.yaml"}


@pytest.mark.parametrize("state", ["no repository", "untracked", "tracked"])
@pytest.mark.parametrize("copy", WAYS)
def test_no_secret_leaves_unless_it_is_included_by_name(copy, state):
    secrets = plant_secrets()
    if state != "no repository":
        git("init")
    if state == "tracked":
        git("add", "-A")
    copied = copy()
    assert {"train.py", "config/base.yaml", "lab/__init__.py"} <= copied
    assert not copied & {*secrets, *IGNORED}
    copied = copy(include=[".", "data", "*", "*/*"])
    assert {*IGNORED, "data/rows.csv"} <= copied
    assert not copied & secrets
    assert copy(include=["data/.env", "id_rsa"]) & secrets == {"data/.env", "id_rsa"}


def test_the_view_of_a_study_holds_no_copy_of_a_secret(root):
    secrets = plant_secrets()
    (run := root.parent / "study" / "run").mkdir(parents=True)
    (view := ProjectView(run, [root])).build()
    copies = {os.path.relpath(view.find_original(path)) for path in view.list_written(0)}
    assert "config/base.yaml" in copies
    assert not copies & secrets
    assert all((view.locate(root) / name).is_file() for name in secrets)


@pytest.mark.parametrize("copy", WAYS)
def test_an_included_folder_is_whole(copy):
    files = {"start/.metadata", "start/0.distcp", "start/.inner/a.log"}
    write(files)
    write({"train.py": "", ".gitignore": "start\n*.log"})
    assert copy() == {"train.py"}
    assert copy(include=["start"]) == {"train.py", *files}


@pytest.mark.parametrize("copy", [copy_to_hosts, copy_to_ray])
def test_ignored_files_go_along_if_they_are_imported_or_named(copy):
    needed = {
        "train.py": "import birds.model; load('start')",
        "src/birds/__init__.py": "from birds._version import NUMBER",
        "src/birds/model.py": "from .wire import eggs_pb2; import_module(f'birds.made.{name}')",
    }
    ignored = [f"src/birds/{name}.py" for name in ("_version", "wire/eggs_pb2", "made/a_pb2")]
    ignored += ["start/.metadata", "start/0.distcp"]
    write(needed | {".gitignore": "_version.py\n*_pb2.py\nstart"})
    write([*ignored, "src/birds/wire/unused_pb2.py"])
    assert copy() == {*needed, *ignored}


def test_git_decides_also_in_submodules_and_by_the_users_own_patterns(root):
    with chdir(root.parent):
        write({"library/a.log": "", "library/forced.bin": "", "library/.gitignore": "*.bin"})
        git("init", "library")
        git("-C", "library", "add", "-f", ".")
        git("-C", "library", "commit", "-m", "first")
        write({"git/ignore": "mine.txt"})
    write({"train.py": "", ".gitignore": "*.log\nlinked/", ".project-root": ""})
    git("init")
    git("submodule", "add", "../library", "library")
    git("add", "-A")
    tracked = set(git("ls-files", "--recurse-submodules").decode().split())
    assert {"library/a.log", "library/forced.bin", ".project-root"} <= tracked
    write(["mine.txt", "b.log", "library/new.bin", ".hidden"])
    Path("linked").symlink_to("../library")
    assert copy_to_hosts() == copy_to_ray() == tracked


def test_links_that_cannot_be_copied_are_named(root):
    write(["data/a"])
    for name, target in {"lost": "nothing", "data/up": "..", "same": "data/a"}.items():
        Path(name).symlink_to(target)
    found = list_project_files(folders=[root])
    assert name_files(found.listing) == {"data/a", "same"}
    assert "cannot be read: lost." in str(found.list_notes())
    assert "hold them: data/up." in str(found.list_notes())


def test_rayignore_includes_what_git_ignores(root):
    write({"train.py": "", "data/a/b": "", "old/c": "", ".gitignore": "data\nold"})
    write({".rayignore": "!data"})
    assert copy_to_ray() == {"train.py", "data/a/b"}


def test_rays_copy_keeps_times_and_modes(root):
    write(["train.py", "lab/run.sh"])
    for name, mode in ("lab/run.sh", 0o740), ("lab", 0o750):
        os.chmod(name, mode)
        os.utime(name, (10**9, 10**9))
    shipping.unpack_files(
        shipping.pack_script_folder(root / "train.py", root), root.parent / "copy"
    )
    for name in "lab/run.sh", "lab":
        old, new = os.stat(name), os.stat(f"../copy/{name}")
        assert (new.st_mode, new.st_mtime) == (old.st_mode, 10**9)


FOLDERS = st.lists(st.sampled_from(["a", "b", "c d"]), max_size=3)
FILES = st.sampled_from(["x.py", "y.txt", "z", "é#"])
PARTS = st.sampled_from(["a", "b", "c d", "z", "*", "**", "*.py", "?.txt", "[a-b]", "[!a]", "é*"])
PATTERNS = st.builds(
    lambda start, parts, end: start + "/".join(parts) + end,
    st.sampled_from(["", "", "/", "!", "!", "!/", "#"]),
    st.lists(PARTS, min_size=1, max_size=3),
    st.sampled_from(["", "", "/", " "]),
)


@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    files=st.lists(st.tuples(FOLDERS, FILES), min_size=4, max_size=20),
    rules=st.dictionaries(st.sampled_from(["", "a/", "a/b/"]), st.lists(PATTERNS, max_size=5)),
    forced=st.integers(0, 3),
)
def test_the_list_is_that_of_git(files, rules, forced):
    def list_with_git():
        names = os.fsdecode(git("ls-files", "-zco", "--exclude-standard")).split("\0")
        return {name for name in names if name and not name.endswith(".gitignore")}

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write(names := ["/".join([*folders, name]) for folders, name in files])
        write({f"{place}.gitignore": "\n".join(lines) for place, lines in rules.items()})
        without_repository = name_files(list_project_files(folders=[Path.cwd()]).listing)
        git("init")
        assert without_repository == list_with_git()
        git("add", "-f", "--", *names[:forced])
        assert name_files(list_project_files(folders=[Path.cwd()]).listing) == list_with_git()


@pytest.mark.parametrize("copy", [copy_to_hosts, copy_to_ray])
def test_only_a_value_in_a_loaded_configuration_names_an_ignored_file(copy):
    ignored = ["records/visits.csv", "login.yaml", "key/a.csv", "remark.csv", "lab.csv", "used.csv"]
    write([*ignored, "lab/__init__.py"])
    write(
        {
            "train.py": "import lab\nopen('base.yaml')",
            "base.yaml": "# not remark.csv\nkey: {rows: [used.csv]}\n",
            "lab/unloaded.json": '{"data": "lab.csv"}',
            "setup.cfg": "[flake8]\nexclude = records\n",
            "compose.yaml": "env_file: login.yaml\n",
            ".gitignore": "\n".join(name.partition("/")[0] for name in ignored),
        }
    )
    assert copy() & set(ignored) == {"used.csv"}


def test_gits_rules_hold_in_another_users_repository(monkeypatch, tmp_path):
    write({"train.py": "", "private.csv": "", "kept.csv": "", ".tracked": ""})
    git("init"), git("add", ".tracked")
    (tmp_path / "ignore").write_text("private.csv\n")
    git("config", "core.excludesFile", str(tmp_path / "ignore"))
    real = shutil.which("git")
    write(
        {tmp_path / "bin/git": f'#!/bin/sh\nGIT_TEST_ASSUME_DIFFERENT_OWNER=1 exec {real} "$@"\n'}
    )
    (tmp_path / "bin/git").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    assert subprocess.run(["git", "status"], capture_output=True).returncode
    assert copy_to_hosts() == {"train.py", "kept.csv", ".tracked"}


def test_a_private_file_stays_private_in_a_recipe(tmp_path):
    write(["private.csv", "public.csv"])
    Path("private.csv").chmod(0o600), Path("public.csv").chmod(0o664)
    render.write({name: Path(name) for name in ("private.csv", "public.csv")}, tmp_path / "out")
    modes = [path.stat().st_mode & 0o777 for path in sorted((tmp_path / "out").iterdir())]
    assert modes == [0o600, 0o644]
