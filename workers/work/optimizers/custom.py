"""Steps of a custom inner optimiser: one worker at a time, whole vectors, its own instance.

Workers are stacked, and models are cut into blocks of columns, only where the class declares that
safe or the trial of ``core/trial.py`` shows that the numbers stay the same.

Attributes that the optimiser changes on ``self`` belong to one worker. They are serialised into a
row of the worker's state, so that they are checkpointed, sent and rolled back like the moments.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import cast

import numpy as np
from numpy.typing import NDArray

from offbeat.core.capabilities import find_custom_parts, get_declared
from offbeat.core.errors import ConfigError
from offbeat.core.instances import (
    copy_instance,
    dump_changes,
    find_changes,
    find_generators,
    load_changes,
)
from offbeat.core.state import deserialize_tree, serialize_tree
from offbeat.core.tensors import is_tensor, to_device, to_numpy
from offbeat.core.trial import (
    LATE_STEP,
    SCALES,
    Case,
    Form,
    Trial,
    Verdicts,
    draw_rows,
    isolated_trial,
)
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.optimizers.contract import InnerOptimizer

INSTANCE = "inner.instance"  # the key of a worker's serialised attributes
LENGTH_BYTES = 8  # at the start of that row; a length of zero stands for a fresh instance
SPARE_BYTES = 1024  # for numbers that get more digits
STEPS = (1, 2, 3, LATE_STEP - 1, LATE_STEP, LATE_STEP + 1)


@dataclass(frozen=True)
class InnerVerdict:
    """Which fast paths leave an inner optimiser's results unchanged."""

    stacks: bool
    slices: bool


_FORMS = Verdicts[InnerVerdict]()
_ROW_BYTES = Verdicts[dict[int, int]]()  # by the size of the model
_BUILTIN = Verdicts[bool]()


def is_builtin(inner: InnerOptimizer) -> bool:
    """Return whether no custom optimiser is in ``inner``."""
    known = _BUILTIN.get(inner)
    if known is None:
        known = not find_custom_parts(inner)
        _BUILTIN.store(inner, known)
    return known


def make_instance_rows(inner: InnerOptimizer, n: int, d: int) -> dict[str, NDArray]:
    """Return the rows in which n workers keep the attributes of ``inner``, if it changes any.

    Raises:
        ConfigError: Its steps depend on attributes that cannot be saved.
    """
    if is_builtin(inner):
        return {}
    sizes = _ROW_BYTES.get(inner) or {}
    if d not in sizes:
        sizes[d] = _measure_state(inner, d)
        _ROW_BYTES.store(inner, sizes)
    return {INSTANCE: np.zeros((n, sizes[d]), np.uint8)} if sizes[d] else {}


def forget_verdicts(inner: object) -> None:
    """Try ``inner`` again when it is next used, since its settings may have changed."""
    _FORMS.forget(inner)
    _ROW_BYTES.forget(inner)


def step_custom(
    inner: InnerOptimizer,
    task: Task,
    y: NDArray,
    g: NDArray,
    rate: NDArray,
    t: list[int],
    moments: Sequence[NDArray],
    instances: NDArray | None,
) -> None:
    """Make one step of k workers in place. ``instances`` are their rows of attributes, if any."""
    if instances is None:
        verdict = _choose_forms(inner, task, y.shape[1])
        if verdict.stacks:
            step = inner.step_in_blocks if verdict.slices else partial(inner.rows, task)
            step(y, g, rate, t, *moments)
            return
    for j in range(len(y)):
        row = slice(j, j + 1)
        instance = inner if instances is None else _load_instance(inner, to_numpy(instances[j]))
        instance.rows(task, y[row], g[row], rate[row], t[row], *(moment[row] for moment in moments))
        if instances is not None:
            packed = _pack_instance(instance, inner, instances.shape[1])
            instances[j] = to_device(packed, instances.device) if is_tensor(instances) else packed


def compare_forms(inner: InnerOptimizer, task: Task, d: int) -> InnerVerdict:
    """Return which of stacked workers and blocks of columns give the numbers of single rows."""
    trial = Trial(partial(_run_steps, inner, task), d, [inner], shorten=True)
    if trial.run(Form.SINGLE_ROWS, SCALES[0]).failed:  # it may need a row for every node of a round
        return InnerVerdict(stacks=True, slices=False)
    stacks = trial.compare(Form.STACKED)
    slices = _has_plain_rows(inner) and trial.compare(Form.COLUMN_BLOCKS)
    return InnerVerdict(bool(stacks), bool(slices))


def _has_plain_rows(inner: InnerOptimizer) -> bool:
    return type(inner).rows is InnerOptimizer.rows


