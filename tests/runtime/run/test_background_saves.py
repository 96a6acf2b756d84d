"""Checkpoints are streamed, completed in the background, never torn, and atomic under kill -9."""

import errno
import gc
import signal
import subprocess
import sys
import threading
import tracemalloc
import weakref
from copy import deepcopy

import numpy as np
import pytest
from safetensors.numpy import load_file

import offbeat
from offbeat import StorageError
from offbeat.algorithms.server import Algorithm
from offbeat.core import system
from offbeat.core.state import extract_arrays
from offbeat.runtime.run import checkpoint, checkpoint_file, saver

LOCAL = {"work": "local-steps(adamw, steps=2)"}
RUN = {"task": "quadratic(5, noise=0.2)", "fleet": "4 1..3", "progress": False}
OFTEN = {"save_every_s": 1e-9}
STEPS = 40
LARGE_FROM_STEP = 5


def make_constant(size):
    array = np.arange(size, dtype=np.float32)
    array.flags.writeable = False
    return array


def test_safetensors_reads_every_kind_of_array(tmp_path):
    arrays = [
        np.arange(3).astype(dtype)
        for dtype in ["?", "u1", "i2", "f2", "f4", "i8", "q", ">f4", "f8"]
    ]
    arrays += [np.array(2.5), np.zeros((0, 3)), np.arange(6).reshape(2, 3).T, np.arange(9.0)[::2]]
    checkpoint.write(tmp_path, 0, {"arrays": arrays, "text": '"?' + "?" * 40 + "\N{SNOWMAN}"})
    independent = load_file(next(tmp_path.iterdir()))
    state = checkpoint.read(tmp_path)[0]
    assert state["text"] == '"?' + "?" * 40 + "\N{SNOWMAN}"
    for array, key, ours in zip(arrays, sorted(independent), state["arrays"], strict=True):
        expected = array.astype(array.dtype.newbyteorder("="))
        np.testing.assert_array_equal(independent[key], expected, strict=True)
        np.testing.assert_array_equal(ours, expected, strict=True)


def test_a_header_that_could_not_be_read_is_not_written(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_file, "MAX_HEADER_BYTES", 1000)
    with pytest.raises(StorageError, match="outside of arrays"):
        checkpoint.write(tmp_path, 0, {"list": list(range(1000))})
    assert not list(tmp_path.iterdir())


def test_writing_copies_no_array(tmp_path):
    state = {"m": np.ones(2**21, np.float32), "x": make_constant(2**21)}
    tracemalloc.start()
    try:
        checkpoint.commit(checkpoint.capture(tmp_path, 0, state, [state["x"]]))
        assert tracemalloc.get_traced_memory()[1] < state["x"].nbytes / 4
    finally:
        tracemalloc.stop()


def test_only_constants_are_held_and_only_until_they_are_written(tmp_path):
    state = {"m": np.ones(9), "x": make_constant(9)}
    m, x = map(weakref.ref, state.values())
    file = checkpoint.capture(tmp_path, 0, state, [state["x"]])
    state.clear()
    assert m() is None
    assert x() is not None
    checkpoint.commit(file)
    assert x() is None
    np.testing.assert_array_equal(checkpoint.read(tmp_path)[0]["x"], np.arange(9))


def test_changes_after_the_capture_are_not_saved_even_if_declared_constant(tmp_path):
    arrays = [np.ones(4) for _ in range(3)]
    view = arrays[2][:]
    view.flags.writeable = False
    state = {"arrays": [*arrays[:2], view], "list": [1]}
    file = checkpoint.capture(tmp_path, 0, state, [arrays[1], view])
    for array in arrays:
        array += 1
    state["list"].append(2)
    checkpoint.commit(file)
    saved = checkpoint.read(tmp_path)[0]
    np.testing.assert_array_equal(saved["arrays"], np.ones((3, 4)))
    assert saved["list"] == [1]


