"""The steps of a script's optimisers, as AsGrad's presets and MoTEF change them.

They turn the momentum off or spread it, and scale the rate; or they step on a mean of n gradients.
The presets measure that factor (see
``workers/work/optimizers/step_length.py``) from a sample of the gradient. The sampled entries do
not depend on how the model is sharded, and the host does the arithmetic in a fixed order. So
replicas that step on the same gradients get bitwise the same factor.
"""

import json
import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.array_types import Array
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import Download, apply_to_each, to_numpy
from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.model.optimizer_set import (
    OptimizerSet,
    is_trained,
    list_parameter_ids,
)
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.shards import is_sharded, shard_like
from offbeat.runtime.distributed.steppers.rounded_weights import keeping_remainders
from offbeat.runtime.distributed.steppers.whole_steps import WholeSteps
from offbeat.workers.work.optimizers.moments import DDP, convert_states, is_quantised
from offbeat.workers.work.optimizers.momentum import StepChanges, StepForm
from offbeat.workers.work.optimizers.short_steps import has_known_steps, has_sparse_updates
from offbeat.workers.work.optimizers.step_length import (
    METER,
    EntrySample,
    PendingSample,
    StepMeter,
    StepOptions,
    add_past_steps,
    make_meter_state,
    read_metrics,
    read_step_options,
)

log = logging.getLogger("offbeat")

METERS = "meters"  # in a stepper's state; by the index of the first tensor of each optimiser
FORMS = "step forms"  # likewise, as JSON. The key "" stands for the optimisers that are not listed.


def _find_second_moment(state: object, parameter: Tensor) -> Tensor | None:
    """Return this rank's part of Adam's or RMSprop's second moment in a parameter's ``state``."""
    if not isinstance(state, dict):
        return None
    moment = state.get("exp_avg_sq", state.get("square_avg"))
    if not isinstance(moment, Tensor) or moment.shape != parameter.shape:
        return None
    local = get_local(moment)
    return local.dequantize() if is_quantised(local) else local


class ShardSampler:
    """Reads an ``EntrySample`` of the whole model from the vectors of this rank's shards.

    All ranks of an island must create it and call it together.
    """

    def __init__(self, parameters: LoopParameters, island: Ranks) -> None:
        tensors = parameters.parameters()
        self.sample = EntrySample([p.numel() for p in tensors])
        self._parameters = parameters
        self._island = island
        self._places: Tensor | None = None  # in the sample, of the entries that this rank has
        positions = torch.from_numpy(self.sample.positions)
        if any(map(is_sharded, tensors)):
            positions, self._places = self._find_own_entries()
        self._positions = positions.to(parameters.device)

    def _find_own_entries(self) -> tuple[Tensor, Tensor]:
        """Return their positions in this rank's vector, and their places in the sample."""
        parameters = self._parameters
        positions, places, offset, first = [], [], 0, 0
        for p, chosen in zip(parameters.parameters(), self.sample.by_tensor, strict=True):
            marks = torch.zeros(p.numel(), dtype=torch.int32, device="cpu")
            numbers = np.arange(first + 1, first + 1 + len(chosen), dtype=np.int32)
            marks[torch.from_numpy(chosen)] = torch.from_numpy(numbers)
            with unobserved():
                own = get_local(shard_like(marks.view(p.shape), p)).reshape(-1).cpu()
            found = own.nonzero()[:, 0]
            positions.append(found + offset)
            places.append(own[found].long() - 1)
            offset, first = offset + len(own), first + len(chosen)
        return torch.cat(positions), torch.cat(places).to(parameters.device)

    def read(self, vectors: Sequence[Array]) -> Tensor:
        """Return the sampled entries of each vector as a row. The host does not wait for them."""
        tensors = [self._parameters.as_tensor(vector) for vector in vectors]
        own = torch.stack([tensor.index_select(0, self._positions) for tensor in tensors])
        if self._places is None:
            return own
        whole = own.new_full((len(own), len(self.sample.positions)), -math.inf)
        with unobserved():  # unlike a sum, a maximum also suits entries that several ranks have
            return self._island.reduce_island_maxima(whole.index_copy_(1, self._places, own))


