"""Simulates a method's timing without its model.

A small model stands in for the real one, on links that are slower by the same factor.
"""

from math import ceil, log
from typing import NamedTuple

import numpy as np

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ConfigError
from offbeat.core.fast_paths import reference_path
from offbeat.core.randomness import rng
from offbeat.runtime.allreduce.gradient_round import Report
from offbeat.runtime.allreduce.pacing import REPORT_FIELDS
from offbeat.runtime.experiment.components import fleet_table, make_part
from offbeat.runtime.experiment.fitting import fit_settings
from offbeat.runtime.experiment.stand_in_fleet import scale_bandwidths
from offbeat.runtime.experiment.training import (
    corrects_drift,
    follows_data,
    has_gradient_rounds,
    has_outer_rounds,
)
from offbeat.runtime.studies.lines import Table
from offbeat.workers.fleet.fleet import Fleet

STAND_IN_PARAMETERS = 64
MEASURED_SIZES = 2**20, 2**22  # vector sizes from which larger messages' sizes are extrapolated
SUMMED_COMPRESSORS = "identity", "bf16"  # an all-reduce sends these in pieces
PARTITIONED_ENTRIES = 2048  # whole blocks of an all-reduce by parts
OUTER_ENTRIES = 512  # at least, in a message of async-diloco


class StandIn(NamedTuple):
    """An experiment without a stop rule, and the real bytes that each of its bytes stands for."""

    table: Table
    scale: float


def build_stand_in(
    settings: Table, fleet: Fleet, parameters: int, steps: int, compressor: str = "identity"
) -> StandIn:
    """Return an experiment that takes as long as one with a large model.

    Args:
        settings: The ``algorithm``, and possibly a ``topology`` and ``balance``.
        fleet: The real fleet.
        parameters: The number of float32 parameters of the real model.
        steps: The local steps between two messages.
        compressor: That of a server's workers. A gossip method has its own.

    Raises:
        ConfigError: The method cannot take plain local steps, or the links cannot be scaled.
    """
    algorithm = settings["algorithm"]
    method = make_part(ALGORITHMS, algorithm)
    size = STAND_IN_PARAMETERS
    if isinstance(method, Gossip):
        assert method.spec is not None
        if has_outer_rounds(method):  # its step counts must be a negligible part of a message
            size = OUTER_ENTRIES * (fleet.workers if method.gathers_updates else 4)
        if method.allreduce_scheme is not None:  # its pieces must be equal
            size = fleet.workers * ceil(size / fleet.workers)
        small = compressor = method.spec.options.get("compressor") or "identity"
        reported = fleet.workers * len(Report._fields) if has_gradient_rounds(method) else 0
        adds_by_parts = getattr(method, "adds_by_parts", False)
        if adds_by_parts:
            size = PARTITIONED_ENTRIES
            reported += fleet.workers * REPORT_FIELDS * has_outer_rounds(method)
        elif compressor not in SUMMED_COMPRESSORS:
            # The real compressor's options may need a large model.
            small = f"topk({min(size // 2, OUTER_ENTRIES)})"
            algorithm = method.spec.table() | {"compressor": small}
        is_unframed = compressor == "identity" and not method.channels and method.allreduce_scheme
        if adds_by_parts or has_gradient_rounds(method) or is_unframed:
            real_bytes = _count_reduced_bytes(method, parameters, reported, "float32")
            scale = real_bytes / _count_reduced_bytes(method, size, reported, "float64")
        else:
            message = COMPRESSORS.parse(small).compress(np.zeros((1, size)), rng(0, "plan"))
            scale = estimate_message_bytes(compressor, parameters) / message.nbytes
        task = f"quadratic({size}, spread=0)"  # it starts at its optimum, and cannot diverge
        work = f"local-steps(steps={steps})" if steps > 1 or method.compatible_work else "gradient"
    else:
        if own := getattr(method, "update_compressor", None):  # the work stands in for it
            compressor, algorithm = own, method.spec.table()
            del algorithm["compressor"]
        scale = 4 * parameters / 8 / size  # the stand-in has float64
        nbytes = estimate_message_bytes(compressor, parameters) / scale
        task = f"quadratic({size})"
        work = f"costless({nbytes!r}, steps={steps}, value=1e-15)"
        has_exact_sizes = compressor == "identity" or not (fleet.bandwidth or fleet.links)
        if "micro-batches" in settings.get("balance", "") and has_exact_sizes:
            task = f"quadratic({size}, spread=0)"  # only real work can be divided
            work = f"local-steps(steps={steps})" if corrects_drift(method) else "gradient"
        elif corrects_drift(method):  # the plain method, with messages that are twice as long
            assert method.spec is not None
            algorithm = method.spec.table() | {"correct_drift": False}
            algorithm.pop("compressor", None)
            scale *= 2
    if follows_data(method):  # a plan is for shared data, unless the method says otherwise
        assert method.spec is not None
        table = algorithm if isinstance(algorithm, dict) else method.spec.table()
        algorithm = table | {"correct_drift": False}
    changes = {"task": task, "work": work, "fleet": scale_bandwidths(fleet_table(fleet), scale)}
    table = fit_settings(settings | changes, algorithm).table
    if "work" not in table:
        raise ConfigError(
            f"{get_method_name(method)} has its own kind of jobs, whose timing cannot be simulated "
            "without the model. Simulate it with offbeat run."
        )
    return StandIn(table, scale)


def _count_reduced_bytes(method: Gossip, size: int, reported: int, dtype: str) -> int:
    """Return the bytes of ``size`` values in an all-reduce, and of the numbers that go along."""
    from offbeat.algorithms.compression.partition import Partition

    values = Partition(method.compressor, [size], np.dtype(dtype), 1)
    return values.nbytes + reported * np.dtype(dtype).itemsize


def estimate_message_bytes(compressor: str, parameters: int) -> float:
    """Return the compressed size of a vector of normal values; very large ones are extrapolated.

    Extrapolation follows a power law, so sizes that grow in steps, as those of ``natural`` do,
    can be off by up to an eighth.
    """
    operator = COMPRESSORS.parse(compressor)

    def nbytes(count: int) -> int:
        x = rng(0, "plan").standard_normal((1, count), np.float32)
        with reference_path():  # two messages do not repay loading the compiled loops
            return operator.compress(x, rng(0, "plan", 1)).nbytes

    if parameters <= MEASURED_SIZES[1]:
        return nbytes(parameters)
    smaller, larger = MEASURED_SIZES
    larger_bytes = nbytes(larger)
    exponent = log(larger_bytes / nbytes(smaller)) / log(larger / smaller)
    return float(larger_bytes * (parameters / larger) ** exponent)
