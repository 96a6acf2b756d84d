"""Finds the run's model for a script that evaluates or saves it, without the other scripts.

The first request for a place in the script makes every replica copy its weights, wherever its own
script is. Each then holds its share of the result until all have passed that place. So all ranks
that ask there get the same model, and none waits for another to arrive.

The result is the mean, of which each replica adds up one part. If the replicas apply the same
steps, it is the copy that has had the most.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from offbeat.runtime.unchanged.ranks.buffers import BufferValues, FirstBuffers
from offbeat.runtime.unchanged.ranks.channel import NO_DATA, Bytes, Channel
from offbeat.runtime.unchanged.ranks.progress import MAX_LEAD, ProgressBoard

NO_VERSION = -1  # of a replica whose script has swapped in other weights


class ModelRequest(NamedTuple):
    """Asks the ``replicas`` for the model after so many ``batches``, stepped on or not."""

    batches: int
    replicas: tuple[int, ...] = ()


class ModelOffer(NamedTuple):
    """Goes with the receiver's part of the sender's weights, if their mean is needed."""

    request: ModelRequest
    version: int


class ModelShare(NamedTuple):
    """Goes with the sender's part of the result."""

    request: ModelRequest


class ModelBuffers(NamedTuple):
    """Goes with the first replica's buffers."""

    request: ModelRequest
    values: BufferValues


class SharedModel(NamedTuple):
    """The run's ``weights`` and the first replica's ``buffers``, without the ``absent`` ones."""

    weights: Tensor
    buffers: tuple[BufferValues, Bytes]
    absent: list[int]


@dataclass
class Exchange:
    """One replica's part in the answer to a request, which came in its ``first_step``."""

    first_step: int
    own: Tensor | None = None
    own_buffers: tuple[BufferValues, Bytes] | None = None
    offers: dict[int, tuple[int, Bytes]] = field(default_factory=dict)
    absent: list[int] = field(default_factory=list)
    share: Bytes | None = None
    requesters: list[int] = field(default_factory=list)
    # If this replica has asked:
    shares: dict[int, Bytes] = field(default_factory=dict)
    buffers: tuple[BufferValues, Bytes] | None = None


