"""A pytest plugin that schedules the test files by their stored durations.

The longest files start first, so that no worker ends alone on a long one. Under xdist, some workers
take the files that keep a core busy, and the others those that mostly wait for timeouts, sleeps and
other processes. ``--store-durations`` updates ``tests/suites/durations.json`` from a run that is
not interrupted, and from the interrupted runs that it continues.
"""

import json
import math
import os
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from processor_time import ProcessorClock

from offbeat.core.system import count_usable_cores

STORED_NAME = "tests/suites/durations.json"
STORED = Path(__file__).parents[2] / STORED_NAME
ALL = "all"  # the name of a run without --suite
PART_S = 10.0  # an interrupted run loses at most so much of a file's measurement
WHOLE_RUNS = pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED
# The share of a core below which a file mostly waits. The files are measured side by side, where
# one that only computes may get as little as a quarter of a core, so this must be lower.
WAITING_LOAD = 0.2
COMPUTING_WORKERS = count_usable_cores() + 1  # since even the other files wait at times


class Duration(NamedTuple):
    """The seconds of a file, and the processor seconds of all processes that it has used."""

    seconds: float = math.inf  # a file that has not been measured may be the longest
    processor_s: float = math.inf

    @property
    def mostly_waits(self):
        return self.processor_s < WAITING_LOAD * self.seconds


def read_stored(path=STORED):
    """Return each file's ``Duration`` in each suite. A file is named from the project's root."""
    stored = json.loads(path.read_text())
    return {
        file: {suite: Duration(*pair) for suite, pair in suites.items()}
        for file, suites in stored.items()
    }


def find_durations(stored, suite):
    """Return each file's duration. One that this suite lacks is the sum of the other suites."""
    return {
        file: suites.get(suite) or Duration(*map(sum, zip(*suites.values(), strict=True)))
        for file, suites in stored.items()
    }


def write_stored(stored, path):
    lines = [f"{json.dumps(file)}: {json.dumps(stored[file])}" for file in sorted(stored)]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def get_suite(config):
    return config.getoption("--suite", None) or ALL


def get_file(nodeid):
    return nodeid.partition("::")[0]


def choose_file(files, durations, is_for_waiting):
    """Return the first file of a worker's kind. Only a computing worker takes the other kind."""
    of_its_kind = (
        file for file in files if durations.get(file, Duration()).mostly_waits == is_for_waiting
    )
    return next(of_its_kind, None if is_for_waiting else next(iter(files)))


def measure_machine():
    """Return the time, and the seconds for which all processors of the machine have been busy."""
    times = psutil.cpu_times()
    return Duration(time.monotonic(), times.user + times.nice + times.system)


def pytest_addoption(parser):
    parser.addoption(
        "--store-durations", action="store_true", help="update tests/suites/durations.json"
    )


@pytest.hookimpl(trylast=True)  # after the plugin of --progress
def pytest_configure(config):
    if config.getoption("--store-durations") or config.getoption("--progress", None):
        config.pluginmanager.register(Reporter())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(Recorder(config))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not config.pluginmanager.has_plugin("randomly"):
        durations = find_durations(read_stored(), get_suite(config))
        items.sort(key=lambda item: -durations.get(get_file(item.nodeid), Duration()).seconds)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    from xdist.scheduler import LoadFileScheduling

    durations = find_durations(read_stored(), get_suite(config))

    class Scheduler(LoadFileScheduling):
        def _assign_work_unit(self, node):
            is_for_waiting = self.nodes.index(node) >= COMPUTING_WORKERS
            if (file := choose_file(self.workqueue, durations, is_for_waiting)) is None:
                node.shutdown()  # it would only take the cores from the others
            else:
                self.workqueue.move_to_end(file, last=False)
                super()._assign_work_unit(node)

    return Scheduler(config, log) if config.getoption("dist") == "loadfile" else None


class Reporter:
    """Adds to each test's last report what the ``Recorder`` needs to know of its worker."""

    def __init__(self):
        self._start = None

    def pytest_runtest_logstart(self):
        self._start = self._start or [time.monotonic(), time.process_time()]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self, item, nextitem):
        is_last = nextitem is None or nextitem.path != item.path
        item.user_properties.append(("worker", [os.getpid(), self._start, is_last]))


class Recorder:
    """Measures the files in the main process, with their fixtures and all processes they start.

    With ``--progress``, it notes them there every few seconds, so a continued run has them too.
    """

    def __init__(self, config):
        self._config = config
        self._progress = config.pluginmanager.get_plugin("progress file")
        self._parts = list(self._progress.notes) if self._progress else []
        self._earlier_count = len(self._parts)
        self._starts = {}  # of each worker's current part of a file
        self._machine_start = measure_machine()
        self._clock = ProcessorClock()

    def pytest_sessionstart(self):
        if self._config.pluginmanager.has_plugin("dsession"):  # a thread would disturb the tests
            self._clock.watch()

    def pytest_runtest_logreport(self, report):
        if not (worker := dict(report.user_properties).get("worker")):
            return
        pid, first_start, is_last = worker
        start = self._starts.setdefault(pid, Duration(*first_start))
        if is_last or time.monotonic() - start.seconds > PART_S:
            end = self._starts[pid] = Duration(time.monotonic(), self._clock.read_s(pid))
            processor_s = max(end.processor_s - start.processor_s, 0.0)
            self._parts.append([get_file(report.nodeid), end.seconds - start.seconds, processor_s])
            if self._progress:
                self._progress.add_note(self._parts[-1])

    def pytest_sessionfinish(self, exitstatus):
        self._clock.stop()
        if not self._config.getoption("--store-durations") or exitstatus not in WHOLE_RUNS:
            return
        measured = defaultdict(list)
        for file, *duration in self._parts:
            measured[file].append(duration)
        root, suite = self._config.rootpath, get_suite(self._config)
        stored = read_stored(root / STORED_NAME)
        for file, parts in measured.items():
            sums = [round(sum(column), 1) for column in zip(*parts, strict=True)]
            stored.setdefault(file, {})[suite] = sums
        existing = {file: suites for file, suites in stored.items() if (root / file).exists()}
        write_stored(existing, root / STORED_NAME)

    def pytest_terminal_summary(self, terminalreporter):
        counted_s = sum(processor_s for *_, processor_s in self._parts[self._earlier_count :])
        busy_s = measure_machine().processor_s - self._machine_start.processor_s
        terminalreporter.write_line(
            f"the files have used {counted_s / 60:.1f} processor minutes, and the whole machine "
            f"{busy_s / 60:.1f}"
        )
