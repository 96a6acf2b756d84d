"""What crosses between the host and a device when a row is compressed and a message is added."""

import numpy as np
import pytest
import torch
from devices import DEVICES, count_transfers, simulate_named_device, track_memory  # noqa: F401

from offbeat.algorithms.compression import COMPRESSORS, arrays, decode
from offbeat.algorithms.compression.absmax import Absmax
from offbeat.algorithms.compression.halves import Half
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.runs import Runs
from offbeat.core.errors import ConfigError

SHAPES = [(256, 256), (256,), (128, 256)]
D = 256 * 256 + 256 + 128 * 256
ROW_BYTES = 4 * D
SLACK = 0.003  # for scales, norms and constants

# In rows of float32: to the host and to the device when compressing, to the device when decoding.
TRANSFERS = {
    "identity": (1, 0, 1),
    "topk(0.01)": (0.02, 0, 0.02),
    "topk(4, chunk=400)": (0.02, 0, 0.02),
    "randk(0.01)": (0.01, 0.01, 0.02),
    "threshold(2.576)": (0.02, 0, 0.02),
    "layerwise(topk(0.01))": (0.02, 0, 0.02),
    "blocks(topk(0.01), 10000)": (0.02, 0, 0.02),
    "compose(topk(0.01), bf16)": (0.02, 0, 0.015),
    "compose(topk(0.01), quantile(2))": (0.02, 0, 0.0125),
    "contractive(randk(0.01, unbiased=true))": (0.01, 0.01, 0.02),
    "induced(topk(0.01), randk(0.01, unbiased=true))": (0.03, 0.03, 0.04),
    "sign": (1 / 32, 0, 1 / 32),
    "scaled-sign": (1 / 32, 0, 1 / 32),
    "layerwise(scaled-sign)": (1 / 32, 0, 1 / 32),
    "absmax(8)": (0.25, 0, 0.25),
    "absmax(4)": (0.125, 0, 0.125),
    "int8": (33 / 128, 0, 33 / 128),
    "int4": (17 / 128, 0, 17 / 128),
    "int1": (6 / 128, 0, 5 / 128),  # the mean of a block leaves the device as float64
    "rotated1": (5 / 128, 0, 5 / 128),
    "bf16": (0.5, 0, 0.5),
    "fp16": (0.5, 0, 0.5),
    "powersgd(2)": (2048 / D, 1792 / D, 2048 / D),  # the factors, and the vector of 256
    "powersgd(2, 314)": (0.013, 0.013, 0.013),
    # Their random numbers come from the host.
    "qsgd(16)": (0.25, 1, 0.25),
    "terngrad": (0.25, 1, 0.25),
    "natural-dithering": (0.25, 1, 0.25),
    "natural": (0.5, 1, 0.5),
    # These compress on the host.
    "quantile": (1, 0, 0.25),
    "statistical": (1, 0, 0.25),
    "bernoulli(1.0)": (1, 0, 1),
    "clip": (1, 0, 1),
    "kashin": (1, 0, 1),
    "dct(topk(0.01))": (1, 0, 1),
}


def make(text):
    return COMPRESSORS.parse(text).for_shapes(SHAPES)


def make_row(name):
    return torch.tensor(np.random.default_rng(0).standard_normal(D, np.float32), device=name)


def test_every_compressor_is_counted():
    assert {text.partition("(")[0] for text in TRANSFERS} == set(COMPRESSORS) - {"rotated2"}


@pytest.mark.parametrize("text", TRANSFERS)
@pytest.mark.parametrize("name", DEVICES)
def test_only_the_listed_share_of_a_row_crosses(text, name):
    x = make_row(name)
    with count_transfers() as compressing:
        message = make(text).compress(x, np.random.default_rng(1))
    received = decode(message.encode(), D)
    with count_transfers() as decoding:
        dense = received.dense(x.device)
    expected = x + dense
    with count_transfers() as adding:
        assert received.is_finite()
        received.add_to(x)

    assert torch.equal(x, expected)
    counts = [compressing.bytes_to_host, compressing.bytes_to_device, decoding.bytes_to_device]
    has_float32_means = (text, name) == ("int1", "mps")  # that device has no float64
    shares = (5 / 128, 0, 5 / 128) if has_float32_means else TRANSFERS[text]
    assert [count / ROW_BYTES for count in counts] == pytest.approx(shares, abs=SLACK)
    assert adding.bytes_to_device / ROW_BYTES <= TRANSFERS[text][2] + 2 * SLACK
    assert decoding.synchronizations == adding.synchronizations == 0


