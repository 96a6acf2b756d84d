"""Results that are there together are answered together, and no job is left waiting."""

import time
from contextlib import ExitStack, closing
from unittest.mock import patch

import numpy as np
import pytest

import offbeat
from offbeat.runtime.compute.backend import Back, Gone
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.experiment.experiment import from_table
from offbeat.runtime.on_zeromq import server
from offbeat.runtime.on_zeromq.worker import Worker
from offbeat.runtime.server.loop import ServerLoop

TABLE = {"task": "quadratic(2)", "algorithm": "pure", "fleet": "3"}
ARRIVED_S = 0.3  # after which what was sent on this machine is there


def job(serial):
    return Job(serial, serial % 3, serial, np.zeros(2), serial)


@pytest.fixture
def answered(monkeypatch):
    """A server, and three workers of this thread whose results it has not read."""
    monkeypatch.setattr(server, "BATCH_S", 60.0)
    monkeypatch.setattr(server, "GOODBYE_S", 0.0)
    (experiment,) = from_table(TABLE)
    with ExitStack() as stack:
        made = server.ZmqBackend(experiment, ENGINES["zmq"](processes=0), None)
        backend = stack.enter_context(closing(made))
        workers = [stack.enter_context(closing(Worker(backend.endpoint))) for _ in range(3)]
        here = 0
        while here < 3:
            for worker in workers:
                worker._listen(time.monotonic())
                worker.spoke.tick(time.monotonic())
                worker._drain(wait=False)
                if worker.spoke.welcome is not None:
                    worker._build(worker.spoke.welcome)
                worker._send()
            here += sum(isinstance(event, Back) for event in backend.collect(0.01))
        assert not backend.collect(ARRIVED_S)  # a pulse that is left would end the batch
        for serial in range(3):
            backend.submit(job(serial))
        for worker in workers:
            while not worker.spoke.jobs:
                worker._drain(wait=True)
            worker._compute(worker.spoke.take())
            worker._send()
        time.sleep(ARRIVED_S)
        yield backend, workers


@pytest.mark.parametrize(
    "then", [lambda b: b.submit(job(5)), lambda b: b.flush(), lambda b: b.collect(0.0)]
)
def test_answers_leave_with_the_last_or_when_the_run_turns_away(answered, then):
    backend, _ = answered
    assert len(backend.collect(1.0)) == 3
    backend.submit(job(3))
    backend.submit(job(4))
    assert len(backend._hub.outbox) == 2
    then(backend)
    assert not backend._hub.outbox


@pytest.mark.parametrize(("limit", "results"), [("BATCH_BYTES", 1), ("BATCH_S", 3)])
def test_what_is_large_or_slow_is_answered_at_once(answered, monkeypatch, limit, results):
    backend, _ = answered
    monkeypatch.setattr(server, limit, 0)
    assert len(backend.collect(1.0)) == results
    backend.submit(job(3))
    assert not backend._hub.outbox


def test_the_last_result_of_who_leaves_is_told_before_that(answered):
    backend, workers = answered
    workers[0].spoke.leave("it is done", time.monotonic())
    workers[0]._send()
    time.sleep(ARRIVED_S)
    assert {*map(type, backend.collect(1.0))} == {Job}
    assert type(backend.collect(1.0)[0]) is Gone


def test_results_do_not_wait_for_who_talks_on(answered):
    backend, workers = answered
    workers[0].spoke.outbox += 50 * [workers[0].spoke.pulse]
    workers[0]._send()
    time.sleep(ARRIVED_S)
    with patch.object(backend._hub, "receive", wraps=backend._hub.receive) as heard:
        assert backend.collect(1.0)
    assert heard.call_count < 10


def test_who_is_back_is_told_before_it_can_be_given_a_job(answered):
    """Else that job would go without what its worker has kept."""
    backend, _ = answered
    backend._hub.events = [*backend.collect(1.0), Back(1)]
    assert [*map(type, backend.collect(0.0))] == [Job, Job, Job, Back]


def test_the_run_hears_of_who_leaves_right_after_the_first_model(answered):
    backend, _ = answered
    hub, gone = backend._hub, Gone(0, "it is done")
    results = backend.collect(1.0)

    def drain(*_):
        hub.shapes, hub.events = '[["x",[2]]]', [*results, gone]

    with patch.object(backend._ears, "drain", drain):
        backend._meet(from_table(TABLE)[0], None)
    assert backend.collect(0.0) == [gone]


def test_no_job_waits_for_an_evaluation(monkeypatch):
    waiting, measured = [], ServerLoop._measured

    def slowly(loop):
        waiting.append(len(loop.workers.backend._hub.outbox))
        time.sleep(0.01)  # results gather
        return measured(loop)

    monkeypatch.setattr(server, "BATCH_S", 60.0)
    monkeypatch.setattr(ServerLoop, "_measured", slowly)
    offbeat.run("quadratic", "pure", "4 real", engine="zmq", stop={"steps": 30})
    assert len(waiting) > 20
    assert not any(waiting)
