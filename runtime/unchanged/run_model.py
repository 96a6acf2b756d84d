"""Swaps the run's model into a script's modules for a look, and finds the script's own edits."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import log
from offbeat.runtime.distributed.replica import Replica
from offbeat.runtime.distributed.steppers.anchors import EditDetector
from offbeat.runtime.unchanged.ranks.buffers import FirstBuffers, unpack_buffers
from offbeat.runtime.unchanged.ranks.channel import Channel
from offbeat.runtime.unchanged.ranks.machine_model import MachineModel
from offbeat.runtime.unchanged.ranks.model_exchange import ModelExchange, ModelRequest, SharedModel
from offbeat.runtime.unchanged.ranks.progress import ProgressBoard
from offbeat.runtime.unchanged.ranks.turns import Turns

PATIENCE_S = 30.0  # for the other ranks' answer, beside the time of its transfer
SLOWEST_LINK = 1e5  # bytes per second


class Edit(IntEnum):
    """What the script has done to the model since the last step, beyond a clamp or a mask."""

    NOTHING = 0
    RELOADED = 1  # it has loaded the weights that it had
    REPLACED = 2


class Swap(NamedTuple):
    """A ``tensor`` of the model, with its values in the run's model and in this rank's own."""

    tensor: Tensor
    shown: Tensor
    own: Tensor


class RunModel:
    """Shows one process the run's model, and gives its ``replica``'s own to the other replicas.

    Attributes:
        is_shared: Whether all replicas had the same model, and this one has not stepped since.
        has_loaded: Whether the script has loaded a state dict since the last step.
        has_loaded_state: Whether that was an optimiser's.
    """

    def __init__(
        self,
        replica: Replica,
        channel: Channel,
        board: ProgressBoard,
        turns: Turns,
        buffers: FirstBuffers,
    ) -> None:
        self._replica = replica
        self._parameters = parameters = replica.parameters
        self._changed = channel.changed
        self._turns = turns
        self._buffers = buffers
        takes_mean = not replica.setup.holds_one_model
        self._exchange = ModelExchange(
            channel, board, buffers, self._read_own, parameters.dtype, takes_mean
        )
        self._machine = MachineModel(replica.connection, turns)
        transfer_s = parameters.dim * parameters.dtype.itemsize / SLOWEST_LINK
        self._timeout_s = min(PATIENCE_S + transfer_s, replica.connection.exchanges.timeout_s)
        self._detector = EditDetector(parameters, has_checksums=False)
        self._fetched: tuple[ModelRequest, SharedModel | None] | None = None
        self._swapped: list[Swap] = []  # the parameters, and then some buffers
        self._hidden: list[Swap] = []  # the same, from ``hide`` until the next batch
        self._seen = self._detector.read_samples()  # in the last look
        self._is_in_step = self.has_loaded = self.has_loaded_state = False
        self._before_load: Tensor | None = None  # its weights, if a step may still need them
        self.is_shared = True

    # -- Steps -------------------------------------------------------------------------------------

    def note_load(self, is_of_optimizer: bool) -> None:
        """Note that the script is about to load a state dict."""
        may_step = self._is_in_step or self._turns.may_miss_steps
        if may_step and not is_of_optimizer and self._before_load is None:
            self._before_load = self._read_parameters()
        self.has_loaded = True
        self.has_loaded_state |= is_of_optimizer

    @contextmanager
    def postponing_load(self) -> Iterator[None]:
        """Within the block, let a step from before the script's load end on its own weights."""
        own, loads = self._before_load, (self.has_loaded, self.has_loaded_state)
        if own is None or not self._parameters.have_their_shapes():
            yield
        else:
            self.hide()
            loaded = self._read_parameters()
            self._parameters.write(own)
            yield
            self._before_load = self._read_parameters()
            self._parameters.write(loaded)
        self.has_loaded, self.has_loaded_state = loads

    def find_edit(self) -> Edit:
        """Hide the run's model, and return what the script has done to this rank's own."""
        self.hide()
        with self._changed:
            self._check_not_trained_by_hand()
            if self.has_loaded_state or self._is_replaced():
                return Edit.REPLACED
        return Edit.RELOADED if self.has_loaded else Edit.NOTHING

    def _check_not_trained_by_hand(self) -> None:
        if self.has_loaded or not self._parameters.have_their_shapes():
            return
        foreign = self._replica.optimizers.find_foreign()
        if foreign and (edited := foreign & self._detector.list_edited()):
            name = list(self._parameters.trainable)[min(edited)].partition(".")[2]
            raise ConfigError(
                f"{self._replica.setup.name} cannot take over, because the script changes "
                f'"{name}", which has a gradient but no torch optimiser. Use allreduce.'
            )

    def _is_replaced(self) -> bool:
        """Return whether the parameters hold other weights than the training has left there."""
        parameters, detector = self._parameters, self._detector
        if not parameters.have_their_shapes():
            return True
        if self._is_in_step:  # then a script may perturb them, as for a second gradient
            return self.has_loaded
        if parameters.parameters()[0].device != parameters.device:  # as for a last save
            return self.has_loaded
        return detector.finds_replaced() or (self.has_loaded and detector.has_changed())

    def begin_batch(self) -> None:
        """Hide the run's model, and accept the script's edits as part of the training."""
        self.hide()
        with self._changed:
            if not self._is_in_step:
                self._detector.begin_step()
            self._is_in_step, self.has_loaded, self.has_loaded_state = True, False, False
            self._hidden, self._before_load = [], None

    def end_step(self, is_shared: bool) -> None:
        """Note the weights that a step or a meeting has left."""
        with self._changed:
            self._detector.end_step()
            self._is_in_step, self.is_shared = False, is_shared
            self._fetched, self._before_load, self._hidden = None, None, []
        self._exchange.forget_passed()

    # -- Looks -------------------------------------------------------------------------------------

    def _read_own(self) -> tuple[int, Tensor] | None:
        """Return this replica's part in the run's model. The channel's thread calls this."""
        if not self._swapped and self._is_replaced():
            return None
        return self._replica.stepper.read_own_model(self._read_parameters)

    def read_own_weights(self) -> dict[int, Tensor]:
        """Return that part by the parameters' ids, without a message. Any thread may call this."""
        with self._changed:
            own, parameters = self._read_own(), self._parameters
        if own is None:
            return {}
        pairs = zip(parameters.parameters(), own[1].split(parameters.sizes), strict=True)
        return {id(p): piece.view(p.shape) for p, piece in pairs}

    def _read_parameters(self) -> Tensor:
        parameters = self._parameters
        if not self._swapped:
            out = torch.empty(parameters.dim, dtype=parameters.dtype, device="cpu")
            return parameters.read_parameters(out)
        weights = self._swapped[: len(parameters.sizes)]
        return torch.cat([one.own.reshape(-1).to(parameters.dtype) for one in weights])

    def show(self) -> bool:
        """Put the run's model into the modules, unless the script has swapped in other weights.

        Returns:
            False if this rank's own model is left there in its place.
        """
        was_shown = bool(self._swapped)
        if self.is_shared or (was_shown and self._is_as_last_seen()):
            return True
        with self._changed:
            self.hide()
            if self._is_replaced():
                if was_shown:
                    self.undo_hiding()
                return True
        request = ModelRequest(self._turns.place.batches)
        if self._fetched is None or self._fetched[0] != request:
            self._fetched = request, self._machine.share(request, self._fetch, self._timeout_s)
        if (model := self._fetched[1]) is None:
            self._replica.connection.warn_once(
                "offbeat: another rank has not answered, so this one evaluates or saves its own "
                "copy of the model."
            )
            return False
        if model.absent:
            self._replica.connection.warn_once(
                "offbeat: workers %s hold other weights, such as a moving average, so this "
                "evaluation or checkpoint has the mean of the others.",
                model.absent,
            )
        self._swap_in(model)
        return True

    def _fetch(self, request: ModelRequest) -> SharedModel | None:
        try:
            if not self._replica.setup.is_timed:  # they are in the same step, or about to be
                self._turns.wait_for_step(PATIENCE_S)
            return self._exchange.fetch(request, self._timeout_s)
        except ComputeError as error:  # the script may be saving because of that
            log.info("the run's model is out of reach: %s", error)
            return None

    def _swap_in(self, model: SharedModel) -> None:
        parameters = self._parameters
        with self._changed, torch.inference_mode(False):
            pieces = model.weights.split(parameters.sizes)
            weights = zip(parameters.parameters(), pieces, strict=True)
            pairs = [(p.data, piece.view(p.shape).to(p.dtype)) for p, piece in weights]
            pairs += unpack_buffers(*model.buffers, self._buffers.list_buffers())
            self._swapped = [Swap(one, shown, one.to("cpu", copy=True)) for one, shown in pairs]
            for tensor, shown in pairs:
                tensor.copy_(shown)
            self._seen = self._detector.read_samples()

    def _is_as_last_seen(self) -> bool:
        now = self._detector.read_samples()
        return now.shape == self._seen.shape and torch.equal(now.to(self._seen), self._seen)

    def hide(self) -> None:
        """Put this rank's own model back, except for the entries that the script has changed."""
        if self._swapped:
            with self._changed:
                self._hidden, self._swapped = self._swapped, []
                for tensor, shown, own in self._hidden:
                    _replace_entries(tensor, shown, own)

    def undo_hiding(self) -> None:
        """Let the modules hold what they held before ``hide``."""
        with self._changed:
            self._swapped, self._hidden = self._hidden, []
            for tensor, shown, own in self._swapped:
                _replace_entries(tensor, own, shown)
            self._seen = self._detector.read_samples()

    def close(self) -> None:
        """Free what the machine's other processes may have asked for."""
        self._machine.close()


def _replace_entries(tensor: Tensor, old: Tensor, new: Tensor) -> None:
    tensor.copy_(torch.where(tensor == old.to(tensor.device), new.to(tensor.device), tensor))
