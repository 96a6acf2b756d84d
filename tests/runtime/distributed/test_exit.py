"""Processes end cleanly with messages in flight, and promptly if one has too few batches."""

import os
import subprocess
import sys
import textwrap

import pytest
from ports import free_port

pytestmark = pytest.mark.wide

RANKS = 4
LIMIT_S = 200
SCRIPT = """
import atexit, gc, sys, time
import torch, torch.distributed as dist
import offbeat

atexit.register(gc.unfreeze)  # undo child_site, so that it exits as a user's script does
method, topology, ending = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()

def train_shares(model, optimizer):
    loader = torch.randn(5, 2, 1000)
    for step in range(12):
        for batch in optimizer.batches(loader):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            time.sleep(3 * (rank == 2))  # the others reach their end first
            optimizer.step()
        if ending == "raise":
            assert rank != 1, "a bug in the script"
            dist.barrier()

def train():
    model = torch.nn.Linear(1000, 1000)
    inner = None if method == "motef" else torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = offbeat.DistributedOptimizer(model, inner, method, topology or None)
    if method.startswith("async"):
        return train_shares(model, optimizer)
    for step in range(3 if rank == 0 and ending in ("early", "synchronize") else 6):
        if rank == 2 and step >= 4:
            time.sleep(2)  # the others reach their end first
        optimizer.zero_grad()
        model(torch.randn(2, 1000)).square().mean().backward()
        optimizer.step()
    if ending == "synchronize" or (ending == "alone" and rank == 1):
        optimizer.synchronize()
    return optimizer if ending == "global" else None

optimizer = train()
if ending in ("destroy", "global"):
    dist.destroy_process_group()
"""
# As in a notebook, the ranks are forks of a process that has already imported everything.
FORKING_SCRIPT = f"""
import os, torch, torch._dynamo
import offbeat.runtime.distributed.torchrun.backend
from offbeat.runtime.distributed.comm import exchange_tracker

exchange_tracker.KEEP_STORE_S = {10 * LIMIT_S}  # so rank 0 ends only once it sees the others end

def run_rank(index):
    global optimizer
    os.environ["RANK"] = str(index)
{textwrap.indent(SCRIPT, "    ")}

torch.multiprocessing.start_processes(run_rank, nprocs={RANKS}, start_method="fork")
"""
OVERLAPPED = "dsgd(order=combine-then-adapt)"


