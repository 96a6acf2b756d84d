"""Measures ``fleet.rates`` with small fixed workloads. The host's count processor time."""

import os
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.core.fused import preparing
from offbeat.core.randomness import rng
from offbeat.core.system import retain_memory_of_threads
from offbeat.core.tensors import get_namespace

if TYPE_CHECKING:
    import torch

ENTRIES = 2**23  # of float32: about one of DDP's buckets
PARTS = 4  # of the quantised all-reduce
MAX_THREADS = 4  # each needs about 200 MB
GPU_PASS_VECTORS = 8  # so that a pass does not fit into a GPU's cache
REPEATS = 3
TIMEOUT_S = 60
NCCL = "nccl"  # among a host's rates, the bandwidth between its GPUs

Job = Callable[[], object]
Workload = Callable[[NDArray], AbstractContextManager[Job]]


def measure_rates(ranks: int = 1) -> dict[str, float]:
    """Return the rates of each of the ``ranks`` that share this host."""
    retain_memory_of_threads()  # as a training loop does
    running = min(ranks, os.cpu_count() or ranks)
    x = rng(0, "rates").standard_normal(ENTRIES, np.float32)
    workloads: dict[str, tuple[Workload, int]] = {  # and for how many ranks each works
        "gloo": (_add_by_gloo, 2),
        "zeromq": (_send_with_keys, 1),
        "host_pass": (_scale_vector, 1),
        "host_quantise": (_quantise_vector, 1),
        "host_rotate": (_rotate_vector, 1),
        "host_sparsify": (_sparsify_vector, 1),
    }
    rates = {}
    for name, (workload, vectors) in workloads.items():
        seconds = _time_workload(workload, x, min(running, MAX_THREADS))
        rates[name] = vectors * x.nbytes / seconds * running / ranks
    return rates


def measure_gpu_rates(device: str) -> dict[str, float]:
    """Return the rates of a rank that has this device to itself."""
    import torch

    x = torch.from_numpy(rng(0, "rates").standard_normal(ENTRIES, np.float32)).to(device)
    rates = {}
    for name, (job, vectors) in make_gpu_jobs(x).items():
        with preparing():
            job()
        times_s = []
        for _ in range(1 + REPEATS):  # the first loads kernels and allocates
            start_s = time.perf_counter()
            job()
            x[0].item()  # waits for the device
            times_s.append(time.perf_counter() - start_s)
        rates[name] = vectors * x.nbytes / statistics.median(times_s[1:])
    return rates


def make_gpu_jobs(x: "torch.Tensor") -> dict[str, tuple[Job, int]]:
    """Return the job of each of a GPU's rates, and for how many vectors like ``x`` it works."""
    from offbeat.algorithms.compression.entry_scales import UPDATE_PERIOD

    on_host, large = x.cpu(), x.repeat(GPU_PASS_VECTORS)
    compressor = COMPRESSORS.parse("topk(0.01)")
    return {
        "gpu_copy": (lambda: on_host.to(x.device).cpu(), 2),
        "gpu_pass": (lambda: large * 0.5, GPU_PASS_VECTORS),
        "gpu_quantise": (_make_scaled_rounds("int4", x, is_adaptive=True), UPDATE_PERIOD),
        "gpu_rotate": (_make_scaled_rounds("rotated2", x, is_adaptive=True), UPDATE_PERIOD),
        "gpu_sparsify": (lambda: compressor.compress(x[None], rng(0, "rates", 1)).encode(), 1),
        "gpu_integers": (_make_pair_exchange("int4", x), 1),
        "gpu_one_bit": (_make_pair_exchange("rotated1", x), 1),
    }


def measure_nccl(ranks: int) -> float | None:
    """Return the bytes per second that each GPU of this host sends in an all-reduce of NCCL.

    It is None unless NCCL connects at least two GPUs of the ``ranks``.
    """
    import torch
    from torch.cuda import nccl

    count = min(ranks, torch.cuda.device_count())
    if count < 2:
        return None
    tensors = [torch.zeros(ENTRIES, device=f"cuda:{index}") for index in range(count)]
    if not nccl.is_available(tensors):
        return None
    times_s = []
    for _ in range(1 + REPEATS):  # the first connects
        start_s = time.perf_counter()
        nccl.all_reduce(tensors)
        for tensor in tensors:
            tensor[0].item()  # waits for its device
        times_s.append(time.perf_counter() - start_s)
    return 2 * (1 - 1 / count) * tensors[0].nbytes / statistics.median(times_s[1:])


