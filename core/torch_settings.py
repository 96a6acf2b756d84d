"""Carries torch's global settings, such as determinism and TF32, to the processes of a run."""

import os
import sys
from collections.abc import Callable
from functools import partial, reduce
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple

TorchSettings = dict[str, Any]
"""Plain values by name, in the order in which they must be set. Empty without torch."""

CUBLAS_VARIABLE = "CUBLAS_WORKSPACE_CONFIG"  # deterministic products on a GPU need it


class Setting(NamedTuple):
    """A setting's default, and the functions that get and set it, given the torch module."""

    default: object
    get: Callable[[ModuleType], object]
    set: Callable[[ModuleType, Any], object]


def _look_up(torch: ModuleType, path: str) -> Any:
    return reduce(getattr, path.split("."), torch)


def _make_attribute(path: str, default: object) -> tuple[str, Setting]:
    """Return the setting that is the attribute ``torch.<path>``."""
    owner, _, name = path.rpartition(".")

    def set_value(torch: ModuleType, value: object) -> None:
        setattr(_look_up(torch, owner), name, value)

    return path, Setting(default, partial(_look_up, path=path), set_value)


def _make_attention_kernel(name: str) -> tuple[str, Setting]:
    """Return the setting that allows one kernel of ``scaled_dot_product_attention``."""
    return f"{name}_sdp", Setting(
        True,
        lambda torch: getattr(torch.backends.cuda, f"{name}_sdp_enabled")(),
        lambda torch, value: getattr(torch.backends.cuda, f"enable_{name}_sdp")(value),
    )


SETTINGS = dict(
    [
        (
            "default_dtype",
            Setting(
                "float32",
                lambda torch: str(torch.get_default_dtype()).removeprefix("torch."),
                lambda torch, name: torch.set_default_dtype(getattr(torch, name)),
            ),
        ),
        (
            "deterministic_debug_mode",  # 1 and 2 are use_deterministic_algorithms
            Setting(
                0,
                lambda torch: torch.get_deterministic_debug_mode(),
                lambda torch, mode: torch.use_deterministic_algorithms(
                    mode > 0, warn_only=mode == 1
                ),
            ),
        ),
        (
            "float32_matmul_precision",  # also cuda.matmul.allow_tf32
            Setting(
                "highest",
                lambda torch: torch.get_float32_matmul_precision(),
                lambda torch, name: torch.set_float32_matmul_precision(name),
            ),
        ),
        _make_attribute("backends.cudnn.allow_tf32", True),
        # The newer settings of precision refine those above, so they come later.
        _make_attribute("backends.fp32_precision", "none"),
        _make_attribute("backends.cuda.matmul.fp32_precision", "none"),
        _make_attribute("backends.cudnn.fp32_precision", "none"),
        _make_attribute("backends.cudnn.conv.fp32_precision", "tf32"),
        _make_attribute("backends.cudnn.rnn.fp32_precision", "tf32"),
        _make_attribute("backends.mkldnn.matmul.fp32_precision", "none"),
        _make_attribute("backends.mkldnn.conv.fp32_precision", "none"),
        _make_attribute("backends.mkldnn.rnn.fp32_precision", "none"),
        _make_attribute("backends.cuda.matmul.allow_fp16_reduced_precision_reduction", True),
        _make_attribute("backends.cuda.matmul.allow_bf16_reduced_precision_reduction", True),
        _make_attribute("backends.cudnn.enabled", True),
        _make_attribute("backends.cudnn.benchmark", False),
        _make_attribute("backends.cudnn.deterministic", False),
        _make_attribute("backends.mkldnn.enabled", True),
        _make_attribute("backends.mkldnn.deterministic", False),
        *map(_make_attention_kernel, ("flash", "mem_efficient", "math", "cudnn")),
    ]
)


def _get_value(torch: ModuleType, name: str) -> Any:
    """Return a setting; None if this torch lacks it, or a newer setting has replaced it."""
    try:
        return SETTINGS[name].get(torch)
    except AttributeError, RuntimeError:
        return None


def capture_torch_settings() -> TorchSettings:
    """Return this process's settings, without importing torch."""
    torch = sys.modules.get("torch")
    if torch is None:
        return {}
    values = {name: _get_value(torch, name) for name in SETTINGS}
    values = {name: value for name, value in values.items() if value is not None}
    if CUBLAS_VARIABLE in os.environ:
        values[CUBLAS_VARIABLE] = os.environ[CUBLAS_VARIABLE]
    return values


def apply_torch_settings(settings: TorchSettings) -> None:
    """Give this process the settings that another has captured."""
    values = dict(settings)
    if CUBLAS_VARIABLE in values:
        os.environ[CUBLAS_VARIABLE] = values.pop(CUBLAS_VARIABLE)
    are_defaults = all(value == SETTINGS[name].default for name, value in values.items())
    if are_defaults and "torch" not in sys.modules:
        return  # the process may never need torch
    torch = import_module("torch")
    for name, value in values.items():
        if _get_value(torch, name) != value:
            SETTINGS[name].set(torch, value)


def call_with_torch_settings[T](
    settings: TorchSettings, function: Callable[..., T], *arguments: Any
) -> T:
    """Call a function under ``settings``, which also hold afterwards, whatever it has imported."""
    apply_torch_settings(settings)
    result = function(*arguments)
    apply_torch_settings(settings)
    return result
