"""A run in a private view reads the project as usual, and changes none of it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from offbeat.core.system import can_restrict_writes
from offbeat.runtime.launch import project_view
from offbeat.runtime.launch.project_view import MAX_COPIED_FILE_BYTES, ProjectView

LARGE = "x" * (MAX_COPIED_FILE_BYTES + 1)
GUARD = """
import os, shutil, sqlite3, subprocess, sys, tempfile
from pathlib import Path
import numpy as np, pytest, torch
from offbeat.runtime.launch.project_view import ProjectView
from offbeat.runtime.launch.view_guard import ViewGuard

project, run = map(Path, sys.argv[1:])
guard = ViewGuard(ProjectView(run), [], is_strict=True)
guard.install()
sys.addaudithook(lambda *event: guard.is_copying or guard.on_event(*event))
"""
WRITES = """
for name in "small.txt", "large.bin", "alias.bin", "data/0/0", "linked/large.bin", "../beside/log":
    before = Path(name).read_text()
    with open(name, "a") as file:
        file.write("more")
    assert Path(name).read_text() == before + "more"
assert Path("large.bin").read_text().endswith("moremore")  # alias.bin still leads there
assert sum(len(names) for _, _, names in os.walk("data")) == 30
torch.save(1, "out/saved.pt")
assert torch.load("out/saved.pt") == 1
np.memmap("out/mapped.bin", np.uint8)[0] = 0
os.link("out/linked.bin", "hard")
Path("hard").write_text("new")
os.chmod("out/mode.bin", 0o400)
os.rename("out/moved.bin", "moved.bin")
os.truncate("moved.bin", 0)
shutil.rmtree("old")
Path("new/folder").mkdir(parents=True)
tempfile.TemporaryFile().close()
subprocess.run("echo more >>shell.txt", shell=True, check=True)
for write in (
    lambda: open(project / "small.txt", "a"),
    lambda: torch.save(1, project.parent / "saved.pt"),
    lambda: os.mkdir(project / "made"),
    lambda: os.remove(project / "shell.txt"),
):
    with pytest.raises(PermissionError, match="which all runs would share"):
        write()
os.makedirs(project / "out", exist_ok=True)
"""
SHELL_WRITES = """
for target in "out/shell.bin", project / "small.txt", project / "created":
    assert subprocess.run(f"echo more >>{target}", shell=True).returncode
"""


@pytest.fixture
def project(tmp_path):
    top = tmp_path / "top"
    texts = {f"project/data/{index % 3}/{index}": "sample" for index in range(30)}
    texts |= {f"project/old/{index}": "old" for index in range(30)}
    texts |= dict.fromkeys(["project/small.txt", "project/shell.txt", "beside/log"], "small")
    texts |= dict.fromkeys(["project/large.bin", "project/train.py", "disk/large.bin"], LARGE)
    for name in "saved.pt", "mapped.bin", "linked.bin", "mode.bin", "moved.bin", "shell.bin":
        texts[f"project/out/{name}"] = LARGE
    for name, text in texts.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
        os.utime(top / name, ns=(0, 0))
    (top / "project/alias.bin").symlink_to(top / "project/large.bin")
    (top / "project/linked").symlink_to("../disk")
    return top / "project"


def make_view(project, run, monkeypatch):
    monkeypatch.setattr(project_view, "MAX_MIRRORED_ENTRIES", 20)
    run.mkdir(parents=True)
    view = ProjectView(run, [project])
    view.build()
    return view


def read_tree(folder):
    return {
        path: (path.lstat().st_mode, path.is_file() and path.read_bytes())
        for path in folder.rglob("*")
    }


def test_a_view_copies_only_code_and_small_files_and_hides_other_runs(project, monkeypatch):
    (project / "runs/study/runs/other").mkdir(parents=True)
    view = make_view(project, project / "runs/study/runs/own", monkeypatch)
    inside = view.locate(project)
    links = {path.name for path in inside.iterdir() if path.is_symlink()}
    assert links == {"data", "old", "large.bin", "alias.bin"}
    assert (inside / "../beside/log").read_text() == "small"
    assert list((inside / "runs/study").iterdir()) == []
    assert view.redirect(f"--out={project}/out/") == f"--out={inside}/out/"
    for text in "out", f"{project}-2/out", f"https:/{project}":
        assert view.redirect(text) == text


def test_no_kind_of_write_reaches_the_originals(project, tmp_path, monkeypatch):
    before, run = read_tree(project.parent), tmp_path / "runs" / "own"
    view = make_view(project, run, monkeypatch)
    (tmp_path / "temporary").mkdir()
    program = GUARD + WRITES + (SHELL_WRITES if can_restrict_writes() else "")
    subprocess.run(
        [sys.executable, "-c", program, project, run],
        cwd=view.locate(project),
        env=os.environ | {"TMPDIR": str(tmp_path / "temporary")},
        check=True,
    )
    view.close(1, run / "files")
    assert read_tree(project.parent) == before
    assert [path.name for path in run.iterdir()] == ["files"]
    assert (run / "files/shell.txt").read_text() == "smallmore\n"
    assert [path.name for path in (run / "files/data").rglob("*")] == ["0", "0"]
    assert Path(f"{run}/files{project.parent}/beside/log").read_text() == "smallmore"
