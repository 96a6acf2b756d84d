"""Properties that every compressor must have, followed by checks of each one's own theory."""

import math
import re

import numpy as np
import pytest
import torch
from devices import DEVICES, simulate_named_device  # noqa: F401
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from offbeat.algorithms.compression import COMPRESSORS, coding, decode
from offbeat.algorithms.compression.coding import (
    CHUNK,
    BitReader,
    entropy_bits,
    pack,
    packed_size,
    read_support,
    subsets,
    support_plan,
    unpack,
    write_support,
)
from offbeat.algorithms.compression.contract import HEADER, MAX_ENTRIES
from offbeat.algorithms.compression.kashin import hadamard
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.tensors import to_numpy

# Every registered compressor has a row here, under its name.
TABLE = {
    "identity": ["identity"],
    "topk": ["topk(0.1)", "topk(3)", "topk(1.0)", "topk(2, chunk=5)", "topk(0.3, chunk=35)"],
    "randk": ["randk(0.2)", "randk(0.9)", "randk(2, unbiased=true)"],
    "threshold": ["threshold(0.5)"],
    "bernoulli": ["bernoulli(0.3)"],
    "sign": ["sign"],
    "scaled-sign": ["scaled-sign"],
    "qsgd": ["qsgd(4)", "qsgd(300)", "qsgd(2, norm='max')"],
    "terngrad": ["terngrad"],
    "natural": ["natural"],
    "natural-dithering": ["natural-dithering(3)", "natural-dithering(20)"],
    "kashin": ["kashin", "kashin(4, redundancy=1.0)"],
    "quantile": ["quantile", "quantile(1)", "quantile(3)"],
    "powersgd": ["powersgd", "powersgd(1, 4)", "powersgd(3, 5, steps=3)"],
    "statistical": ["statistical"],
    "layerwise": ["layerwise(topk(0.3))", "layerwise(qsgd(2))"],
    "absmax": ["absmax(block=7)", "absmax(4, 5)"],
    "int8": ["int8"],
    "int4": ["int4"],
    "int1": ["int1"],
    "rotated1": ["rotated1"],
    "bf16": ["bf16"],
    "fp16": ["fp16"],
    "contractive": ["contractive(qsgd(2))", "contractive(natural)"],
    "compose": [
        "compose(topk(0.3), bf16)",
        "compose(topk(2, chunk=8), quantile(2))",
        "compose(topk(0.5), qsgd(2))",
        "compose(randk(0.5), natural)",
        "compose(randk(0.5, unbiased=true), qsgd(4))",
        "compose(threshold(0.5), scaled-sign)",
        "compose(bernoulli(0.5), natural)",
    ],
    "dct": ["dct(topk(2, chunk=8), 8)", "dct(qsgd(4), 5)"],
    "clip": ["clip(1.0)", "clip(30.0)"],
    "induced": [
        "induced(topk(0.3), qsgd(2))",
        "induced(randk(0.3), natural)",
        "induced(topk(0.3), randk(0.5, unbiased=true))",
    ],
    "blocks": [
        "blocks(scaled-sign, 4)",
        "blocks(topk(2), 5)",
        "blocks(quantile(2), 9)",
        "blocks(threshold(0.5), 3)",
        "blocks(blocks(qsgd(2), 3), 7)",
    ],
}
ALL = [text for texts in TABLE.values() for text in texts]
EACH_COMPRESSOR = pytest.mark.parametrize("text", ALL)
FEW_EXAMPLES = settings(max_examples=12, deadline=None)


def make(text):
    return COMPRESSORS.parse(text)


def make_rng(seed=0):
    return np.random.default_rng(seed)


def gaussian(*shape, seed=0, dtype=np.float64):
    return make_rng(seed).standard_normal(shape).astype(dtype)


def assert_identical(a, b):
    assert a.dtype == b.dtype
    assert a.shape == b.shape
    assert a.tobytes() == b.tobytes()


def vectors(dtype, least):
    """Generate hard cases: ties, zeros, one entry, mixed magnitudes (0 or at least ``least``)."""
    size = 2.0**60 if dtype is np.float32 else 2.0**90
    numbers = st.one_of(
        st.sampled_from([0.0, -0.0, 1.0, -1.0, 0.5]),
        st.floats(least, size, width=32),
        st.floats(-size, -least, width=32),
    )
    return hnp.arrays(dtype, st.integers(1, 40), elements=numbers)


ANY_VECTOR = st.one_of(vectors(np.float32, 2.0**-100), vectors(np.float64, 2.0**-100))


