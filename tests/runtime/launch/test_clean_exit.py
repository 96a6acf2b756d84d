"""A process whose libraries were preloaded ends without their reports of leaked objects."""

import re
import subprocess
import sys

import pytest
from fleets import launch_fleet

from offbeat.runtime.cli.new import new

# Like nanobind's report, glibc's malloc_stats takes no argument and prints to standard error.
PROGRAM = """
import atexit, ctypes, os, sys
from offbeat.runtime.forking.preloading import preload_modules

class Noisy:
    def __del__(self, write=os.write):
        write(2, b"destructor\\n")

libc = ctypes.CDLL(None)
libc.strdup.restype = ctypes.c_void_p
ctypes.pythonapi.Py_AtExit(libc.malloc_stats)
libc.__cxa_atexit(libc.perror, ctypes.c_void_p(libc.strdup(b"handler of C")), None)
if sys.argv[1] == "True":
    preload_modules([])
atexit.register(os.write, 2, b"handler of Python\\n")
sys.noisy = Noisy()
sys.exit(7)
"""


@pytest.mark.parametrize("preloads", [False, True])
def test_only_the_reports_after_pythons_shutdown_are_discarded(preloads):
    command = [sys.executable, "-c", PROGRAM, str(preloads)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert ended.returncode == 7
    assert ("Arena 0" in ended.stderr) != preloads
    assert re.search("handler of Python.*destructor.*handler of C", ended.stderr, re.DOTALL)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ("shuffled-auto", ""),
        ("motef-auto --topology ring", ""),
        ("delayed-nesterov-auto", "--engine ray"),
    ],
)
def test_the_starter_learns_on_a_fleet_without_a_warning(arguments, options, tmp_path):
    new("script", str(tmp_path / "train"))
    script = {"script": "train.py", "arguments": arguments.split(), "is_cold": True}
    with launch_fleet(tmp_path, "--fleet", "2 20ms", *options.split(), **script) as run:
        run.check_end(0)
    (loss,) = re.findall(r"final loss ([\d.e-]+)", run.output)
    assert float(loss) < 0.3
    logs = [path.read_text() for path in tmp_path.glob("**/logs/w*")]
    assert len(logs) == 2
    for text in run.output, *logs:
        assert not re.search("leaked|Warning|Traceback", text), text
