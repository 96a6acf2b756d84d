"""The steps by which each method exchanges a model, and the ``Costs`` that follow from them.

``advise``, ``plan`` and ``whatif`` charge these. ``PATHS`` describes the code in ``distributed/``,
and for a server that of the ZeroMQ engine, so it has to change with that code.

On GPUs, the first three of these send during the backward pass of the last micro-batch:

* DDP and "allreduce" use NCCL, with one pass on the GPU. With int8 or int4 they quantise there.
* "async-allreduce" uses gloo, with three passes on the GPU, and a pinned copy to the host and back.
  With int8 or int4 it quantises on the GPU, and the host adds its part.
* Under ``launch`` both use ZeroMQ with keys, with two more passes on the GPU, and without a
  compressor two on the host.
* "async-diloco" uses gloo. Each round has three copies, and the outer step and any quantising on
  the host.
* "diloco" and gossip use NCCL, with passes and compression on the GPU.
* In ``advise``, AsGrad sends by gloo to each other worker, with five passes and the encoding. Each
  worker's gradient costs a decoding and a step.
* In ``advise``, delayed Nesterov is an all-reduce by gloo, with two copies, and the outer step and
  any quantising on the host. ``correct_drift`` doubles them and the bytes.
* In ``plan`` and ``whatif``, a method with a server uses ZeroMQ with keys, with both copies, and
  three passes on the server for each result.

With ``--device cpu``, gloo replaces NCCL, the host does the GPU's work, and nothing is copied. NCCL
is taken to reach the link's bandwidth. Costs that the fleet has count as a part of the path, and
only the rest is added. A server that was calibrated keeps its measured costs. A path that takes
less than 0.5% of a step is left out.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

import numpy as np

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.contract import Compressor, is_identity, is_rotated
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.runtime.experiment.training import (
    corrects_drift,
    has_gradient_jobs,
    has_gradient_rounds,
    has_outer_rounds,
)
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.rates import Rates

BACKWARD_SHARE = 2 / 3  # of a gradient's time
BUCKET_BYTES = 25 * 2**20  # DDP's default
# The least size and the most buckets of the round thread, and of any rotated all-reduce.
ROUND_BUCKETS, ROTATED_BUCKETS = (2**23, 16), (2**21, 8)
GLOO_PIECE_BYTES = 2**20
PINNED = 0.1  # the time of a copy through pinned memory, as a share of that of ``gpu_copy``
MAX_SENDERS = 64  # whose routes stand for those of a larger fleet
QUANTISERS = "int8", "int4", "int1", "rotated1", "rotated2"
NEGLIGIBLE_SHARE = 0.005  # of a gradient's time; without costs, the simulator has faster paths

# How often a whole model passes at each of the ``Rates``. "own" is where the model is. "compress"
# is the work of an all-reduce, and "message" the work on single messages.
Steps = Mapping[str, float]


@dataclass(frozen=True)
class ExchangePath:
    """What happens to a model in one exchange.

    Attributes:
        transport: "group" is the script's own: NCCL at the link's speed, or gloo on CPUs.
        blocking: The steps that the script, or a server, does between two jobs.
        staged: Those on the way to the link and from it.
        overlaps: Whether buckets are sent during the backward pass.
        per_worker: The steps of a script for each worker's update, if it is its own server.
    """

    transport: Literal["group", "gloo", "zeromq"]
    blocking: Steps
    staged: Steps = field(default_factory=dict)
    overlaps: bool = False
    per_worker: Steps = field(default_factory=dict)


# A gradient's copy is compared with it. The device weighs, encodes and decodes, and the host adds.
EXACT_BUCKETS = {"own_pass": 2, "gpu_copy": 2 * PINNED}
QUANTISED_BUCKETS = {
    "own_pass": 1,
    "own_compress": 0.7,
    "host_compress": 0.3,
    "gpu_copy": PINNED / 2,
}

# For each kind of method, the path of exact values and that of compressed ones.
PATHS = {
    "allreduce": (
        ExchangePath("group", {"own_pass": 1}, overlaps=True),
        ExchangePath("group", {"own_pass": 1}, {"own_compress": 1}, overlaps=True),
    ),
    "async-allreduce": (
        ExchangePath("gloo", {"own_pass": 1}, EXACT_BUCKETS, overlaps=True),
        ExchangePath("gloo", {"own_pass": 1}, QUANTISED_BUCKETS, overlaps=True),
    ),
    "all-reduces under launch": (  # the script also checks the model and the gradient
        ExchangePath("zeromq", {"own_pass": 3}, EXACT_BUCKETS | {"host_pass": 2}, overlaps=True),
        ExchangePath("zeromq", {"own_pass": 3}, QUANTISED_BUCKETS, overlaps=True),
    ),
    "async-diloco": (  # its outer state is on the host
        ExchangePath("gloo", {"gpu_copy": 3, "host_pass": 10}),
        ExchangePath("gloo", {"gpu_copy": 3, "host_pass": 10, "host_compress": 1}),
    ),
    "diloco": (
        ExchangePath("group", {"own_pass": 8}),
        ExchangePath("group", {"own_pass": 8, "own_compress": 1}),
    ),
    "gossip": (  # for each vector that a node sends
        ExchangePath("group", {"own_pass": 4}),
        ExchangePath("group", {"own_pass": 6, "own_message": 1}),
    ),
    "asgrad in a script": (  # it also swaps in the model from which a job started
        ExchangePath(
            "gloo", {"own_pass": 5, "gpu_copy": 1}, per_worker={"own_pass": 2, "gpu_copy": 1}
        ),
        ExchangePath(
            "gloo",
            {"own_pass": 5, "own_message": 0.5},
            per_worker={"own_pass": 1, "own_message": 0.2, "gpu_copy": PINNED / 2},
        ),
    ),
    "delayed nesterov in a script": (  # its server's model is on the host
        ExchangePath("gloo", {"gpu_copy": 2, "host_pass": 7}),
        ExchangePath("gloo", {"gpu_copy": 2, "host_pass": 7, "host_compress": 1}),
    ),
    "server": (
        ExchangePath("zeromq", {"host_pass": 3}, {"gpu_copy": 2}),
        ExchangePath("zeromq", {"host_pass": 3}, {"gpu_copy": 1, "own_pass": 2, "own_message": 1}),
    ),
}


class Deployment(NamedTuple):
    """How a model is trained.

    Attributes:
        parameters: Those of the model, in float32.
        has_gpu: Whether they are on a GPU.
        accumulate: The backward passes in a job, of which only the last can overlap a transfer.
        shards: The processes of one worker, each of which exchanges a part of the model.
        is_launched: Whether ``offbeat launch`` starts the script, and not torchrun.
    """

    parameters: int
    has_gpu: bool
    accumulate: int = 1
    shards: int = 1
    is_launched: bool = False


def _name_path(method: Algorithm | Gossip, is_launched: bool) -> str:
    if is_launched:
        assert isinstance(method, Gossip)
        assert method.optimizer_use == "mean"
        return "all-reduces under launch"
    if not isinstance(method, Gossip):
        return "server"
    if method.channels:
        return "gossip"
    if has_gradient_rounds(method):
        return "async-allreduce"
    if has_outer_rounds(method) and method.max_delay:
        return "async-diloco"
    return "allreduce" if method.optimizer_use == "mean" else "diloco"


def count_vectors(method: Algorithm | Gossip) -> int:
    """Return how many vectors of the model's size a node or a worker sends after a job."""
    if isinstance(method, Gossip):
        return max(1, len(method.channels))
    return 2 if corrects_drift(method) else 1


