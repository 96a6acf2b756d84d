"""Finds machines that read the same batches, as they do if a script seeds by ``dist.get_rank()``.

Under ``offbeat launch`` that is 0 on every machine. So the machines compare their first batches.
Equal ones are an error if the script asks torch for a rank. Otherwise it has the same batches under
DDP too, as a test with constant inputs does, and only gets a warning.
"""

import hashlib
import logging
import re
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.state.state_codec import encode_state
from offbeat.runtime.distributed.state.trees import iterate_leaves

log = logging.getLogger("offbeat")

LOCAL_RANK = re.compile(rb"""(?<!offbeat)\.get_rank\(|["']RANK["']|process_index|device_specific""")
SAME_BATCHES = (
    "loader: {} and {} have read the same first batch. Under offbeat launch, dist.get_rank() and "
    "RANK count only the processes of one machine. Seed or split the data by offbeat.get_rank(), "
    "or use offbeat.SharedBatchSampler."
)


def digest_batch(batch: object) -> bytes:
    """Return a digest of a batch's tensors, arrays and texts; empty if it cannot have one."""
    tree = dict(batch) if isinstance(batch, Mapping) else batch  # such as a BatchEncoding
    leaves = [
        leaf for _, leaf in iterate_leaves(tree) if isinstance(leaf, Tensor | np.ndarray | str)
    ]
    if not leaves:  # as from ``range(steps)``, if the loop draws its data itself
        return b""
    try:
        return hashlib.blake2b(encode_state(leaves).data, digest_size=8).digest()
    except ConfigError:  # such as an array of objects
        return b""


def report_same_batches(first: str, second: str) -> None:
    """Raise ConfigError, or warn, because the machines of these names have the same batch."""
    text = SAME_BATCHES.format(first, second)
    if any(LOCAL_RANK.search(path.read_bytes()) for path in _list_script_files()):
        raise ConfigError(text)
    log.warning("%s", text)


def _list_script_files() -> list[Path]:
    """Return the script, and the modules of its project that it has imported."""
    files = {
        name: Path(file)
        for name, module in list(sys.modules.items())
        if isinstance(file := getattr(module, "__dict__", {}).get("__file__"), str)
        if name.partition(".")[0] != "offbeat" and "site-packages" not in file
    }
    roots = [Path.cwd(), files["__main__"].resolve().parent if "__main__" in files else Path.cwd()]
    paths = (path.resolve() for path in files.values() if path.suffix == ".py" and path.is_file())
    return [path for path in paths if any(map(path.is_relative_to, roots))]
