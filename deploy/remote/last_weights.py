"""Fetches the weights of a run whose first machine, which usually saves them, was absent."""

import shutil
from pathlib import Path

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import StorageError
from offbeat.deploy.remote.launcher import HostError, Launcher

WEIGHTS = "model.safetensors"


def fetch_weights(launcher: Launcher, node: str, out: Path) -> int:
    """Write the model in a node's saved state to ``out``, and return the step of that state.

    Raises:
        HostError: The node has no saved state, or it has not arrived.
        StorageError: It is damaged, or cannot be written.
    """
    import torch
    from safetensors.torch import save

    from offbeat.runtime.distributed.peers.disk.saved_state import StateFolder
    from offbeat.runtime.distributed.state.model_state import assemble_state_dict

    states = StateFolder(launcher.path.with_name("state"))
    try:
        launcher.fetch("saved", node, states.path)
        if not states.has_state:
            raise HostError(f"{node} has saved no state")
        state = states.read(checks_sum=True)
        entries = assemble_state_dict(state["model"]).items()
        tensors = {  # safetensors takes no shared memory
            name: value.clone(memory_format=torch.contiguous_format)
            for name, value in entries
            if isinstance(value, torch.Tensor)
        }
        write_atomically(out / WEIGHTS, save(tensors, metadata={"format": "pt"}))
    except OSError as error:
        raise StorageError(f"{out / WEIGHTS}: cannot be written ({error.strerror})") from None
    finally:
        shutil.rmtree(states.path, ignore_errors=True)
    return int(state["of step"]["step"])
