"""The loop of ``launcher_cases`` under NCCL's rules, with several buckets: FOLDER CASE...

The cases have all pairs of method, compressor, balance and kind of machine. Those of one job must
be of one kind. They compute on a simulated GPU, except with ``fully_shard``, which needs streams.
"""

import itertools
import os
import sys
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import launcher_cases
import torch
import torch.distributed as dist
from covering import choose_cover
from strict_group import Request, on_host, simulate_cuda, use_strict_backend
from torch.nn.parallel import DistributedDataParallel

from offbeat.runtime.allreduce import buckets
from offbeat.runtime.distributed.place import find_place
from offbeat.runtime.distributed.steppers import gradients, step_timer

GPU = "cuda:1"
ACCUMULATE = 3
PASS_S = 0.01
PROCESSES = {"one GPU": 1, "DDP": 2, "fully_shard": 2}  # of each of the two machines
QUANTISERS = ["identity", "int4", "int8", "bf16"]
TOP_K = "topk(0.5)"
METHODS = {  # with their compressors and settings
    "allreduce": (QUANTISERS, {}),
    "async-allreduce": (QUANTISERS, {}),
    "async-diloco": ([*QUANTISERS, TOP_K], {"local_steps": 3}),
    "asgrad": (QUANTISERS, {}),
    "shuffled-auto": (QUANTISERS, {}),
    "delayed-nesterov-auto": (QUANTISERS, {"local_steps": 3}),
    "motef-auto": ([*QUANTISERS, TOP_K], {"topology": "complete"}),
    "dsgd": (["identity"], {"topology": "complete"}),
}


def make_cases():
    axes = "method", "compressor", "balance", "machine"
    product = [
        dict(zip(axes, (method, compressor, balance, machine), strict=True))
        for method, (compressors, settings) in METHODS.items()
        for compressor in compressors
        for balance in ([""] if "local_steps" in settings else ["balance", ""])
        for machine in PROCESSES
    ]
    chosen = choose_cover(product, list(itertools.combinations(axes, 2)))
    # A compressed bucket is waited for during the backward pass only in this combination.
    rows = [("allreduce", "int4", "balance", "one GPU")]
    rows.append(("motef-pairs", "rotated1", "balance", "one GPU"))
    rows += [tuple(product[index].values()) for index in sorted(chosen)]
    return {", ".join(filter(None, row)): describe_case(*row) for row in rows}


def describe_case(method, compressor, balance, machine):
    is_default = compressor == "identity" and not method.endswith("-auto")
    return {
        "algorithm": method if is_default else f"{method}(compressor='{compressor}')",
        "accumulate": ACCUMULATE,
        "epochs": (6 if "motef" in method else 4) * PROCESSES[machine],  # MoTEF starts slowly
        "machine": machine,
        "clips": PROCESSES[machine] == 1,  # under torchrun, a subgroup gets the mean in step()
        **(METHODS[method][1] if method in METHODS else {}),
        **({"balance": "micro-batches"} if balance else {}),
    }


CASES = make_cases()


@contextmanager
def simulate_stream_time():
    """Give ``balance`` times that no load affects. A fast rank's stream stands in each wait."""
    rank, ranks = find_place()
    now_s, is_slow = 0.0, rank >= ranks // 2  # the processes of a machine wait for each other

    def note_batch(*arguments, note=launcher_cases.note_batch):
        nonlocal now_s
        now_s += PASS_S * (8 if is_slow else 1)
        note(*arguments)

    def wait(request, timeout=None, wait=Request.wait):
        nonlocal now_s
        if not is_slow and request.group.kind == "cuda" and request.group.size() == ranks:
            now_s += 7 * ACCUMULATE * PASS_S
        return wait(request)

    def record_event(device):
        event = SimpleNamespace(at_s=now_s, synchronize=lambda: None)
        event.elapsed_time = lambda end: 1000 * (end.at_s - event.at_s)
        return event

    with (
        patch.object(launcher_cases, "note_batch", note_batch),
        patch.object(Request, "wait", wait),
        patch.object(step_timer, "_record_event", record_event),
        patch.object(step_timer.SpanTimer, "_read_clock", lambda _: now_s),
    ):
        yield


def run_backward(loss):
    """``Tensor.backward`` would hide the simulated device from all hooks."""
    seeds = (torch.ones_like(loss),)
    torch.autograd.graph._engine_run_backward((loss,), seeds, False, False, (), True, True)


def wrap_in_ddp(strict, gloo, network):
    """DDP's C++ cannot see the device, so it has gloo, and a hook reduces on the strict group."""

    def average(_, bucket):
        mean = bucket.buffer().to(GPU) / strict.size()
        dist.all_reduce(mean, group=strict)
        future = torch.futures.Future()
        future.set_result(mean)
        return future

    network.to(GPU)
    with on_host():
        model = DistributedDataParallel(network, process_group=gloo)
    model.process_group = strict
    model.register_comm_hook(None, average)
    return model


def make_wrapper(machine):
    """Return a function that turns a network into this machine's model."""
    if machine == "one GPU":
        return lambda network: network.to(GPU)
    strict, _ = dist.new_subgroups(PROCESSES[machine])
    if machine == "DDP":
        return partial(wrap_in_ddp, strict, dist.new_subgroups(strict.size(), backend="gloo")[0])
    from torch.distributed.fsdp import fully_shard

    return partial(fully_shard, mesh=dist.DeviceMesh.from_group(strict, "cpu"))


def main(root, names, stack):
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # see ``ranks.serve``
    (machine,) = {CASES[name]["machine"] for name in names}
    kind = "cpu" if machine == "fully_shard" else "cuda"
    if kind == "cuda":
        stack.enter_context(simulate_cuda())
        torch.cuda.set_device(GPU)
        torch.Tensor.backward = run_backward
    gradients.BUCKET_BYTES = buckets.BUCKET_BYTES = 64
    backend = stack.enter_context(use_strict_backend(kind))
    dist.init_process_group(backend, timeout=timedelta(seconds=120))
    wrap = make_wrapper(machine)
    for name in names:
        folder = root / name
        folder.mkdir(exist_ok=True)
        options = {key: one for key, one in CASES[name].items() if key != "machine"}
        # The manual asks for it where gossip between subgroups overlaps with their own collectives.
        is_ordered = "motef" in name and dist.get_world_size() > PROCESSES[machine] > 1
        os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = str(int(is_ordered))
        with simulate_stream_time() if "balance" in options else nullcontext():
            network, result = launcher_cases.run_loop(folder, wrap=wrap, **options)
        launcher_cases.write_result(folder, network, result)
    dist.barrier()


if __name__ == "__main__":
    SIMULATION = ExitStack()  # it stays open, because handlers wait for the device at the exit
    main(Path(sys.argv[1]), sys.argv[2:], SIMULATION)
