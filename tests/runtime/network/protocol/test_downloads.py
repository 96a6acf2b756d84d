"""Forecasts and compressed downloads, message by message, without a network."""

import numpy as np
import pytest

from offbeat.algorithms.compression.absmax import absmax
from offbeat.algorithms.server.forecast import Forecast
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.downloads import MAX_WRONG_FORECASTS
from offbeat.runtime.network.protocol.server import ServerProtocol
from offbeat.runtime.network.protocol.worker import WorkerProtocol

X = np.linspace(-1, 1, 4096)
UPDATE = np.cos(np.arange(X.size))
FORECAST = Forecast(2 * X, 1.0, [(10, 20, 0.5)])
NEXT = 2 * X - np.r_[np.ones(10), np.full(10, 0.5), np.ones(X.size - 20)] * UPDATE


class Pair:
    """A server protocol and the protocol of one training loop."""

    def __init__(self, bits=0, forgets=False):
        kinds = messages.kinds(X, {}) | messages.make_loop_kinds(X)
        self.server = ServerProtocol("r", "text", kinds, 1, 1, Liveness(100.0), "1")
        self.server.sends_forecasts = True
        self.loop = WorkerProtocol("a", 1, "1", "a:1", 0.0)
        self.bytes_down = self.jobs = 0
        self.loop.tick(0.0)
        self.deliver()
        self.loop.request_downloads(bits, 0.0)
        self.loop.ready(kinds, 0.0, forgets=forgets)
        self.deliver()

    def deliver(self):
        """Deliver all messages, and return the results that the server received."""
        while self.loop.outbox or self.server.outbox:
            while self.loop.outbox:
                self.server.receive(b"a", "a", list(map(bytes, self.loop.outbox.pop(0))), 0.0)
            while self.server.outbox:
                frames = list(map(bytes, self.server.outbox.pop(0)[1]))
                self.bytes_down += sum(map(len, frames))
                self.loop.receive(frames, 0.0)
        assert not self.loop.counts.keys() - {"in_vain"}, self.loop.counts
        events, self.server.events = self.server.events, []
        return [event for event in events if isinstance(event, Job)]

    def assign(self, x, forecast=None, draw=None):
        draw = 5 * self.jobs if draw is None else draw
        job = Job(self.jobs, 0, self.jobs, x, self.jobs).set_input(0, draw, 5)
        self.jobs += 1
        self.server.submit(job, 0.0)
        if forecast is not None:
            self.server.send_forecast(job, forecast, 0.0)
        return self.deliver()

    def finish(self, job, update=UPDATE):
        self.loop.answer(job.set_result(1.0, update), 0.0)


@pytest.mark.parametrize("forgets", [False, True])
def test_a_loop_starts_its_next_job_before_its_result_has_left(forgets):
    pair = Pair(forgets=forgets)
    pair.assign(X, FORECAST)
    first = pair.loop.take()
    assert pair.loop.take() is None
    pair.finish(first)
    second = pair.loop.take()
    np.testing.assert_array_equal(second.x, NEXT)
    assert (second.shard, second.draw, second.steps) == (0, 5, 5)

    pair.deliver()
    before = pair.bytes_down
    pair.assign(NEXT)
    assert pair.bytes_down - before < 200  # no model is sent
    assert pair.loop.wants(second)
    assert not pair.loop.jobs
    pair.finish(second, 3 * UPDATE)
    (result,) = pair.deliver()
    assert result.serial == 1
    np.testing.assert_array_equal(result.payload, 3 * UPDATE)


def test_a_result_waits_until_its_job_is_assigned_and_the_loop_goes_no_further():
    pair = Pair()
    pair.assign(X, FORECAST)
    pair.finish(pair.loop.take())
    pair.finish(pair.loop.take(), 3 * UPDATE)
    assert pair.loop.take() is None
    assert [job.serial for job in pair.deliver()] == [0]
    (result,) = pair.assign(NEXT, Forecast(X, 0.5))
    np.testing.assert_array_equal(result.payload, 3 * UPDATE)
    np.testing.assert_array_equal(pair.loop.take().x, X - 1.5 * UPDATE)


def test_a_job_may_be_assigned_before_the_loop_asks_for_it():
    pair = Pair()
    pair.assign(X, FORECAST)
    pair.finish(pair.loop.take())
    pair.deliver()
    pair.assign(NEXT, Forecast(X, 0.5))
    np.testing.assert_array_equal(pair.loop.take().x, NEXT)
    assert pair.loop.take() is None


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize(("x", "draw"), [(NEXT + 1e-9 * (X[7] == X), 5), (NEXT, 40)])
def test_another_assignment_replaces_the_job_from_the_forecast(x, draw, finished):
    pair = Pair()
    pair.assign(X, FORECAST)
    pair.finish(pair.loop.take())
    ahead = pair.loop.take()
    if finished:
        pair.finish(ahead)
    pair.deliver()
    assert pair.assign(x, draw=draw) == []
    assert not pair.loop.wants(ahead)
    job = pair.loop.take()
    np.testing.assert_array_equal(job.x, x)
    assert job.draw == draw


def test_a_method_whose_forecasts_are_wrong_stops_sending_them():
    pair = Pair()
    started_ahead = 0
    for step in range(2 * MAX_WRONG_FORECASTS):
        pair.assign(X + step, FORECAST)
        pair.finish(pair.loop.take())
        started_ahead += pair.loop.take() is not None
        assert len(pair.deliver()) == 1
    assert started_ahead == MAX_WRONG_FORECASTS


def test_both_sides_complete_a_forecast_with_the_quantised_update():
    pair = Pair()
    pair.assign(X, FORECAST)
    pair.finish(pair.loop.take(), absmax(4).compress(UPDATE).encode()[0])
    ahead = pair.loop.take()
    (result,) = pair.deliver()
    np.testing.assert_array_equal(ahead.x, FORECAST.complete(result.payload))


def test_no_job_starts_from_an_update_that_is_not_finite():
    pair = Pair()
    pair.assign(X, FORECAST)
    pair.finish(pair.loop.take(), UPDATE * np.nan)
    assert pair.loop.take() is None


@pytest.mark.parametrize(("bits", "levels"), [(8, 127), (4, 7)])
def test_the_error_of_compressed_downloads_does_not_accumulate(bits, levels):
    """Each change has one large entry per block, so the others alone would round to zero."""
    pair = Pair(bits)
    change = np.where(np.arange(X.size) % 1024, 0.2 / levels, 1.0)
    steps = 40
    for step in range(steps):
        pair.assign(X + step * change)
        job = pair.loop.take()
        assert np.abs(job.x - (X + step * change)).max() <= 0.501 / levels
        assert not job.x.flags.writeable  # an island would overwrite it
        pair.finish(job)
        pair.deliver()
    assert pair.bytes_down < X.nbytes + steps * (X.size * bits / 8 + 400)


def test_a_model_that_is_not_finite_is_sent_whole():
    pair = Pair(8)
    for x in (X, X * np.nan, 2 * X):
        pair.assign(x)
        np.testing.assert_array_equal(pair.loop.take().x, x)
