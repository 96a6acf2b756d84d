"""A repeated SIGTERM cannot cut a save short, but a second Ctrl-C can."""

import signal
import subprocess
import sys
import time

import numpy as np
import pytest

import offbeat
from offbeat.extend import Task
from offbeat.runtime.api.api import read_checkpoint
from offbeat.runtime.run import signals
from offbeat.runtime.run.signals import defer_interrupts, finish_after_interrupt


def test_sigterm_is_ignored_from_an_interrupt_until_the_command_ends():
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    interrupts = []
    try:
        with finish_after_interrupt():
            with defer_interrupts(lambda: interrupts.append("stop")):
                signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
        assert (interrupts, signal.getsignal(signal.SIGTERM)) == (["stop"], signal.SIG_DFL)
    finally:
        signal.signal(signal.SIGTERM, before)


def test_a_second_ctrl_c_exits_and_a_caller_gets_its_handler_back():
    before = signal.getsignal(signal.SIGTERM)
    with defer_interrupts(lambda: None):
        signal.raise_signal(signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    assert signal.getsignal(signal.SIGTERM) is before


class Stopped(Task):
    """Receives SIGTERM in a method once the model has moved, and may then hang in it."""

    workers, dim = 2, 3
    armed: str | None = None  # on the class, which copies of the task share
    hangs = False
    later_evaluations = 0

    def initial(self, seed):
        return np.ones(self.dim)

    def gradient(self, x, worker, draw):
        self.stop_in("gradient", x)
        return (x * x).sum(1), 2 * x

    def evaluate(self, x):
        Stopped.later_evaluations += signals.is_terminating()
        self.stop_in("evaluate", x)
        return {"loss": float(x @ x)}

    def stop_in(self, method, x):
        if Stopped.armed == method and 0.1 < x.min() <= x.max() < 0.9:
            Stopped.armed = None
            signal.raise_signal(signal.SIGTERM)
            time.sleep(600 if Stopped.hangs else 0)


@pytest.mark.parametrize(
    "method", [{"algorithm": "pure(lr=0.01)"}, {"algorithm": "dsgd(lr=0.01)", "topology": "ring"}]
)
@pytest.mark.parametrize(
    ("where", "hangs", "saves"),
    [("gradient", False, True), ("evaluate", True, True), ("gradient", True, False)],
)
def test_sigterm_leaves_a_run_that_continues(method, where, hangs, saves, tmp_path, monkeypatch):
    monkeypatch.setenv("OFFBEAT_REFERENCE_PATH", "1")
    monkeypatch.setattr(signals, "REPEAT_S", 0.01)
    if hangs:
        monkeypatch.setattr(signals, "EVALUATION_LIMIT_S" if saves else "JOB_LIMIT_S", 0.0)
    run = method | {"fleet": 2, "stop": {"steps": 60}, "evaluate": {"steps": 20}}
    whole = offbeat.run(task=Stopped(), **run)

    class Arm:
        def on_evaluation(self, row):
            if row["step"] == 0:
                monkeypatch.setattr(Stopped, "armed", where)

    monkeypatch.setattr(Stopped, "hangs", hangs)
    monkeypatch.setattr(Stopped, "later_evaluations", 0)
    cut = offbeat.run(task=Stopped(), folder=tmp_path / "run", callbacks=[Arm()], **run)
    assert cut.reason == "interrupted"
    assert Stopped.later_evaluations == 0
    assert any("after SIGTERM" in note for note in cut.notes)
    assert read_checkpoint(tmp_path / "run")["step"] == cut.final["step"]
    assert (cut.final["step"] > 0) == saves

    resumed = offbeat.resume(tmp_path / "run", task=Stopped())
    assert resumed.metrics == whole.metrics
    np.testing.assert_array_equal(resumed.x, whole.x)


FORKS = """
import multiprocessing, signal, time
from offbeat.runtime.run import signals

signals.EXIT_LIMIT_S = 0.05
with signals.defer_interrupts(lambda: None):
    child = multiprocessing.get_context("fork").Process(
        target=signal.raise_signal, args=[signal.SIGTERM]
    )
    child.start()
    child.join()
    time.sleep(0.5)
    print("still there", flush=True)
    signal.raise_signal(signal.SIGTERM)
    time.sleep(600)
"""


@pytest.mark.wide
def test_only_its_own_sigterm_ends_a_process_that_is_stuck():
    done = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True, timeout=99)
    assert (done.returncode, done.stdout) == (130, "still there\n"), done.stderr
