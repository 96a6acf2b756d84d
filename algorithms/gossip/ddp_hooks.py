"""The communication hooks of PyTorch's DistributedDataParallel that an emulation can stand in for.

They are rivals in a race, and not methods of offbeat: on real machines, torch's own hook runs.
"""

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

from offbeat.core.errors import ConfigError

HookName = Literal["bf16", "powersgd"]

DEFAULT_RANK = 4
MIN_START_STEP = 2  # DDP needs two plain steps to settle its buckets
MIN_COMPRESSION_RATE = 2  # torch's default; a tensor that would shrink less is sent as it is
BF16_BYTES = 2


class DDPHook(NamedTuple):
    """A hook with its settings. ``rank`` and ``start_step`` are 0 for "bf16"."""

    name: HookName
    rank: int = 0
    start_step: int = 0

    def find_factor_shape(self, shape: Sequence[int]) -> tuple[int, int, int] | None:
        """Return the rows, columns and rank with which PowerSGD sends a tensor; None if whole.

        >>> hook = DDPHook("powersgd", rank=4)
        >>> hook.find_factor_shape([64, 8, 3, 3]), hook.find_factor_shape([64])
        ((64, 72, 4), None)
        """
        rows, columns = math.prod(shape[:1]), math.prod(shape[1:])
        rank = min(rows, columns, self.rank)
        is_worth_it = (rows + columns) * rank * MIN_COMPRESSION_RATE < rows * columns
        return (rows, columns, rank) if is_worth_it else None

    def count_sent_bytes(self, shape: Sequence[int], itemsize: int) -> tuple[int, ...]:
        """Return a tensor's bytes in each of the all-reduces that the hook runs one after another.

        PowerSGD sends the tensors that it does not compress, then the factors P, and then Q.
        """
        if self.name == "bf16":
            return (BF16_BYTES * math.prod(shape),)
        if (factors := self.find_factor_shape(shape)) is None:
            return itemsize * math.prod(shape), 0, 0
        rows, columns, rank = factors
        return 0, itemsize * rows * rank, itemsize * columns * rank

    def write_torch_lines(self) -> list[str]:
        """Return the lines that give this hook to a ``model`` in DistributedDataParallel."""
        package = "torch.distributed.algorithms.ddp_comm_hooks"
        if self.name == "bf16":
            # Without NCCL, DDP refuses a hook of that name, although gloo can add bfloat16.
            on_gloo = "on CPUs, pass lambda state, bucket: bf16_compress_hook(state, bucket)"
            return [
                f"from {package}.default_hooks import bf16_compress_hook",
                f"model.register_comm_hook(None, bf16_compress_hook)  # {on_gloo}",
            ]
        options = f"matrix_approximation_rank={self.rank}, start_powerSGD_iter={self.start_step}"
        return [
            f"from {package}.powerSGD_hook import PowerSGDState, powerSGD_hook",
            f"model.register_comm_hook(PowerSGDState(None, {options}), powerSGD_hook)",
        ]

    def describe_refusal(self) -> str:
        """Return the error message for a run that is not a script on an emulated fleet."""
        return (
            f"algorithm: ddp(hook={self.name}) stands in for PyTorch's hook, and runs only in a "
            "script on an emulated fleet, which is offbeat launch --fleet with speeds or links. "
            "For a real run, wrap the model in DistributedDataParallel, and register torch's own: "
            + "; ".join(self.write_torch_lines())
        )


def make_hook(name: HookName | None, rank: int | None, start_step: int | None) -> DDPHook | None:
    """Return the hook with these options of ``allreduce``, or None if there is none.

    Raises:
        ConfigError: An option does not belong to that hook.
    """
    if name == "powersgd":
        return DDPHook(name, rank or DEFAULT_RANK, start_step or MIN_START_STEP)
    if rank is not None or start_step is not None:
        option = "start_step" if rank is None else "rank"
        raise ConfigError(f"{option}: it applies only with hook=powersgd. Add that, or remove it.")
    return None if name is None else DDPHook(name)


def find_hook(method: object) -> DDPHook | None:
    """Return the hook of a method such as ``ddp(hook=bf16)``, or None."""
    spec = getattr(method, "spec", None)
    if spec is None or spec.name != "allreduce":
        return None
    return make_hook(*map(spec.options.get, ("hook", "rank", "start_step")))
