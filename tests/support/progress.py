"""A pytest plugin that lets an interrupted run continue where it was.

With ``--progress FILE``, each test that has passed or was skipped is added to that file. A later
run leaves those tests out, unless a file of the project or an installed package has changed.
"""

import hashlib
import json
import os
from importlib.metadata import distributions
from pathlib import Path

import pytest

# What tools write beside the sources. Hidden folders and files are left out too.
DERIVED = {"__pycache__", "build", "dist", "runs"}
MEASURED = "durations.json"  # a run stores it, and no test's result depends on it


def compute_digest(root):
    """Return a digest of the project's files, and of the versions of the installed packages."""
    digest = hashlib.sha256()
    for package in sorted(f"{one.name} {one.version}" for one in distributions()):
        digest.update(package.encode())
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = sorted(n for n in subfolders if n not in DERIVED and n[0] != ".")
        for path in (Path(folder, name) for name in sorted(files) if name[0] != "."):
            if path.is_file() and path.name != MEASURED:
                digest.update(os.fsencode(path) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def pytest_addoption(parser):
    parser.addoption(
        "--progress", type=Path, metavar="FILE", help="leave out the tests that FILE lists as done"
    )


def pytest_configure(config):
    if path := config.getoption("--progress"):
        config.pluginmanager.register(Progress(config, path.absolute()), "progress file")


class Progress:
    """The file has the digest in its first line, and then in each a test or a note.

    Attributes:
        notes: The lists that other plugins have added in the runs that this one continues.
    """

    def __init__(self, config, path):
        self._path = path
        self._failed, self._has_run = set(), set()
        self._is_worker = hasattr(config, "workerinput")
        if self._is_worker:
            self._done = set(config.workerinput["done"])
            return
        digest = compute_digest(config.rootpath)
        *lines, _ = path.read_text().split("\n") if path.exists() else [""]  # the last may be cut
        lines = lines[1:] if lines[:1] == [digest] else []
        self.notes = [json.loads(line) for line in lines if line.startswith("[")]
        self._done = {line for line in lines if not line.startswith("[")}
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in [digest, *lines]))

    def add_note(self, values):
        with self._path.open("a") as file:
            file.write(f"{json.dumps(values)}\n")

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["done"] = list(self._done)

    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._done])
        items[:] = [item for item in items if item.nodeid not in self._done]

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._failed.add(report.nodeid)
        elif report.when == "call" or report.skipped:
            self._has_run.add(report.nodeid)
        is_done = report.nodeid in self._has_run and report.nodeid not in self._failed
        if report.when == "teardown" and is_done and not self._is_worker:
            with self._path.open("a") as file:
                file.write(f"{report.nodeid}\n")

    def pytest_sessionfinish(self, session, exitstatus):
        if self._done and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        if self._done:
            text = f"{len(self._done)} tests were done by an earlier run; {self._path} lists them"
            terminalreporter.write_line(text)
