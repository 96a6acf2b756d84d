"""The shapes and roles of the tensors that a task's flat parameter vector is made of."""

import math
import re

from offbeat.workers.tasks.contract import Task, guarded

EMBEDDING_NAME = re.compile(r"(emb\w*|wte|wpe)\.weight$")


def find_tensor_shapes(task: Task) -> list[tuple[int, ...]]:
    """Return the shape of each tensor in x; a tensor whose shape is unknown counts as a vector.

    >>> from offbeat.workers.tasks import mlp, quadratic
    >>> find_tensor_shapes(mlp(hidden=[8])), find_tensor_shapes(quadratic(5))
    ([(64, 8), (8,), (8, 10), (10,)], [(5,)])
    """
    task = guarded(task)
    # Torch tasks list (name, shape); a custom task may use the attribute for something else.
    listed = getattr(task, "shapes", ())
    named = dict(pair for pair in listed if isinstance(pair, tuple) and len(pair) == 2)
    matrices = {first: (rows, columns) for first, rows, columns in task.matrices}
    shapes = []
    for name, part in task.parts.items():
        size = part.stop - part.start
        shape = tuple(named.get(name, matrices.get(part.start, (size,))))
        shapes.append(shape if math.prod(shape) == size else (size,))
    return shapes


def find_embeddings(task: Task) -> list[bool]:
    """Return for each tensor in x whether it is an embedding table.

    The type of its layer decides. The server of a custom training loop has no module, and goes by
    the usual names, such as ``embed_tokens.weight`` and ``wte.weight``.
    """
    task = guarded(task)
    module = getattr(task, "module", None)
    if module is None or not hasattr(module, "named_modules"):
        return [bool(EMBEDDING_NAME.search(name)) for name in task.parts]
    from torch import nn

    tables = (nn.Embedding, nn.EmbeddingBag)
    weights = {id(layer.weight) for layer in module.modules() if isinstance(layer, tables)}
    names = {name for name, weight in module.named_parameters() if id(weight) in weights}
    return [name in names for name in task.parts]
