"""How a server sends models to one worker: in full, as a compressed change, or as a forecast.

Both sides remember the last model that was transferred. A job without a model uses that one.

*Compressed changes.* For a training loop that asks for them, the server sends C(x - h), where h is
the model that the loop has, and both add it to h. What C drops stays in x - h and is sent with the
next change. This is error feedback: h is never further from x than one change's rounding.

*Forecasts.* While a loop computes a job, the server may send the ``Forecast`` of its next model.
When the job ends, the loop completes that model and starts the next job at once. When the server
assigns that job, it only confirms it. If it assigns anything else, as it may after a failure, it
sends a model as usual and the loop starts again from that.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import Compressor, decode
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.jobs import Job

# A completed forecast differs from the method's own result by rounding, relative to the largest
# entry of the model or the update. This many machine epsilons of it count as equal.
ROUNDING_EPSILONS = 64
MAX_WRONG_FORECASTS = 3  # in a row; each costs the loop some steps, so no more are sent after that


class ModelSender:
    """The server's record of the models that one worker process has.

    Attributes:
        forgets: Whether the worker overwrites its model, and so needs one with every job.
        compressor: Compresses the changes; None sends whole models.
        takes_forecasts: Whether the worker can continue from a forecast.
        last_bytes: The size of the last transfer.
        continued: Whether the last job continued from a forecast.
    """

    def __init__(self) -> None:
        self.forgets = False
        self.compressor: Compressor | None = None
        self.takes_forecasts = False
        self.last_bytes = 0
        self.continued = False
        self._model: NDArray | None = None  # the last one that was transferred
        self._approximation: NDArray | None = None  # the worker's copy of it, if compressed
        self._forecast: Forecast | None = None
        self._forecast_job: Job | None = None  # the job during which it was sent
        self._update: NDArray | None = None  # this worker's result of that job
        self._wrong_forecasts = 0

    def plan_transfer(self, x: NDArray) -> tuple[NDArray | None, bytes | None]:
        """Decide what to send so that the worker has ``x [d]``, and assume that it is sent.

        Returns:
            The whole model and the compressed change, at most one of which is not None.
        """
        if x is self._model and not self.forgets:
            self.last_bytes = 0
            return None, None
        self._model = x
        if self.compressor is not None and self._approximation is not None:
            difference = x - self._approximation
            if is_finite(difference):
                change = self.compressor.compress(difference)
                self._approximation = self._approximation + change.dense()
                self.last_bytes = change.nbytes
                return None, change.encode()[0]
        if self.compressor is not None:
            self._approximation = x
        self.last_bytes = x.nbytes
        return x, None

    def remember_forecast(self, job: Job, forecast: Forecast) -> None:
        """Record that ``forecast`` is sent for the model after ``job``."""
        self._forecast = forecast
        self._forecast_job = job
        self._update = None

    def remember_result(self, job: Job, update: NDArray) -> None:
        """Record the worker's result of ``job``, which completes a forecast sent during it."""
        if job is self._forecast_job:
            self._update = update

    def confirm_forecast(self, job: Job) -> bool:
        """Return whether the new ``job`` is the one that the worker started from a forecast.

        The forecast is forgotten in either case.
        """
        forecast = self._forecast
        previous = self._forecast_job
        update = self._update
        self._forecast = self._forecast_job = self._update = None
        self.continued = False
        if forecast is None or previous is None or update is None:
            return False
        expected = (previous.shard, previous.draw + previous.steps, previous.steps)
        if (job.shard, job.draw, job.steps) == expected:
            self.continued = _equals_up_to_rounding(job.x, forecast.complete(update), update)
        self._wrong_forecasts = 0 if self.continued else self._wrong_forecasts + 1
        if self._wrong_forecasts >= MAX_WRONG_FORECASTS:
            self.takes_forecasts = False
        return self.continued


class ForecastReceiver:
    """A training loop's side of the forecasts: it starts one job ahead of the server.

    Attributes:
        is_expected: Whether the server sends forecasts.
        unconfirmed: The job that was started from a forecast and that the server has yet to assign.
        holds_result: Whether that job is finished, and its result waits for the assignment.
    """

    def __init__(self) -> None:
        self.is_expected = False
        self.unconfirmed: Job | None = None
        self.holds_result = False
        self._forecast: Forecast | None = None
        self._serial = 0  # of the job after which the forecast applies
        self._finished: Job | None = None  # the last job whose result was sent

    def remember_forecast(self, serial: int, forecast: Forecast) -> None:
        """Record the forecast of the model after the job ``serial``."""
        self._forecast = forecast
        self._serial = serial

    def remember_result(self, job: Job) -> None:
        """Record a finished job, whose payload must not change until the next job has started."""
        if self.is_expected:
            self._finished = job

    def start_next_job(self) -> Job | None:
        """Return the job that follows from the forecast, or None if there is none yet."""
        forecast = self._forecast
        previous = self._finished
        if forecast is None or previous is None or previous.serial != self._serial:
            return None
        self._forecast = self._finished = None
        update = previous.payload
        if isinstance(update, bytes):  # use what the server will receive
            update = decode([update], forecast.base.size).dense()
        if not is_finite(update):
            return None
        job = Job(previous.serial, previous.worker, 0, forecast.complete(update), previous.step)
        job.set_input(previous.shard, previous.draw + previous.steps, previous.steps)
        self.unconfirmed = job
        self.holds_result = False
        return job

    def discard(self) -> None:
        """Forget the forecast and the job that was started from it."""
        self._forecast = self._finished = self.unconfirmed = None


def _equals_up_to_rounding(x: NDArray, completed: NDArray, update: NDArray) -> bool:
    """Compare ``x`` with a completed forecast, which is overwritten."""
    largest = max(x.max(), -x.min(), update.max(), -update.min())
    completed -= x
    distance = max(completed.max(), -completed.min())
    return bool(distance <= ROUNDING_EPSILONS * np.finfo(x.dtype).eps * largest)
