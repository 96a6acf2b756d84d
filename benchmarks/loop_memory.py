"""The peak memory that each method of DistributedOptimizer adds, beside DDP and torchft.

    python benchmarks/loop_memory.py [--parameters 10e6 ...] [--ranks 8] [--only diloco]

It counts float32 models beyond the parameters and gradients, on the rank that needs most. "GPU" is
the simulated one of the tests, with gloo standing in for NCCL. It cannot see what C++ allocates, as
DDP does. "CPU" is the resident memory of a rank whose model is on the host, and "s per round" is
that rank's CPU time for four steps of SGD and their communication.

With `--torchft` it also runs that package, which on Python 3.14 must be built from its source. It
listens on all interfaces. To keep it private:

    unshare -rn sh -c 'ip link set lo up && python benchmarks/loop_memory.py --torchft'
"""

import argparse
import gc
import logging
import multiprocessing
import os
import re
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import scipy.sparse.csgraph  # noqa: F401 (or every rank would import it)
import torch
import torch._dynamo  # an optimiser would import it in every rank
import torch.distributed as dist
from common import SAVE, ResultsTable
from torch import nn

from offbeat import DistributedOptimizer
from offbeat.algorithms.base import ALGORITHMS
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.experiment.memory import count_neighbours
from offbeat.topologies import TOPOLOGIES

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from strict_group import simulate_cuda

TENSORS = 32
STEPS = 4
ROUNDS = 3
DILOCO = "diloco(allreduce=ring)"
ROWS = [
    ("DDP", {}),
    ("torchft", {}),
    ("torchft", {"fragments": 4}),
    ("allreduce", {}),
    ("allreduce(compressor=int8)", {}),
    ("allreduce(compressor=rotated2)", {}),
    ("async-allreduce", {}),
    ("async-allreduce", {"offload": True}),
    ("async-allreduce(compressor=int8)", {}),
    ("async-allreduce(overlap=true)", {}),
    (DILOCO, {}),
    (DILOCO, {"fragments": 4}),
    (DILOCO, {"offload": True}),
    ("async-diloco", {}),
    ("async-diloco", {"fragments": 4}),
    ("async-diloco", {"offload": False}),
    ("async-diloco(compressor=bf16)", {}),
    ("async-diloco(compressor=int8)", {}),
    ("async-diloco(compressor=int8)", {"fragments": 4}),
    ("async-diloco(compressor='topk(0.01)')", {}),
    ("local-sgd(allreduce=ring)", {}),
    *((name, {}) for name in ("dsgd", "noloco", "slowmo", "choco", "dsgt", "motef")),
    ("motef-auto", {}),
    ("motef-auto(compressor=rotated1)", {}),
    ("motef-auto(compressor=rotated1)", {"topology": "one-peer-exponential"}),
    ("choco", {"topology": "one-peer-exponential"}),
    ("dsgd", {"topology": "one-peer-exponential"}),
    ("motef-pairs", {"topology": "one-peer-hypercube"}),
    ("asgrad(compressor=int4)", {}),
    ("delayed-nesterov-auto(compressor=int4, correct_drift=false)", {}),
    ("delayed-nesterov-auto(compressor=int4, correct_drift=true)", {}),
]


class Model(nn.Module):
    """Tensors whose gradients need no activations."""

    def __init__(self, parameters, device, dtype):
        super().__init__()
        shape = parameters // TENSORS // 64, 64
        tensors = (torch.rand(shape).to(device, dtype) for _ in range(TENSORS))
        self.weights = nn.ParameterList(tensors)

    def forward(self, factor):
        return factor * sum(p.sum() for p in self.weights)


def read_resident_bytes(field):
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def make_torchft_manager(stack):
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.coordination import LighthouseServer

    port = [None]
    if dist.get_rank() == 0:
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=dist.get_world_size())
        stack.callback(lighthouse.shutdown)
        port = [lighthouse.address().rpartition(":")[2]]
    dist.broadcast_object_list(port)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    stack.callback(store.num_keys)  # keeps it alive
    group = torchft.ProcessGroupGloo()
    manager = torchft.Manager(
        group,
        None,
        None,
        dist.get_world_size(),
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=f"http://127.0.0.1:{port[0]}",
        replica_id=str(dist.get_rank()),
        hostname="127.0.0.1",
        checkpoint_transport=PGTransport(group, timedelta(seconds=60), torch.device("cpu")),
        init_sync=False,
    )
    stack.callback(manager.shutdown)
    return manager


def make_torchft_diloco(manager, model, inner, fragments=1):
    from torchft.local_sgd import DiLoCo

    parts = [model.weights[k::fragments] for k in range(fragments)]
    outer = [torch.optim.SGD(part, lr=0.7, momentum=0.9, nesterov=True) for part in parts]
    return DiLoCo(manager, parts, inner, outer, STEPS, pin_memory=False)


