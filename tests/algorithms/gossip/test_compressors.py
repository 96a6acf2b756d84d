"""Gossip methods accept only compressors that contract differences."""

import numpy as np
import pytest
from canonical import rounds

import offbeat
from offbeat.algorithms.compression.contract import error_of, made
from offbeat.algorithms.gossip import beer, cedas, choco, deepsqueeze, motef
from offbeat.core.errors import ConfigError
from offbeat.workers.tasks import Quadratic

METHODS = (choco, deepsqueeze, beer, motef)
D = 100
TASK = Quadratic(np.random.default_rng(0).standard_normal((8, D)))


def find_largest_entry(method, compressor):
    """Return the largest model entry after 150 rounds with the compressor check disabled."""
    unchecked = method(lr=0.02, gamma=0.05, compressor=compressor)
    unchecked.validate_compressor = lambda d: None
    run = rounds(TASK, unchecked)
    for _ in range(150):
        run._advance()
    return np.abs(run.node.x).max()


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "compressor", "contracts"),
    [(method, "qsgd(7)", True) for method in METHODS]
    + [(method, "qsgd(3)", False) for method in METHODS]
    + [(motef, "natural-dithering(4)", True), (motef, "natural-dithering(2)", False),
       (motef, "randk(0.3, unbiased=true)", False)],
)  # fmt: skip
def test_the_error_on_gaussian_input_predicts_divergence(method, compressor, contracts):
    one = made(compressor)
    assert one.alpha(D) is None
    assert one.omega(D) >= 1  # the bound alone would refuse them all
    assert (error_of(one, D) < 1) == contracts
    assert (find_largest_entry(method, compressor) < 10) == contracts
    if contracts:
        method(compressor=compressor).validate_compressor(D)
    else:
        with pytest.raises(ConfigError, match=r"would diverge .* Use contractive\("):
            method(compressor=compressor).validate_compressor(D)
        assert find_largest_entry(method, f"contractive({compressor})") < 10


@pytest.mark.parametrize("d", [1, 10, 3 * 2**20])
def test_provably_contractive_compressors_are_not_measured(d, monkeypatch):
    measured = []
    monkeypatch.setattr("offbeat.algorithms.gossip.contract.error_of", measured.append)
    for one in ("identity", "topk(0.1)", "scaled-sign", "bf16", "natural", "contractive(qsgd)"):
        choco(compressor=one).validate_compressor(d)
    cedas(compressor="qsgd(1)").validate_compressor(d)
    assert measured == []


def test_threshold_is_accepted_and_unscaled_sign_is_refused():
    """A threshold's error is at most the input's norm. That of unscaled signs is not."""
    choco(compressor="threshold(0.1)").validate_compressor(D)
    with pytest.raises(ConfigError, match=r"diverge with sign at .* Use scaled-sign or"):
        choco(compressor="sign").validate_compressor(D)


def test_a_diverging_compressor_is_refused_with_a_working_alternative():
    run = {"task": f"quadratic({D})", "topology": "ring:8", "stop": {"steps": 5}}
    with pytest.raises(ConfigError, match=r"motef would diverge with qsgd.* at d = 100") as caught:
        offbeat.run(algorithm="motef(compressor=qsgd(3))", **run)
    instead = str(caught.value).rpartition("Use ")[2].removesuffix(".")
    assert offbeat.run(algorithm=f"motef(compressor={instead})", **run).reason == "steps"
