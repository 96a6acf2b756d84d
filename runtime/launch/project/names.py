"""What the name of a file or a folder says about copying it."""

import os
import re
from pathlib import Path

KEY_SUFFIX = ".key_secret"
CACHE = "__pycache__"
# A folder with one of these is a virtual environment or the folder of a run or a study.
MARKERS = ("pyvenv.cfg", "conda-meta", "driver.lock", "script.lock", "server.lock", "cells.jsonl")
CONFIG_SUFFIXES = {".yaml", ".yml", ".json", ".jsonnet", ".toml", ".ini", ".cfg", ".conf", ".gin"}
SECRET_FOLDER = re.compile(
    r"\.?(secrets|credentials)(\..*)?|\.(ssh|aws|azure|gnupg|kube|docker|kaggle)"
)
SECRET_FILE = re.compile(
    r".*\.(env|key|key_secret|p12|pem|pfx|ppk)|id_(rsa|dsa|ecdsa|ed25519).*|kaggle\.json"
    r"|\.(env[._-].*|envrc|netrc|npmrc|pypirc|pgpass|s3cfg|boto)",
    re.I,
)
CREDENTIALS = re.compile(r"secret|credential|password|service.?account|(\b|_)(token|keys?)$", re.I)


def is_secret(path: Path) -> bool:
    """Return whether the name of a path, or of a link's target, suggests keys or credentials."""
    if path.is_symlink() and path.exists() and is_secret(path.resolve()):
        return True
    if path.is_dir():  # a package of that name is code
        return bool(SECRET_FOLDER.fullmatch(path.name)) and not any(path.glob("*.py"))
    if SECRET_FILE.fullmatch(path.name):
        return True
    return path.suffix in {*CONFIG_SUFFIXES, "", ".txt"} and bool(CREDENTIALS.search(path.stem))


def is_environment_or_run(folder: Path) -> bool:
    """Return whether a folder is a virtual environment, or that of a run or a study."""
    return any(os.path.exists(f"{folder}/{marker}") for marker in MARKERS)


def is_cycle(folder: Path) -> bool:
    """Return whether a folder is a link to one that holds it."""
    return folder.is_symlink() and any(folder.samefile(parent) for parent in folder.parents)
