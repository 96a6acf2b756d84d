"""Measures the links of each engine with that engine's own transport."""

from collections.abc import Sequence
from contextlib import closing
from math import ceil

from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.engines.link_probe import LinkTimes
from offbeat.runtime.engines.torch.group import RankGroup
from offbeat.runtime.experiment.engines import Ray, uses_process_group
from offbeat.runtime.experiment.experiment import Experiment

MAX_LINKS = 8
MIN_PROBE_BYTES = 2**23
MAX_PROBE_BYTES = 2**26


def list_pairs(count: int) -> list[tuple[int, int]]:
    """Return the senders and receivers to measure: a ring through evenly spaced processes.

    >>> list_pairs(3), list_pairs(64)[-2:]
    ([(0, 1), (1, 2), (2, 0)], [(48, 56), (56, 0)])
    """
    chosen = list(range(0, count, ceil(count / MAX_LINKS)))
    return list(zip(chosen, chosen[1:] + chosen[:1], strict=True)) if count > 1 else []


def measure_links(experiments: Sequence[Experiment], ranks: RankGroup | None) -> list[LinkTimes]:
    """Return the times of several links; ``ranks`` are those of a torchrun job, if this is one."""
    first = experiments[0]
    engine = first.engine
    workers = first.fleet.workers
    model_bytes = first.task.initial(first.seed).nbytes
    max_bytes = min(max(model_bytes, MIN_PROBE_BYTES), MAX_PROBE_BYTES)
    if ranks is not None:
        return _measure_ranks(ranks, workers, max_bytes)
    # Ray, torch and ZeroMQ are slow to import.
    if not isinstance(engine, Ray):
        from offbeat.runtime.engines.zmq.link_probe import measure_loopback

        return [measure_loopback(max_bytes)]
    if uses_process_group(engine):
        from offbeat.runtime.engines.ray.ranks import RayRanks

        with closing(RayRanks(first, engine, [])) as actors:
            actors.connect()
            return _measure_ranks(actors, workers, max_bytes)
    from offbeat.runtime.engines.ray.link_probe import measure_actors

    count = ceil(workers / engine.workers_per_actor)
    pairs: list[tuple[int | None, int]] = [*list_pairs(count)]
    if not pairs or not all(isinstance(one.algorithm, Gossip) for one in experiments):
        pairs.append((None, count - 1))  # the server's
    return measure_actors(engine, count, pairs, max_bytes)


def _measure_ranks(ranks: RankGroup, count: int, max_bytes: int) -> list[LinkTimes]:
    return [
        ranks.call("measure_link", [(sender, receiver, max_bytes)] * count)[sender]
        for sender, receiver in list_pairs(count)
    ]
