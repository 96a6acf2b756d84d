"""Measures the links between Ray actors that are placed as a run's would be."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ComputeError
from offbeat.runtime.engines.link_probe import LinkTimes, measure_link
from offbeat.runtime.engines.ray.actors import ActorSupervisor
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.start import last_line, load

if TYPE_CHECKING:
    from ray.actor import ActorHandle

    from offbeat.runtime.experiment.engines import Ray

TIMEOUT_S = 120.0  # for one link


def _measure_link_to(actor: ActorHandle, max_bytes: int) -> LinkTimes:
    ray = load()
    payload = np.ones(max_bytes, np.uint8)

    def send(nbytes: int) -> None:
        ray.get(actor.receive.remote(payload[:nbytes]), timeout=TIMEOUT_S)

    return measure_link(send, max_bytes)


class ProbeActor(SupervisedActor):
    """One end of a link."""

    def receive(self, payload: NDArray) -> None:
        """Do nothing. Ray has fetched ``payload`` before it calls this."""

    def measure(self, other: ActorHandle, max_bytes: int) -> LinkTimes:
        """Time messages to the actor ``other``."""
        return _measure_link_to(other, max_bytes)


def measure_actors(
    options: Ray, count: int, pairs: Sequence[tuple[int | None, int]], max_bytes: int
) -> list[LinkTimes]:
    """Time the links between ``pairs`` of ``count`` actors. The sender None is this process.

    Raises:
        ComputeError: An actor did not start, died or did not reply.
    """
    with closing(ActorSupervisor(ProbeActor, count, options)) as actors:
        for index in {end for pair in pairs for end in pair if end is not None}:
            actors.start(index)
        actors.await_all()
        ray = actors.ray
        found = []
        try:
            for sender, receiver in pairs:
                target = actors.slots[receiver].actor
                if sender is None:
                    found.append(_measure_link_to(target, max_bytes))
                else:
                    call = actors.slots[sender].actor.measure.remote(target, max_bytes)
                    found.append(ray.get(call, timeout=TIMEOUT_S))
        except ray.exceptions.RayError as error:
            raise ComputeError(f"cannot measure a link on Ray: {last_line(error)}") from None
        return found
