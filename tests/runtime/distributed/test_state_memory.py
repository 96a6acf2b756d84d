"""The host memory that a machine needs to load a saved state, or that of a peer."""

import json
import shutil

import pytest
from forked_launches import launch_functions
from large_state_scripts import TABLES

KINDS = ["copies", *(pytest.param(kind, marks=pytest.mark.wide) for kind in list(TABLES)[1:])]


@pytest.mark.parametrize("kind", KINDS)
def test_loading_holds_one_further_copy_of_the_state_at_most(tmp_path, kind):
    def train_until(steps):
        options = {"kind": kind, "steps": steps}
        assert launch_functions(tmp_path, "large_state_scripts.train", options, options) == [0, 0]
        result = json.loads((tmp_path / "b.json").read_text())
        return result.pop("peak"), result

    train_until(2)
    peak, result = train_until(4)
    assert peak < 1.5
    assert result == {"first step": 2, "values": [5.0], "is mapped": False}

    shutil.rmtree(tmp_path / "b")  # so it copies its peer
    peak, result = train_until(6)
    assert peak < 1.9  # the messages in flight have taken up to half of so small a state
    assert result == {"first step": 4, "values": [7.0], "is mapped": False}
