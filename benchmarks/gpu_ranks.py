"""Starts ranks on this machine's GPUs, which may be fewer than the ranks."""

import os
import subprocess
import sys
from collections.abc import Mapping

import torch

LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}


def start_ranks(
    ranks: int, script: str, *arguments: str, variables: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start a ``script`` under torchrun, on the loopback device."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    command += ["--local-addr=127.0.0.1", f"--nproc-per-node={ranks}", "--", script, *arguments]
    return subprocess.Popen(command, env={**LOOPBACK, **os.environ, **(variables or {})})


def select_gpu() -> torch.device:
    """Make this rank's GPU the current one. Call it before ``init_process_group``.

    NCCL refuses two ranks on one GPU of one host. So ranks that must share a GPU each claim to be
    another host, and then talk over TCP.
    """
    rank, gpus = int(os.environ["LOCAL_RANK"]), torch.cuda.device_count()
    if int(os.environ["LOCAL_WORLD_SIZE"]) > gpus:
        os.environ |= {"NCCL_HOSTID": f"rank-{os.environ['RANK']}", "NCCL_NET": "Socket"}
    device = torch.device("cuda", rank % gpus)
    torch.cuda.set_device(device)
    return device