@pytest.mark.each(3)
@EACH_COMPRESSOR
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_device_tensors_compress_to_the_same_frames_as_arrays(text, name, dtype):
    """Includes ties, zeros, and huge and tiny numbers. Decoding on the device is exact too."""
    c = make(text)
    device = torch.device(name)
    if (name, dtype) == ("mps", np.float64):
        pytest.skip("mps has no float64")
    x = gaussian(3, 70, dtype=dtype)
    x[0, :40] = np.repeat([1, -1], 20)
    x[1, ::3] = 0
    x[2] *= np.float32(2.0) ** np.linspace(-60, 60, 70).astype(dtype)
    for rows in (x, x[1]):
        here = c.compress(rows, make_rng(1))
        there = c.compress(torch.from_numpy(rows).to(device), make_rng(1))
        if "powersgd" in text:  # its products are summed in a different order
            top = np.abs(rows).max(-1, keepdims=True)
            tolerance = 100 * np.finfo(dtype).eps
            np.testing.assert_allclose(there.dense() / top, here.dense() / top, atol=tolerance)
        elif re.search(r"scaled-sign|int1|qsgd\(\d+\)|natural-dithering", text):  # and their norms
            np.testing.assert_allclose(there.dense(), here.dense(), rtol=8 * np.finfo(dtype).eps)
        else:
            assert there.encode() == here.encode()
        read = there.dense(device)
        assert (read.device.type, str(read.dtype)) == (device.type, f"torch.{there.dtype}")
        assert_identical(read.cpu().numpy(), there.dense())


@pytest.mark.each(5)
@EACH_COMPRESSOR
@pytest.mark.parametrize("name", [None, *DEVICES])
def test_add_to_equals_adding_the_dense_values(text, name):
    x = gaussian(2, 3, 70, dtype=np.float32)
    for rows in (x, x[0, 0]):
        sent = make(text).compress(rows, make_rng(1))
        for message in (sent, decode(sent.encode())):
            dense = message.dense()
            assert message.is_finite()
            for scale in (1.0, -0.3):
                start = gaussian(*dense.shape, seed=2, dtype=np.float32)
                target = start.copy() if name is None else torch.tensor(start, device=name)
                message.add_to(target, scale)
                assert_identical(to_numpy(target), start + scale * dense)
            assert_identical(message.dense(), dense)


@pytest.mark.parametrize("name", DEVICES)
def test_bf16_of_the_largest_number_is_finite_on_a_device(name):
    x = torch.tensor([3.4e38, -3.4e38, 1.0], device=name)
    assert np.isfinite(make("bf16").compress(x).dense()).all()
    if name != "mps":
        with pytest.raises(ConfigError, match="too large for float32"):
            make("bf16").compress(x.double() * 10)


def test_quantile_of_the_largest_number_is_finite():
    x = np.full(9, np.finfo(np.float64).max)
    for text in TABLE["quantile"]:
        np.testing.assert_allclose(decode(make(text).compress(x).encode()).dense(), x, rtol=1e-15)


def test_tensors_of_unsupported_dtypes_are_refused():
    for text in ("topk(0.1)", "natural"):
        for dtype in (torch.bfloat16, torch.int64):
            with pytest.raises(ConfigError, match="compresses float32 or float64"):
                make(text).compress(torch.ones(3).to(dtype), make_rng())


def test_every_registered_compressor_is_in_the_table():
    assert set(TABLE) == set(COMPRESSORS) - {"rotated2"}  # which has no message
    for name, texts in TABLE.items():
        assert all(make(text).spec.name == name for text in texts)


@pytest.mark.each(10)
@EACH_COMPRESSOR
@FEW_EXAMPLES
@given(x=ANY_VECTOR, seed=st.integers(0, 9))
def test_encoding_round_trips_and_sizes_are_exact(text, x, seed):
    before = x.copy()
    message = make(text).compress(x, make_rng(seed))
    frames = message.encode()
    lengths = [len(frame) for frame in frames]
    assert message.sizes.tolist() == decode(frames).sizes.tolist() == lengths
    assert message.sizes.dtype == np.int64
    assert message.nbytes == sum(lengths)
    assert_identical(decode(frames).dense(), message.dense())
    assert_identical(decode(frames, d=len(x)).dense(), message.dense())
    assert decode(frames).nbytes == message.nbytes
    assert decode(frames).encode() == frames
    assert_identical(x, before)
    assert message.dense().shape == x.shape
    assert message.dense().dtype == x.dtype
    assert_identical(make(text).compress(x, make_rng(seed)).dense(), message.dense())  # repeatable


@pytest.mark.each(6)
@EACH_COMPRESSOR
@FEW_EXAMPLES
@given(x=ANY_VECTOR)
def test_a_message_shares_no_memory_with_its_input_or_output(text, x):
    message = make(text).compress(x, make_rng())
    then = message.dense()
    message.dense()[:] = 7
    x[:] = 7
    assert_identical(message.dense(), then)


@pytest.mark.each(3)
@EACH_COMPRESSOR
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_rows_do_not_depend_on_their_batch(text, dtype):
    c = make(text)
    x = gaussian(2, 3, 37, dtype=dtype)
    x[0, 1] = 0
    whole = c.compress(x, make_rng(3))
    assert whole.dense().shape == x.shape
    one = make_rng(3)
    rows = x.reshape(6, 37)
    alone = [c.compress(row, one) for row in rows]
    for row, message in zip(whole.dense().reshape(6, 37), alone, strict=True):
        assert_identical(row, message.dense())
    frames = whole.encode()
    assert frames == [frame for message in alone for frame in message.encode()]
    assert whole.sizes.tolist() == [len(frame) for frame in frames]
    assert whole.nbytes == sum(map(len, frames))
    assert_identical(decode(frames).dense().reshape(x.shape), whole.dense())
    addressed = c.compress(rows, [make_rng(i) for i in range(6)])
    for i, row in enumerate(addressed.dense()):
        assert_identical(row, c.compress(rows[i], make_rng(i)).dense())


