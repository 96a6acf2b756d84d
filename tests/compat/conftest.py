"""Unpacks what each release stored."""

import shutil
import tarfile
from pathlib import Path

import pytest

RELEASES = Path(__file__).parent / "releases"


@pytest.fixture(scope="session")
def unpack(tmp_path_factory):
    """Return a function from a folder of ``releases`` to its files, which tests must not change."""
    folders = {}

    def unpack_once(release):
        if release not in folders:
            folders[release] = tmp_path_factory.mktemp(release.replace("/", "-"))
            with tarfile.open(RELEASES / release / "stored.tar.xz") as archive:
                archive.extractall(folders[release], filter="data")
        return folders[release]

    return unpack_once


@pytest.fixture
def stored(unpack, tmp_path, monkeypatch):
    """Return a function that copies one of a release's folders, for a test to open."""

    def copy(release, name):
        home = unpack(release)
        monkeypatch.setenv("HOME", str(home))  # stored runs name their data as "~/..."
        monkeypatch.chdir(home)
        return Path(shutil.copytree(home / name, tmp_path / name))

    return copy
