"""Removes the keys and copies that a killed ``calibrate`` or ``advise`` has left on its hosts."""

import subprocess
from contextlib import AbstractContextManager
from pathlib import Path

from offbeat.core.temp_folders import open_temp_folder
from offbeat.deploy.logins import run_login
from offbeat.deploy.remote.driver import HOST_FOLDER, read_launch_record
from offbeat.deploy.remote.following import RECIPE, show_line

REMOVE_S = 60.0


def open_temporary_runs_folder() -> AbstractContextManager[Path]:
    """Return a temporary folder for the run folder of a run that nobody will continue."""
    return open_temp_folder("hosts-", before_removal=_clean_hosts)


def _clean_hosts(abandoned: Path) -> None:
    for launcher in abandoned.glob(f"*/{RECIPE}/launch.sh"):
        folder = f"~/{HOST_FOLDER}/{read_launch_record(launcher.parents[1]).name}"
        try:
            has_failed = run_login(["bash", str(launcher), "remove"], REMOVE_S).returncode != 0
        except subprocess.TimeoutExpired:
            has_failed = True
        if has_failed:
            show_line(f"a killed command has left {folder} on its hosts. Delete it there yourself.")
        else:
            show_line(f"removed {folder}, which a killed command had left on its hosts.")
