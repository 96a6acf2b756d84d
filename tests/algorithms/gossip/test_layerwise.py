"""Gossip methods compress layer by layer where their compressor asks for it."""

import pytest

import offbeat


@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
def test_powersgd_factors_each_layer_in_gossip(mode):
    options = {"mode": mode, "stop": {"steps": 30}}
    method = "choco(compressor=powersgd(1))"
    result = offbeat.run("mlp(hidden=[16])", method, 4, "ring", **options)
    numbers = (64 + 16) + 16 + (16 + 10) + 10
    per_message = result.final["bytes"] / result.facts["messages"]
    assert 4 * numbers < per_message < 4 * numbers + 80  # headers
    assert result.final["loss"] < result.metrics[0]["loss"]