def _choose_forms(inner: InnerOptimizer, task: Task, d: int) -> InnerVerdict:
    """Return the fast paths for ``inner``: the declared ones, or else those of a cached trial."""
    declared = get_declared(inner)
    if declared is not None:
        return InnerVerdict(
            declared.batch_invariant, declared.elementwise and _has_plain_rows(inner)
        )
    verdict = _FORMS.get(inner)
    if verdict is None:
        verdict = compare_forms(inner, task, d)
        _FORMS.store(inner, verdict)
    return verdict


def _run_steps(inner: InnerOptimizer, task: Task, case: Case) -> list[NDArray]:
    """Return how far each step of a copy of ``inner`` moves made-up models."""
    rng = np.random.default_rng(0)
    y = case.draw(rng)
    k, d = y.shape
    rate = np.linspace(0.05, 0.1, k)[:, None]
    blocks = [slice(None, d // 3), slice(d // 3, None)] if d >= 3 else [slice(None)]
    instance = copy_instance(inner, [task])
    state = instance.blank(k, y[0])
    moments = [state[name] for name in instance.moments]
    moves = []
    for step in STEPS:
        before = y.copy()
        g = case.draw(rng)
        t = [step + j for j in range(k)] if moments else []
        for row in case.split_rows():
            if case.form is Form.COLUMN_BLOCKS:
                for block in blocks:
                    own_moments = [moment[row, block] for moment in moments]
                    instance.step(y[row, block], g[row, block], rate[row], t[row], *own_moments)
            else:
                own_moments = [moment[row] for moment in moments]
                instance.rows(task, y[row], g[row], rate[row], t[row], *own_moments)
        moves.append(y - before)
    return moves


# -- State on self -------------------------------------------------------------------------------


class _FlatModel:
    """Stands in for the task where none is at hand: one tensor, and no matrices."""

    matrices = ()

    def __init__(self, d: int) -> None:
        self.dim = d
        self.tensors = [d]
        self.parts = {"0": slice(0, d)}


def _measure_state(inner: InnerOptimizer, d: int) -> int:
    """Return the bytes of a row for the attributes of ``inner``; 0 if it needs none."""
    with isolated_trial(inner):
        try:
            used = copy_instance(inner)
            sizes = []
            for _ in range(2 * len(STEPS)):
                _step_once(used, d)
                if not find_changes(used, inner):
                    continue
                sizes.append(len(serialize_tree(dump_changes(used, inner))))
            if not sizes:
                return 0
            changes = dump_changes(used, inner)
            carried = copy_instance(inner)  # with the state of ``used``, but fresh generators
            vars(carried).update({name: vars(used)[name] for name in changes})
            fresh_step = _step_once(copy_instance(inner), d)
            matters = not np.array_equal(_step_once(carried, d), fresh_step)
        except Exception:  # the trial only observes; the run reports any error that it also hits
            return 0
    names = ", ".join(f"{type(inner).__name__}.{name}" for name in changes)
    try:
        load_changes(copy_instance(inner), changes)
    except ConfigError as error:
        if matters:
            raise ConfigError(f"Each worker needs its own {names}. {error}") from None
        return 0
    if sizes[-1] - sizes[len(sizes) // 2] > LENGTH_BYTES and not matters:
        return 0  # a log that grows, and that the steps do not read
    return LENGTH_BYTES + max(sizes) + SPARE_BYTES


def _step_once(inner: InnerOptimizer, d: int) -> NDArray:
    """Return a made-up model after a step of ``inner``, which always gets the same inputs."""
    y, g = draw_rows(np.random.default_rng(0), (1.0, 1.0), d)[:, None]
    state = inner.blank(1, y[0])
    moments = [state[name] for name in inner.moments]
    with isolated_trial(inner):
        task = cast(Task, _FlatModel(d))
        inner.rows(task, y, g, np.full((1, 1), 0.1), [1] if moments else [], *moments)
    return y


def _load_instance(inner: InnerOptimizer, row: NDArray) -> InnerOptimizer:
    instance = copy_instance(inner, find_generators(inner))
    length = int.from_bytes(row[:LENGTH_BYTES].tobytes(), "little")
    if length:
        load_changes(
            instance, deserialize_tree(row[LENGTH_BYTES : LENGTH_BYTES + length].tobytes())
        )
    return instance


def _pack_instance(instance: InnerOptimizer, inner: InnerOptimizer, size: int) -> NDArray:
    changes = dump_changes(instance, inner)
    data = serialize_tree(changes)
    if LENGTH_BYTES + len(data) > size:
        raise ConfigError(
            f"{type(inner).__name__} keeps state on self that grows from step to step "
            f"({', '.join(changes)}). Each worker's state must have a fixed size: allocate it in "
            "__init__, or name it in moments."
        )
    packed = len(data).to_bytes(LENGTH_BYTES, "little") + data
    return np.frombuffer(bytearray(packed.ljust(size, b"\0")), np.uint8)
