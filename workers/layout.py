"""The shapes and roles of the tensors that a task's flat parameter vector is made of."""

import math
import re
from typing import TYPE_CHECKING, cast

from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded

if TYPE_CHECKING:
    from torch import nn


EMBEDDING_NAME = re.compile(r"(emb\w*|wte|wpe)\.weight$")


def unwrap_task(task: Task) -> Task:
    """Return the innermost task that has the same parameters as ``task``."""
    inner = getattr(task, "task", None)
    while getattr(inner, "dim", None) == task.dim:
        task = cast(Task, inner)
        inner = getattr(task, "task", None)
    return task


def find_module(task: Task) -> "nn.Module | None":
    """Return the torch module whose parameters ``task`` trains, if there is one."""
    module = getattr(unwrap_task(task), "module", None)
    return module if hasattr(module, "named_modules") else None


def find_tensor_shapes(task: Task) -> list[tuple[int, ...]]:
    """Return the shape of each tensor in x; a tensor whose shape is unknown counts as a vector.

    >>> from offbeat.workers.tasks import mlp, quadratic
    >>> find_tensor_shapes(mlp(hidden=[8])), find_tensor_shapes(quadratic(5))
    ([(64, 8), (8,), (8, 10), (10,)], [(5,)])
    """
    task = guarded(task)
    # Torch tasks list (name, shape); a custom task may use the attribute for something else.
    listed = getattr(unwrap_task(task), "shapes", ())
    named = dict(pair for pair in listed if isinstance(pair, tuple) and len(pair) == 2)
    matrices = {first: (rows, columns) for first, rows, columns in task.matrices}
    shapes = []
    for name, part in task.parts.items():
        size = part.stop - part.start
        shape = tuple(named.get(name, matrices.get(part.start, (size,))))
        shapes.append(shape if math.prod(shape) == size else (size,))
    return shapes


def is_network(task: Task) -> bool:
    """Return whether the model has several weight matrices."""
    return sum(len(shape) > 1 for shape in find_tensor_shapes(task)) > 1


def find_embeddings(task: Task) -> list[bool]:
    """Return for each tensor in x whether it is an embedding table.

    The type of its layer decides. The server of a custom training loop has no module, and goes by
    the usual names, such as ``embed_tokens.weight`` and ``wte.weight``.
    """
    task = guarded(task)
    module = find_module(task)
    if module is None:
        return [bool(EMBEDDING_NAME.search(name)) for name in task.parts]
    from torch import nn

    tables = (nn.Embedding, nn.EmbeddingBag)
    weights = {id(layer.weight) for layer in module.modules() if isinstance(layer, tables)}
    names = {name for name, weight in module.named_parameters() if id(weight) in weights}
    return [name in names for name in task.parts]
