"""Divides a network into subnetworks that share no hidden neuron."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import words


class Axis(NamedTuple):
    """An axis of one of the model's tensors."""

    tensor: int
    axis: int


class HiddenLayer(NamedTuple):
    """Neurons or channels, and the axes of the tensors that run over them.

    The outgoing axis may have several consecutive entries per neuron, as after a flattened image.
    """

    width: int
    incoming: Sequence[Axis]  # the weights and biases of the layer and of its BatchNorm
    outgoing: Axis


class Subnetwork(NamedTuple):
    """One worker's part of the model."""

    entries: NDArray[np.intp]  # indices into x
    scale: NDArray  # the factor on each entry during the job
    owners: NDArray  # the number of workers that train each entry


class NeuronLayout(NamedTuple):
    """The shapes of a model's tensors, and the hidden layers that can be divided."""

    shapes: Sequence[tuple[int, ...]]
    layers: Sequence[HiddenLayer]

    def find_subnetwork(self, key: int, slot: int, slots: int) -> Subnetwork:
        """Return part ``slot`` of the random division ``key``; no part is larger than part 0.

        A part has its neurons' incoming and outgoing weights, and every tensor that touches no
        divided layer. A weight between neurons of different parts belongs to none.
        """
        masks = [np.ones(shape, bool) for shape in self.shapes]
        scales = [1] * len(masks)
        owners = [slots] * len(masks)
        draws = words(np.array([key], np.uint64), sum(layer.width for layer in self.layers))[0]
        for layer in self.layers:
            order = draws[: layer.width].argsort()
            draws = draws[layer.width :]
            own = np.zeros(layer.width, bool)
            own[np.array_split(order, slots)[slot]] = True
            for tensor, axis in (*layer.incoming, layer.outgoing):
                along = np.moveaxis(masks[tensor], axis, -1)
                along &= own.repeat(along.shape[-1] // layer.width)
                owners[tensor] = 1
            scales[layer.outgoing.tensor] = slots
        counts = [int(mask.sum()) for mask in masks]
        entries = np.flatnonzero(np.concatenate([mask.ravel() for mask in masks]))
        return Subnetwork(entries, np.repeat(scales, counts), np.repeat(owners, counts))