@pytest.mark.wide
@pytest.mark.parametrize(
    "text", ["qsgd", "terngrad", "natural", "natural-dithering", "scaled-sign"]
)
@pytest.mark.parametrize("shape", [(3 * CHUNK // 1000, 1000), (2, CHUNK + 9)])
def test_rows_do_not_depend_on_internal_chunking(text, shape):
    x = gaussian(*shape, dtype=np.float32)
    whole = make(text).compress(x, make_rng(3))
    one = make_rng(3)
    for i, row in enumerate(whole.dense()):
        message = make(text).compress(x[i], one)
        assert_identical(message.dense(), row)
        assert message.nbytes == whole.sizes[i]


@EACH_COMPRESSOR
def test_zero_stays_zero(text):
    if text == "sign":
        return
    for d in (1, 9):
        assert not make(text).compress(np.zeros((2, d), np.float32), make_rng()).dense().any()


@EACH_COMPRESSOR
def test_invalid_inputs_are_refused(text):
    c = make(text)
    for bad in ([1.0, np.nan], [np.inf, 0.0], np.zeros(0), np.zeros(3, int), np.float64(1)):
        with pytest.raises(ConfigError, match="compress"):
            c.compress(np.asarray(bad), make_rng())
    with pytest.raises(ConfigError, match="rows of at most"):
        c.compress(np.broadcast_to(np.float32(1), MAX_ENTRIES + 1), make_rng())
    if c.draws:
        with pytest.raises(ConfigError, match="generator"):
            c.compress(np.ones(3))
        with pytest.raises(ConfigError, match="generator"):
            c.compress(np.ones((3, 2)), [make_rng()])


def sample_outputs(c, x, n=500):
    """Return ``n`` independent samples of C(x), as ``[n, d]``."""
    return c.compress(np.tile(x, (n, 1)), make_rng(1)).dense()


CASES = {
    "gaussian": gaussian(60),
    "one": np.eye(1, 60)[0],
    "equal": np.ones(60),
    "spread": 2.0 ** -np.arange(60) * np.where(np.arange(60) % 2, 1, -1),
    "third": np.full(60, 4 / 3),
    "single": np.array([-0.3]),
}


@pytest.mark.each(22)
@EACH_COMPRESSOR
@pytest.mark.parametrize("case", CASES)
def test_alpha_and_omega_hold(text, case):
    """E ||C(x) - x||^2 is within the bound, up to five standard errors of the sample mean."""
    c = make(text)
    x = CASES[case]
    alpha = c.alpha(len(x))
    omega = c.omega(len(x))
    has_no_bound = text.split("(")[0] in ("sign", "clip", "statistical") or "threshold" in text
    assert (alpha is None and omega is None) == has_no_bound
    y = sample_outputs(c, x) if c.draws else c.compress(x[None]).dense()
    error = ((y - x) ** 2).sum(axis=1) / (x @ x)
    margin = 5 * error.std() / len(error) ** 0.5 + 1e-12
    if alpha is not None:
        assert 0 < alpha <= 1
        assert error.mean() <= 1 - alpha + margin
        if not c.draws:
            assert error.max() <= 1 - alpha + 1e-12
    if omega is not None:
        assert error.mean() <= omega + margin
        off = y.mean(axis=0) - x
        # Allowance for outcomes too rare to show in the deviation.
        rare = 10 * np.abs(y).max() / len(y)
        assert (np.abs(off) <= 6 * y.std(axis=0) / len(y) ** 0.5 + rare).all()


@pytest.mark.each(7)
@EACH_COMPRESSOR
@FEW_EXAMPLES
@given(x=vectors(np.float32, 2.0**-60))
def test_alpha_holds_for_every_vector(text, x):
    c = make(text)
    alpha = c.alpha(len(x))
    wide = x.astype(np.float64)
    if c.draws or alpha is None:
        return
    error = ((c.compress(x).dense() - wide) ** 2).sum()
    rounding = 1e-12 if text.startswith("dct") else 0.0  # of the transform and its inverse
    assert error <= ((1 - alpha) * (1 + 1e-5) + rounding) * (wide @ wide)


def test_denormal_and_huge_inputs_stay_finite_or_are_refused():
    tiny = np.float32(1e-45)
    small = np.float32(1e-39)
    denormal = np.array([tiny, -3 * tiny, small, 0], np.float32)
    huge = np.array([3.4e38, -3e38, 1e-45, 0], np.float32)
    refused = []
    for text in ALL:
        for x in (denormal, huge):
            try:
                message = make(text).compress(x, make_rng())
            except ConfigError as error:  # the norm or the next power of two overflows
                refused.append((x is huge, "large" in str(error) or "power" in str(error)))
                continue
            y = message.dense()
            assert_identical(decode(message.encode()).dense(), y)
            assert np.isfinite(y).all(), text
            assert x is denormal or y.any() or make(text).draws, text
    assert set(refused) == {(True, True)}
    for text in ("qsgd(4)", "terngrad"):
        y = sample_outputs(make(text), denormal)
        assert np.abs(y.mean(axis=0, dtype=np.float64) - denormal).max() < 0.2 * small


@pytest.mark.each(4)
@EACH_COMPRESSOR
def test_malformed_frames_raise_peer_error(text):
    for d in (1, 13, 200):
        for frame in make(text).compress(gaussian(2, d, dtype=np.float32), make_rng()).encode():
            for end in range(0, len(frame), 1 + len(frame) // 100):
                with pytest.raises(PeerError):
                    decode([frame[:end]])
            with pytest.raises(PeerError):
                decode([frame + b"\0"])
            with pytest.raises(PeerError):
                decode([frame], d=d + 1)
            noise = make_rng(d)
            for _ in range(50):
                wrong = bytearray(frame)
                for at in noise.integers(len(frame), size=noise.integers(1, 4)):
                    wrong[at] = noise.integers(256)
                try:
                    message = decode([wrong], d=d)
                except PeerError:
                    continue
                assert message.dense().shape == (d,)


@given(junk=st.binary(max_size=60), number=st.integers(0, 18), kind=st.integers(0, 1))
def test_random_bytes_decode_or_raise_peer_error(junk, number, kind):
    for frame in (junk, bytes([0xFB, 1, number, kind, 40, 0, 0, 0]) + junk):
        try:
            message = decode([frame], d=40)
        except PeerError:
            continue
        assert message.dense().shape == (40,)


def test_oversized_or_deeply_nested_frames_are_refused():
    with pytest.raises(PeerError, match="0 frames"):
        decode([])
    one = make("topk(1)").compress(np.ones(5, np.float32)).encode()
    two = make("topk(1)").compress(np.ones(6, np.float32)).encode()
    with pytest.raises(PeerError, match="differ"):
        decode(one + two)
    deep = b""
    for _ in range(12):
        deep = bytes([0xFB, 1, 8, 0, 5, 0, 0, 0]) + np.float64(1).tobytes() + deep
    with pytest.raises(PeerError, match="deeper"):
        decode([deep])
    with pytest.raises(PeerError, match="at most"):
        decode([bytes([0xFB, 1, 1, 0, 255, 255, 255, 255])])
    # Nested frames of coefficients, where each level expands the size eightfold.
    empty = np.float64(1).tobytes() + bytes([1, 0, 1, 0, 0, 0, 0, 0, 1])
    inner = bytes([0xFB, 1, 4, 1]) + (2**15).to_bytes(4, "little") + empty
    framed = bytes([0xFB, 1, 14, 1]) + (2**12).to_bytes(4, "little") + bytes(8) + inner
    with pytest.raises(PeerError, match="deeper"):
        decode([bytes([0xFB, 1, 14, 1]) + (1000).to_bytes(4, "little") + bytes(8) + framed])


def test_frames_with_out_of_range_numbers_are_refused():
    scaled = make("contractive(qsgd(2))").compress(np.ones(5, np.float32), make_rng()).encode()[0]
    half = make("fp16").compress(np.ones(5, np.float32)).encode()[0]
    for factor in (0.0, -0.5, 1.5, 1e300, np.nan):
        with pytest.raises(PeerError, match=r"factor|finite"):
            decode([scaled[:HEADER] + np.float64(factor).tobytes() + scaled[HEADER + 8 :]])
    with pytest.raises(PeerError, match="not finite"):
        decode([half[:HEADER] + np.int16(120).tobytes() + half[HEADER + 2 :]])


@pytest.mark.parametrize(
    ("text", "least"), [("qsgd(7, norm='max')", 1.15), ("qsgd(128)", 1.3), ("natural", 1.4)]
)
def test_levels_cost_little_more_than_their_entropy(text, least):
    """Plain bit packing would cost 1.5 to 2.5 times the entropy."""
    message = make(text).compress(gaussian(10**5, dtype=np.float32), make_rng())
    _, counts = np.unique(message.dense(), return_counts=True)
    entropy = -(counts / 10**5 * np.log2(counts / 10**5)).sum() * 10**5 / 8
    assert entropy < message.nbytes < least * entropy


def test_the_deepest_allowed_nesting_round_trips():
    c = make("contractive(induced(randk(0.9), natural))")
    for size in (20, 30, 40):
        c = COMPRESSORS["blocks"](c, size)
    message = c.compress(gaussian(100), make_rng())
    assert_identical(decode(message.encode()).dense(), message.dense())
    with pytest.raises(ConfigError, match="7 deep"):
        COMPRESSORS["blocks"](c, 5)


@pytest.mark.parametrize("d", [7, 1000, 2**15, 300_001])
@pytest.mark.parametrize("values", ["gaussian", "ties", "equal", "sparse"])
def test_topk_is_a_stable_sort(d, values):
    x = gaussian(d, seed=d, dtype=np.float32)
    if values == "ties":
        x = np.round(x * 2)
    elif values == "equal":
        x[:] = 1
    elif values == "sparse":
        x[make_rng(1).random(d) < 0.999] = 0
    for k in (1, d // 100 + 1, d // 3 + 1, d):
        expected = np.zeros_like(x)
        kept = np.argsort(-np.abs(x), kind="stable")[:k]
        expected[kept] = x[kept]
        np.testing.assert_array_equal(make(f"topk({k})").compress(x).dense(), expected)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_topk_of_many_rows_is_a_stable_sort(dtype):
    """Covers rows with and without ties, and more rows than fit in one chunk."""
    x = gaussian(1500, 100, dtype=dtype)
    x[::3] = np.round(x[::3])
    x[::7] = 0
    assert x.size > CHUNK
    kept = np.sort(np.argsort(-np.abs(x), axis=1, kind="stable")[:, :10], axis=1)
    message = make("topk(10)").compress(x)
    np.testing.assert_array_equal(message.index, kept)
    np.testing.assert_array_equal(message.values.dense(), np.take_along_axis(x, kept, axis=1))


def test_topk_is_exact_when_its_threshold_sample_is_misleading():
    """The large entries lie either only between the sampled positions or only at them."""
    d = 2**18
    for at in (slice(1, None, d // 2**13), slice(0, None, d // 2**13)):
        x = gaussian(d, dtype=np.float32)
        x[at] *= 1000
        kept = np.argsort(-np.abs(x), kind="stable")[:4000]
        dense = make("topk(4000)").compress(x).dense()
        np.testing.assert_array_equal(np.flatnonzero(dense), np.sort(kept))


@pytest.mark.parametrize(("k", "text"), [(10**4, "topk(0.01)"), (10**3, "topk(0.001)")])
def test_rice_coded_indices_are_near_the_entropy_bound(k, text):
    """They are within 1% of log2 C(d, k)."""
    d = 10**6
    index = np.sort(make_rng().choice(d, k, replace=False))
    bits = 8 * (len(write_support(index, d)) - 1)
    assert bits <= 1.01 * entropy_bits(d, k)
    assert bits / k == pytest.approx({10**4: 8.11, 10**3: 11.5}[k], abs=0.02)
    message = make(text).compress(gaussian(d, dtype=np.float32))
    payload = message.nbytes - 2 * HEADER
    assert payload == pytest.approx(4 * k + bits / 8, rel=2e-3)


def test_frame_sizes_at_one_percent_of_a_million_entries():
    x = gaussian(10**6, dtype=np.float32)
    sizes = {
        "topk(0.01)": 50_150,
        "compose(topk(0.01), bf16)": 30_150,
        "randk(0.01)": 2 * HEADER + 8 + 40_000,
        "identity": HEADER + 4_000_000,
    }
    for text, nbytes in sizes.items():
        assert len(make(text).compress(x, make_rng()).encode()[0]) == pytest.approx(nbytes, abs=60)


@pytest.mark.parametrize(
    ("d", "k", "bits"), [(124, 12, 5.00), (10**4, 100, 8.08), (10**6, 10**4, 8.11)]
)
def test_bits_per_index_match_the_reference_values(d, k, bits):
    index = np.sort(np.stack([make_rng(i).choice(d, k, replace=False) for i in range(30)]), axis=1)
    sizes, tags = support_plan(index.ravel(), np.full(30, k), d)
    assert (tags & 3 == 0).mean() > 0.9  # Rice
    assert 8 * (sizes.mean() - 1) / k == pytest.approx(bits, abs=8.5 / k + 0.02)
    assert 8 * (sizes.mean() - 1) / k >= entropy_bits(d, k) / k


def test_payload_sizes_match_their_formulas():
    for d in (1, 8, 124, 1001):
        x = gaussian(d, dtype=np.float32)
        formula = {
            "identity": 4 * d,
            "bf16": 2 * d,
            "sign": math.ceil(d / 8) + 4,
            "scaled-sign": math.ceil(d / 8) + 4,
            "natural": math.ceil(9 * d / 8) + 1,
            "qsgd(16)": math.ceil(d * 6 / 8) + 4 + 3,  # 2 bytes for s, 1 for the form
            "natural-dithering(15)": math.ceil(d * 5 / 8) + 4 + 3,
            "blocks(scaled-sign, 1024)": math.ceil(d / 8) + 4 + 4 + HEADER,
        }
        # Entropy coding may beat the formula.
        shorter = ("natural", "qsgd(16)", "natural-dithering(15)")
        for text, payload in formula.items():
            sent = make(text).compress(x, make_rng()).nbytes - HEADER
            assert sent == payload or (text in shorter and sent < payload)
    two = make("blocks(scaled-sign, 8)").compress(gaussian(1001, dtype=np.float32)).nbytes
    assert two == HEADER + 4 + 2 * HEADER + 126 + 4 * 126  # one byte and one scale per block


@given(data=st.data())
def test_supports_and_packed_integers_round_trip(data):
    d = data.draw(st.integers(1, 300))
    chosen = data.draw(st.sets(st.integers(0, d - 1)))
    index = np.array(sorted(chosen), np.int64)
    written = write_support(index, d)
    others = [np.arange(d), index, index[:0], index[:1], index]
    counts = np.array([len(other) for other in others])
    _, size, *_ = sizes = support_plan(np.concatenate(others), counts, d)[0]
    assert sizes.tolist() == [len(write_support(other, d)) for other in others]
    assert len(written) == size <= 1 + (d + 7) // 8
    source = BitReader(written)
    np.testing.assert_array_equal(read_support(source, d, len(index)), index)
    source.end()
    bits = data.draw(st.integers(1, 31))
    values = make_rng(d).integers(2**bits, size=d).astype(np.uint32)
    packed = pack(values, bits)
    assert len(packed) == packed_size(d, bits) == math.ceil(d * bits / 8)
    np.testing.assert_array_equal(unpack(BitReader(packed), d, bits), values)


def test_seeded_subsets_are_uniform_and_stable_across_releases():
    seeds = np.array([1, 2**64 - 1], np.uint64)
    assert subsets(seeds, 10, 3).tolist() == [[5, 7, 9], [2, 8, 9]]
    assert subsets(seeds, 5, 5).tolist() == [[0, 1, 2, 3, 4]] * 2
    many = subsets(np.arange(1000, dtype=np.uint64), 40, 20)  # some of these need a second draw
    for seed, chosen in enumerate(many):
        # SplitMix64, one number at a time
        state = seed
        seen = []
        while len(set(seen)) < 20:
            state = (state + 0x9E3779B97F4A7C15) % 2**64
            z = (state ^ state >> 30) * 0xBF58476D1CE4E5B9 % 2**64
            z = (z ^ z >> 27) * 0x94D049BB133111EB % 2**64
            seen.append(int(((z ^ z >> 31) >> 11) * (2.0**-53 * 40)))
        assert chosen.tolist() == sorted(set(seen))
    for k in (2, 5):  # k = 5 is drawn as its complement
        sets = subsets(np.arange(4200, dtype=np.uint64), 7, k)
        counts = np.unique(sets, axis=0, return_counts=True)[1]
        assert len(counts) == math.comb(7, k)
        chi2 = ((counts - 200) ** 2 / 200).sum()
        assert chi2 < 20 + 6 * 40**0.5


def test_topk_beats_its_worst_case_bound_on_gaussian_input():
    """The relative error is 0.50, and the bound 0.875 (d = 128, k = 16).

    For large d it is 1 - 2 (t phi(t) + Q(t)), where Q(t) = k / 2d.
    """
    x = gaussian(400, 128)
    y = make("topk(16)").compress(x).dense()
    assert make("topk(16)").alpha(128) == 16 / 128
    assert (((y - x) ** 2).sum(1) / (x**2).sum(1)).mean() == pytest.approx(0.50, abs=0.01)


def test_randk_attains_its_alpha_and_omega():
    x = gaussian(50)
    for text, value in (("randk(10)", 0.8), ("randk(10, unbiased=true)", 4.0)):
        error = ((sample_outputs(make(text), x, 4000) - x) ** 2).sum(1) / (x @ x)
        assert abs(error.mean() - value) < 5 * error.std() / 4000**0.5
    assert make("randk(10)").alpha(50) == 0.2
    assert make("randk(10, unbiased=true)").omega(50) == 4


def test_scaled_sign_error_matches_its_closed_form():
    x = gaussian(10**5)
    y = make("scaled-sign").compress(x).dense()
    alpha = np.abs(x).sum() ** 2 / (len(x) * (x @ x))
    assert ((y - x) ** 2).sum() / (x @ x) == pytest.approx(1 - alpha, rel=1e-9)
    assert alpha == pytest.approx(2 / math.pi, abs=0.01)
    bare = make("sign").compress(np.array([0.0, -0.0, -1e-300, 3.0]))
    assert bare.dense().tolist() == [1, 1, -1, 1]
    x[:] = 0
    x[0] = 1
    y = make("scaled-sign").compress(x).dense()
    assert ((y - x) ** 2).sum() == pytest.approx(1 - 1e-5)


def test_qsgd_has_the_published_alpha_and_omega():
    """gsgd_5 at d = 124: omega <= .484, alpha = .67 when scaled."""
    assert make("qsgd(16)").omega(124) == pytest.approx(0.484, abs=5e-4)
    assert make("contractive(qsgd(16))").alpha(124) == pytest.approx(0.67, abs=0.005)
    x = gaussian(124)
    levels = make("qsgd(16)").compress(x, make_rng()).dense() * 16 / np.linalg.norm(x)
    np.testing.assert_allclose(levels, np.round(levels), atol=1e-9)
    assert make("qsgd(4)").compress(np.array([-3.0]), make_rng()).dense().tolist() == [-3.0]


@pytest.mark.parametrize("text", ["qsgd(127)", "qsgd(127, norm='max')", "natural-dithering(100)"])
def test_quantisation_levels_never_exceed_the_maximum(text):
    """Rounding can make |x| / ||x|| exceed 1. Covers the int8 limit and subnormal inputs."""
    s = 100 if "natural" in text else 127
    for scale in (1e-42, 1e-15, 1.0, 1e30):
        x = gaussian(50_000, 1, dtype=np.float32) * np.float32(scale)
        x = np.pad(x, ((0, 0), (0, 2)))
        message = make(text).compress(x, make_rng())
        assert np.abs(message.levels).max() == s
        np.testing.assert_allclose(message.dense(), x, rtol=1 / 126)


def test_terngrad_attains_its_worst_case():
    d = 101
    x = np.ones(d)
    x[0] = 1 + d**0.5
    error = ((sample_outputs(make("terngrad"), x, 4000) - x) ** 2).sum(1) / (x @ x)
    assert abs(error.mean() - make("terngrad").omega(d)) < 5 * error.std() / 4000**0.5
    x = gaussian(300, 128)
    y = make("terngrad").compress(x, make_rng()).dense()
    assert set(np.unique(np.sign(y))) == {-1, 0, 1}


def test_natural_compression_attains_its_variance_of_one_eighth():
    x = np.full(200_000, 4 / 3)
    y = make("natural").compress(x, make_rng()).dense()
    assert set(np.unique(y)) == {1.0, 2.0}
    assert ((y - x) ** 2).sum() / (x @ x) == pytest.approx(0.1250, abs=1e-3)
    powers = np.array([2.0**-126, -(2.0**127), 1, 0], np.float32)
    assert_identical(make("natural").compress(powers, make_rng()).dense(), powers)


def test_natural_dithering_has_powers_of_two_of_the_norm():
    x = gaussian(300)
    for s, lowest in ((3, 0.25), (12, 2.0**-11)):
        levels = np.abs(make(f"natural-dithering({s})").compress(x, make_rng()).dense())
        levels /= np.linalg.norm(x)
        exponents = np.log2(levels[levels > 0])
        np.testing.assert_allclose(exponents, np.round(exponents), atol=1e-9)
        assert 2.0 ** exponents.min() >= lowest * (1 - 1e-9)
    assert make("natural-dithering(8)").omega(16) == 0.125 + (4 / 128) ** 2
    assert make("natural-dithering(2)").omega(16) == 0.125 + 2


@pytest.mark.parametrize("n", [1, 2, 64])
def test_hadamard_transform_is_symmetric_and_orthogonal(n):
    h = np.stack([hadamard(row) for row in np.eye(n)])
    np.testing.assert_array_equal(h, h.T)
    np.testing.assert_array_equal(h @ h, n * np.eye(n))
    assert (np.abs(h) == 1).all()


@pytest.mark.wide
def test_kashin_error_is_dimension_free_and_within_its_bound():
    """Ternary dithering at N = 2 d, on a Gaussian vector and on one with a single large entry."""
    c = make("kashin")
    for d in (64, 1024, 2**14):
        one = np.eye(1, d)[0]
        one[1:] = 1e-5
        for x, expected in ((gaussian(d), 0.25), (one, 0.02)):
            y = sample_outputs(c, x, max(20, 2**15 // d))
            error = ((y - x) ** 2).sum(1) / (x @ x)
            assert error.mean() == pytest.approx(expected, abs=0.05)
            assert error.mean() < c.omega(d)
            m = c.compress(x, make_rng()).inner.scale[0]
            assert m * (2 * d) ** 0.5 / (x @ x) ** 0.5 < 2.1  # K


def test_quantile_error_on_gaussian_input_and_in_the_worst_case():
    """The error is 7e-4 in blocks of 4096. One non-zero entry attains the bound."""
    x = gaussian(2**16, dtype=np.float32)
    message = make("blocks(quantile, 4096)").compress(x)
    assert ((message.dense() - x) ** 2).sum() / (x @ x) == pytest.approx(6.9e-4, rel=0.1)
    assert message.nbytes == pytest.approx(2**16 + 16 * (1 + 4 * 256) + 4 + 2 * HEADER, rel=1e-3)
    codes, counts = np.unique(make("quantile").compress(x).dense(), return_counts=True)
    assert len(codes) == 256
    assert np.median(counts) == pytest.approx(2**16 / 256, rel=0.1)
    one = np.eye(1, 21)[0]
    for bits, largest in ((1, 21), (2, 7), (3, 3), (8, 1)):
        c = make(f"quantile({bits})")
        assert c.alpha(21) == 1 / largest
        y = c.compress(one).dense()
        assert ((y - one) ** 2).sum() <= 1 - 1 / largest + 1e-12
    y = make("quantile(1)").compress(one).dense()  # zero counts as positive, so there is one group
    assert ((y - one) ** 2).sum() == pytest.approx(1 - 1 / 21)


def test_powersgd_projects_and_attains_its_alpha():
    same = np.eye(8).ravel()  # all singular values are equal
    c = make("powersgd(2, 8)")
    error = ((sample_outputs(c, same, 400) - same) ** 2).sum(1) / 8
    assert c.alpha(64) == 0.25
    np.testing.assert_allclose(error, 0.75, rtol=1e-9)
    x = gaussian(8 * 12)
    values = np.linalg.svd(x.reshape(8, 12), compute_uv=False) ** 2
    best = 1 - values[:2].sum() / values.sum()
    errors = []
    for steps in (1, 2, 8, 64):
        y = sample_outputs(make(f"powersgd(2, 12, steps={steps})"), x, 300)
        np.testing.assert_allclose(((y - x) ** 2).sum(1), x @ x - (y**2).sum(1), rtol=1e-9)
        errors.append((((y - x) ** 2).sum(1) / (x @ x)).mean())
    assert best < errors[2] < errors[1] < errors[0] < 0.75
    assert errors[3] == pytest.approx(best, rel=1e-3)
    low = np.outer(gaussian(9), gaussian(7)).ravel()
    np.testing.assert_allclose(make("powersgd(1, 7)").compress(low, make_rng()).dense(), low)
    assert (
        make("powersgd(3, 100)").compress(gaussian(950), make_rng()).nbytes
        == HEADER + 8 + 8 * 3 * 110
    )


def test_half_precision_formats_round_to_nearest_even():
    import torch

    x = np.concatenate([gaussian(5000, dtype=np.float32), np.float32([1e-40, 1e38, 0, -0.0])])
    expected = torch.from_numpy(x).to(torch.bfloat16).to(torch.float32).numpy()
    assert_identical(make("bf16").compress(x).dense(), expected)
    assert make("bf16").compress(np.float32([3.4e38])).dense()[0] < np.inf
    for scale in (1e-30, 1.0, 1e30):  # fp16 has a small range, so the row's exponent is sent too
        y = make("fp16").compress(x[:5000] * np.float32(scale)).dense() / np.float32(scale)
        assert np.abs(y - x[:5000]).max() < 2.0**-10 * np.abs(x).max()
        np.testing.assert_allclose(y, x[:5000], rtol=2.0**-11 + 1e-6, atol=1e-6)
    with pytest.raises(ConfigError, match="too large for float32"):
        make("bf16").compress(np.array([1e60]))


def test_alpha_and_omega_of_combined_compressors():
    d = 120
    composed = make("compose(topk(0.5), qsgd(4))")
    assert composed.alpha(d) == pytest.approx(0.5 / (1 + make("qsgd(4)").omega(60)))
    assert composed.omega(d) is None
    assert make("compose(topk(0.5), bf16)").alpha(d) == 0.5 * (1 - 2**-16)
    unbiased = make("compose(randk(0.5, unbiased=true), natural)")
    assert unbiased.omega(d) == 2 * 1.125 - 1
    assert make("induced(topk(0.25), natural)").omega(d) == pytest.approx(0.125 * 0.75)
    assert make("blocks(scaled-sign, 32)").alpha(10**6) == 1 / 32
    assert make("blocks(topk(8), 32)").alpha(40) == 8 / 32


def test_induced_compressor_has_less_variance():
    x = gaussian(100)
    plain, corrected = (
        ((sample_outputs(make(text), x) - x) ** 2).sum(1).mean()
        for text in ("qsgd(2)", "induced(topk(0.5), qsgd(2))")
    )
    assert corrected < 0.5 * plain


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        ("topk(0)", "greater than or equal to 1"),
        ("topk(1.5)", "less than or equal to 1"),
        ("topkk", 'did you mean "topk"'),
        ("compose(bf16, topk)", "needs a sparsifier"),
        ("compose(randk(0.1, unbiased=true), bf16)", "unbiased"),
        ("contractive(topk)", "is biased"),
        ("induced(qsgd, topk)", "contractive and an unbiased"),
        ("compose(topk(0.1), bf61)", 'did you mean "bf16"'),
        ("blocks(sign, 0)", "greater than or equal to 1"),
    ],
)
def test_invalid_specs_give_one_line_errors(text, expected_error):
    with pytest.raises(ConfigError, match=expected_error) as caught:
        make(text)
    assert "\n" not in str(caught.value)


def test_a_compressor_can_be_rebuilt_from_its_spec():
    for text in ALL:
        c = make(text)
        assert c.spec.portable()
        again = COMPRESSORS.table(c.spec.table())
        x = gaussian(20)
        assert again.compress(x, make_rng()).encode() == c.compress(x, make_rng()).encode()


@pytest.mark.parametrize("k", [40, 500, 900])
def test_both_subset_algorithms_agree(k, monkeypatch):
    seeds = np.array([1, 2**63], np.uint64)
    by_sorting = coding.subsets(seeds, 1000, k)
    monkeypatch.setattr(coding, "MANY", 16)
    np.testing.assert_array_equal(coding.subsets(seeds, 1000, k), by_sorting)


@pytest.mark.parametrize("b", [0, 1, 9])
@pytest.mark.parametrize("most", [255, 256, 70_000])
def test_rice_codes_are_read_across_chunks_and_refused_above_their_limit(most, b, monkeypatch):
    monkeypatch.setattr(coding, "CHUNK", 64)
    values = np.random.default_rng(0).geometric(0.2, 300)
    values[[0, 150, -1]] = most
    frame = coding.write_rice(values, b)
    source = BitReader(frame + b"\xff")
    np.testing.assert_array_equal(coding.read_rice(source, 300, b, most), values)
    assert source.left == 1
    with pytest.raises(PeerError, match=f"above {most - 1}"):
        coding.read_rice(BitReader(frame), 300, b, most - 1)
    with pytest.raises(PeerError, match="needs 300"):
        coding.read_rice(BitReader(frame[:-1]), 300, b, most)
