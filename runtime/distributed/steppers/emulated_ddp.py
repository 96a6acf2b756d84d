"""Makes "ddp" on an emulated fleet average once for each step, also without ``no_sync()``.

Nobody knows which backward pass is the last of its step, and the script may clip after any. So each
pass still ends with the mean. If the next pass only adds to that mean, the script accumulates, and
under DDP it would use ``no_sync()``. Such a repeated averaging takes no time and no bytes. If the
script has changed or reset the mean, it has used it, and the next averaging is charged in full.

A hook must see each worker's whole sum, and only once. So before a repeat, the workers get their
own gradients back, and the hook's state advances only with a mean that the script has used.
"""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge
from torch.utils.hooks import RemovableHandle

from offbeat.runtime.distributed.rounds.notes import Settings
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.steppers.emulated_hooks import (
    EmulatedHook,
    HookState,
    load_hook_state,
)
from offbeat.runtime.distributed.torch_internals import get_version
from offbeat.runtime.emulation.batches import Averaging, BatchPacer

ORDER = "order"  # in the settings of the first round, so that all workers agree on the buckets

# It averages the gradients, and returns one worker's settings; None if there is no mean.
Exchange = Callable[[Settings], Settings | None]


class EmulatedDDP:
    """Applies the hook of a ``setup``, and tells the ``pacer`` what each averaging costs.

    Only a machine's first process has a pacer, but all apply the hook.
    """

    def __init__(self, setup: Setup, pacer: BatchPacer | None, workers: int) -> None:
        self._trainable = setup.parameters.parameters()
        self._device = setup.parameters.device
        self._pacer = pacer
        self._hook = setup.hook and EmulatedHook(setup.hook, setup.parameters, workers)
        self._state = HookState()
        self._next_state: HookState | None = None  # it holds once the script uses the present mean
        self._order: dict[int, None] = {}  # in which backward passes have reached the parameters
        # fully_shard accumulates in other tensors, so there every further pass counts as a repeat.
        self._is_sharded = any(map(is_sharded, self._trainable))
        self._is_repeated = False
        # Between an averaging and the next backward pass or step:
        self._is_of_earlier_batch = False
        self._means: list[tuple[Tensor | None, int]] = []  # the gradients, with their versions
        self._own_gradients: list[Tensor | None] = []  # with a hook
        self._watches: list[tuple[Node, RemovableHandle]] = []  # a hook lives as long as its node

    def on_gradient(self, index: int) -> None:
        """Note that a backward pass which will be averaged has reached parameter ``index``."""
        self._order[index] = None

    def average(self, exchange: Exchange) -> None:
        """Replace the gradients by what DDP would leave."""
        self._stop_watching()
        hook, own_gradients = self._hook, [p.grad for p in self._trainable]
        kind = Averaging.PLAIN
        if hook is not None:
            hook.prepare_gradients()
            kind = Averaging.COMPRESSED if hook.is_compressing(self._state) else kind
        self._announce_averaging(Averaging.REPEATED if self._is_repeated else kind)
        needs_order = hook is not None and not self._state.steps
        try:
            settings = exchange({ORDER: list(self._order)} if needs_order else {})
        finally:
            self._announce_averaging(Averaging.PLAIN)
        self._is_repeated, self._is_of_earlier_batch = self._is_sharded, False
        if settings is None or self._is_sharded:
            return
        if hook is not None:
            order: Any = settings.get(ORDER, ())
            self._next_state = hook.change_means(self._state, order)
            self._own_gradients = own_gradients
        self._watch_means()

    def _announce_averaging(self, kind: Averaging) -> None:
        if self._pacer is not None:
            self._pacer.averaging = kind

    def _watch_means(self) -> None:
        gradients = [p.grad for p in self._trainable]
        self._means = [(g, 0 if g is None else get_version(g)) for g in gradients]
        # Unlike a tensor's hook, that of its accumulator is not called by torch.autograd.grad.
        nodes = [get_gradient_edge(p).node for p in self._trainable if p.requires_grad]
        self._watches = [(node, node.register_prehook(self._begin_further_pass)) for node in nodes]

    def _begin_further_pass(self, _: object) -> None:
        is_untouched = all(
            p.grad is mean and (mean is None or get_version(mean) == version)
            for p, (mean, version) in zip(self._trainable, self._means, strict=True)
        )
        if not is_untouched:
            # The script has skipped a step. A machine may have copied the state since that batch.
            if self._is_of_earlier_batch:
                self._next_state = None
            self.accept_mean()
            return
        for p, gradient in zip(self._trainable, self._own_gradients, strict=False):
            p.grad = gradient
        self._is_repeated, self._next_state = True, None
        self._stop_watching()

    def _stop_watching(self) -> None:
        for _, handle in self._watches:
            handle.remove()
        self._watches, self._means, self._own_gradients = [], [], []

    def accept_mean(self) -> None:
        """Note that the script uses the present mean, so that the next averaging is a new one."""
        self._state, self._next_state = self._next_state or self._state, None
        self._is_repeated = False
        self._stop_watching()

    def expect_batch(self) -> None:
        """Note that the batch of the present mean has ended."""
        self._is_of_earlier_batch = True

    def read_state(self) -> dict[str, Any]:
        """Return the hook's state; nothing without a hook."""
        return {} if self._hook is None else self._state.dump()

    def load_state(self, saved: Mapping[str, Any]) -> None:
        """Continue from what ``read_state`` has returned."""
        self.accept_mean()
        self._state = load_hook_state(saved, self._device) if saved else HookState()