def count_seconds(steps: Steps, rates: Rates, compressor: Compressor, has_gpu: bool) -> float:
    """Return the time of ``steps`` for each byte of the model."""
    kind = compressor.spec.name if compressor.spec else ""
    compress = {"bf16": "pass"}.get(kind, "quantise" if kind in QUANTISERS else "sparsify")
    message, compress = compress, "rotate" if is_rotated(compressor) else compress
    if has_gpu and kind in QUANTISERS:
        message = "one_bit" if kind == "rotated1" else "integers"
    seconds = 0.0
    for step, models in steps.items():
        name = step.replace("own", "gpu" if has_gpu else "host")
        name = name.replace("compress", compress).replace("message", message)
        if has_gpu or not name.startswith("gpu"):
            seconds += models / getattr(rates, name)
    return seconds


def charge_path(
    fleet: Fleet,
    method: Algorithm | Gossip,
    deployment: Deployment,
    compressor: Compressor | None = None,
) -> Fleet:
    """Return the fleet whose ``costs`` include the path of ``method``.

    Costs that the fleet has already count as a part of the path, so only the rest is added.
    ``compressor`` is that of a server's workers; a gossip method has its own.
    """
    name = get_method_name(method)
    costs = fleet.costs or Costs()
    if isinstance(method, Gossip):
        compressor = method.compressor
    elif name in costs.methods:  # a server is calibrated on the very engine that will run it
        return fleet
    elif spec := getattr(method, "update_compressor", None):
        compressor = COMPRESSORS.parse(spec)
    compressor = compressor or COMPRESSORS.parse("identity")
    is_compressed = not is_identity(compressor)
    path = PATHS[_name_path(method, deployment.is_launched)][is_compressed]
    rates = fleet.rates or Rates()
    nbytes = 4 * deployment.parameters / deployment.shards
    vectors = count_vectors(method)
    blocking_s, staged_s = (
        vectors * nbytes * count_seconds(steps, rates, compressor, deployment.has_gpu)
        for steps in (path.blocking, path.staged)
    )
    if path.overlaps and deployment.has_gpu:  # its kernels and the backward pass share the GPU
        on_gpu = {step: models for step, models in path.staged.items() if step.startswith("own")}
        kernels_s = nbytes * count_seconds(on_gpu, rates, compressor, has_gpu=True)
        blocking_s, staged_s = blocking_s + kernels_s, max(staged_s - kernels_s, 0.0)
    rate = rates.zeromq if path.transport == "zeromq" else rates.gloo
    is_nccl = path.transport == "group" and deployment.has_gpu
    byte_s = 0.0 if is_nccl else 1 / (2 * rate * deployment.shards)  # charged at both ends

    own = costs.for_method(name)
    changes: dict[str, float] = {}
    served = 1 if isinstance(method, Gossip) else fleet.workers
    total_s = served * (blocking_s + 4 * vectors * nbytes * deployment.shards * byte_s) + staged_s
    if total_s > NEGLIGIBLE_SHARE * _find_shortest_step_s(fleet):
        known_s = own.step_s + is_compressed * own.encode_s
        changes["step_s"] = own.step_s + max(0.0, blocking_s - known_s)
        changes["staging_s"] = max(own.staging_s, staged_s - max(0.0, known_s - blocking_s))
        changes["byte_s"] = max(own.byte_s, byte_s)
        # ZeroMQ encrypts whole messages before they share the link, and decrypts them afterwards.
        is_whole = path.transport == "zeromq"
        changes["pieces"] = 1 if is_whole else math.ceil(nbytes / GLOO_PIECE_BYTES)
    buckets = math.ceil(nbytes / BUCKET_BYTES)
    if (has_rounds := path.transport != "group") or is_rotated(compressor):
        size, most = ROTATED_BUCKETS if is_rotated(compressor) else ROUND_BUCKETS
        buckets = min(math.ceil(nbytes / size), most)
    is_sharded = has_rounds and deployment.shards > 1  # then it cannot overlap
    if path.overlaps and buckets > 1:
        share = 0.0 if is_sharded else BACKWARD_SHARE * (1 - 1 / buckets) / deployment.accumulate
        changes["backward_share"] = own.backward_share or share
        changes["pieces"] = buckets
    if not changes:
        return fleet
    changes["pieces"] = own.pieces or changes["pieces"]
    if name in costs.methods:
        methods = costs.methods | {name: costs.methods[name] | changes}
        return replace(fleet, costs=replace(costs, methods=methods))
    table = costs.table()
    table.update(changes)
    return replace(fleet, costs=Costs(**table))


