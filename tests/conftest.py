"""The environment that the tests and their child processes share, and the choice of each suite."""

import gc
import multiprocessing.forkserver
import os
import signal
import subprocess
import sys
from collections import defaultdict
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from covering import choose_cover
from hypothesis import HealthCheck, settings
from suite_lists import COLLECTED, LISTS, RELEASE, RELEASE_LIST, REST, find_suite

from offbeat.core.system import mute_leak_reports

pytest_plugins = ["durations", "progress"]

# One BLAS thread per process. This must happen before NumPy is imported.
for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.setdefault(name, "1")

# Some tests give torch two threads, which must not spin on cores that other tests need.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")

# Ray runs actors at niceness 15: beside busy processes they would take a minute to start.
os.environ.setdefault("RAY_worker_niceness", "0")

# The tests start hundreds of processes, and each would otherwise compile the whole package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Its sitecustomize shortens the start and the exit of those processes.
paths = [str(Path(__file__).parent / "support" / "child_site"), os.environ.get("PYTHONPATH")]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))

for name in ("offbeat.testing", "offbeat.core"):
    if find_spec(name) is None:  # an editable installation from before these existed
        raise pytest.UsageError(f"this installation has no {name}: run make .venv/.installed")

# A shell makes background jobs ignore SIGINT. The processes that tests start and interrupt would
# inherit that, but they do not inherit a handler.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# The same holds for SIGHUP under nohup, which the suite itself still outlives.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda number, frame: None)

