"""What keeps the suites short: forks, parallel workers, file order, and continuing a run."""

import json
import os
import subprocess
import sys

import pytest
from durations import Duration, choose_file, find_durations, read_stored
from forks import read_network_namespace, run_forked
from namespaces import Net, needed
from ports import PORTS, list_own_ports
from processor_time import ProcessorClock
from suite_lists import TESTS

EXAMPLE = """
import os
import pytest

@pytest.mark.parametrize("name", "abcd")
def test_case(name):
    with open(".calls", "a") as file:
        file.write(name)
    assert name not in os.environ["FAILING"]
    if name in os.environ["INTERRUPTED"]:
        raise KeyboardInterrupt
"""
COMPUTE = (  # for half a second of processor time
    "import time; end_s = time.process_time() + 0.5; "
    "all(iter(lambda: time.process_time() < end_s, False))"
)


def test_what_the_tests_have_imported_does_not_prevent_forks():
    """If a library sets a variable that a fork cannot take over, all tests silently get slower."""
    command = [sys.executable, "-c", "import sys; print('torch' in sys.modules)"]
    assert run_forked(command, capture_output=True, text=True).stdout == "True\n"


def test_a_fork_without_torch_has_only_the_commands():
    code = (
        "import sys; print('torch' in sys.modules, 'offbeat.runtime.cli.commands' in sys.modules)"
    )
    done = run_forked([sys.executable, "-c", code], with_torch=False, capture_output=True)
    assert done.stdout == b"False True\n"


@needed
def test_a_command_stays_in_the_network_namespace_of_its_caller():
    command = [sys.executable, "-c", "import os; print(os.readlink('/proc/self/ns/net'))"]
    with Net(1) as net, net[0].entered():
        inside = read_network_namespace()
        done = run_forked(command, capture_output=True, text=True)
    assert done.stdout.strip() == inside != read_network_namespace()


def test_each_worker_takes_the_longest_file_of_its_kind():
    stored = {
        "computes": {"rest": Duration(90, 80)},
        "waits": {"rest": Duration(60, 5), "quick": Duration(1, 1)},
    }
    assert find_durations(stored, "quick")["waits"] == (1, 1)
    durations = find_durations(stored, "all")
    assert durations["waits"] == (61, 6)
    assert choose_file(["computes", "waits"], durations, is_for_waiting=True) == "waits"
    assert choose_file(["waits", "new"], durations, is_for_waiting=False) == "new"
    assert choose_file(["computes", "new"], durations, is_for_waiting=True) is None
    assert choose_file(["waits"], durations, is_for_waiting=False) == "waits"
    starved = {"computes": Duration(seconds=200, processor_s=48)}  # beside four other workers
    assert choose_file(["computes"], starved, is_for_waiting=True) is None


def test_the_longest_files_are_collected_first(request):
    if request.config.pluginmanager.has_plugin("randomly"):
        pytest.skip("the order is random")
    durations = find_durations(read_stored(), request.config.getoption("--suite") or "all")
    files = [item.nodeid.partition("::")[0] for item in request.session.items]
    seconds = [durations.get(file, Duration()).seconds for file in files]
    assert seconds == sorted(seconds, reverse=True)


@pytest.mark.parametrize("options", [[], pytest.param(["-n1"], marks=pytest.mark.wide)])
def test_an_interrupted_run_continues_unless_a_file_has_changed(tmp_path, options):
    def run(failing="", interrupted=""):
        (tmp_path / ".calls").write_text("")
        variables = {"FAILING": failing, "INTERRUPTED": interrupted}
        variables |= {"PYTHONPATH": str(TESTS / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        plugins = ["-p", "progress", "-p", "xdist.plugin", "--progress=build/done"]
        command = [sys.executable, "-m", "pytest", *plugins, *options]
        code = subprocess.run(command, cwd=tmp_path, env=os.environ | variables).returncode
        return (tmp_path / ".calls").read_text(), code

    (tmp_path / "test_example.py").write_text(EXAMPLE)
    assert run(failing="a", interrupted="c") == ("abc", pytest.ExitCode.INTERRUPTED)
    assert run() == ("acd", 0)
    assert run() == ("", 0)
    (tmp_path / "data.txt").touch()
    assert run() == ("abcd", 0)


@pytest.mark.wide
@pytest.mark.parametrize("options", [[], ["-n1"]])
def test_a_continued_run_stores_the_durations_of_the_interrupted_one(tmp_path, options):
    def run(interrupted):
        variables = {"FAILING": "", "INTERRUPTED": interrupted}
        variables |= {"PYTHONPATH": str(TESTS / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        plugins = ["-p", "durations", "-p", "progress", "-p", "xdist.plugin"]
        command = [sys.executable, "-m", "pytest", *plugins, *options]
        command += ["--progress=build/done", "--store-durations"]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables)
        return json.loads(stored.read_text())

    (stored := tmp_path / "tests/suites/durations.json").parent.mkdir(parents=True)
    stored.write_text("{}")
    (tmp_path / "test_first.py").write_text(f"def test_busy():\n    {COMPUTE}")
    (tmp_path / "test_second.py").write_text(EXAMPLE)
    assert run(interrupted="c") == {}
    durations = run(interrupted="")
    assert list(durations) == ["test_first.py", "test_second.py"]
    assert durations["test_first.py"]["all"][1] >= 0.4
    assert run(interrupted="") == durations
    assert (tmp_path / ".calls").read_text() == "abccd"


def test_the_time_of_a_process_counts_although_nobody_waits_for_it():
    child = f"{COMPUTE}; print(flush=True); input()"
    parent = (
        "import signal, subprocess, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); "
        f"subprocess.run([sys.executable, '-c', {child!r}]); print(flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    clock = ProcessorClock()
    with subprocess.Popen([sys.executable, "-c", parent], **pipes) as process:
        for _ in ("while the child lives", "after it has ended"):
            process.stdout.readline()
            clock.read_s(process.pid)  # a child may have a lower id, and is then found later
            assert clock.read_s(process.pid) >= 0.4
            process.stdin.write(b"\n")


def test_each_port_belongs_to_one_worker():
    shares = [
        list_own_ports({"PYTEST_XDIST_WORKER": f"gw{i}", "PYTEST_XDIST_WORKER_COUNT": "5"})
        for i in range(5)
    ]
    assert sorted(port for share in shares for port in share) == list(PORTS)
    assert list_own_ports({}) == PORTS
