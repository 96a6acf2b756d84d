"""Follows some tensors through a script's code for a while, to see what it does with them."""

from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from offbeat.runtime.distributed.torch_internals import list_tensors


class Followed(Tensor):
    """The base of the classes that such tensors have, and all that is computed from them."""

    _marked: ClassVar[WeakIdKeyDictionary]

    def __init_subclass__(cls) -> None:
        cls._marked = WeakIdKeyDictionary()

    @classmethod
    def note_use(cls, name: str, own: list[Tensor], outputs: list[Tensor]) -> None:
        """See that the function ``name`` has made ``outputs`` from tensors of this class."""

    @classmethod
    def mark(cls, tensors: list[Tensor]) -> None:
        """Give this class to those of the ``tensors`` that are plain and have no gradient."""
        for tensor in tensors:
            if type(tensor) is Tensor and not tensor.requires_grad:
                tensor.__class__ = cls
                cls._marked[tensor] = None

    @classmethod
    def release_all(cls) -> None:
        """Make all such tensors plain again."""
        for tensor in list(cls._marked):
            tensor.__class__ = Tensor
        cls._marked.clear()

    @classmethod
    @torch.compiler.disable
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        own: list[Tensor] = [one for one in list_tensors((args, kwargs)) if type(one) is cls]
        for tensor in own:  # so that a copy or a pickle is plain
            tensor.__class__ = Tensor
        try:
            result = function(*args, **kwargs or {})
            name, outputs = getattr(function, "__name__", ""), list_tensors(result)
            if name == "__setitem__":
                outputs = [args[0]]
            if name.endswith("_like") or name.startswith("new_") or name == "__reduce_ex__":
                return result
            cls.note_use(name, own, outputs)
            cls.mark(outputs)
            return result
        finally:
            for tensor in own:
                tensor.__class__ = cls