# How long an example takes depends on the machine's load, so it is not checked.
settings.register_profile("suite", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("suite")

SLOW_IMPORTS = "offbeat.runtime.engines.zmq.launcher.SLOW_IMPORTS"
LAUNCHERS_SUBPROCESS = "offbeat.runtime.engines.zmq.launcher.subprocess"
PRELOADED = [  # by the fork server, for the processes of studies and peers
    "offbeat.runtime.cli.commands",
    "offbeat.runtime.cli.network",
    "offbeat.runtime.engines.zmq.peer",
    "offbeat.runtime.studies.cell",
    "offbeat.runtime.studies.stacks",
]
PRELOADED_FOR_ISLANDS = [
    "torch._dynamo",  # every optimiser imports this
    "torch.distributed.fsdp",
    "torch.distributed.tensor.parallel",
    "offbeat.integrations.lightning",
    "offbeat.integrations.transformers",
    "offbeat.runtime.join.run",
]


def pytest_addoption(parser):
    parser.addoption(
        "--all-combinations", action="store_true", help="also run the cases that `cover` leaves out"
    )
    parser.addoption("--suite", choices=[*LISTS, REST, RELEASE], help="run only this suite")
    parser.addoption("--seeds", help="those of test_seeded_faults.py, such as 17 or 0-299")


def pytest_configure(config):
    import forks  # noqa: F401 - it records the environment, before any test changes that

    # Linux divides the cores equally among sessions (autogroup), and each launched machine has its
    # own. In one session, all workers and their Ray clusters would get only one machine's share.
    if hasattr(config, "workerinput"):
        os.setsid()


def pytest_ignore_collect(collection_path, config):
    listed = LISTS.get(config.getoption("--suite"))
    if listed and collection_path.match("test_*.py") and not listed.needs_file(collection_path):
        return True
    return None


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before ``-m`` selects, and in the files' order
def pytest_collection_modifyitems(config, items):
    mark_wide_cases(items)
    mark_smoke_cases(items)
    suites = mark_ci_cases(config, items)
    suite = config.getoption("--suite")
    if suite in (None, RELEASE) and not config.getoption("--all-combinations"):
        deselect(config, items, {item for item in find_repeated_cases(items) if not suites[item]})
    suites |= dict.fromkeys(mark_release_cases(items), RELEASE)
    if suite:
        deselect(config, items, {item for item in items if suites[item] != suite})
    return (yield)


def deselect(config, items, unwanted):
    config.hook.pytest_deselected(items=list(unwanted))
    items[:] = [item for item in items if item not in unwanted]


def mark_ci_cases(config, items):
    """Mark the cases that CI runs. Return each item's suite, which is None for the others."""
    suites = {}
    marks = config.stash[COLLECTED] = {}
    for item in items:
        case = item.nodeid.removeprefix("tests/")
        marks[case] = {mark.name for mark in item.iter_markers()}
        suites[item] = find_suite(case, marks[case])
        if suites[item]:
            item.add_marker("ci")
    return suites


def mark_release_cases(items):
    """Mark the wide cases that `make release` runs in place of `make all`, and return them."""
    cases = {
        item.nodeid.removeprefix("tests/"): item
        for item in items
        if not any(map(item.get_closest_marker, ("ci", "soak", "gpu")))
    }
    selected = [cases[case] for case in RELEASE_LIST.select_cases(cases)]
    for item in selected:
        item.add_marker("release")
    return selected


def mark_wide_cases(items):
    """Of a test marked ``each(n)``, keep every n-th case for CI; the others are wide."""
    for _, cases in groupby(items, lambda item: item.nodeid.partition("[")[0]):
        for index, case in enumerate(cases):
            mark = case.get_closest_marker("each")
            if mark and index % mark.args[0]:
                case.add_marker("wide")


def find_repeated_cases(items):
    """Yield the wide cases that a test marked ``cover`` does not need.

    Cases that `make all` does not run on every machine are left alone, and cover nothing.
    """
    tests = defaultdict(list)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "cover" in marks and not marks & {"soak", "gpu"}:
            tests[item.function].append(item)
    for cases in tests.values():
        groups = [names.split() for names in cases[0].get_closest_marker("cover").args]
        given = [
            index
            for index, case in enumerate(cases)
            if case.get_closest_marker("smoke") or not case.get_closest_marker("wide")
        ]
        chosen = choose_cover([case.callspec.params for case in cases], groups, given)
        yield from (case for index, case in enumerate(cases) if index not in chosen)


def mark_smoke_cases(items):
    """Choose each soak file's case for `make smoke`: the ``brief`` one, else its first soak case.

    Where all soak cases are slow, the ``brief`` one is a smaller instance of one of them.
    """
    soak = [item for item in items if any(map(item.get_closest_marker, ("soak", "brief")))]
    for _, cases in groupby(soak, lambda item: item.path):
        min(cases, key=lambda case: not case.get_closest_marker("brief")).add_marker("smoke")


def pytest_collection_finish(session):
    """Start the fork server of a whole suite now, with torch loaded only if islands need it.

    A process has one fork server, which keeps the modules of its first user. After a study it would
    have loaded torch needlessly, and after a peer every process of an island would load it again.
    """
    if session.config.option.collectonly:
        return
    slow = [item for item in session.items if {"wide", "soak"} & set(item.keywords)]
    if any(hasattr(item.module, "island") for item in slow):
        multiprocessing.set_forkserver_preload(PRELOADED + PRELOADED_FOR_ISLANDS)
        multiprocessing.forkserver.ensure_running()
    elif len(session.items) > 1000:
        multiprocessing.set_forkserver_preload(PRELOADED)
        multiprocessing.forkserver.ensure_running()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning the collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        mute_leak_reports()
        gc.set_threshold(20_000)
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def preload_no_sklearn():
    """Collecting the tests imports sklearn, which none of their ZeroMQ processes needs."""
    with patch(SLOW_IMPORTS, ("torch", "torch._dynamo")):
        yield


@pytest.fixture(scope="session", autouse=True)
def fork_supervisors():
    """Save each run on the ZeroMQ engine the imports of its supervisor, which take seconds."""
    from forks import fork_supervisor

    forking = SimpleNamespace(**vars(subprocess) | {"Popen": fork_supervisor})
    with patch(LAUNCHERS_SUBPROCESS, forking):
        yield


@pytest.fixture
def spawn_supervisors(monkeypatch):
    """Start the supervisors of the ZeroMQ engine in new interpreters, as a user's run does."""
    monkeypatch.setattr(LAUNCHERS_SUBPROCESS, subprocess)


@pytest.fixture
def preload_nothing(monkeypatch):
    """Start ZeroMQ processes without torch, for a test whose custom parts use only NumPy."""
    monkeypatch.setattr(SLOW_IMPORTS, ())