def _make_all_reduce(compressor: str, x: Any, is_adaptive: bool = False) -> Job:
    """Return a job with one rank's arithmetic in an all-reduce of an array or a tensor."""
    from offbeat.algorithms.compression.partition import Partition, PartReducer

    layout = COMPRESSORS.parse(compressor), [len(x)], np.dtype(np.float32), PARTS
    partition = Partition(*layout, scales_entries=is_adaptive, may_be_clipped=is_adaptive)
    reducer = PartReducer(partition, 0)

    def reduce() -> None:
        mean = reducer.average_part(reducer.encode(x))  # its parts stand for the other ranks'
        reducer.decode(get_namespace(mean).tile(mean, (PARTS,)))

    return reduce


def _make_scaled_rounds(compressor: str, x: Any, is_adaptive: bool = False) -> Job:
    """Return a job of ``UPDATE_PERIOD`` all-reduces, after the slower first ones."""
    from offbeat.algorithms.compression.entry_scales import EAGER_ROUNDS, UPDATE_PERIOD

    reduce = _make_all_reduce(compressor, x, is_adaptive)
    for _ in range(EAGER_ROUNDS):
        reduce()
    return lambda: [reduce() for _ in range(UPDATE_PERIOD)]


def _make_pair_exchange(compressor: str, x: "torch.Tensor") -> Job:
    """Return a job with the work on a vector that a node exchanges with one partner."""
    encoder, reference = COMPRESSORS.parse(compressor), x.new_zeros(x.shape)
    theirs = encoder._compress_to_blocks(x, None, rng(0, "rates", 3))

    def exchange() -> None:
        own = encoder._compress_to_blocks(x, reference, rng(0, "rates", 2))
        theirs.subtract(own, reference, is_first=True)

    return exchange


def _time_workload(workload: Workload, x: NDArray, threads: int) -> float:
    """Return the median processor seconds of one job, while that many run side by side.

    They slow each other down as ranks do, through the memory and the cores that they share.
    """
    times_s = []
    with ExitStack() as stack, ThreadPoolExecutor(threads) as pool:
        jobs = [stack.enter_context(workload(x.copy())) for _ in range(threads)]
        for _ in range(1 + REPEATS):  # the first connects and allocates
            start_s = time.process_time()
            list(pool.map(lambda job: job(), jobs))
            times_s.append((time.process_time() - start_s) / threads)
    return statistics.median(times_s[1:])


@contextmanager
def _scale_vector(x: NDArray) -> Iterator[Job]:
    yield lambda: np.multiply(x, 0.5).shape


@contextmanager
def _quantise_vector(x: NDArray) -> Iterator[Job]:
    yield _make_all_reduce("int4", x)


@contextmanager
def _rotate_vector(x: NDArray) -> Iterator[Job]:
    from offbeat.algorithms.compression.entry_scales import UPDATE_PERIOD

    yield _make_scaled_rounds("rotated2", x[: len(x) // UPDATE_PERIOD])


@contextmanager
def _sparsify_vector(x: NDArray) -> Iterator[Job]:
    compressor = COMPRESSORS.parse("topk(0.01)")
    yield lambda: compressor.compress(x[None], rng(0, "rates", 1)).encode()


@contextmanager
def _add_by_gloo(x: NDArray) -> Iterator[Job]:
    """Yield an all-reduce of two ranks on the loopback device. Each sends a whole vector."""
    import torch
    import torch.distributed as dist

    store = dist.HashStore()
    gloo: Any = dist.ProcessGroupGloo  # only its private options can choose the address

    def connect(rank: int) -> Any:
        options = gloo._Options()
        options._devices = [gloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(seconds=TIMEOUT_S)
        return gloo(store, rank, 2, options)

    with ThreadPoolExecutor(2) as pool:
        ranks = [(group, torch.tensor(x)) for group in pool.map(connect, range(2))]

    def add() -> None:
        for request in [group.allreduce([values]) for group, values in ranks]:
            request.wait()

    yield add


@contextmanager
def _send_with_keys(x: NDArray) -> Iterator[Job]:
    """Yield a job that encrypts, sends, receives and decrypts a vector on the loopback device."""
    import zmq

    with (
        zmq.Context() as context,
        context.socket(zmq.PULL) as pull,
        context.socket(zmq.PUSH) as push,
    ):
        push.curve_serverkey, pull.curve_secretkey = zmq.curve_keypair()
        push.curve_publickey, push.curve_secretkey = zmq.curve_keypair()
        pull.curve_server = True
        push.linger = pull.linger = 0
        push.sndtimeo = pull.rcvtimeo = 1000 * TIMEOUT_S
        push.connect(f"tcp://127.0.0.1:{pull.bind_to_random_port('tcp://127.0.0.1')}")

        def send() -> None:
            push.send(x.data, copy=False)
            pull.recv(copy=False)

        yield send
