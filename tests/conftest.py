"""What processes of the suite inherit: one BLAS thread, from before numpy is there, and SIGINT."""

import gc
import os
import signal
import sys
from importlib.util import find_spec
from itertools import groupby

import pytest
from hypothesis import HealthCheck, settings

for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.setdefault(name, "1")

# Some tests give torch two threads, which must not spin on cores that other tests need.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")

# Ray runs actors at niceness 15: beside busy processes they would take a minute to start.
os.environ.setdefault("RAY_worker_niceness", "0")

# Hundreds of processes begin here, and each would compile the whole package anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

for name in ("offbeat.testing", "offbeat.core"):
    if find_spec(name) is None:  # `make test` does it by itself
        raise pytest.UsageError(f"this installation has no {name}: run make .venv/.installed")

# A shell ignores it for what it starts in the background, and so would every process that a test
# starts and interrupts; a handler is not inherited, its absence is.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# How long an example takes says more of the machine than of the code.
settings.register_profile("suite", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("suite")


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before ``-m`` chooses, in the order of the files
def pytest_collection_modifyitems(items):
    """Of a test marked ``each(n)`` every n-th case is for `make test`; the others are ``wide``.

    Files of real processes, which mostly wait, are spread among the first of those that compute.
    """
    for _, cases in groupby(items, lambda item: item.nodeid.partition("[")[0]):
        for at, case in enumerate(cases):
            if (mark := case.get_closest_marker("each")) and at % mark.args[0]:
                case.add_marker("wide")
    files = list(dict.fromkeys(item.path for item in items))
    waiting = [file for file in files if file.parent.name == "system"]
    place = {file: at / len(files) for at, file in enumerate(files)}
    place |= {file: 0.7 * at / len(waiting) for at, file in enumerate(waiting)}
    place |= {
        file: 0.0 for file in files if file.name in ("test_docs.py", "test_architecture.py")
    }  # long
    items.sort(key=lambda item: place[item.path])
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """What is loaded now stays: nobody is to look for garbage in it, again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()
