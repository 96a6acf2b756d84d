"""Temporary folders do not outlast their processes for long."""

import subprocess
import sys
from pathlib import Path

from offbeat.core.temp_folders import open_temp_folder

OWNS = """
import sys
from offbeat.core.temp_folders import open_temp_folder
with open_temp_folder(among=sys.argv[1]) as folder:
    (folder / "w0.key_secret").touch()
    print(folder, flush=True)
    sys.stdin.readline()
"""


def start_owner(among):
    process = subprocess.Popen(
        [sys.executable, "-c", OWNS, among],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    return process, Path(process.stdout.readline().strip())


def test_only_the_folders_of_killed_processes_are_removed(tmp_path):
    with start_owner(tmp_path)[0] as lives:
        killed, left = start_owner(tmp_path)
        killed.kill()
        killed.communicate()
        (marker,) = left.glob(".*")
        for path in "offbeat-mine/owner", f"offbeat-far/{marker.name}-2", f"other/{marker.name}":
            (tmp_path / path).parent.mkdir()
            (tmp_path / path).touch()
        (tmp_path / "offbeat-link").symlink_to("other")
        before = set(tmp_path.iterdir())
        with open_temp_folder(among=str(tmp_path)) as folder:
            assert folder.stat().st_mode & 0o777 == 0o700
        assert set(tmp_path.iterdir()) == before - {left}
        assert (tmp_path / "other" / marker.name).exists()
        assert lives.poll() is None
