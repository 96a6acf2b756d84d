"""How a run of training loops gets its initial model when the first loop fails to supply it."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest

from offbeat.core import shapes
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq.server import MODEL_REQUEST, ZmqBackend
from offbeat.runtime.run import checkpoint
from offbeat.workers.tasks.external import External

TEXT = '[["w",[2]]]'


def meeting(events, shapes_told=TEXT):
    """Return a backend that receives one list of ``events`` per poll and records whom it asks."""
    backend = object.__new__(ZmqBackend)
    backend._protocol = SimpleNamespace(shapes=shapes_told, events=[], dim=None)
    backend.asked, left = [], deque(events)
    backend.submit = lambda job: backend.asked.append((job.serial, job.worker, job.steps))
    backend.collect = lambda timeout_s: left.popleft()
    return backend


def start_backend(backend, folder=None):
    task = External((), 2, "float64", 2)
    backend._await_loop_model(SimpleNamespace(task=task, seed=0), folder)
    return task.start


def model(x):
    return Job(MODEL_REQUEST, 0, 0, None).set_result(None, -np.array(x, float))


def test_another_loop_is_asked_if_the_first_is_lost():
    backend = meeting([[ProcessReady(0)], [ProcessReady(1)], [ProcessLost(0, "")], [model([1, 2])]])
    np.testing.assert_array_equal(start_backend(backend), [1, 2])
    assert backend.asked == [(MODEL_REQUEST, 0, 0), (MODEL_REQUEST, 1, 0)]
    assert backend._protocol.dim == 2


def test_a_non_finite_initial_model_is_rejected(caplog):
    backend = meeting(
        [
            [ProcessReady(0)],
            [model([1, np.nan])],
            [ProcessLost(0, ""), ProcessReady(1)],
            [model([3, 4])],
        ]
    )
    np.testing.assert_array_equal(start_backend(backend), [3, 4])
    assert "the model of worker 0 is not finite" in caplog.text


@pytest.mark.parametrize("saved", [False, True])
def test_a_run_that_stopped_before_it_saved_asks_again(tmp_path, saved):
    (tmp_path / shapes.FILE).write_text(TEXT)
    if saved:
        (tmp_path / "checkpoint").mkdir()
        checkpoint.write(tmp_path / "checkpoint", 1, {"x": np.ones(2)})
    backend = meeting([[ProcessReady(0)], [model([1, 2])]])
    start = start_backend(backend, tmp_path)
    assert (start is None) == saved
    assert len(backend.asked) == (not saved)
