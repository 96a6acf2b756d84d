"""Runs a few rounds of a gossip method on a small model, so that its fused stages are compiled.

Which stages a node needs depends on its method, its compressor and its neighbours. A rehearsal
finds exactly those, before the first step and without the other nodes.
"""

from collections.abc import Hashable, Sequence
from contextlib import nullcontext
from copy import copy
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from offbeat.algorithms.compression.compiled import BLOCK
from offbeat.core.array_types import Array
from offbeat.core.fused import may_fuse, preparing
from offbeat.core.tensors import dtype_of, to_device
from offbeat.runtime.distributed.comm.device_node import make_script_node
from offbeat.runtime.distributed.comm.node import Outgoing
from offbeat.runtime.distributed.comm.transport import PostedTransfers
from offbeat.runtime.distributed.model.parameters import LoopModel, LoopParameters
from offbeat.runtime.gossip.node import formulas
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.settings import NetworkSettings

FIRST_ROUNDS = 2  # their formulas occur only once, since some messages are still missing
PREPARED_ROUNDS = 2


class EchoTransport:
    """A ``NodeTransport`` on which every neighbour sends what the node itself has sent."""

    sends_from_device = False

    def __init__(self, index: int) -> None:
        self.index = index

    def post(
        self, key: Hashable, outgoing: Outgoing, senders: Sequence[int], width: int
    ) -> PostedTransfers:
        own = next(iter(outgoing.values()), [None] * width)
        return PostedTransfers(key, dict.fromkeys(senders, own))

    def post_dense(
        self, outgoing: Outgoing, senders: Sequence[int], lengths: Sequence[int]
    ) -> PostedTransfers:
        return self.post(None, outgoing, senders, len(lengths))

    def finish(self, exchange: PostedTransfers) -> dict[int, list[Any]]:
        return {j: list(items) for j, items in exchange.outgoing.items()}

    def compute_mean[ArrayT: Array](self, vector: ArrayT) -> ArrayT:
        return vector

    def count_all_reduce(self, nbytes: int, messages: int = 0) -> dict[str, int]:
        return {}


class IdleOptimizer:
    """A ``mean_optimizer`` whose steps change nothing."""

    def init_state(self, x: Array) -> dict[str, Array]:
        return {}

    def step_in_place(self, x: Any, *others: Any, momentum: Any = None) -> Any:
        return x

    step_overwriting = step_in_place


def rehearse_node(settings: NetworkSettings, parameters: LoopParameters, index: int) -> None:
    """Compile the stages of the node with this ``index``, if its device is going to fuse them."""
    like = torch.empty(0, dtype=parameters.dtype, device=parameters.device)
    if not may_fuse(like, parameters.dim):
        return
    from offbeat.algorithms.compression.rehearsal import draw_values

    size = min(parameters.dim, formulas.DEVICE_SLICE_SIZE + BLOCK)
    values = draw_values(np.random.default_rng(0), -(-size // BLOCK), BLOCK, dtype_of(like))[:size]
    gradient = to_device(values, like.device)
    small = nn.ParameterList([gradient.flip(0)])
    model = LoopModel(LoopParameters(small), settings.topology.n)
    optimizer = None if settings.mean_optimizer is None else IdleOptimizer()
    small_settings = replace(
        settings,
        method=copy(settings.method),
        model=model,
        shapes=[(size,)],
        mean_optimizer=optimizer,
    )
    network = Network(small_settings)
    if not network.is_elementwise or network.all_reduce is not None:
        return
    node = make_script_node(network, EchoTransport(index), postpones=False)
    node.start()
    for number in range(FIRST_ROUNDS + PREPARED_ROUNDS):
        with preparing() if number >= FIRST_ROUNDS else nullcontext():
            assert node.job is not None
            count = len(node.job.points)
            node.accept(
                tuple(_copy_gradient(gradient, node.accepts_formulas) for _ in range(count))
            )


def _copy_gradient(gradient: Tensor, is_formula: bool) -> Any:
    """Return the ``gradient`` in the form in which a stepper hands it over."""
    own = gradient.clone()
    return formulas.join_pieces([own.numpy() if own.is_cpu else own]) if is_formula else own
