"""Encodes this replica's gradients for AsGrad, and decodes those of all replicas.

For an adaptive optimiser, small entries get the finer steps of ``entry_scales.py``. The scales of
each sender follow from its own earlier frames, so a frame says how many those are. After a frame
has been lost, all replicas skip that sender's next ones alike, until it has begun again from none.
"""

import json
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.tensors import Download, to_numpy
from offbeat.runtime.allreduce.buckets import view_on_host
from offbeat.runtime.distributed.steppers.early_encoder import EarlyEncoder

if TYPE_CHECKING:
    from offbeat.algorithms.compression.partition import Partition, PartReducer

COUNTS, SCALES = "frame counts", "frame scales"  # in the state that all replicas share


class GradientFrames:
    """A replica's codec. Only a process that ``has_values`` sees the frames' bytes.

    With ``sampled`` positions, the host also decodes those entries of each frame.

    Attributes:
        encoder: Has the rounding error, which is added to the next gradient.
        sent: The number of frames from which the encoder's scales follow.
    """

    def __init__(
        self, partition: "Partition", has_values: bool, sampled: NDArray | None = None
    ) -> None:
        from offbeat.algorithms.compression.partition import PartReducer
        from offbeat.algorithms.compression.sampled_rows import RowSample

        self._sample = None if sampled is None else RowSample(partition, sampled)
        self._make_codec = partial(PartReducer, partition, 0, has_owners=False)
        self._partition = partition
        self._has_values = has_values
        self.encoder = self._make_codec()
        self.sent = 0
        self.load_shared({})

    def encode(self, values: Array, early: EarlyEncoder | None) -> NDArray | None:
        """Return a gradient's bytes, or None in a process that does not send."""
        self.sent += self._partition.scales_entries
        if not self._has_values:
            return None
        encoded: Array
        if early is not None and (done := early.finish(values)) is not None:
            encoded, self.encoder = done
        else:
            encoded = self.encoder.encode(view_on_host(values))
        download, rows = Download([encoded], is_overlapped=True), self._partition.format
        with np.errstate(all="ignore"):
            self.encoder.advance_scales(encoded)
            (data,) = download.wait()
            has_errors = len(data) and rows.feeds_back_errors and not rows.is_exact
            if has_errors and rows.has_overflow(data.reshape(-1, rows.nbytes)):
                self.encoder.clear_errors()
        return data

    def accept(self, sender: int, earlier: int) -> bool:
        """Count a frame that follows so many ``earlier`` ones; return whether it decodes."""
        if not self._partition.scales_entries:
            return True
        if not earlier:
            self._decoders.pop(sender, None)
            self._sample_decoders.pop(sender, None)
        elif earlier != self._counts.get(sender):
            self._counts.pop(sender, None)
            return False
        self._counts[sender] = earlier + 1
        return True

    def decode(self, sender: int, frame: Tensor) -> Array | None:
        """Return the gradient in a frame that was accepted; None in a process without values."""
        return self._decoders[sender].decode(view_on_host(frame)) if self._has_values else None

    def decode_sample(self, sender: int, frame: Tensor) -> NDArray | None:
        """Return the sampled entries of a frame as one row, if any. Call it for each ``decode``."""
        if self._sample is None:
            return None
        if sender not in self._sample_decoders:
            self._sample_decoders[sender] = self._sample.make_decoder()
        return self._sample.decode(self._sample_decoders[sender], to_numpy(frame))[None]

    def restart_encoder(self) -> None:
        """Forget the rounding error and the scales of this replica."""
        self.encoder.restore({})
        self.sent = 0

    def read_own(self) -> dict[str, Tensor]:
        """Return the encoder's state."""
        arrays = self.encoder.state() | {"sent": np.array([self.sent])}
        return {name: torch.from_numpy(array) for name, array in arrays.items()}

    def load_own(self, state: Mapping[str, Tensor]) -> None:
        """Load what ``read_own`` has returned on this replica."""
        self.encoder.restore({name: one for name, one in state.items() if name != "sent"})
        self.sent = int(state["sent"]) if "sent" in state and self.encoder.dump_scales() else 0

    def read_shared(self) -> dict[str, Any]:
        """Return the scales of all senders, if there are any."""
        if not self._counts:
            return {}
        scales = {
            str(sender): torch.from_numpy(np.frombuffer(decoder.dump_scales(), np.uint8).copy())
            for sender, decoder in self._decoders.items()
        }
        return {COUNTS: json.dumps(sorted(self._counts.items())), SCALES: scales}

    def load_shared(self, state: Mapping[str, Any]) -> None:
        """Load what ``read_shared`` has returned on any replica, unless the compressor differs."""
        self._decoders: dict[int, PartReducer] = defaultdict(self._make_codec)
        self._sample_decoders: dict[int, PartReducer] = {}
        self._counts: dict[int, int] = {}
        if self._partition.scales_entries and COUNTS in state:
            self._counts = dict(json.loads(state[COUNTS]))
            for sender, data in state[SCALES].items():
                scales = to_numpy(data).tobytes()
                self._decoders[int(sender)].load_scales(scales)
                if self._sample is not None:
                    self._sample_decoders[int(sender)] = self._sample.make_decoder(scales)
