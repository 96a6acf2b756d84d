"""A small model that stands in for a large one, and the rates that charge a method's own work."""

import pytest
from fleets import launch_fleet

import offbeat
from offbeat import ConfigError, Fleet
from offbeat.runtime.report.collection import collect_runs

SCRIPT = """
import sys, torch, offbeat

method, width = sys.argv[1], int(sys.argv[2])
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(width, 128, bias=False)
torch.manual_seed(offbeat.get_rank())
adam = torch.optim.AdamW(model.parameters())
optimizer = offbeat.DistributedOptimizer(model, adam, method, "ring" if "motef" in method else None)
for step in range(optimizer.run_step, 8):
    for inputs in optimizer.batches(lambda: torch.randn(4, width)):
        optimizer.zero_grad()
        (loss := model(inputs).square().mean()).backward()
        optimizer.step()
        optimizer.record(loss=loss)
optimizer.close()
"""
SMALL, LARGE = 128, 8192  # widths, for 16,384 and 1,048,576 parameters
WIDE = pytest.mark.wide


def train(folder, method, width, **fleet):
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    rows = (f"{key} = {value}" for key, value in ({"workers": 3, "speeds": 0.1} | fleet).items())
    (folder / "fleet.toml").write_text("\n".join(["[fleet]", *rows]))
    script = {"script": "train.py", "arguments": [method, width]}
    with launch_fleet(folder, "--fleet", "fleet.toml", **script) as run:
        run.check_end(0)
    return run


@WIDE
@pytest.mark.parametrize(
    "method", ["allreduce", "shuffled-auto", "delayed-nesterov-auto", "motef-auto"]
)
def test_a_script_with_a_small_model_takes_the_time_of_the_large_one(method, tmp_path):
    large = train(tmp_path / "large", method, LARGE, bandwidth=1e6, rates="{}")
    small = train(tmp_path / "small", method, SMALL, bandwidth=1e6, rates="{}", parameters=2**20)
    assert large.summary["time_s"] > 3 * 8 * 0.1  # so the links matter
    # A gossip node with a large model counts a step's last message only in the next step.
    for key in ["time_s"] if "motef" in method else ["time_s", "bytes"]:
        assert small.summary[key] == pytest.approx(large.summary[key], rel=0.03)
    assert "the loss is that of the script's own model" in small.output
    assert any("parameters=1,048,576" in note for note in collect_runs([small.out]).notes)


@WIDE
def test_rates_charge_asgrad_a_step_of_the_optimiser_for_each_further_gradient(tmp_path):
    """The model has 4 GB, so each pass over it takes a second. All else is nearly free."""
    rates = "{host_pass = 4e9, host_quantise = 1e18, zeromq = 1e18}"
    steps_s = [
        train(tmp_path / str(workers), "shuffled-auto", SMALL, **fleet).summary["time_s"] / 8
        for workers in (2, 4)
        for fleet in [{"workers": workers, "parameters": '"1B"', "rates": rates}]
    ]
    assert (steps_s[1] - steps_s[0]) / 2 == pytest.approx(1 + 7, rel=0.15)  # to decode, and Adam


@pytest.mark.parametrize("links", ["bandwidth=1e4", "bandwidth=1e4 machines=2"])
@pytest.mark.parametrize(
    "method", [{"algorithm": "minibatch"}, {"algorithm": "dsgd", "topology": "ring"}], ids=str
)
def test_the_simulator_times_a_small_model_like_the_large_one(method, links, tmp_path):
    options = {"stop": {"steps": 20}, **method}
    large = offbeat.run(task="quadratic(20000)", fleet=f"4 1s {links}", **options)
    fleet, folder = f"4 1s {links} parameters=20k", tmp_path / "run"
    small = offbeat.run(task="quadratic(200)", fleet=fleet, folder=folder, **options)
    assert small.column("time_s") == pytest.approx(large.column("time_s"), rel=0.02)
    assert large.column("time_s")[-1] > 40
    assert "parameters = 20000" in (folder / "experiment.toml").read_text()
    assert any("the loss is that of the small" in note for note in collect_runs([folder]).notes)
    assert offbeat.replay(folder).column("time_s")[-1] == small.column("time_s")[-1]


def test_a_count_of_parameters_may_have_a_suffix():
    sizes = [Fleet.parse(f"2 parameters={text}").parameters for text in ("1B", "1.5M", "1e9", "7")]
    assert sizes == [10**9, 1_500_000, 10**9, 7]
    for text in "many", "0", "1.5":
        with pytest.raises(ConfigError, match="parameters"):
            Fleet.parse(f"2 parameters={text}")