class ModelExchange:
    """Answers all replicas' requests, and makes this one's.

    Args:
        channel: Connects the replicas.
        board: Shows which places all of them have passed.
        buffers: Those that rank 0 would broadcast.
        read_model: Returns a version and the weights on the host; None if they are not the run's.
        dtype: The type of those weights.
        takes_mean: Whether each replica has a model of its own.
    """

    def __init__(
        self,
        channel: Channel,
        board: ProgressBoard,
        buffers: FirstBuffers,
        read_model: Callable[[], tuple[int, Tensor] | None],
        dtype: torch.dtype,
        takes_mean: bool,
    ) -> None:
        self._channel = channel
        self._board = board
        self._buffers = buffers
        self._read_model = read_model
        self._dtype = torch.empty(0, dtype=dtype, device="cpu").numpy().dtype
        self._takes_mean = takes_mean
        self._exchanges: dict[ModelRequest, Exchange] = {}
        channel.listen(ModelRequest, self._read_request)
        channel.listen(ModelOffer, self._read_offer)
        channel.listen(ModelShare, self._read_share)
        channel.listen(ModelBuffers, self._read_buffers)

    def fetch(self, request: ModelRequest, timeout_s: float) -> SharedModel | None:
        """Return the run's model, or None if a replica has not answered in time."""
        channel = self._channel

        def is_complete() -> bool:
            return len(exchange.shares) == len(request.replicas) and exchange.buffers is not None

        with channel.changed:
            while request.replicas != channel.members:  # again, if one is lost meanwhile
                request = request._replace(replicas=channel.members)
                for replica in request.replicas:
                    channel.send(replica, request)
                exchange = self._exchanges[request]
                if not channel.wait(
                    lambda: is_complete() or request.replicas != channel.members,  # noqa: B023
                    timeout_s,
                ):
                    return None
            shares, exchange.shares = exchange.shares, {}
        assert exchange.buffers is not None
        weights = np.concatenate([shares[replica] for replica in request.replicas])
        if not len(weights):
            return None
        vector = torch.from_numpy(weights.view(self._dtype))
        return SharedModel(vector, exchange.buffers, exchange.absent)

    def forget_passed(self) -> None:
        """Free the answers that no replica can ask for any more."""
        board = self._board
        if not self._exchanges:
            return
        with board.changed:
            passed = min(one.place.batches for one in (board.own, *board.others.values()))
            # Neighbours in a graph report no progress, but keep each other within two steps.
            oldest_step = board.own.steps - 4 * MAX_LEAD - 2 * self._channel.size
            self._exchanges = {
                request: exchange
                for request, exchange in self._exchanges.items()
                if request.batches >= passed and exchange.first_step >= oldest_step
            }

    def _open(self, request: ModelRequest) -> Exchange:
        """Return the exchange for a request. If it is new, offer this replica's weights."""
        if request in self._exchanges:
            return self._exchanges[request]
        exchange = self._exchanges[request] = Exchange(self._board.own.steps)
        channel, parts = self._channel, [NO_DATA] * len(request.replicas)
        version, weights = self._read_model() or (NO_VERSION, None)
        if weights is not None and self._takes_mean:
            parts = [part.view(np.uint8) for part in np.array_split(weights.numpy(), len(parts))]
        else:
            exchange.own = weights
        if channel.index == request.replicas[0]:
            exchange.own_buffers = self._buffers.read_changed()
        for replica, part in zip(request.replicas, parts, strict=True):
            channel.send(replica, ModelOffer(request, version), part, is_model=True)
        return exchange

    def _read_request(self, sender: int, request: ModelRequest, _: Bytes) -> None:
        exchange = self._open(request)
        exchange.requesters.append(sender)
        self._answer(request, exchange)

    def _read_offer(self, sender: int, offer: ModelOffer, data: Bytes) -> None:
        exchange = self._open(offer.request)
        exchange.offers[sender] = offer.version, data
        if len(exchange.offers) < len(offer.request.replicas):
            return
        offers = sorted(exchange.offers.items())
        versions = {replica: version for replica, (version, _) in offers}
        if self._takes_mean:
            exchange.absent = [replica for replica, one in versions.items() if one == NO_VERSION]
            parts = [part for _, (version, part) in offers if version != NO_VERSION]
            exchange.share = _find_mean([part.view(self._dtype) for part in parts])
        elif (
            max(versions, key=versions.__getitem__) == self._channel.index
            and exchange.own is not None
        ):
            exchange.share = exchange.own.numpy().view(np.uint8)
        else:
            exchange.share = NO_DATA
        exchange.own, exchange.offers = None, {}
        self._answer(offer.request, exchange)

    def _answer(self, request: ModelRequest, exchange: Exchange) -> None:
        while exchange.share is not None and exchange.requesters:
            requester = exchange.requesters.pop(0)
            self._channel.send(requester, ModelShare(request), exchange.share, is_model=True)
            if exchange.own_buffers is not None:
                values, data = exchange.own_buffers
                self._channel.send(requester, ModelBuffers(request, values), data)

    def _read_share(self, sender: int, share: ModelShare, data: Bytes) -> None:
        if (exchange := self._exchanges.get(share.request)) is not None:  # else it came too late
            exchange.shares[sender] = data

    def _read_buffers(self, _: int, header: ModelBuffers, data: Bytes) -> None:
        if (exchange := self._exchanges.get(header.request)) is not None:
            exchange.buffers = header.values, data


def _find_mean(parts: list[np.ndarray]) -> Bytes:
    """Return the bytes of the mean. An entry that is equal in all parts keeps its bits."""
    if not parts:
        return NO_DATA
    first, mean = parts[0], np.zeros_like(parts[0])
    with np.errstate(invalid="ignore"):  # a mask may be infinite
        for part in parts[1:]:
            np.add(mean, part - first, out=mean, where=part != first)
    mean /= len(parts)
    mean += first
    return mean.view(np.uint8)
