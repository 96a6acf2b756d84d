"""The stages of a compressed all-reduce, as pure functions of some blocks.

``partition`` has the rules. NumPy and torch run these functions as they are, and on a GPU
``fused`` compiles them. Each returns a tuple.
"""

from collections.abc import Sequence
from typing import Any

from offbeat.algorithms.compression.arrays import is_as_close
from offbeat.algorithms.compression.entry_scales import ScaledFormat, ScaledRows
from offbeat.algorithms.compression.row_formats import (
    Coding,
    RowFormat,
    choose,
    may_hold,
    measure_rows,
)
from offbeat.core.tensors import is_tensor

MAX_MISS = 2.0**-16  # of a block's largest entry: what rounding may add to its error

Results = Sequence[Any]


def encode_values(
    form: RowFormat, values: Any, factor: Any, errors: Any, coding: Coding
) -> tuple[Any, Any]:
    """Return the rows of ``factor`` times ``values [m, block]`` plus ``errors``, and new errors."""
    if is_tensor(factor) or factor != 1:
        values = values * factor
    return encode_with_errors(form, values, errors, coding)


def average_rows(form: RowFormat, by_node: Any, errors: Any, coding: Coding) -> tuple[Any, Any]:
    """Return the rows of the mean of ``by_node [n, m, nbytes]`` plus ``errors``, and new errors."""
    mean, is_active = _decode_mean(form, by_node, coding), None
    if isinstance(form, ScaledRows) and may_hold(coding.is_update):
        is_active = (form.read_codes(by_node) != 0).any(0)
    return encode_with_errors(form.for_means(), mean, errors, coding, is_active)


def decode_rows(form: RowFormat, rows: Any, coding: Coding) -> tuple[Any]:
    """Return the values ``[m, block]`` of ``rows``."""
    return (form.decode(rows, coding),)


def decode_and_check(form: RowFormat, rows: Any, coding: Coding) -> tuple[Any, Any]:
    """Return the values of ``rows``, and whether one of them is not finite."""
    return form.decode(rows, coding), form.has_overflow(rows)


def update_scales(form: ScaledFormat, rows: Any, peaks: Any, coding: Coding) -> tuple[Any, Any]:
    """Return the entries and the peaks of the scales that follow a mean's ``rows``."""
    return form.update_scales(rows, peaks, coding)


def add_nodes(values: Any) -> Any:
    """Return the sum of ``values [n, m, block]``. NumPy adds in the order of the nodes."""
    is_single = not is_tensor(values) and values[0].size == 1  # which ``sum`` would add pairwise
    return values.cumsum(0)[-1] if is_single else values.sum(0)


def encode_with_errors(
    form: RowFormat, values: Any, errors: Any, coding: Coding, is_active: Any = None
) -> tuple[Any, Any]:
    """Return the rows of ``values`` plus the ``errors`` that still apply, and the new errors.

    ``is_active`` marks the entries that are not zero on all nodes; by default, those of ``values``.
    """
    if errors is None:
        return form.encode(values, coding)[0], None
    errors = form.drop_stale_errors(choose(coding.had_overflow, 0.0, errors), coding)
    if may_hold(coding.may_be_clipped):
        errors = choose(coding.may_be_clipped, _drop_spike_errors(errors, values), errors)
    is_sent, owed = values != 0, errors + values
    sent = owed * is_sent if is_tensor(is_sent) or not is_sent.all() else owed
    rows, rounded = form.encode(sent, coding, is_sent if is_active is None else is_active)
    return rows, owed - rounded


def accepts_encoding(arguments: Results, expected: Results, actual: Results) -> bool:
    """Return whether fused results of ``encode_values`` are as good as the array code's."""
    form, values, factor, _, coding = arguments
    return _compare_rows(form, values * factor, coding, expected, actual)


def accepts_average(arguments: Results, expected: Results, actual: Results) -> bool:
    """Return whether fused results of ``average_rows`` are as good as the array code's."""
    form, by_node, _, coding = arguments
    mean = _decode_mean(form, by_node, coding)
    return _compare_rows(form.for_means(), mean, coding, expected, actual)


def _compare_rows(
    form: RowFormat, values: Any, coding: Coding, expected: Results, actual: Results
) -> bool:
    """Compare two pairs of rows and errors. With its error, each must stand for the same values."""
    reference, decoded = form.decode(expected[0], coding), form.decode(actual[0], coding)
    if not is_as_close(values, reference, decoded):
        return False
    if actual[1] is None:
        return True
    owed = reference + expected[1]
    is_unusable = ~owed.isfinite() | (measure_rows(expected[1]) + measure_rows(actual[1]) == 0)
    misses = abs(decoded + actual[1] - owed)
    return bool((is_unusable | (misses <= MAX_MISS * measure_rows(abs(owed) + abs(decoded)))).all())


def _decode_mean(form: RowFormat, by_node: Any, coding: Coding) -> Any:
    return add_nodes(form.decode(by_node, coding)) * (1 / len(by_node))


def _drop_spike_errors(errors: Any, values: Any) -> Any:
    """Return ``errors`` without the blocks in which they exceed ``values``."""
    largest = measure_rows(values)
    is_kept = (measure_rows(errors) <= largest) | (largest == 0)
    return errors * is_kept if is_tensor(is_kept) or not is_kept.all() else errors