class InPlace(Algorithm):
    """Modifies in place the array that it starts jobs from."""

    def start(self, server):
        self.ahead = server.x
        for worker in range(server.n):
            server.assign(worker)

    def arrive(self, server, update):
        self.ahead -= 0.01 * update.payload
        server.apply(0.02 * update.payload)
        server.assign(update.worker, at=self.ahead)


@pytest.fixture
def large(monkeypatch):
    """Treat checkpoints as large once the method has some state."""
    monkeypatch.setattr(saver.Snapshot, "is_large", property(lambda s: s.step >= LARGE_FROM_STEP))
    monkeypatch.setattr(checkpoint, "MAX_STALL_SHARE", np.inf)


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "pure"},
        {"algorithm": "fedbuff"},
        {"algorithm": "ringleader"},
        {"algorithm": InPlace()},
        {"algorithm": "diloco(outer='adam', lr=0.01)", **LOCAL},
        {"algorithm": "async-local-sgd", **LOCAL},
        {"algorithm": "delayed-nesterov", **LOCAL},
        {"algorithm": "look-ahead", **LOCAL},
        {"algorithm": "motef", "topology": "ring"},
    ],
    ids=lambda settings: str(settings["algorithm"]).partition(" ")[0],
)
def test_a_write_that_lasts_the_whole_run_saves_the_captured_state(
    settings, large, tmp_path, monkeypatch
):
    run_is_over = threading.Event()
    captured = []
    saved = []
    capture, commit = checkpoint.capture, checkpoint.commit
    finish_pending = checkpoint.SaveSchedule.finish_pending

    def remember(folder, number, state, constants):
        captured.append(deepcopy(state))
        return capture(folder, number, state, constants)

    def commit_late(file):
        if threading.current_thread() is threading.main_thread():
            return commit(file)
        expected = captured[-1]
        assert run_is_over.wait(60)
        commit(file)
        return saved.append((expected, checkpoint.read(file.path.parent)[0]))

    def release(schedule):
        if schedule.pending is not None:
            run_is_over.set()
        finish_pending(schedule)

    monkeypatch.setattr(checkpoint, "capture", remember)
    monkeypatch.setattr(checkpoint, "commit", commit_late)
    monkeypatch.setattr(checkpoint.SaveSchedule, "finish_pending", release)
    stop = {"stop": {"steps": STEPS}, "evaluate": {"steps": 1}}
    stop["stop"]["loss"] = -1e9  # a target keeps blocks of arrivals short
    offbeat.run(**RUN, **settings, **stop, folder=tmp_path, record=OFTEN)
    ((expected, found),) = saved
    assert LARGE_FROM_STEP <= found["step"] < STEPS / 2
    arrays = [{}, {}]
    del found["format"]
    trees = list(map(extract_arrays, (expected, found), arrays, strict=True))
    np.testing.assert_equal(trees[0], trees[1])
    np.testing.assert_equal(arrays[0], arrays[1])
    assert checkpoint.read(tmp_path / "checkpoint")[0]["step"] == STEPS


def fill_disk_for_threads(monkeypatch):
    sync_file = system.sync_file

    def fail(descriptor):
        if threading.current_thread() is not threading.main_thread():
            raise OSError(errno.ENOSPC, "No space left on device")
        sync_file(descriptor)

    monkeypatch.setattr(system, "sync_file", fail)


def test_a_failed_background_write_is_logged(large, tmp_path, monkeypatch, caplog):
    fill_disk_for_threads(monkeypatch)
    record = OFTEN | {"max_failed_saves": 1000}
    offbeat.run(
        **RUN, algorithm="diloco", **LOCAL, stop={"steps": 9}, folder=tmp_path, record=record
    )
    assert "failed save 1 of 1000 in a row" in caplog.text
    assert "(No space left on device); the last checkpoint is intact" in caplog.text
    assert checkpoint.read(tmp_path / "checkpoint")[0]["step"] == 9


