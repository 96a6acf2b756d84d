"""The server-side stand-in for a task that users' training loops compute via ``offbeat.join``."""

import hashlib
import math
from collections import deque
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from offbeat.core.errors import ConfigError
from offbeat.core.registry import File, PositiveInt
from offbeat.core.shapes import strip_wrapper_prefixes
from offbeat.workers.tasks.contract import TASKS, TRAIN, Task
from offbeat.workers.tasks.shards import DType

ELSEWHERE = (
    "only training loops that join can compute it (offbeat.join). Set "
    'work = "own-loop(steps=50)" and start the run with: offbeat serve EXPERIMENT.toml. Gossip '
    "needs no server, and on Ray the work needs its loop option. To simulate the model, return it "
    'with its loss and data from a function make() in model.py, and set task = "torch:model.py", '
    'work = "local-steps(steps=50)" and optimizer = "AdamW(lr=1e-3)" or the like.'
)
Shapes = Sequence[tuple[str, tuple[int, ...]]]
_FORMATS = {"F32": np.float32, "F64": np.float64}


class External(Task):
    """A task that holds only the model's layout. Its loss is the mean that the loops report.

    The model is the concatenation of the loops' parameters, in alphabetical order of their names.

    Args:
        shapes: (name, shape) of each parameter. If empty, ``arrange`` sets them later.
        dim: Number of parameters.
        dtype: The model's dtype.
        workers: Number of workers.
        start: The initial model ``[d]``. If None, ``begin`` sets it later.
    """

    def __init__(
        self,
        shapes: Shapes,
        dim: int,
        dtype: str = "float32",
        workers: int = 10,
        start: NDArray | None = None,
    ) -> None:
        self.dim = dim
        self.workers = workers
        self.start = start
        self.shapes: Shapes = ()
        self.frozen: dict[str, str] = {}  # checksums of the loops' frozen parameters, by name
        self.splits = {"loss": TRAIN}
        self.tensors = [dim]
        self.arrange(shapes)
        self.dtype = np.dtype(dtype)
        self._losses: deque[float] = deque(maxlen=workers)  # of the last results

    def arrange(self, shapes: Shapes) -> None:
        """Set the names and shapes of the model's tensors, in order, unless ``shapes`` is empty."""
        if shapes:
            self.shapes = shapes
            self.tensors = [math.prod(shape) for _, shape in shapes]
            self.tensor_names = [name for name, _ in shapes]

    def begin(self, x: NDArray) -> None:
        """Set the initial model to ``x [d]``."""
        self.start = x

    def initial(self, seed: int) -> NDArray:
        """Return the initial model ``[d]`` regardless of the seed; zeros while it is unknown."""
        return np.zeros(self.dim, self.dtype) if self.start is None else self.start.copy()

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Raise ConfigError, since only the training loops can compute gradients."""
        raise ConfigError(f"external: {ELSEWHERE}")

    def report(self, loss: float) -> None:
        """Record a loop's mean loss over one job."""
        self._losses.append(loss)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the mean of the last n reported losses as ``loss``; nothing before the first."""
        losses = self._losses.copy()  # another thread may report
        return {"loss": float(np.mean(losses))} if losses else {}

    def digest(self) -> str:
        """Return a hash of the parameters' names, shapes and initial values."""
        hashed = hashlib.blake2b(repr([*self.shapes]).encode(), digest_size=8)
        hashed.update(self.initial(0).data)
        return hashed.hexdigest()


@TASKS.register("external")
def external(
    dim: PositiveInt | None = None,
    *,
    file: File = "",
    workers: PositiveInt = 10,
    dtype: DType = "float32",
) -> External:
    """A task that your own training loops compute after they connect with ``offbeat.join``.

    Pass either ``dim`` or ``file``.

    Args:
        dim: Number of trainable parameters. The first loop that joins provides the initial
            model. In gossip, every loop provides its own, and all must be equal.
        file: The initial model, as written by
            ``safetensors.torch.save_file(dict(model.named_parameters()), file)``.
        workers: Number of workers.
        dtype: The parameters' dtype, unless ``file`` determines it.
    """
    if (dim is None) == (not file):
        raise ConfigError(
            "external: pass either dim, the model's sum(p.numel() for p in model.parameters()), or "
            "a file with the initial model."
        )
    if dim is not None:
        return External((), dim, dtype, workers)
    shapes, start = _read_model(Path(file).expanduser())
    return External(shapes, len(start), start.dtype.str, workers, start)


def _read_model(path: Path) -> tuple[Shapes, NDArray]:
    """Return a safetensors file's names and shapes, and its values ``[d]``, sorted by name."""
    try:
        with safe_open(path, framework="numpy") as source:
            plain_names = strip_wrapper_prefixes(source.keys())
            names = sorted(plain_names, key=plain_names.__getitem__)
            formats = {name: source.get_slice(name).get_dtype() for name in names}
            unsupported = [name for name in names if formats[name] not in _FORMATS]
            if unsupported:
                raise ConfigError(
                    f"{path}: {unsupported[0]} is of type {formats[unsupported[0]]}. Save only "
                    "trainable parameters, in float32 or float64."
                )
            tensors = [(name, source.get_tensor(name)) for name in names]
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"{path}: cannot be read ({error})") from None
    if len(set(formats.values())) != 1:
        raise ConfigError(f"{path}: needs parameters of one type, not {len(set(formats.values()))}")
    shapes = [(plain_names[name], tensor.shape) for name, tensor in tensors]
    return shapes, np.concatenate([tensor.reshape(-1) for _, tensor in tensors])
