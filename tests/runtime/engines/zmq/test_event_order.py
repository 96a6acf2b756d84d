"""The order in which the ZeroMQ backend reports results and membership changes."""

import time
from contextlib import ExitStack, closing
from unittest.mock import patch

import numpy as np
import pytest

from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq import server
from offbeat.runtime.engines.zmq.worker import Worker
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.experiment.loading import from_table

TABLE = {"task": "quadratic(2)", "algorithm": "pure", "fleet": "3"}
ARRIVED_S = 0.3  # long enough for a local message to arrive


def job(serial):
    return Job(serial, serial % 3, serial, np.zeros(2), serial)


@pytest.fixture
def answered(monkeypatch):
    """A server and three workers in this thread, whose results the server has not read yet."""
    monkeypatch.setattr(server, "GOODBYE_S", 0.0)
    (experiment,) = from_table(TABLE)
    with ExitStack() as stack:
        made = server.ZmqBackend(experiment, ENGINES["zmq"](processes=0), None)
        backend = stack.enter_context(closing(made))
        workers = [stack.enter_context(closing(Worker(backend.endpoint))) for _ in range(3)]
        here = 0
        while here < 3:
            for worker in workers:
                worker._read_monitor(time.monotonic())
                worker.protocol.tick(time.monotonic())
                worker._drain(wait=False)
                if worker.protocol.welcome is not None:
                    worker._build(worker.protocol.welcome)
                worker._send()
            here += sum(isinstance(event, ProcessReady) for event in backend.collect(0.01))
        assert not backend.collect(ARRIVED_S)
        for serial in range(3):
            backend.submit(job(serial))
        for worker in workers:
            while not worker.protocol.jobs:
                worker._drain(wait=True)
            worker._compute(worker.protocol.take())
            worker._send()
        time.sleep(ARRIVED_S)
        yield backend, workers


def collect_results(backend):
    return [event for _ in range(3) for event in backend.collect(1.0)]


def test_each_result_is_returned_and_each_job_sent_at_once(answered):
    backend, _ = answered
    assert len(backend.collect(1.0)) == 1
    backend.submit(job(3))
    assert not backend._protocol.outbox


def test_a_last_result_is_reported_before_its_worker_leaves(answered):
    backend, workers = answered
    workers[0].protocol.leave("it is done", time.monotonic())
    workers[0]._send()
    time.sleep(ARRIVED_S)
    events = [event for _ in range(4) for event in backend.collect(1.0)]
    (slot,) = [event.worker for event in events if isinstance(event, ProcessLost)]
    assert [type(event) for event in events if event.worker == slot] == [Job, ProcessLost]


def test_results_are_not_delayed_by_a_worker_that_keeps_sending(answered):
    backend, workers = answered
    workers[0].protocol.outbox += 50 * [workers[0].protocol.heartbeat]
    workers[0]._send()
    time.sleep(ARRIVED_S)
    with patch.object(backend._protocol, "receive", wraps=backend._protocol.receive) as heard:
        assert backend.collect(1.0)
    assert heard.call_count < 10


def test_a_returning_worker_is_reported_before_it_gets_a_job(answered):
    """Otherwise the job would be sent without the worker's state."""
    backend, _ = answered
    backend._protocol.events = [*collect_results(backend), ProcessReady(1)]
    assert [*map(type, backend.collect(0.0))] == [Job, Job, Job, ProcessReady]


def test_a_worker_that_leaves_right_after_the_first_model_is_reported(answered):
    backend, _ = answered
    hub, gone = backend._protocol, ProcessLost(0, "it is done")
    results = collect_results(backend)

    def drain(*_, **__):
        hub.shapes, hub.events = '[["x",[2]]]', [*results, gone]

    with patch.object(backend._listener, "drain", drain):
        backend._await_loop_model(from_table(TABLE)[0], None)
    assert backend.collect(0.0) == [gone]
