"""Summarises what a task file has built, so that two machines can check that they agree.

Equal code can build different tasks, since it may read data or pretrained weights from anywhere.
Integers are compared exactly. Floating-point values are compared through a few rounded projections,
because preprocessing rounds differently on other processors and with other numbers of threads.
"""

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

import numpy as np

from offbeat.workers.tasks.torch.samples import generators, leaves
from offbeat.workers.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from torch import Tensor


INITIAL_MODEL = "initial model"
TRAINING_DATA = "training data"
MAX_LOADED_SAMPLES = 128  # from a data set that is read sample by sample
MAX_VALUES = 2**20  # that one digest covers
FREQUENCIES = (0.7390851, 1.2020569, 1.9021606, 2.6854520)  # of the cosines to project on
DIGEST_BYTES = 4


def summarize_task(task: TorchTask) -> dict[str, str]:
    """Return a short description of each part of ``task``, by the part's name."""
    parameters = task.torch_model.named_parameters()
    frozen = [value for name, value in parameters.items() if name not in task.torch_model.names]
    layout = hashlib.blake2b(repr(task.shapes).encode(), digest_size=DIGEST_BYTES).hexdigest()
    return {
        "trainable parameters": f"{task.dim} values, shapes {layout}",
        "frozen parameters": f"{len(frozen)} tensors, digest {_hash_tensors(frozen)}",
        TRAINING_DATA: _summarize_data(task),
        INITIAL_MODEL: f"digest {_hash_tensors([task.load(task.initial(0))])}",
    }


def _summarize_data(task: TorchTask) -> str:
    """Return the number of samples, and a digest of some that are spread over the data set."""
    data = task.task_data.train
    count = len(data)

    def load(rows: Iterable[int]) -> list["Tensor"]:
        with generators(task.device) as seed:
            seed(0)  # for augmentation inside the data set
            return [*leaves(data.batch(np.array([*rows])))]

    def spread(limit: int) -> list[int]:
        size = min(count, limit)
        return [index * count // size for index in range(size)]

    first = load([0])
    if data.direct:
        sample_values = max(1, sum(tensor.numel() for tensor in first))
        tensors = load(spread(max(1, MAX_VALUES // sample_values)))
    elif _hash_tensors(first) == _hash_tensors(load([0])):
        tensors = [tensor for row in spread(MAX_LOADED_SAMPLES) for tensor in load([row])]
    else:  # it draws from a generator of its own, so no two processes see the same values
        return f"{count} samples"
    return f"{count} samples, digest {_hash_tensors(tensors)}"


def _hash_tensors(tensors: list["Tensor"]) -> str:
    """Return a digest of shapes and evenly spaced values, which rounding errors do not change."""
    import torch

    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    stride = 1 + sum(tensor.numel() for tensor in tensors) // MAX_VALUES
    floats = [np.zeros(0)]
    for tensor in tensors:
        digest.update(repr(tuple(tensor.shape)).encode())
        if tensor.layout != torch.strided or tensor.is_quantized:
            continue
        chosen = tensor.detach().reshape(-1)[::stride].cpu()
        if chosen.is_floating_point() or chosen.is_complex():
            floats.append(chosen.real.double().numpy())
        else:
            digest.update(chosen.long().numpy().tobytes())
    values = np.nan_to_num(np.concatenate(floats), posinf=0.0, neginf=0.0)
    norm = float(np.linalg.norm(values))
    if 0 < norm < np.inf:
        positions = np.arange(len(values))
        projections = [np.cos(one * positions) @ values / norm for one in FREQUENCIES]
        rounded = [round(100 * float(one)) for one in (np.log(norm), *projections)]
        digest.update(repr(rounded).encode())
    return digest.hexdigest()
