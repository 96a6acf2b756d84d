"""Decides which code is told of the mapped GPUs, and which gets the truth.

The user's code is told, and so are the libraries that choose its device. Any other library might
load CUDA kernels if it saw a GPU.
"""

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import torch

RUNTIMES = frozenset({"torch", "offbeat"})
DEVICE_CHOOSERS = frozenset(
    {
        *("accelerate", "transformers", "timm", "lightning", "lightning_fabric"),
        *("pytorch_lightning", "ignite", "mmengine", "open_clip", "sentence_transformers", "trl"),
    }
)


def read_package(frame: FrameType) -> str:
    """Return the top-level package whose code runs in ``frame``."""
    return frame.f_globals.get("__name__", "").partition(".")[0]


@functools.cache
def is_installed(file: str) -> bool:
    """Return whether ``file`` is in a folder that pip or the system has installed packages in."""
    path = Path(file)
    if {"site-packages", "dist-packages"} & set(path.parts):
        return True
    root = next((one for one in path.parents if not (one / "__init__.py").exists()), path)
    return any(root.glob("*.dist-info"))  # as after pip install --target


def sees_mapped_gpus(frame: FrameType) -> bool:
    """Return whether the code in ``frame`` is the user's, or chooses the device for it."""
    package = read_package(frame)
    if package in RUNTIMES:
        return False
    main = getattr(sys.modules["__main__"], "__spec__", None)
    main_package = main.name.partition(".")[0] if main else "__main__"
    if package in DEVICE_CHOOSERS or package in ("__main__", main_package):
        return True
    return not is_installed(frame.f_code.co_filename)


def answer_script(owner: Any, name: str, answer: Callable[..., Any]) -> None:
    """Make a function of ``owner`` call ``answer`` for the code that sees the mapped GPUs."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call_for_caller(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_dynamo_compiling():  # it has no frames, and chooses kernels
            return original(*args, **kwargs)
        function = answer if sees_mapped_gpus(sys._getframe(1)) else original
        return function(*args, **kwargs)

    setattr(owner, name, call_for_caller)
