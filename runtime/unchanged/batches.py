"""Gives an unchanged script's batches their sizes, their times and their weights."""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.core import clock
from offbeat.runtime.distributed.comm.collectives import read_calls
from offbeat.runtime.distributed.torch_internals import call_after_backward, list_tensors
from offbeat.runtime.emulation.batches import BatchPacer
from offbeat.runtime.unchanged.epochs import EpochEnds
from offbeat.runtime.unchanged.loaders import LoaderPass, LoaderWatch
from offbeat.runtime.unchanged.loss_graph import LossGraph
from offbeat.runtime.unchanged.loss_weights import LossWeights, Sample, is_summed, take_sample
from offbeat.runtime.unchanged.lost_samples import LostSamples
from offbeat.runtime.unchanged.resize_checks import find_resize_obstacle, make_resize_refusal
from offbeat.runtime.unchanged.resizing import BatchResizer
from offbeat.runtime.unchanged.script_calls import FOLLOWED_STEPS, ScriptCalls, wait_for_gpu
from offbeat.runtime.unchanged.training import Training

SHAPED = "the script passes a collective call a tensor that is as long as its batch"


class ScriptBatches:
    """Follows the batches of a script. With a ``resizer``, it also balances them.

    With ``lost_samples``, they grow by those of lost ranks.
    ``on_call`` is called before each of its collective calls, with whether all ranks make that.

    Attributes:
        loaders: Knows where the batches come from.
        count: The number of batches in the current step.
        on_comparison: Is called before the ranks compare their losses.
    """

    def __init__(
        self,
        resizer: BatchResizer | None,
        lost_samples: LostSamples | None,
        on_call: Callable[[bool], None],
    ) -> None:
        self._resizer = resizer
        self._lost_samples = lost_samples
        self.loaders = LoaderWatch()
        self.loaders.on_pass = self._begin_pass
        self._loss = LossWeights()
        self._first_sample: Sample | None = None  # of the loss, if a batch may grow after a loss
        self._is_summed: bool | None = None
        self._seen_size: int | None = None
        self._calls = ScriptCalls(resizer is not None, lost_samples is not None, self._note_wait)
        self._calls.on_call = on_call
        read_calls(self._calls.reading)
        self.on_comparison: Callable[[], None] = lambda: None
        self.count = 0
        self._steps = 0
        self._pacer: BatchPacer | None = None
        self._began_s = self._computed_s = 0.0  # of the current batch, without its waits
        self._fetches = 0  # of all loaders, when that batch got its size

    @property
    def is_balanced(self) -> bool:
        """Whether batches may be resized."""
        return self._resizer is not None

    @property
    def _has_resized(self) -> bool:
        return self._resizer is not None and self._resizer.has_resized

    def find_obstacle(self, model: nn.Module) -> str:
        """Return why this rank's batches cannot be resized; "" if they can."""
        obstacle = find_resize_obstacle(self.loaders, model)
        return obstacle or self._calls.obstacle or self._loss.obstacle

    def _begin_pass(self, new: LoaderPass) -> None:
        for part in self._lost_samples, self._resizer:
            if part is not None:
                part.begin_pass(new)

    def begin_step(self, model: nn.Module) -> None:
        """Note that a step of that ``model`` begins."""
        self._calls.begin_step(model)
        if self._lost_samples is not None and 0 < self._steps <= FOLLOWED_STEPS:
            shape = SHAPED if self._calls.has_batch_shape else ""
            self._lost_samples.obstacle = self.find_obstacle(model) or shape
        self.count = 0

    def begin_batch(self, training: Training, seen_size: int | None) -> None:
        """Start the time of a batch, whose first input has the length ``seen_size``."""
        self.count += 1
        self._use_batch(seen_size)
        pacer, current = training.pacer, self.loaders.training
        self._pacer = pacer if isinstance(pacer, BatchPacer) else None
        if self._pacer is not None:
            self._pacer.batch_share = 1.0
            if current is not None and current.size is not None:
                self._pacer.batch_share = current.size.samples / (current.batch_size or 1)
        self._calls.is_timed = True
        if pacer is not None:
            pacer.begin_fetching()
        self._began_s = clock.read_s()
        if pacer is not None:
            pacer.begin_share(1)

    def continue_batch(self, seen_size: int | None) -> None:
        """Note a further forward pass. If it has new samples, the last had no backward pass."""
        if self.loaders.fetches != self._fetches:
            self._use_batch(seen_size)

    def _use_batch(self, seen_size: int | None) -> None:
        self.loaders.use_batch(seen_size)
        self._seen_size = seen_size
        self._fetches, current = self.loaders.fetches, self.loaders.training
        if current is not None and not self._steps:
            self._calls.first_size = self._calls.given_size = current.batch_size
        self._share_size()

    def _share_size(self) -> None:
        current = self.loaders.training
        if current is not None and current.size is not None and self._has_resized:
            self._calls.size = current.size.samples

    def _note_wait(self, seconds: float) -> None:
        """Leave a wait for other ranks out of the time of the current batch."""
        self._began_s += seconds
        if self._resizer is not None:
            self._resizer.add_wait(seconds)
        if self._calls.is_timed and self._pacer is not None:
            self._pacer.add_wait(seconds)

    @contextmanager
    def going_backward(self, roots: list[Tensor], given: Any, ends_batch: bool) -> Iterator[Any]:
        """Return the context of a backward pass, which yields its new ``given`` gradients."""
        if not self._steps:
            self._loss.inspect(roots)
        with ExitStack() as stack:
            gradients = self._weigh_loss(roots, self._undo_growth(roots, given), stack)
            if ends_batch and roots and roots[0].requires_grad:
                # This callback is the first in the queue, so it comes before any wait for a mean.
                stack.enter_context(
                    roots[0].register_hook(lambda _: call_after_backward(self._end_computation))
                )
            self._computed_s = math.inf
            yield gradients
        if ends_batch and self._lost_samples is not None:
            self._lost_samples.count_batch(self.loaders.training, self._seen_size)
        if self._resizer is not None:
            self._resizer.add_wait(max(clock.read_s() - self._computed_s, 0.0))

    def _undo_growth(self, roots: list[Tensor], given: Any) -> Any:
        """Return the gradients for a batch with lost ranks' samples. A sum has grown with it."""
        current = self.loaders.training
        if self._lost_samples is None or current is None or (size := current.size) is None:
            return given
        if self._first_sample is not None and not size.further:
            return given
        gradients = list_tensors(given) or [torch.ones_like(root) for root in roots]
        if self._first_sample is None:
            self._first_sample = take_sample(LossGraph(roots, gradients), size.samples)
        elif self._is_summed is None and size.samples != self._first_sample.size:
            sample = take_sample(LossGraph(roots, gradients), size.samples)
            self._is_summed = is_summed(self._first_sample, sample)
        share = 1 - size.further / size.given
        return [share * gradient for gradient in gradients] if self._is_summed else given

    def _weigh_loss(self, roots: list[Tensor], given: Any, stack: ExitStack) -> Any:
        """Return the gradients of the ``roots``. The ``stack`` holds the hooks that they need."""
        current = self.loaders.training
        if not self._has_resized or current is None or current.size is None:
            return given
        if self._calls.obstacle:
            raise make_resize_refusal(self._calls.obstacle)
        gradients = list_tensors(given) or [torch.ones_like(root) for root in roots]
        weighting = self._loss.weighting(roots, gradients, current.size)
        if not self._loss.is_due:
            return stack.enter_context(weighting)
        wait_for_gpu()
        if self._pacer is not None:
            self._pacer.wait_for_turn()
        began_s = clock.read_s()
        self.on_comparison()
        gradients = stack.enter_context(weighting)
        self._note_wait(clock.read_s() - began_s)
        return gradients

    def _end_computation(self) -> None:
        if self._pacer is not None:
            self._pacer.finish_batch()
        self._calls.is_timed, current = False, self.loaders.training
        if self._resizer is None or current is None or current.size is None:
            return
        wait_for_gpu()
        self._computed_s = clock.read_s()
        fetch_s = 0.0 if clock.is_emulated() else current.fetch_s
        if not self._loss.is_eager:
            self._resizer.add_time(self._computed_s - self._began_s + fetch_s, current.size.samples)

    def check_pass(self, epochs: EpochEnds, model: nn.Module) -> None:
        """Raise ConfigError on all ranks, if a new pass is to be resized and cannot be."""
        if self._resizer is not None:
            self._resizer.check_pass(epochs, self.find_obstacle(model), model)

    def end_step(self, ends_epoch: bool) -> None:
        """Plan the next batches, if that is due. All ranks must call this."""
        self._steps += 1
        self._calls.end_step()
        if self._resizer is None:
            return
        self._loss.end_step()
        has_planned = self._resizer.follow_step(self.count)
        self._share_size()  # the next batch may be resized, and a call may precede its forward pass
        if self._has_resized and (has_planned or ends_epoch):
            self._loss.request_comparison()