def launch(folder, launcher, *arguments, text=SCRIPT):
    """Return the exit code and the output of each process."""
    script = folder / "train.py"
    script.write_text(text)
    port = str(free_port())
    if launcher == "torchrun":
        command = ["-m", "torch.distributed.run", f"--nproc-per-node={RANKS}"]
        command += ["--master-addr=127.0.0.1", f"--master-port={port}"]
        variables = [{}]
    else:
        command = []
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": str(RANKS)}
        started = 1 if launcher == "fork" else RANKS
        variables = [shared | {"RANK": str(rank)} for rank in range(started)]
    processes = [
        subprocess.Popen(
            [sys.executable, *command, script, *arguments],
            env=os.environ | own | {"GLOO_SOCKET_IFNAME": "lo"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for own in variables
    ]
    try:
        outputs = [process.communicate(timeout=LIMIT_S)[0] for process in processes]
    finally:
        for process in processes:
            process.terminate()
            process.wait()
            process.stdout.close()
    return [process.returncode for process in processes], outputs


@pytest.mark.cover
@pytest.mark.parametrize(
    ("launcher", "method", "topology", "ending"),
    [
        ("env", "motef", "ring", "return"),
        ("env", OVERLAPPED, "one-peer-exponential", "global"),
        ("torchrun", "motef", "ring", "destroy"),
        ("torchrun", OVERLAPPED, "ring", "return"),
        ("env", "motef", "ring", "synchronize"),
    ],
)
def test_ranks_end_cleanly_with_messages_in_flight(launcher, method, topology, ending, tmp_path):
    assert_clean_end(*launch(tmp_path, launcher, method, topology, ending))


@pytest.mark.parametrize(("launcher", "ending"), [("env", "destroy"), ("torchrun", "return")])
@pytest.mark.parametrize("method", ["async-diloco", "async-allreduce"])
def test_ranks_that_end_without_close_serve_a_straggler_first(method, launcher, ending, tmp_path):
    assert_clean_end(*launch(tmp_path, launcher, method, "", ending))


@pytest.mark.parametrize(
    ("method", "topology", "ending"),
    [(OVERLAPPED, "ring", "global"), ("allreduce", "", "global"), ("async-diloco", "", "return")],
)
def test_forked_ranks_end_as_others_do(method, topology, ending, tmp_path):
    assert_clean_end(*launch(tmp_path, "fork", method, topology, ending, text=FORKING_SCRIPT))


@pytest.mark.parametrize("method", ["async-diloco", "async-allreduce"])
def test_an_exception_with_an_update_in_flight_ends_the_job(method, tmp_path):
    codes, outputs = launch(tmp_path, "env", method, "", "raise")
    assert codes == [1] * RANKS, outputs
    assert "a bug in the script" in outputs[1]


def assert_clean_end(codes, outputs):
    assert set(codes) == {0}, outputs
    for output in outputs:
        assert "Error" not in output
        assert "Exception" not in output


@pytest.mark.parametrize(("method", "topology"), [("motef", "ring"), ("allreduce", "")])
def test_ranks_report_one_that_ended_with_fewer_batches(method, topology, tmp_path):
    codes, outputs = launch(tmp_path, "env", method, topology, "early")
    assert codes == [0, 1, 1, 1], outputs
    assert all("it had fewer batches" in output for output in outputs[1:])


def test_a_call_that_only_one_rank_makes_fails_when_the_others_end(tmp_path):
    codes, outputs = launch(tmp_path, "env", "motef", "ring", "alone")
    assert codes[1] == 1, outputs  # a neighbour that is still training may fail with it
    assert "Every rank must call averaged()" in outputs[1]


# Rank 1 fails while its thread waits for the others. They end while its Python is shutting down,
# which would wake that thread.
FAILING_SCRIPT = """
import ctypes, os, signal, sys, time
import torch, torch.distributed as dist
import offbeat

method, topology, marker = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()

class SlowShutdown:
    def __del__(self, mkdir=os.mkdir, sleep=time.sleep, marker=marker):
        mkdir(marker)
        sleep(3)

def fail(*arguments):
    time.sleep(1)
    sys.modules["slow_shutdown"] = SlowShutdown()
    raise ValueError("a bug in the script")

def stall():  # it keeps the GIL, so that this rank's threads stall too
    command = f"until [ -e '{marker}' ] || ! kill -0 {os.getpid()}; do sleep 0.1; done"
    ctypes.PyDLL(None).system(command.encode())
    os._exit(0)

def take_step(is_last):
    for batch in optimizer.batches(loader):
        optimizer.zero_grad()
        hidden = model[0](batch)
        if is_last and method.startswith("allreduce"):  # it sends during the backward pass
            hidden.register_hook(fail)
        model[1:](hidden).square().mean().backward()
        optimizer.step()

model = torch.nn.Sequential(*(torch.nn.Linear(1500, 1500) for _ in range(4)))
inner = torch.optim.SGD(model.parameters(), lr=0.01)
optimizer = offbeat.DistributedOptimizer(model, inner, method, topology or None)
loader = torch.randn(5, 2, 1500)
for _ in range(3):
    take_step(is_last=False)
optimizer.synchronize()
dist.barrier()
if rank != 1:
    stall()
time.sleep(1)
if method.startswith("async"):  # its step waits for the round thread
    signal.signal(signal.SIGALRM, fail)
    signal.alarm(3)
take_step(is_last=True)
signal.alarm(0)
fail()
"""


@pytest.mark.parametrize(
    ("method", "topology"),
    [("motef-auto", "ring"), ("allreduce(compressor=int4)", ""), ("async-allreduce", "")],
)
def test_a_rank_that_fails_while_its_thread_waits_does_not_abort(method, topology, tmp_path):
    marker = tmp_path / "shutting-down"
    codes, outputs = launch(tmp_path, "env", method, topology, marker, text=FAILING_SCRIPT)
    assert codes == [0, 1, 0, 0], outputs
    assert "a bug in the script" in outputs[1]


# gloo's thread drops its reference to a collective's tensor after the caller's wait has returned.
# Here it is the last owner, and the script ends while it is still at work in Python.
LATE_RELEASE_SCRIPT = """
import sys, threading, time
import torch, torch.distributed as dist
import offbeat

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.Linear(2, 2)
inner = torch.optim.SGD(model.parameters(), lr=0.01)
offbeat.DistributedOptimizer(model, inner, "allreduce").close()
is_releasing = threading.Event()

class SlowRelease:
    def __del__(self, now=time.monotonic):
        assert threading.current_thread() is not threading.main_thread()
        is_releasing.set()
        end_s = now() + 0.5
        while now() < end_s:
            pass
        print("released", flush=True)

tensor = torch.ones(4)
if rank == 1:
    tensor.payload = SlowRelease()
    dist.all_reduce(tensor, async_op=True)
    del tensor
    dist.distributed_c10d._get_default_store().set("dropped", "")
    is_releasing.wait()
else:
    dist.distributed_c10d._get_default_store().get("dropped")
    dist.all_reduce(tensor)
"""


def test_a_rank_does_not_abort_if_gloo_still_frees_a_tensor_at_its_end(tmp_path):
    codes, outputs = launch(tmp_path, "env", text=LATE_RELEASE_SCRIPT)
    assert_clean_end(codes, outputs)
    assert "released" in outputs[1]
