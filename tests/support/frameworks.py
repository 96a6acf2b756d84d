"""Makes the ranks of a pool look like those of torchrun, and runs examples under the real one."""

import logging
import os
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import torch.distributed as dist
from forks import run_forked


def pretend_torchrun():
    rank, size = dist.get_rank(), dist.get_world_size()
    variables = {"RANK": rank, "LOCAL_RANK": rank, "GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": "test"}
    variables |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "MASTER_ADDR": "127.0.0.1"}
    variables |= {"OMP_NUM_THREADS": 1}
    return patch.dict(os.environ, {name: str(value) for name, value in variables.items()})


@contextmanager
def collect_warnings():
    """Yield the list of what offbeat logs in the block."""
    messages = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("offbeat").addHandler(handler)
    try:
        yield messages
    finally:
        logging.getLogger("offbeat").removeHandler(handler)


def straggle():
    """Take the time of a batch. Rank 0, which logs and saves, is by far the slowest."""
    time.sleep(0.25 if dist.get_rank() == 0 else 0.005)


def run_example(name, ranks, folder, *arguments, timeout_s=300):
    """Return what the example prints."""
    script = Path(__file__).parents[2] / "examples" / name
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    done = run_forked(
        [*command, "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}", script, *arguments],
        cwd=folder,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        timeout=timeout_s,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
