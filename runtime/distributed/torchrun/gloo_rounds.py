"""What the ranks agree on in one round over gloo: all their notes. ``all_reduce`` has the values.

A rank may send buckets before its update is complete. If it then has another update for the round,
or none, its note says so, and all ranks send their values again.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.distributed.checks.digests import Digest
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.comm.partitioned import (
    PartitionedMean,
)
from offbeat.runtime.distributed.comm.transport import PendingGather, Transport
from offbeat.runtime.distributed.rounds.notes import RoundNote, Settings
from offbeat.runtime.distributed.torchrun.all_reduce import GlooAttempt, GlooMean

LENGTH_BYTES = 4
SPARE_BYTES = 16


class RankNote(msgspec.Struct, array_like=True):
    """One rank's part in a round, beside its values."""

    update: RoundNote  # with only those settings that have changed
    digest: Digest | None
    withdraws: bool = False  # the buckets that it has sent early
    nbytes: int = 0  # of the message that it has for all ranks


class GlooResult(NamedTuple):
    """The mean of the values, the ranks' notes, the means of their edits, and this rank's bytes."""

    mean: Tensor | None
    notes: list[RankNote]
    edits: dict[int, Tensor]
    sent_bytes: int


class GlooRounds:
    """The collectives of one rank's rounds. Each call may wait for all ranks.

    Args:
        transport: Connections that only the round thread uses.
        layouts: The forms that the values can have.
        sizes: The lengths of this rank's parameters.
        dtype: The type of the values.
        island: Likewise connects the ranks that have the same values as this one, if there are any.
    """

    def __init__(
        self,
        transport: Transport,
        layouts: Sequence[Layout],
        sizes: Sequence[int],
        dtype: np.dtype,
        island: Transport | None,
    ) -> None:
        self._transport = transport
        self._sizes = sizes
        self._dtype = dtype
        self._island = island
        self._transfers = [GlooMean(transport, layout, dtype, island) for layout in layouts]
        self._early: GlooAttempt | None = None
        self._settings: Settings = {}  # those that all ranks know
        self._lengths = [0, 0]  # of the longest notes in the last two rounds

    def send_early(self, layout: int, values: WeightedSum, ready: int) -> None:
        """Send the first ``ready`` buckets of the ``values`` that it expects for the next round."""
        self._early = self._early or self._transfers[layout].begin_attempt(values)
        if self._early is not None and self._early.can_continue(values):
            self._early.send(ready)

    def run_round(
        self, layout: int, values: WeightedSum | None, own: RankNote, edits: Mapping[int, Tensor]
    ) -> GlooResult:
        """Send this rank's part of a round, and wait for its end."""
        transfer, attempt, self._early = self._transfers[layout], self._early, None
        if attempt is None:
            attempt = transfer.begin_attempt(values)
        elif not attempt.can_continue(values):
            own.withdraws, attempt.values = True, None
        for info in own.update.infos:
            pairs = info.settings.items()
            info.settings = {key: one for key, one in pairs if self._settings.get(key) != one}
        frames = self._gather_frames(attempt, frame := msgspec.msgpack.encode(own))
        sent_bytes = (len(frames) - 1) * len(frame) if attempt is None else attempt.sent_bytes
        notes = [msgspec.msgpack.decode(one, type=RankNote) for one in frames]
        if any(note.withdraws for note in notes):
            del attempt  # so that its memory can serve the next
            attempt = transfer.begin_attempt(values)
            assert attempt is not None
            attempt.finish()
            sent_bytes += attempt.sent_bytes
        mean = None if attempt is None else transfer.commit(attempt)
        known = self._settings
        for info in (info for note in notes for info in note.update.infos):
            self._settings = info.settings = known | info.settings
        means = self._average_edits([note.update.edited for note in notes], edits)
        return GlooResult(mean, notes, means, sent_bytes)

    def _gather_frames(self, attempt: GlooAttempt | None, frame: bytes) -> list[bytes]:
        """Finish the ``attempt``, if there are values, and return every rank's ``frame``."""
        if attempt is None:
            return PendingGather(self._transport, frame)()
        if attempt.has_one_message:
            return self._send_with_values(attempt, frame)
        attempt.send()
        pending = PendingGather(self._transport, frame)
        attempt.finish()
        return pending()

    def _send_with_values(self, attempt: GlooAttempt, frame: bytes) -> list[bytes]:
        """Like ``_gather_frames``, without a further collective unless a frame has grown."""
        capacity = max(self._lengths) + SPARE_BYTES
        attempt.send(header=len(frame).to_bytes(LENGTH_BYTES) + frame[:capacity].ljust(capacity))
        attempt.finish()
        lengths = [int.from_bytes(one[:LENGTH_BYTES]) for one in attempt.headers]
        self._lengths = [self._lengths[-1], max(lengths)]
        if max(lengths) > capacity:
            self._transport.gather_capacity = max(lengths)
            return PendingGather(self._transport, frame)()
        pairs = zip(attempt.headers, lengths, strict=True)
        return [one[LENGTH_BYTES:][:length] for one, length in pairs]

    def gather_messages(self, own: NDArray | None, notes: Sequence[RankNote]) -> dict[int, NDArray]:
        """After ``run_round``, return by sender the bytes that the ``notes`` have announced."""
        transport = self._transport
        messages = {node: np.empty(one.nbytes, np.uint8) for node, one in enumerate(notes)}
        if own is not None:
            messages[transport.index] = own
        with self.explaining_errors():
            requests = [
                transport.group.broadcast(torch.from_numpy(message), node)
                for node, message in messages.items()
                if len(message)
            ]
            for request in requests:
                request.wait()
        return messages

    def _average_edits(
        self, edited: Sequence[Sequence[int]], own: Mapping[int, Tensor]
    ) -> dict[int, Tensor]:
        """Return the exact mean of each edited parameter, over the ranks that have edited it."""
        indices = sorted({index for theirs in edited for index in theirs})
        if not indices:
            return {}
        lengths = [self._sizes[index] for index in indices]
        joined = torch.from_numpy(np.zeros(sum(lengths), self._dtype))
        pieces = dict(zip(indices, joined.split(lengths), strict=True))
        for index, values in own.items():
            torch.div(values, sum(index in theirs for theirs in edited), out=pieces[index])
        self._transport.add_over_nodes(joined)
        return pieces

    def disconnect(self) -> None:
        """Close the connections, so that the other ranks' transfers fail and do not hang."""
        self._early = None
        for transport in filter(None, (self._transport, self._island)):
            transport.abandon_collectives()
            groups.disconnect(transport.group)
            del transport.group

    def explaining_errors(self) -> AbstractContextManager[None]:
        """Return a context that turns an error of gloo into a ComputeError."""
        return self._transport.waiting_for(None)

    def copy_errors(self) -> list[Any]:
        """Return the rounding errors of each layout, as the last round has left them."""
        return [transfer.copy_errors() for transfer in self._transfers]

    def restore_errors(self, errors: Sequence[Any] | None) -> None:
        """Load what ``copy_errors`` returned."""
        if (early := self._early) is not None:
            early.is_outdated = True
        for index, transfer in enumerate(self._transfers):
            is_saved = errors is not None and index < len(errors)
            transfer.restore_errors((errors and is_saved and errors[index]) or {})

    def list_scaled_means(self) -> list[PartitionedMean]:
        """Return the all-reduces of the layouts that scale their entries."""
        return [mean for one in self._transfers if one.layout.is_scaled for mean in one.means]
