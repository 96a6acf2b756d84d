"""A pytest plugin that schedules the test files by their stored durations.

The longest files start first, so that no worker ends alone on a long one. Under xdist, some workers
take the files that keep a core busy, and the others those that mostly wait for timeouts, sleeps and
other processes. ``--store-durations`` updates ``tests/suites/durations.json`` from a run.
"""

import json
import math
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from offbeat.core.system import count_usable_cores

STORED = Path(__file__).parents[1] / "suites" / "durations.json"
ALL = "all"  # the name of a run without --suite
WAITING_LOAD = 0.35  # of a core, below which a file mostly waits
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


def write_stored(stored, path=STORED):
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


def measure_processor_s():
    """Return the processor seconds of this process and its descendants, also of ended ones."""
    total = 0.0
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def pytest_addoption(parser):
    parser.addoption(
        "--store-durations", action="store_true", help="update tests/suites/durations.json"
    )


def pytest_configure(config):
    if config.getoption("--store-durations"):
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


class Recorder:
    """Measures each file where it runs, and stores the durations in the main process."""

    def __init__(self, config):
        self._config = config
        self._start = None
        self._measured = {}

    def pytest_runtest_logstart(self):
        self._start = self._start or Duration(time.monotonic(), measure_processor_s())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item, nextitem):
        try:
            return (yield)
        finally:
            if nextitem is None or nextitem.path != item.path:
                start, self._start = self._start, None
                seconds = time.monotonic() - start.seconds
                processor_s = max(measure_processor_s() - start.processor_s, 0.0)
                item.user_properties.append(("file", [round(seconds, 1), round(processor_s, 1)]))

    def pytest_runtest_logreport(self, report):
        if duration := dict(report.user_properties).get("file"):
            self._measured[get_file(report.nodeid)] = duration

    def pytest_sessionfinish(self):
        if hasattr(self._config, "workerinput"):
            return
        stored = read_stored()
        for file, duration in self._measured.items():
            stored.setdefault(file, {})[get_suite(self._config)] = duration
        write_stored({f: suites for f, suites in stored.items() if Path(f).exists()})
