"""The time that a simulated server spends on results and evaluations, one after another."""

from offbeat.core.state import Stateful
from offbeat.workers.fleet.costs import Costs


class ServerService(Stateful):
    """A queue at the server's processor.

    Args:
        costs: Those of the run's method.
        model_bytes: The size of a job, one of which it sends for each result.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("free_s", "queued")

    def __init__(self, costs: Costs, model_bytes: int) -> None:
        self._costs = costs
        self._model_bytes = model_bytes
        self.free_s = 0.0  # when it has done all that is queued
        self.queued: list[int] = []  # the serials of the jobs whose results it has taken

    def take_result(self, serial: int, arrival_s: float, nbytes: int) -> float:
        """Return when a result of ``nbytes`` that has reached the server is applied.

        The scheduler calls it again at that time, which removes the result from the queue.
        """
        if serial in self.queued:
            self.queued.remove(serial)
            return arrival_s
        costs = self._costs
        seconds = costs.count_receiving_s(1, nbytes) + costs.step_s
        seconds += costs.count_sending_s(1, self._model_bytes)
        self.free_s = max(self.free_s, arrival_s) + seconds
        if self.free_s > arrival_s:
            self.queued.append(serial)
        return self.free_s

    def charge_evaluation(self, now_s: float) -> None:
        """Keep the server busy with an evaluation, before it takes further results."""
        self.free_s = max(self.free_s, now_s) + self._costs.evaluation_s