def count_replicated_s(fleet: Fleet, method: Algorithm, deployment: Deployment) -> float:
    """Return what a job costs a script that has a copy of the server, apart from the latency.

    AsGrad sends each gradient to every other rank, and delayed Nesterov all-reduces its updates.
    """
    from offbeat.algorithms.compression.partition import Partition

    compressor = COMPRESSORS.parse(getattr(method, "update_compressor", None) or "identity")
    is_asgrad = has_gradient_jobs(method)
    paths = PATHS["asgrad in a script" if is_asgrad else "delayed nesterov in a script"]
    path, rates, n = paths[not is_identity(compressor)], fleet.rates or Rates(), fleet.workers
    entries = count_vectors(method) * deployment.parameters
    own_s, each_s = (
        4 * entries / deployment.shards * count_seconds(one, rates, compressor, deployment.has_gpu)
        for one in (path.blocking, path.per_worker)
    )
    nbytes = Partition(compressor, [entries], np.dtype(np.float32), 1).nbytes
    pair_bytes = nbytes if is_asgrad else 2 * nbytes / n
    gloo_s = (n - 1) * pair_bytes / (rates.gloo * deployment.shards)
    return own_s + n * each_s + max(gloo_s, pair_bytes * _time_all_to_all(fleet))


def _time_all_to_all(fleet: Fleet) -> float:
    """Return the seconds in which every worker sends one byte to each of the others."""
    n, links = fleet.workers, fleet.links
    if links is None:
        return (n - 1) / fleet.bandwidth if fleet.bandwidth else 0.0
    senders = range(0, n, -(-n // MAX_SENDERS))
    own_s, shared_s = [], [0.0] * len(links.capacity)
    for sender in senders:
        routes = [links.route(sender, other) for other in range(n) if other != sender]
        own_s.append(sum(1 / route.bandwidth for route in routes))
        for index in (index for route in routes for index in route.shared):
            shared_s[index] += n / len(senders) / links.capacity[index]
    return max(own_s + shared_s)


def _find_shortest_step_s(fleet: Fleet) -> float:
    return float(fleet.timing(0, 0).finish_all(0, np.zeros(fleet.workers)).min())


def describe_rates(fleet: Fleet, has_gpu: bool) -> str:
    """Return a note on the rates that a prediction assumes."""
    place = "GPUs with NCCL" if has_gpu else "CPUs with gloo"
    if fleet.rates is not None:
        return f"Assuming {place}. Copies, compression and sending take the fleet's rates."
    return (
        f"Assuming {place}, and the default rates for copies, compression and sending. "
        "offbeat calibrate measures those of the host."
    )