class ChangedSteps:
    """Steps the optimisers of one replica with the method's momentum and factor.

    Args:
        changes: The method's changes, with the fixed factor.
        optimizers: The model's optimisers.
        parameters: The model's parameters.
        ranks: Its island has the other shards of the model.
        warns: Whether this rank logs the meters' warnings.

    Attributes:
        look_ahead: With short steps, by how many of its last steps a job starts ahead, by the id of
            each parameter that an optimiser has stepped.
        whole_steps: The gradients and the last steps of the optimisers that take whole steps.
        has_hooks: Whether the script of any replica has step hooks, which need whole steps.
        known_sample: The gradient's entries at ``sample_positions`` as one row, if the host has
            them. A meter then need not wait for the device.
    """

    def __init__(
        self,
        changes: StepChanges,
        optimizers: OptimizerSet,
        parameters: LoopParameters,
        ranks: Ranks,
        warns: bool,
    ) -> None:
        self._changes = changes
        self._optimizers = optimizers
        self._parameters = parameters
        self._tensors = parameters.parameters()
        self._indices = {id(p): index for index, p in enumerate(self._tensors)}
        self._warns = warns
        self._sampler = ShardSampler(parameters, ranks) if changes.measurement else None
        self._logged_alarm = 0
        self._has_logged_rule = False
        self.look_ahead: dict[int, float] = {}
        self.whole_steps = WholeSteps(parameters, changes.parts)
        self.has_hooks = False
        self.known_sample: np.ndarray | None = None
        self.reset()

    @property
    def sample_positions(self) -> np.ndarray | None:
        """Where the meters read a gradient of the whole model; None if there are no meters."""
        return None if self._sampler is None else self._sampler.sample.positions

    def reset(self) -> None:
        """Forget all measurements, as in a new run."""
        self._is_measuring = self._sampler is not None
        self._states: dict[str, np.ndarray] = {}
        self._pending: dict[str, PendingSample] = {}
        self._last_changes: dict[Optimizer, StepChanges] = {}
        self._forms: dict[str, StepForm] = {}  # of AsGrad's steps so far, unless the state is DDP's
        self.whole_steps.restore({})

    def _find_key(self, optimizer: Optimizer) -> str:
        own = (p for group in optimizer.param_groups for p in group["params"])
        return str(next(self._indices[id(p)] for p in own if id(p) in self._indices))

    def _get_changes(self, key: str) -> StepChanges:
        is_whole = self._forms.get(key) is StepForm.WHOLE
        return self._changes.make_whole() if is_whole else self._changes

    def adopt_ddp_state(self, optimizer: Optimizer) -> None:
        """Convert the state of an optimiser from DDP's steps to the method's."""
        key = self._find_key(optimizer)
        for table in self._states, self._pending:
            table.pop(key, None)
        self._last_changes.pop(optimizer, None)
        if self._changes.form is StepForm.SHORT:
            self._forms[key] = StepForm.SHORT if has_known_steps(optimizer) else StepForm.WHOLE
        optimizer.state.update(convert_states(optimizer, DDP, self._get_changes(key)))

    # -- Steps -----------------------------------------------------------------------------------

    def step(self, optimizer: Optimizer, vectors: Sequence[Array]) -> None:
        """Step ``optimizer`` on the parameters' gradients, which this may scale in place.

        ``vectors`` are the same gradient as a vector, followed by MoTEF's momentum.
        """
        key = self._find_key(optimizer)
        if self._changes.form is StepForm.SHORT:
            self._choose_form(key, optimizer)
        if self._forms.get(key) is StepForm.WHOLE:
            self._step_whole(key, optimizer)
            return
        changes = self._measure(key, optimizer, vectors, self.known_sample)
        keeps_remainders = self._is_measuring and self._parameters.is_rounded
        with (
            changes.apply_to(optimizer) as factors,
            keeping_remainders(optimizer, factors) if keeps_remainders else nullcontext(),
        ):
            self._optimizers.step(optimizer, is_shortened=keeps_remainders)
        if changes.form is StepForm.SHORT:
            self.look_ahead |= changes.find_look_ahead(optimizer)

    def _step_whole(self, key: str, optimizer: Optimizer) -> None:
        if (mean := self.whole_steps.add_gradients(key, optimizer)) is None:
            return
        changes = self._measure(key, optimizer, [mean])
        distances = changes.find_look_ahead(optimizer)
        with self.whole_steps.following_step(optimizer, distances), changes.apply_to(optimizer):
            self._optimizers.step(optimizer)

    def _choose_form(self, key: str, optimizer: Optimizer) -> None:
        """Change to whole steps for good once they are needed, and convert the optimiser's state.

        That depends only on what all replicas know.
        """
        old = self._forms.get(key, self._forms.get(""))
        if old is StepForm.WHOLE:
            return
        is_whole = self.has_hooks or not has_known_steps(optimizer) or has_sparse_updates(optimizer)
        new = self._changes.make_whole() if is_whole else self._changes
        if old not in (None, new.form):
            before = self._changes._replace(form=old or new.form)
            if key in self._states:
                before = self._update_meter(key).adjust(before, None)
            states = getattr(optimizer, "state", {})
            if is_whole and has_known_steps(optimizer):  # less than one step is no estimate yet
                for p in [p for p in states if states[p].get("step", math.inf) < new.parts]:
                    del states[p]
            states.update(convert_states(optimizer, before, new))
            if is_whole:
                self._states.pop(key, None)
        if is_whole:
            self.look_ahead |= dict.fromkeys(list_parameter_ids(optimizer), 0.0)
        self._forms[key] = new.form

    def find_changes(self, optimizer: Optimizer) -> StepChanges:
        """Return the changes with which an optimiser has last stepped, or would first."""
        changes = self._get_changes(self._find_key(optimizer))
        last = self._last_changes.get(optimizer, changes)
        return last if last.form is changes.form else changes

    def _measure(
        self, key: str, optimizer: Optimizer, vectors: Sequence[Array], sample: Array | None = None
    ) -> StepChanges:
        """Return the changes for this step, and start to read the sample for the next one."""
        changes = self._get_changes(key)
        if self._sampler is None or not self._is_measuring:
            return changes
        own = [p for group in optimizer.param_groups for p in group["params"]]
        is_tracked = len(vectors) > 1
        options = read_step_options(optimizer, self._tensors, changes)
        if key not in self._states:
            is_warm = is_tracked and is_trained(optimizer)
            self._states[key] = make_meter_state(self._sampler.sample, is_warm)
            if options is not None:
                self._add_past_steps(optimizer, options, self._states[key])
        meter = self._update_meter(key)
        if options is not None:
            sample = self._sampler.read(vectors) if sample is None else sample
            self._pending[key] = PendingSample(options, Download([sample]))
        if (scale := meter.find_gradient_scale(options)) != 1:
            apply_to_each("mul_", self._parameters.list_gradients(own), scale)
        self._last_changes[optimizer] = meter.adjust(changes, options)
        return self._last_changes[optimizer]

    def _add_past_steps(
        self, optimizer: Optimizer, options: StepOptions, meter_state: np.ndarray
    ) -> None:
        """Tell a new meter of the optimiser's second moment, if that is from earlier training."""
        assert self._sampler is not None
        states = getattr(optimizer, "state", {})
        if not states or options.beta is None or options.beta == 1:
            return
        magnitudes, steps = self._parameters.allocate().zero_(), 0.0
        for p, piece in self._parameters.pair_with(magnitudes):
            if (moment := _find_second_moment(states.get(p), p)) is not None:
                piece.copy_(moment).sqrt_()
                steps = max(steps, float(states[p].get("step", math.inf)))
        sampled = to_numpy(self._sampler.read([magnitudes])).astype(float)
        square = math.fsum(self._sampler.sample.weigh(sampled, options.is_measured)[0] ** 2)
        if 0 < square < math.inf:
            add_past_steps(meter_state, square, steps, options.beta, self._changes.parts)

    def _update_meter(self, key: str) -> StepMeter:
        """Return an optimiser's meter, after giving it the sample of its last step."""
        measurement = self._get_changes(key).measurement
        assert measurement is not None
        assert self._sampler is not None
        meter = StepMeter(measurement, self._sampler.sample, self._states[key])
        if (pending := self._pending.pop(key, None)) is not None:
            meter.add(pending.read_values(), pending.options)
        if self._warns and meter.alarm > self._logged_alarm:
            self._logged_alarm = meter.alarm
            log.warning("%s", meter.describe_alarm())
        return meter

    def read_metrics(self) -> dict[str, float]:
        """Return the latest factor of the rate, if the method measures one."""
        states = [state for state in self._states.values() if state[0]] or self._states.values()
        return read_metrics({METER: state} for state in states)

    # -- States ----------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the entries that the stepper's state gets; see ``WholeSteps.state``."""
        self.whole_steps.lead = None  # as in a run that resumes from this state
        state = self.whole_steps.state()
        if self._changes.form is StepForm.SHORT:
            state[FORMS] = json.dumps(self._forms, sort_keys=True)
        if not self._is_measuring:
            return state
        for key in list(self._pending):
            self._update_meter(key)
        meters = {key: torch.tensor(one, device="cpu") for key, one in self._states.items()}
        return state | {METERS: meters}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a stepper's ``state``. One without meters keeps the fixed factor."""
        self.reset()
        self.whole_steps.restore(state)
        forms = json.loads(state.get(FORMS, "{}"))
        self._forms = {key: StepForm(form) for key, form in forms.items()}
        if (measurement := self._changes.measurement) is None:
            return
        if METERS in state:
            saved: dict[str, Tensor] = state[METERS]
            self._states = {key: np.array(to_numpy(one), float) for key, one in saved.items()}
        elif not measurement.is_required:
            self._is_measuring = False
            if self._warns and not self._has_logged_rule:
                self._has_logged_rule = True
                log.warning(
                    "%s: this run began with rate=fixed, the rule of release 0.7, and continues "
                    "by it. To measure the length of its steps from now on, pass rate=measured.",
                    measurement.method,
                )
