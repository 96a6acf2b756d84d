"""Passes the run's model from a machine's first process to its others, which have no links."""

import time
from collections.abc import Callable
from typing import IO

import msgspec
import numpy as np
import torch

from offbeat.core import system
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.state.mappings import map_file
from offbeat.runtime.unchanged.ranks.buffers import BufferValues
from offbeat.runtime.unchanged.ranks.model_exchange import ModelRequest, SharedModel
from offbeat.runtime.unchanged.ranks.turns import Turns

PLACE_KEY, MODEL_KEY = "first process/place", "first process/model"
POLL_S = 0.002


class ModelFile(msgspec.Struct):
    """The file at ``path`` has the bytes of the weights, and then those of the buffers."""

    request: ModelRequest
    path: str
    dtype: str
    weight_bytes: int
    buffers: BufferValues
    absent: list[int]


class MachineModel:
    """One process of a machine. The others get a model only if the first one looks too."""

    def __init__(self, connection: GroupConnection, turns: Turns) -> None:
        self._store = connection.store
        self._turns = turns
        self._has_others = connection.ranks.is_in_island
        self._is_first = connection.ranks.leads_island
        self._file: IO[bytes] | None = None
        if self._has_others and self._is_first:
            self._store.set(MODEL_KEY, "null")
            self._publish_place()
            turns.on_pass = self._publish_place

    def _count_passed(self) -> int:
        return self._turns.decisions + self._turns.place.calls

    def _publish_place(self) -> None:
        self._store.set(PLACE_KEY, str(self._count_passed()))

    def share(
        self,
        request: ModelRequest,
        fetch: Callable[[ModelRequest], SharedModel | None],
        timeout_s: float,
    ) -> SharedModel | None:
        """Return what ``fetch`` returns in the first process; None if that does not ask."""
        if not self._is_first:
            return self._wait_for_model(request, timeout_s)
        if (model := fetch(request)) is not None and self._has_others:
            earlier, self._file = self._file, system.open_anonymous_file()
            weights, (values, data) = model.weights.numpy(), model.buffers
            self._file.writelines([weights.data, data.data])
            self._file.flush()
            path = system.find_file_path(self._file)
            file = ModelFile(request, path, weights.dtype.str, weights.nbytes, values, model.absent)
            self._store.set(MODEL_KEY, msgspec.json.encode(file).decode())
            if earlier is not None:
                earlier.close()
        return model

    def _wait_for_model(self, request: ModelRequest, timeout_s: float) -> SharedModel | None:
        end_s = time.monotonic() + timeout_s
        while True:
            place, text = self._store.multi_get([PLACE_KEY, MODEL_KEY])
            file = msgspec.json.decode(text, type=ModelFile | None)
            if file is not None and file.request == request:
                weights, data = np.split(map_file(file.path), [file.weight_bytes])
                vector = torch.from_numpy(weights.view(file.dtype))
                return SharedModel(vector, (file.buffers, data), file.absent)
            if int(place) > self._count_passed() or time.monotonic() > end_s:
                return None
            time.sleep(POLL_S)

    def close(self) -> None:
        """Free the last model."""
        if self._file is not None:
            self._file.close()
