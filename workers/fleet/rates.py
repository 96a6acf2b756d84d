"""How fast a rank copies, quantises and sends a model. It is the one table of such rates."""

import re
from collections.abc import Iterable, Mapping
from typing import Annotated

from pydantic import BeforeValidator

from offbeat.core.registry import settings
from offbeat.workers.fleet.links import Rate


@settings
class Rates:
    """Bytes per second of one rank, from which advise, plan and whatif derive a method's costs.

    An emulated script is charged for them, and a simulated run is not. The host's defaults were
    measured on one 2 GHz Xeon core, and ``calibrate`` measures them again. A GPU's are assumed,
    unless ``calibrate --script`` has measured them.

    Args:
        gloo: What gloo sends while it receives as much, on an unlimited link.
        zeromq: The same for ZeroMQ with keys.
        host_pass: Reading a vector on the host, and writing another.
        host_quantise: A rank's work in an int4 or int8 all-reduce, for the float32 vector's bytes.
        host_rotate: The same with rotated2 or rotated1. With AVX2 alone, it is about half as high.
        host_sparsify: Encoding a vector with top-k or any other compressor.
        gpu_copy: Copying between a GPU and pageable memory of the host. Assumed.
        gpu_pass: As ``host_pass``, on a GPU. Assumed.
        gpu_quantise: As ``host_quantise``, on a GPU: the counted memory traffic of fused int4 for
            Adam, at the default of ``gpu_pass``. Assumed.
        gpu_rotate: As ``host_rotate``, on a GPU, also from the counted traffic.
        gpu_sparsify: As ``host_sparsify``, on a GPU. Assumed.
        gpu_integers: A pair's exchange of int4 or int8 messages on a GPU: it encodes one, and
            decodes and adds two. It follows from the counted traffic, as ``gpu_quantise`` does.
        gpu_one_bit: The same for rotated1.
    """

    gloo: Rate = 1e9
    zeromq: Rate = 3e8
    host_pass: Rate = 4e9
    host_quantise: Rate = 8e8
    host_rotate: Rate = 8e8
    host_sparsify: Rate = 1e9
    gpu_copy: Rate = 2.5e9
    gpu_pass: Rate = 7e11
    gpu_quantise: Rate = 1.05e11
    gpu_rotate: Rate = 6e10
    gpu_sparsify: Rate = 1e10
    gpu_integers: Rate = 1.2e11
    gpu_one_bit: Rate = 6e10


# A table that has only the rate on the right also sets that on the left.
FOLLOWERS = {
    "host_rotate": "host_quantise",
    **dict.fromkeys(["gpu_rotate", "gpu_integers", "gpu_one_bit"], "gpu_quantise"),
}

# The defaults that differed before a release, the oldest first.
EARLIER_RATES = {
    (0, 10): dict.fromkeys(["gpu_quantise", "gpu_rotate", "gpu_integers", "gpu_one_bit"], 8e9),
    (0, 12): {
        "gpu_quantise": 8e9,
        "gpu_rotate": 6.5e9,
        "gpu_integers": 1.45e10,
        "gpu_one_bit": 1.05e10,
    },
}


def find_earlier_rates(versions: Iterable[str]) -> dict[str, float]:
    """Return the defaults in which the oldest of these ``versions`` of offbeat differs."""
    releases = [tuple(map(int, re.findall(r"\d+", one)[:2])) for one in versions if one]
    earlier = (rates for end, rates in EARLIER_RATES.items() if any(one < end for one in releases))
    return next(earlier, {})


def _convert_table(given: object) -> object:
    if not isinstance(given, Mapping):
        return given
    followers = {key: given[other] for key, other in FOLLOWERS.items() if other in given}
    return Rates(**followers | dict(given))


GivenRates = Annotated[Rates | None, BeforeValidator(_convert_table)]
