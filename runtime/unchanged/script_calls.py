"""Watches a script's own collective calls: how long they wait, and whether they need equal batches.

Three kinds of calls need equal batches. A gather of features is seen in the first step. A tensor
whose shape follows the batch is found by comparing the ranks' shapes, once the batches differ. And
a sum over the ranks that feeds the training may be divided by the wrong number of samples, so the
results of the first steps' all-reduces are followed to where they are used.
"""

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core import clock
from offbeat.runtime.distributed.comm.collectives import CollectiveCall, unobserved
from offbeat.runtime.unchanged.followed import Followed
from offbeat.runtime.unchanged.resize_checks import make_resize_refusal

FOLLOWED_STEPS = 3
FEATURES = "the script exchanges features within a batch, which assumes equal batches"
STATISTIC = "the script trains with a statistic that it adds up over the ranks' batches"
DIVISIONS = "div", "div_", "true_divide", "__truediv__", "__itruediv__"


def wait_for_gpu() -> None:
    """Return once the current GPU has ended this thread's work, if a real clock times it."""
    if not clock.is_emulated() and torch.cuda.is_initialized():
        torch.cuda.current_stream().synchronize()


class ScriptCalls:
    """Reads the calls of the thread that creates it.

    Args:
        is_balanced: Whether batches may be resized. Otherwise it only looks at the first step.
        may_grow: Whether they may grow after a loss. Then it follows the first steps too.
        on_wait: Gets the seconds of each call.

    Attributes:
        obstacle: Why the batches cannot be resized; or "".
        has_batch_shape: Whether a tensor of the first steps was as long as the batch.
        given_size: The size that the script gives its batches, from its first forward pass on.
        first_size: The size of the script's batches during its first step, and otherwise None.
        size: That of this rank's last batch, once any rank's may be resized; before that None.
        on_call: Is called before each call, with whether all ranks make it.
        is_timed: Whether the script is within a batch, whose time must leave out these calls.
    """

    def __init__(self, is_balanced: bool, may_grow: bool, on_wait: Callable[[float], None]) -> None:
        self._followed_steps = FOLLOWED_STEPS if is_balanced or may_grow else 0
        self.has_batch_shape = False
        self._is_balanced = is_balanced
        self._on_wait = on_wait
        self._thread = threading.get_ident()
        self._checked: set[Hashable] = set()
        self._obstacle = ""
        self.first_size: int | None = None
        self.given_size: int | None = None
        self.size: int | None = None
        self.is_timed = False
        self.on_call: Callable[[bool], None] = lambda has_all_ranks: None

    @property
    def obstacle(self) -> str:
        """Why the calls so far need equal batches; "" if they do not."""
        return self._obstacle or STATISTIC * Reduced.feeds_training

    def begin_step(self, model: torch.nn.Module) -> None:
        """Follow the all-reduces of the calling thread from now on, if this is an early step."""
        self._thread = threading.get_ident()
        if self._followed_steps:
            Reduced.buffers = {_find_memory(buffer) for buffer in model.buffers()}

    def end_step(self) -> None:
        """Count a step."""
        self.first_size = None
        self._followed_steps = max(self._followed_steps - 1, 0)
        if not self._followed_steps:
            Reduced.release_all()

    @contextmanager
    def reading(self, call: CollectiveCall) -> Iterator[None]:
        """Return the context of a ``call``.

        Raises:
            ConfigError: The ranks' tensors differ in their shapes, because their batches do.
        """
        if threading.get_ident() != self._thread:
            yield
            return
        name, waits = call.name.replace("_", "").lower(), self.is_timed and self._is_balanced
        if waits:
            wait_for_gpu()
        began_s = clock.read_s()
        self.on_call(call.group.size() == dist.get_world_size() and name not in ("send", "recv"))
        if call.tensors and "alltoall" not in name:
            self._check_shape(name, call)
        yield
        if waits and call.work is not None:
            call.work.wait()
            wait_for_gpu()
        self._on_wait(clock.read_s() - began_s)
        if self._followed_steps and name.startswith("allreduce"):
            Reduced.mark(call.tensors)

    def _check_shape(self, name: str, call: CollectiveCall) -> None:
        sent = call.tensors[-1]
        if self._followed_steps:  # a call may precede the first step's forward pass
            self.has_batch_shape |= sent.shape[:1] == (self.given_size,)
        # A loss that is repeated for each sample may have a fixed length.
        has_features = sent.ndim > 1 or sent.dtype == torch.int64
        if "gather" in name and has_features and sent.shape[:1] == (self.first_size,):
            self._obstacle = FEATURES
        key = call.group, name, sent.dtype, sent.shape
        if self.size is None or key in self._checked:
            return
        found: list[Any] = [None] * call.group.size()
        with unobserved():
            dist.all_gather_object(found, (self.size, tuple(sent.shape)), call.group)
        sizes, shapes = map(set, zip(*found, strict=True))
        if len(shapes) > 1:
            raise make_resize_refusal(
                f"the script passes {call.name}() a tensor whose shape follows its batch's size"
            )
        if len(sizes) > 1:
            self._checked.add(key)


def _find_memory(tensor: Tensor) -> int:
    return 0 if tensor.is_sparse else tensor.untyped_storage().data_ptr()


class Reduced(Followed):
    """The class that an all-reduce's result has for a while, and all that is computed from it.

    Attributes:
        feeds_training: Whether one has entered the loss or a buffer, other than as a divisor.
        buffers: The addresses of the model's buffers.
    """

    feeds_training: ClassVar[bool] = False
    buffers: ClassVar[set[int]] = set()

    @classmethod
    def note_use(cls, name: str, own: list[Tensor], outputs: list[Tensor]) -> None:
        are_numbers = all(tensor.numel() == 1 for tensor in own)
        for output in outputs:
            if output.grad_fn is not None:  # the comparison of the losses covers their factors
                is_factor = are_numbers and (output.numel() == 1 or name in DIVISIONS)
                cls.feeds_training |= not is_factor
            cls.feeds_training |= _find_memory(output) in cls.buffers - {0}
