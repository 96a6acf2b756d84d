"""A round whose values are averaged: buckets are sent, averaged and decoded as they get ready.

    a complete update        PART(bucket 0, label)  PART(bucket 1)  ...
    one that is sent early   PART(bucket 0)  PART(bucket 1)  ...  PART(no bucket, label)
    one without values       PART(bucket 0, label)
    the owner of each part   MEAN(bucket 0)  MEAN(bucket 1)  ...

Whose values are in the mean is decided once, from the first message of each member. So all buckets
have the same members.
"""

from collections.abc import Sequence
from itertools import accumulate

from numpy.typing import NDArray

from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.buckets import (
    WeightedSum,
)
from offbeat.runtime.allreduce.quorum.attempt import (
    MEAN,
    NO_BUCKET,
    PART,
    BucketHead,
    Delivery,
    Label,
    RoundNotes,
    RoundValues,
    ValueTransfer,
    blaming,
    view_bytes,
)
from offbeat.runtime.allreduce.quorum.codec import LayoutCodec, RoundCodec
from offbeat.runtime.messaging.items import Item


class MeanTransfer(ValueTransfer):
    """The ``ValueTransfer`` of an all-reduce, in which each member averages one part."""

    def __init__(self, codec: LayoutCodec) -> None:
        self._codec = codec
        self.bucket_count = len(codec.buckets)

    def set_members(self, members: Sequence[int], me: int) -> None:
        self._codec.divide_parts(len(members), members.index(me))

    def begin_attempt(self, notes: RoundNotes, values: RoundValues) -> "MeanAttempt":
        assert not isinstance(values, dict)
        return MeanAttempt(RoundCodec(self._codec), notes, values)

    def adopt_result(self, values: RoundValues, data: Item) -> Delivery:
        assert not isinstance(values, dict)
        codec = RoundCodec(self._codec)
        lengths = [partition.nbytes for partition in codec.partitions]
        if data is not None:  # else the round had no values, or only rejected ones
            mean = view_bytes(data, sum(lengths))
            for bucket, end in enumerate(accumulate(lengths)):
                codec.adopt(bucket, values, mean[end - lengths[bucket] : end])
        codec.commit()
        return Delivery(codec.mean, codec.pieces)

    def clear_errors(self) -> None:
        self._codec.clear_errors()

    def dump_shared(self) -> list[bytes]:
        return [reducer.dump_scales() for reducer in self._codec.reducers]

    def copy_with_shared(self, shared: Sequence[bytes]) -> "MeanTransfer":
        if len(shared) != self.bucket_count:
            raise PeerError(f"a state has scales of {len(shared)} buckets, not {self.bucket_count}")
        codec = self._codec.copy_empty()
        for reducer, scales in zip(codec.reducers, shared, strict=True):
            reducer.load_scales(scales)
        return MeanTransfer(codec)


class MeanAttempt:
    """One attempt at an all-reduce: sends parts, averages its own, and decodes the means."""

    def __init__(self, codec: RoundCodec, notes: RoundNotes, values: WeightedSum | None) -> None:
        self.codec = codec
        self.notes = notes
        self.values = values
        self._members = members = notes.members
        self._place = members.index(notes.me)
        self._count = len(codec.partitions)
        self._label: Label | None = None  # this node's label, until it has been sent
        self._sent = self._averaged = self._decoded = 0  # buckets
        self._parts: dict[int, NDArray | None] = {}  # of the next bucket to average, by sender
        self._means: dict[int, NDArray] = {}  # of the next one to decode, by owner
        self._senders: Sequence[int] = members  # from which it expects further parts
        self._has_late_labels = False
        self.ready = 0
        self._used: set[int] | None = None  # whose values are in the mean, once all have begun

    def complete_update(self, label: Label) -> None:
        self._label = label
        self.ready = self._count if label.has_values else 1

    def advance(self) -> bool:
        return self._send_next() or self._average_next() or self._decode_next()

    @property
    def is_finished(self) -> bool:
        is_decoded = self._decoded == self._count or not self._used
        return self._averaged == self._count and is_decoded and not self.notes.list_missing()

    @property
    def has_rejected_values(self) -> bool:
        return self._has_late_labels and any(
            node in (self._used or ()) for node in self.notes.find_rejected()
        )

    def commit(self) -> Delivery:
        self.codec.commit()
        return Delivery(self.codec.mean, self.codec.pieces)

    def list_awaited(self) -> list[int]:
        if self._averaged < self._count:
            return [node for node in self._senders if node not in self._parts]
        return self.notes.list_missing() or [
            node for node in self._members if node not in self._means
        ]

    def _send_next(self) -> bool:
        label, bucket = self._label, self._sent
        if label is not None and bucket:  # the buckets have begun without it
            for node in self.notes.receivers:
                self.notes.send(node, PART, BucketHead(NO_BUCKET, label), None)
        elif bucket < self.ready:
            data = None if self.values is None else self.codec.encode(bucket, self.values)
            parts = dict(zip(self._members, self.codec.partitions[bucket].parts, strict=True))
            for node in self.notes.receivers:
                part = None if data is None else data[parts[node]]
                self.notes.send(node, PART, BucketHead(bucket, label), part)
            self._sent += 1
        else:
            return False
        self._label = None
        return True

    def _average_next(self) -> bool:
        bucket = self._averaged
        if bucket == self._count:
            return False
        nbytes = self.codec.partitions[bucket].part_bytes[self._place]
        for node in self._senders:
            if node not in self._parts and (message := self.notes.take(node, PART, bucket)):
                label, data = message
                with blaming(node):
                    self.notes.add_label(node, None if bucket else label)
                    has_values = node not in self.notes.labels or self.notes.labels[node].has_values
                    self._parts[node] = view_bytes(data, nbytes) if has_values else None
        if len(self._parts) < len(self._senders):
            return False
        parts, self._parts = self._parts, {}
        if self._used is None:
            self._senders = [node for node in self._members if parts[node] is not None]
            self._has_late_labels = bool(self.notes.list_missing())
            rejected = () if self._has_late_labels else self.notes.find_rejected()
            self._used = set(self._senders) - set(rejected)
        if self._used:
            rows = [parts[node] if node in self._used else None for node in self._members]
            mean = self.codec.average(bucket, rows)
            for node in self.notes.receivers:
                self.notes.send(node, MEAN, BucketHead(bucket), mean)
        self._averaged += 1
        return True

    def _decode_next(self) -> bool:
        if self._averaged == self._count:
            self._read_late_labels()
        bucket = self._decoded
        if bucket == self._averaged or not self._used:
            return False
        lengths = self.codec.partitions[bucket].part_bytes
        for node, nbytes in zip(self._members, lengths, strict=True):
            if node not in self._means and (message := self.notes.take(node, MEAN, bucket)):
                with blaming(node):
                    self._means[node] = view_bytes(message[1], nbytes)
        if len(self._means) < len(self._members):
            return False
        self.codec.decode(bucket, [self._means.pop(node) for node in self._members])
        self._decoded += 1
        return True

    def _read_late_labels(self) -> None:
        for node in self.notes.list_missing():
            if message := self.notes.take(node, PART, NO_BUCKET):
                with blaming(node):
                    if message[0] is None or not message[0].has_values:
                        raise PeerError(
                            "an update's values have been followed by no label for them"
                        )
                    self.notes.add_label(node, message[0])