def wrap(model, inner, method, options):
    steps = STEPS if re.search("loco|local|nesterov", method) else 1
    graph = None if re.search("allreduce|diloco|asgrad|nesterov", method) else "ring"
    group = dist.group.WORLD if options.get("offload") is False else None
    options = {"topology": graph, **options}
    return DistributedOptimizer(model, inner, method, local_steps=steps, group=group, **options)


def estimate(method, ranks, topology="ring", **options):
    graph = TOPOLOGIES.parse(topology, n=ranks)
    options |= {"neighbours": count_neighbours(graph), "is_fixed": graph.period == 1}
    expected = estimate_loop_memory(ALGORITHMS.parse(method), **options)
    return f"{expected.gpu:g} + {expected.host:g}"


def train(model, optimizer, steps):
    # Only in batches() does a job of AsGrad keep the weights of its assignment.
    has_jobs = (
        isinstance(optimizer, DistributedOptimizer) and optimizer._replica.setup.has_job_queues
    )
    for _ in range(steps):
        for _ in optimizer.batches(lambda: ()) if has_jobs else [()]:
            optimizer.zero_grad(set_to_none=False)
            model(1.0 + dist.get_rank()).backward()
            optimizer.step()


def measure_rank(rank, ranks, folder, method, options, parameters, device, dtype):
    """Return the peak in models, and the CPU seconds per round."""
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # or gloo spins on few cores
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=ranks, rank=rank)
    with ExitStack() as stack:
        manager = make_torchft_manager(stack) if method == "torchft" else None
        if device == "cuda":
            gpu = stack.enter_context(simulate_cuda())
            stack.enter_context(patch.object(dist, "get_backend_config", lambda _: "cuda:nccl"))
        elif method not in ("DDP", "torchft"):  # its code must be resident before the count begins
            small = Model(2**18, device, dtype)
            with wrap(small, torch.optim.SGD(small.parameters()), method, options) as optimizer:
                train(small, optimizer, STEPS)
        model = Model(parameters, device, dtype)
        optimizer = torch.optim.SGD(model.parameters(), foreach=False)
        train(model, optimizer, 2)
        before = gpu.live_bytes if device == "cuda" else read_resident_bytes("VmRSS")
        if method == "DDP":
            model = nn.parallel.DistributedDataParallel(model)
        elif manager is not None:
            stack.enter_context(make_torchft_diloco(manager, model, optimizer, **options))
        else:
            optimizer = stack.enter_context(wrap(model, optimizer, method, options))
        train(model, optimizer, 2 * STEPS)
        began_s = time.process_time()
        train(model, optimizer, (ROUNDS - 2) * STEPS)
        seconds = (time.process_time() - began_s) / (ROUNDS - 2)
        peak = gpu.peak_bytes if device == "cuda" else read_resident_bytes("VmHWM")
        assert manager is None or manager.current_step() >= ROUNDS, "torchft has dropped rounds"
        dist.barrier()
    return (peak - before) / (4 * sum(p.numel() for p in model.parameters())), seconds


def measure(ranks, *arguments):
    context = multiprocessing.get_context("fork")
    with TemporaryDirectory() as folder, ProcessPoolExecutor(ranks, context) as pool:
        futures = [
            pool.submit(measure_rank, rank, ranks, folder, *arguments) for rank in range(ranks)
        ]
        return max(future.result() for future in futures)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--parameters", type=float, nargs="+", default=[10e6])
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--only", default="", help="a regular expression for the rows")
    parser.add_argument("--cpu-only", action="store_true")
    parser.add_argument("--bfloat16", action="store_true")
    parser.add_argument("--torchft", action="store_true")
    parser.add_argument("--save", **SAVE)
    arguments = parser.parse_args()
    os.environ.update(GLOO_SOCKET_IFNAME="lo", TORCHFT_USE_OTEL="false")
    torch.set_num_threads(1)
    gc.freeze()  # or each rank would scan, and so copy, all that was imported
    logging.getLogger("offbeat").setLevel(logging.ERROR)
    dtype = torch.bfloat16 if arguments.bfloat16 else torch.float32
    table = ResultsTable(
        "Method", "Size", "Estimate: GPU + host", "Simulated GPU", "s per round", "CPU"
    )
    for method, options in ROWS:
        name = ", ".join([method, *(f"{key}={value}" for key, value in options.items())])
        if not re.search(arguments.only, name) or (method == "torchft" and not arguments.torchft):
            continue
        is_ours = not method.startswith(("DDP", "torchft"))
        expected = estimate(method, arguments.ranks, **options) if is_ours else ""
        for parameters in map(int, arguments.parameters):
            row = arguments.ranks, method, options, parameters
            skips_gpu = method == "DDP" or arguments.cpu_only
            gpu = "" if skips_gpu else f"{measure(*row, 'cuda', dtype)[0]:.1f}"
            host, seconds = measure(*row, "cpu", dtype)
            size = f"{parameters / 1e6:g}M"
            table.add_row(f"`{name}`", size, expected, gpu, f"{seconds:.2f}", f"{host:.1f}")
    if arguments.save:
        table.save()


if __name__ == "__main__":
    main()
