"""Which files count as a script's inputs, and which as its outputs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from offbeat.runtime.launch.script_log import (
    LOG_VARIABLE,
    MISSING,
    FileRead,
    read_script_log,
    read_version,
)
from offbeat.runtime.studies.script_inputs import describe_files, find_continued_checkpoint

SCRIPT = """
import os, sqlite3
import numpy as np
from offbeat.runtime.launch.script_log import watch_files

watch_files([])
np.memmap("mapped", np.uint8)[0]
edited = np.memmap("edited", np.uint8)
edited[0] = 1
edited.flush()
with open("appended", "a+") as file:
    file.write("more")
open("created", "a+").close()
open("emptied", "w+").close()
sqlite3.connect("database").close()
for name in "absent", "generated", "absent", "generated":
    try:
        open(name).close()
    except FileNotFoundError:
        if name == "generated":
            os.system("echo text >generated")
"""


def test_a_file_that_may_be_written_is_an_input_unless_it_changes(tmp_path):
    project, log = tmp_path / "project", tmp_path / "logs" / "log"
    project.mkdir()
    log.parent.mkdir()
    for name in "mapped", "edited", "appended", "emptied", "database":
        (project / name).write_text("text")
    variables = {LOG_VARIABLE: str(log), "TORCHELASTIC_RESTART_COUNT": "0"}
    subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=project, env=os.environ | variables, check=True
    )
    files = describe_files(read_script_log(log), tmp_path / "logs" / "train.py", project, 2**63)
    read = {name: read_version(project / name)[0] for name in ("mapped", "database", "generated")}
    assert files["inputs"] == read | {"absent": MISSING}
    assert files["outputs"] == ["appended", "created", "edited", "emptied"]


@pytest.mark.parametrize(
    ("loaded", "written", "argument", "is_resumed"),
    [
        ("snapshot.pt", "snapshot.pt", "snapshot.pt", True),
        ("out/epoch-3.pt", "out/epoch-10.pt", "out", True),
        ("out/step-500/optimizer.pt", "out/step-1000/optimizer.pt", "out", True),
        ("out/step-500/optimizer.pt", "out/step-1000/optimizer.pt", "out/step-500/", False),
        ("out/epoch-3.pt", "out/epoch-4.pt", "--resume=out/epoch-3.pt", False),
        ("pretrained.pt", "final.pt", "", False),
    ],
)
def test_a_run_has_resumed_if_it_continues_a_checkpoint_unasked(
    loaded, written, argument, is_resumed
):
    read = FileRead(f"/view/{loaded}", "digest", 0, is_before_training=True)
    found = find_continued_checkpoint([read], [Path("/view", written)], [argument])
    assert found == (read.path if is_resumed else None)