@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("factor", [0, 1])
@pytest.mark.parametrize(
    ("text", "waits", "temporaries"),
    [("topk(0.01)", 1, 1.25), ("layerwise(topk(0.01))", 3, 1), ("randk(0.01)", 2, 0.5)],
)
def test_sparsifiers_rarely_wait_and_allocate_little(name, factor, text, waits, temporaries):
    x = factor * make_row(name)
    with count_transfers() as moved, track_memory(name) as compressing:
        message = make(text).compress(x, np.random.default_rng(1))
    with track_memory(name) as adding:
        message.add_to(x, 0.5)
    assert moved.synchronizations == waits
    if not torch.cuda.is_initialized():  # real kernels have workspaces of their own
        assert compressing.peak_bytes < temporaries * ROW_BYTES
    assert adding.peak_bytes < 0.1 * ROW_BYTES


@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("text", ["absmax(8, 7)", "terngrad", "natural", "fp16", "threshold(9.0)"])
def test_pieces_and_extreme_rows_give_the_hosts_values(monkeypatch, name, text):
    monkeypatch.setattr(arrays, "DEVICE_CHUNK", 24)
    x = np.random.default_rng(0).standard_normal((4, 101), np.float32)
    x *= np.float32([1, 0, 1e-41, 1e37])[:, None]
    on_host = make(text).compress(x, np.random.default_rng(1))
    on_device = make(text).compress(torch.tensor(x, device=name), np.random.default_rng(1))
    np.testing.assert_array_equal(on_device.dense(), on_host.dense())
    np.testing.assert_array_equal(on_device.dense(torch.device(name)).cpu(), on_host.dense())


@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("text", ["qsgd", "natural", "powersgd"])
def test_an_overflow_on_the_device_is_refused(name, text):
    with pytest.raises(ConfigError, match="float32"):
        COMPRESSORS.parse(text).compress(
            torch.full((99,), 3.4e38, device=name), np.random.default_rng(0)
        )


@pytest.mark.parametrize("name", DEVICES)
def test_every_exponent_of_a_half_message_decodes_as_on_the_host(name):
    exponents = np.int16([-32768, *range(-260, 260), 32767])
    half = np.tile(np.float16([0, 2.0**-24, -1.001, 3.3, 65504]), (len(exponents), 1))
    message = Half(half, exponents, np.dtype(np.float32))
    np.testing.assert_array_equal(message.dense(torch.device(name)).cpu(), message.dense())


@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("inner", ["topk(2)", "scaled-sign", "qsgd(4)", "natural-dithering"])
def test_received_blocks_do_not_cross_one_by_one(monkeypatch, name, inner):
    x = make_row(name)[:6400]
    sent = make(f"blocks({inner}, 64)").compress(x, np.random.default_rng(0))
    received = decode(sent.encode())
    assert received.encode() == sent.encode()
    expected = x + sent.dense(x.device)
    copies = []
    from_numpy = torch.from_numpy
    monkeypatch.setattr(torch, "from_numpy", lambda array: copies.append(0) or from_numpy(array))
    received.add_to(x)
    assert 1 <= len(copies) <= 3
    assert torch.equal(x, expected)


@pytest.mark.parametrize("name", DEVICES)
def test_ranges_are_filled_on_the_device(name):
    message = Runs(1000, [slice(1, 2), slice(7, 9)], Dense(np.float32([[1, 2, 3]])))
    with count_transfers() as moved:
        dense = message.dense(torch.device(name))
    assert moved.bytes_to_device == 12
    np.testing.assert_array_equal(dense.cpu(), message.dense())


@pytest.mark.parametrize("name", DEVICES)
def test_subclasses_of_built_in_classes_keep_their_own_numpy_code(name):
    class Doubled(Dense):
        def _rows(self):
            return 2 * self.values

    class Custom(Absmax):
        def _compress(self, x, rng):
            assert isinstance(x, np.ndarray)
            return Doubled(x.copy())

    x = torch.tensor([1.0, 3e38], device=name)
    message = COMPRESSORS["layerwise"](Custom(8, 4)).compress(x)
    message.add_to(x)
    assert x.tolist() == [3, np.inf]
    assert not message.is_finite()
