"""An unchanged script on the fused path: forced on the CPU, and by default on a real GPU."""

from pathlib import Path

import pytest
import torch
import unchanged
from devices import GPU

from offbeat.core.fused import FUSED_VARIABLE

SCRIPT = Path(unchanged.__file__).with_name("fused_script.py")
ROWS = {"encode_values", "update_scales"}
# The stages that each method must have compiled, and how far its loss may be from the array code's.
# Integers round alike on both paths. A rotation in float16 gives other noise of the same size.
METHODS = {
    "allreduce(compressor=int4)": ({*ROWS, "decode_and_check"}, 0),
    "allreduce(compressor=rotated2)": ({*ROWS, "decode_rows"}, 0.02),
    "asgrad(compressor=int4)": ({*ROWS, "decode_rows"}, 0),
    "delayed-nesterov-auto(compressor=int4)": ({"encode_values", "decode_and_check"}, 0),
    "motef-pairs": ({"encode_difference", "compare_blocks", "run_program"}, 0.02),
}
DEVICES = [pytest.param("", marks=pytest.mark.wide, id="cpu")]
DEVICES.append(pytest.param("cuda", marks=[GPU, pytest.mark.gpu]))


def train_both_ways(folder, monkeypatch, launcher, method, habits):
    """Return the ranks' results with the array code, and on the fused path."""
    runs = []
    for setting in "0", "" if "cuda" in habits else "1":
        monkeypatch.setenv(FUSED_VARIABLE, setting)
        runs.append(unchanged.LAUNCHERS[launcher](folder, habits, script=SCRIPT, method=method))
        assert "unfused" not in runs[-1].output
    return [run.ranks for run in runs]


@pytest.mark.parametrize("launcher", unchanged.LAUNCHERS)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("device", DEVICES)
def test_a_script_ends_where_the_array_code_does(device, method, launcher, tmp_path, monkeypatch):
    stages, tolerance = METHODS[method]
    if launcher == "patch_ddp" and method.startswith(("asgrad", "delayed")):
        tolerance = 0.005  # real ranks' messages reach the server in another order in each run
    plain, fused = train_both_ways(tmp_path, monkeypatch, launcher, method, device)
    if device and method.startswith("delayed"):  # its server and its quantiser are on the host
        stages = set()
    assert not plain[0]["stages"]
    for rank in fused:
        assert {name for name, _ in rank["stages"]} >= stages
        assert all(is_on_main_thread for _, is_on_main_thread in rank["stages"])
        assert set(rank["graphs"]) == {len(rank["stages"])}  # all were there in the first step
        assert torch.equal(rank["weights"], fused[0]["weights"])
    assert plain[0]["loss"] < 1  # of 1.6 at the start
    assert fused[0]["loss"] == pytest.approx(plain[0]["loss"], rel=tolerance, abs=1e-6)
    if not tolerance:
        assert torch.equal(fused[0]["weights"], plain[0]["weights"])


@pytest.mark.parametrize("device", DEVICES)
def test_it_works_beside_a_compiled_model(device, tmp_path, monkeypatch):
    method = "allreduce(compressor=int4)"
    plain, fused = train_both_ways(tmp_path, monkeypatch, "patch_ddp", method, f"{device} compile")
    own_graphs = [count - len(fused[0]["stages"]) for count in fused[0]["graphs"]]
    assert fused[0]["stages"]
    assert own_graphs == plain[0]["graphs"]
    assert own_graphs[0] > 0
    assert torch.equal(fused[0]["weights"], plain[0]["weights"])