def test_failed_background_writes_in_a_row_end_the_run(large, tmp_path, monkeypatch):
    fill_disk_for_threads(monkeypatch)
    record = OFTEN | {"max_failed_saves": 3}
    with pytest.raises(StorageError, match="No space left"):
        offbeat.run(
            **RUN, algorithm="diloco", **LOCAL, stop={"wall_s": 60}, folder=tmp_path, record=record
        )
    assert not list(tmp_path.glob("checkpoint/*.partial"))
    assert checkpoint.read(tmp_path / "checkpoint")[0]["step"] == LARGE_FROM_STEP - 1


def test_a_large_model_is_first_saved_later():
    waits_s = [checkpoint.SaveSchedule(1, 30.0, size).wait_s for size in (10**6, 25 * 10**6, 10**9)]
    assert waits_s == pytest.approx([1, 10, 30])


def test_slow_captures_are_spaced_out_with_a_warning(caplog):
    saves = checkpoint.SaveSchedule(1, 30.0)
    for stall_s, wait_s in ((10.0, 400), (5.0, 200), (0.1, 30)):
        with saves.attempt():
            saves.limit_stalls(stall_s)
        assert saves.wait_s == pytest.approx(wait_s)
    assert caplog.text.count("held up training") == 1


KILLED = """
import os, signal, sys
import offbeat
from offbeat.core import system
from offbeat.core.state import extract_arrays
from offbeat.runtime.run import checkpoint, saver
from offbeat.runtime.run.checkpoint_file import CheckpointFile

folder, name = sys.argv[1:]
saver.LARGE_BYTES = 0
checkpoint.MAX_STALL_SHARE = float("inf")
owner = system if hasattr(system, name) else CheckpointFile
function = getattr(owner, name)

def die(*args):
    if any(int(file[:12]) > 8 for file in os.listdir(folder + "/checkpoint") if file[-1] == "s"):
        os.kill(os.getpid(), signal.SIGKILL)
    return function(*args)

class Arm:
    def on_evaluation(self, row):
        if row["step"]:
            setattr(owner, name, die)

offbeat.run(
    "quadratic(5, noise=0.2)", "async-local-sgd", "4 1..3", work="local-steps(adamw, steps=2)",
    stop={"steps": 10**6}, evaluate={"steps": 5}, record={"save_every_s": 1e-9}, folder=folder,
    callbacks=[Arm()],
)
"""


@pytest.mark.wide
@pytest.mark.parametrize(
    "moment", ["_compute_digest", "_write_arrays", "replace_file", "sync_folder", "remove_file"]
)
def test_a_run_killed_during_a_write_resumes_bitwise_identically(moment, tmp_path):
    done = subprocess.run([sys.executable, "-c", KILLED, tmp_path, moment], timeout=120)
    assert done.returncode == -signal.SIGKILL
    state, skipped = checkpoint.read(tmp_path / "checkpoint")
    assert not skipped
    assert state["step"] > 8
    steps = state["step"] + 20
    resumed = offbeat.resume(tmp_path, overrides=[f"stop.steps={steps}"], progress=False)
    whole = offbeat.run(**RUN, algorithm="async-local-sgd", **LOCAL, stop={"steps": steps})
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert not list(tmp_path.glob("checkpoint/*.partial"))


def test_saving_keeps_no_old_models_alive(tmp_path):
    def measure_models(**options):
        tracemalloc.start()
        try:
            run = {"stop": {"steps": 8}, "progress": False, **LOCAL, **options}
            offbeat.run(f"quadratic({2**15})", "diloco", "2 1..3", **run)
            return tracemalloc.get_traced_memory()[1] / 2**18
        finally:
            tracemalloc.stop()

    offbeat.run(**RUN, algorithm="diloco", stop={"steps": 1}, folder=tmp_path / "imports")
    gc.disable()  # a reference cycle must not hide behind a collection
    try:
        assert measure_models(folder=tmp_path / "run", record=OFTEN) < measure_models() + 2
    finally:
        gc.enable()
