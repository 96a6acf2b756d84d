"""Sends the run's progress to live gossip nodes, for learning-rate schedules that need it.

Between two commands a node extrapolates from its own rounds, so few are needed.
"""

import math
from collections.abc import Mapping
from dataclasses import replace

from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.run_length import RunLength
from offbeat.runtime.gossip.live.messages import Follow

MIN_GROWTH = 1.01  # of the gradients between two commands to asynchronous nodes
MIN_PAUSED_GROWTH = 1.1  # the same for nodes in uneven rounds, which must pause
TIME_SHARE = 0.02  # of the run between two commands to synchronous nodes


class ProgressCommands:
    """Decides when to send the run's progress to the nodes, and builds the commands.

    Args:
        experiment: The run's settings.

    Attributes:
        is_needed: False if the nodes can derive their schedule from their own rounds.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._length = RunLength(experiment)
        self._asynchronous = experiment.asynchronous
        self._counts_gradients = self._asynchronous or experiment.has_uneven_rounds
        self._seconds = experiment.stop.seconds or math.inf
        self._next_gradients = 0.0
        self._next_s = 0.0
        self._last: Follow | None = None
        self.is_needed = experiment.schedule_follows_run and (
            self._counts_gradients or self._length.depends_on_time
        )
        if experiment.has_gradient_rounds:  # its nodes count the gradients, and need only the end
            is_estimated = experiment.stop.steps or experiment.stop.seconds
            self.is_needed = bool(self._length.ends and is_estimated)

    def is_due(self, gradients: int, time_s: float) -> bool:
        """Return whether the progress should be sent again."""
        has_grown = self._counts_gradients and gradients > self._next_gradients
        return self.is_needed and (has_grown or time_s >= self._next_s)

    def build(self, rounds: Mapping[int, int], gradients: int, time_s: float) -> dict[int, Follow]:
        """Return the command for each node, given the ``rounds`` that it has completed."""
        self._next_gradients = (MIN_GROWTH if self._asynchronous else MIN_PAUSED_GROWTH) * gradients
        self._next_s = time_s + TIME_SHARE * self._seconds
        commands = {}
        for node, done in rounds.items():
            if self._asynchronous:
                progress = self._length.plan_node_job(done, gradients, time_s)
            else:
                progress = self._length.plan_round(done, time_s, gradients)
            commands[node] = self._last = Follow(node, done, *progress)
        return commands

    def build_first(self, node: int, step: int, gradients: int, time_s: float) -> Follow:
        """Return the command for a node that starts, whose round may not be known yet."""
        if not self._asynchronous:  # it must agree with the others on every round's rate
            last = self._last or self.build({node: step}, gradients, time_s)[node]
            self._next_s = time_s
            return replace(last, node=node)
        command = self.build({node: step}, gradients, time_s)[node]
        self._next_s = time_s
        return Follow(node, step, command.position, 0.0, command.total)
