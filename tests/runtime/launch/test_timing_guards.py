"""Which writes of a script ``calibrate --script`` lets through."""

import subprocess
import sys

import pytest

# An audit hook cannot be removed, so it needs a process of its own.
PROGRAM = """
import os, shutil, sys, torch
from pathlib import Path
from offbeat.runtime.launch.timing_guards import WriteGuard

class Refused(Exception):
    pass

def refuse(path):
    raise Refused

root = Path(sys.argv[1])
own, other = root / "own", root / "other"
os.environ |= {"HOME": str(root / "home"), "TRITON_CACHE_DIR": str(root / "kernels")}
for folder in own, other, root / "home/.cache", root / "kernels":
    folder.mkdir(parents=True)
(other / "last.pt").write_text("real")
(own / "link").symlink_to(other)
os.chdir(own)
guard = WriteGuard(own, own, refuse)
guard.guard_saving(torch, "save", "f")
sys.addaudithook(guard.on_event)
for line in sys.argv[2:]:
    try:
        exec(line)
        print("allowed")
    except Refused:
        print("refused")
assert os.listdir(other) == ["last.pt"] and (other / "last.pt").read_text() == "real"
"""
CASES = {
    "torch.save(1, 'new.pt')": "allowed",
    "open(other / 'last.pt').read()": "allowed",
    "open(os.devnull, 'w')": "allowed",
    "open(root / 'home/.cache/download', 'w')": "allowed",
    "open(root / 'kernels/compiled', 'w')": "allowed",
    "os.makedirs('a/b'); shutil.rmtree('a')": "allowed",
    "torch.save(1, other / 'last.pt')": "refused",
    "torch.save(1, f='../other/last.pt')": "refused",
    "torch.save(1, root / 'home/.cache/last.pt')": "refused",
    "open('link/last.pt', 'a')": "refused",
    "os.replace('new.pt', other / 'last.pt')": "refused",
    "shutil.copy('new.pt', other)": "refused",
    "(other / 'last.pt').unlink()": "refused",
    "os.unlink('last.pt', dir_fd=os.open(other, os.O_RDONLY))": "refused",
    "shutil.rmtree(other, ignore_errors=True)": "refused",
}


@pytest.mark.wide
def test_only_own_files_and_caches_can_be_changed(tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path), *CASES]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert dict(zip(CASES, done.stdout.split(), strict=True)) == CASES
