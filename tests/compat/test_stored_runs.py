"""Run folders written by each release open whole, and continue as that release would have.

Releases 0.2.0 to 0.4.0 stored some top-k runs of a model with two classes. The rows of its last
layer get gradients of equal magnitude, so the processor's rounding decides which of them is kept.
Those runs must open and continue. The models are compared for their counterparts in ``tie-free``,
which the same releases stored.
"""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest
from compat.tools.stored_runs import make_objects

import offbeat
from offbeat.algorithms.compression.topk import TopK
from offbeat.runtime.api import api
from offbeat.runtime.formats.versions import CHECKPOINT_FORMAT, RUN_FORMAT
from offbeat.runtime.report import report, whatif
from offbeat.runtime.run import checkpoint

FIXTURES = Path(__file__).parent / "releases"
EXPECTED = {
    path.parent.relative_to(FIXTURES).as_posix(): json.loads(path.read_text())
    for path in sorted(FIXTURES.rglob("expected.json"))
}
RELEASES = [release for release in EXPECTED if "/" not in release]
FORMATS = {  # of each release's checkpoints, the oldest first
    "4b9d885": 1,
    "9b5398e": 2,
    "ba5da97": 3,
    "190e5488": 4,
    **dict.fromkeys(["98ae750c", "89b88d35", "082c659a", "fe67a5c7", "66abc1ef"], 5),
    "0.8.0.dev": 6,
    "c7681b32": 6,
    "f6812d40": 6,
    "4edfb115": 6,
    "0.11.0.dev": 7,
    "4a0be34a": 7,
    "0.12.0.dev": 8,
}
RUNS = [(release, name) for release, runs in EXPECTED.items() for name in runs]
WITH_ENGINES = [release for release in EXPECTED if release.endswith("/engines")]
VIRTUAL = [run for run in RUNS if "real" not in EXPECTED[run[0]][run[1]]]
REAL = [run for run in RUNS if run not in VIRTUAL]
TIED = [run for run in RUNS if run[1] in EXPECTED.get(f"{run[0]}/tie-free", ())]
TIE_FREE_NAMES = {name for _, name in TIED}
TIE_FREE = [run for run in RUNS if run[1] in TIE_FREE_NAMES and run not in TIED]
MIDWAY = [run for run in RUNS if run[1].startswith("midway-") and run not in TIED]
PRESETS = [run for run in MIDWAY if "-auto-adamw" in run[1] and "shuffled" not in run[1]]
CONVERTED = [run for run in RUNS if run[1].startswith("converted-") or "y-shuffled-auto" in run[1]]
CONVERTED = [run for run in CONVERTED if FORMATS[run[0].split("/")[0]] < 7]
MIDWAY = [run for run in MIDWAY if run not in CONVERTED]
FAMILIES = ("server", "local", "compressed", "gossip", "async-gossip")
# The true gradient of a bias before BatchNorm is zero, so Adam moves it by rounding errors alone.
# The run "midway-dsgd-adamw" is the same without that bias.
ROUNDING_ONLY = {"torch-batchnorm": slice(20, 24)}
MIN_GAP = 1e-10  # at the boundary of top-k; processors differ by about 1e-15 in float64


def mark_real_runs_wide(runs):
    return [pytest.param(*run, marks=[pytest.mark.wide] if run in REAL else []) for run in runs]


def mark_repeats_soak(runs):
    """Leave a run to soak if an earlier release has stored the same results in the same format."""
    seen, cases = set(), []
    for release, name in sorted(runs, key=lambda run: list(FORMATS).index(run[0].split("/")[0])):
        key = FORMATS[release.split("/")[0]], name, json.dumps(EXPECTED[release][name])
        cases.append(pytest.param(release, name, marks=[pytest.mark.soak] if key in seen else []))
        seen.add(key)
    return cases


def assert_same_model(x, expected):
    """Another processor or BLAS may round differently than the one that wrote the fixtures."""
    tolerance = 1e-4 if x.dtype == np.float32 else 1e-9
    np.testing.assert_allclose(x, expected, rtol=tolerance, atol=tolerance * 1e-2)


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def is_corrected(result):
    return any("before a correction" in note for note in result.notes)


@pytest.mark.parametrize("release", RELEASES)
def test_each_release_has_every_kind_of_run(release):
    kinds = {f"{family}-{end}" for family in FAMILIES for end in ("interrupted", "killed")}
    assert kinds | {"zmq", "zmq-gossip", "torch", "python-class"} <= EXPECTED[release].keys()


@pytest.mark.each(11)
@pytest.mark.parametrize(("release", "name"), VIRTUAL)
def test_every_stored_run_opens_with_its_last_model(stored, release, name):
    expected, folder = EXPECTED[release][name]["stored"], stored(release, f"runs/{name}")
    before = read_files(folder)
    if name.endswith(("-interrupted", "-killed")):  # resuming would train
        np.testing.assert_array_equal(api.read_recorded_model(folder), expected["x"])
    else:
        loaded = offbeat.resume(folder, progress=False, **make_objects(name))
        np.testing.assert_array_equal(loaded.x, expected["x"])
        assert len(loaded.metrics) == expected["rows"]
    assert read_files(folder) == before


@pytest.mark.each(87)
@pytest.mark.parametrize(
    ("release", "name"), mark_repeats_soak([run for run in VIRTUAL if run not in TIED])
)
def test_a_stored_run_replays_and_continues(stored, release, name):
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    before = read_files(folder)
    replayed = offbeat.replay(folder, **make_objects(name))
    assert read_files(folder) == before

    overrides = expected["overrides"]
    continued = offbeat.resume(folder, overrides=overrides, progress=False, **make_objects(name))
    assert is_corrected(continued) == (api.explain_replay(folder) is not None)
    if is_corrected(continued):
        assert is_corrected(replayed) or np.array_equal(replayed.x, expected["stored"]["x"])
        assert np.isfinite(continued.x).all()
        assert len(continued.trace) > expected["stored"]["arrivals"]
        return
    noise = ROUNDING_ONLY.get(name, [])
    assert_same_model(np.delete(replayed.x, noise), np.delete(expected["stored"]["x"], noise))
    assert_same_model(np.delete(continued.x, noise), np.delete(expected["continued"]["x"], noise))
    assert len(continued.metrics) == expected["continued"]["rows"]
    assert len(continued.trace) == expected["continued"]["arrivals"]


@pytest.mark.each(9)
@pytest.mark.parametrize(("release", "name"), mark_real_runs_wide(MIDWAY))
def test_a_run_stopped_midway_reaches_the_same_model_despite_corrections(stored, release, name):
    """A correction of the clock or of rounding does not excuse state that a migration lost."""
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert_same_model(continued.x, expected["continued"]["x"])
    assert len(continued.trace) == expected["continued"]["arrivals"]


@pytest.mark.parametrize(("release", "name"), PRESETS)
def test_a_run_of_a_preset_continues_by_its_releases_rule(stored, release, name):
    """A new rule for the step length is for new runs, and is no correction of stored ones."""
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    assert_same_model(offbeat.replay(folder).x, expected["stored"]["x"])
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert continued.x.dtype == np.float64
    assert_same_model(continued.x, expected["continued"]["x"])


@pytest.mark.each(2)
@pytest.mark.parametrize(("release", "name"), CONVERTED)
def test_a_run_with_a_corrected_rule_continues_at_about_its_pace(stored, release, name):
    """A moment in the wrong scale would make its next steps several times too long or too short."""
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert is_corrected(continued) == ("impossible" not in name)
    found, earlier = (
        np.linalg.norm(np.subtract(x, expected["stored"]["x"]))
        for x in (continued.x, expected["continued"]["x"])
    )
    assert 0.4 < found / earlier < 2  # the momentum of "shuffled-auto" has yet to build up


@pytest.mark.each(3)
@pytest.mark.parametrize(("release", "name"), mark_real_runs_wide(TIED))
def test_a_run_with_ties_opens_and_continues(stored, release, name):
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    np.testing.assert_array_equal(api.read_recorded_model(folder), expected["stored"]["x"])
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert np.isfinite(continued.x).all()
    assert not np.array_equal(continued.x, expected["stored"]["x"])
    assert len(continued.trace) == expected["continued"]["arrivals"]


@pytest.mark.each(11)
@pytest.mark.parametrize(("release", "name"), TIE_FREE)
def test_rounding_decides_no_choice_of_top_k(stored, monkeypatch, release, name):
    """Otherwise a comparison with the stored model would pass only on some processors."""
    select, gaps = TopK._select, []

    def record_gaps(self, x, k):
        magnitudes = np.sort(np.abs(x), axis=1)
        magnitudes = magnitudes[magnitudes[:, -k] > 0]  # a choice among zeros changes nothing
        gaps.extend(magnitudes[:, -k] - magnitudes[:, -k - 1])
        return select(self, x, k)

    monkeypatch.setattr(TopK, "_select", record_gaps)
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    assert offbeat.replay(folder).x.dtype == np.float64
    if (release, name) in VIRTUAL:
        offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert min(gaps) > MIN_GAP


@pytest.mark.each(9)
@pytest.mark.parametrize(("release", "name"), [run for run in REAL if run not in TIED])
def test_a_real_run_replays(stored, release, name):
    folder = stored(release, f"runs/{name}")
    np.testing.assert_array_equal(
        api.read_recorded_model(folder), EXPECTED[release][name]["stored"]["x"]
    )
    if api.explain_replay(folder) is None:
        assert_same_model(offbeat.replay(folder).x, api.read_recorded_model(folder))


@pytest.mark.wide
@pytest.mark.parametrize(("release", "name"), [run for run in REAL if "midway-" not in run[1]])
def test_a_real_run_continues(stored, release, name):
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    trace = (folder / "trace.jsonl").read_bytes()
    step = api.read_checkpoint(folder)["step"]
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert continued.final["step"] >= step + 24
    assert (folder / "trace.jsonl").read_bytes().startswith(trace)
    if not is_corrected(continued):
        assert_same_model(offbeat.replay(folder).x, continued.x)


@pytest.mark.each(2)
@pytest.mark.parametrize("release", WITH_ENGINES)
def test_a_run_of_the_torch_engine_continues_under_torchrun(stored, release):
    expected = api.read_recorded_model(stored(release, "torch-engine-continued"))
    folder = stored(release, "torch-engine")
    assert offbeat.resume(folder).final["step"] == 24
    torchrun = "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"
    command = [sys.executable, "-m", *torchrun, "--nproc-per-node=2", "ranks.py", folder]
    subprocess.run(command, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"}, check=True)
    assert_same_model(api.read_recorded_model(folder), expected)


@pytest.mark.parametrize("run", [run for run in RUNS if run[1] == "graph-function"], ids="-".join)
def test_a_pickled_graph_function_runs_only_on_the_python_that_compiled_it(stored, run, tmp_path):
    folder = stored(run[0], "runs/graph-function")
    if sys.version_info[:2] == ((3, 14) if run[0] == "4a0be34a" else (3, 11)):
        assert api.load_experiment(folder).topology.graph(99).number_of_edges() == 3  # a star
        return
    with pytest.raises(offbeat.ConfigError, match=r"another version of Python.*Pass it again"):
        offbeat.resume(folder, progress=False)
    assert report.write([folder], tmp_path / "report.html", figures=False).stat().st_size


@pytest.mark.parametrize("has_mark", [True, False])
def test_a_pickled_graph_function_gives_the_rounds_that_were_not_stored(tmp_path, has_mark):
    graphs = make_objects("graph-function")
    offbeat.run("quadratic(3)", "dsgd", 4, **graphs, stop={"steps": 3}, folder=tmp_path / "run")
    if not has_mark:  # as release 0.10.0 writes it
        path = tmp_path / "run" / "graph.pickle"
        path.write_bytes(path.read_bytes()[:-4])
    topology = api.load_experiment(tmp_path / "run").topology
    assert topology.stored_rounds < 99
    assert [topology.graph(k).number_of_edges() for k in (99, 100)] == [3, 4]  # a star, a ring


def test_a_run_keeps_its_reading_of_a_table_that_is_now_refused(stored):
    expected = EXPECTED["4edfb115/tables"]["ambiguous-edges"]
    folder = stored("4edfb115/tables", "runs/ambiguous-edges")
    offbeat.resume(folder, overrides=["stop.steps=30"], progress=False)  # writes today's format
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert_same_model(continued.x, expected["continued"]["x"])
    with pytest.raises(offbeat.ConfigError, match="directed"):
        offbeat.run("quadratic(6)", "dsgd", 4, 'file("~/edges.csv")')


def test_a_run_keeps_its_reading_of_a_list_that_declares_its_edges_directed(stored):
    folder = stored("0.11.0.dev/formats", "runs/directed-edges")
    settings = tomllib.loads((folder / "experiment.toml").read_text())
    assert settings["format"] == 3
    assert "input_rules" not in settings  # that format stands for the third rules
    assert api.read_checkpoint(folder)["format"] == 7
    assert api.load_experiment(folder).topology.graph(0).is_directed()


@pytest.mark.parametrize(("release", "format_"), [("4a0be34a/tables", 3), ("0.12.0.dev/tables", 4)])
def test_a_run_keeps_its_reading_of_a_saved_index(stored, release, format_):
    expected, folder = EXPECTED[release]["saved-index"], stored(release, "runs/saved-index")
    assert tomllib.loads((folder / "experiment.toml").read_text())["format"] == format_
    offbeat.resume(folder, overrides=["stop.steps=30"], progress=False)  # writes today's format
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert_same_model(continued.x, expected["continued"]["x"])
    new = offbeat.run(
        'logistic("~/indexed.csv", target="label")', "pure", 4, stop={"steps": 1}, progress=False
    )
    assert (len(continued.x) > len(new.x)) == (format_ == 3)


@pytest.mark.parametrize("release", ["4b9d885", "4edfb115"])
@pytest.mark.parametrize("name", ["muloco-compressor", "diloco-gradient-work"])
def test_a_retired_method_continues_twice_but_starts_no_new_run(stored, release, name):
    expected, folder = EXPECTED[release][name], stored(release, f"runs/{name}")
    offbeat.resume(folder, overrides=["stop.steps=30"], progress=False)
    continued = offbeat.resume(folder, overrides=expected["overrides"], progress=False)
    assert_same_model(continued.x, expected["continued"]["x"])
    table = tomllib.loads((folder / "experiment.toml").read_text())
    with pytest.raises(offbeat.ConfigError, match=r"compressor|its workers must do"):
        offbeat.run(table["task"], table["algorithm"], 4, work=table["work"])


@pytest.mark.each(3)
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", ["shuffled", "gossip-interrupted", "dsgt-asynchronous", "zmq"])
def test_report_and_whatif_read_a_stored_run(stored, tmp_path, release, name):
    folder = stored(release, f"runs/{name}")
    before = read_files(folder)
    page = report.write([folder], tmp_path / "report.html", figures=False)
    assert (
        tomllib.loads((folder / "experiment.toml").read_text())["algorithm"]["name"]
        in page.read_text()
    )
    if name == "shuffled":
        assert whatif.predict(folder, [], [], ["+1"], None, 1)
    assert read_files(folder) == before


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", ["runs/torch", "loop"])
def test_weights_of_a_stored_run_load_into_the_model(stored, release, name):
    import runpy

    import torch

    folder = stored(release, name)
    model = runpy.run_path("model.py")["make"]()[0]
    model.load_state_dict(offbeat.weights(folder, model), strict=True)
    flat = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    np.testing.assert_array_equal(np.sort(flat), np.sort(api.read_recorded_model(folder)))


@pytest.mark.each(3)
@pytest.mark.parametrize("name", ["async-dsgt-links", "async-dsgt-lossy", "async-dsgt-outage-lose"])
def test_old_exchanges_in_flight_keep_the_tracked_sum(stored, name):
    """Gradient tracking finds the optimum only if the migration loses no message."""
    folder = stored("4b9d885", f"runs/{name}")
    settings = folder / "experiment.toml"
    settings.write_text(settings.read_text().replace("noise = 0.1", "noise = 0.0"))
    overrides = ["stop.seconds=600.0" if "outage" in name else "stop.steps=600"]
    result = offbeat.resume(folder, overrides=overrides, progress=False)
    assert result.final["distance2"] < 1e-12


def test_continuing_keeps_the_earlier_releases_files(stored):
    folder = stored("4b9d885", "runs/shuffled")
    before = read_files(folder)
    offbeat.resume(folder, overrides=["stop.steps=48"], progress=False)
    offbeat.resume(folder, overrides=["stop.steps=72"], progress=False)
    for path, data in before.items():
        if path.suffix == ".jsonl":
            assert path.read_bytes().startswith(data)
        else:
            assert (folder / "before-upgrade" / path.relative_to(folder)).read_bytes() == data
    assert api.read_checkpoint(folder)["format"] == CHECKPOINT_FORMAT
    assert tomllib.loads((folder / "experiment.toml").read_text())["format"] == RUN_FORMAT


def test_a_continued_run_remembers_that_it_predates_a_correction(stored):
    folder = stored("4b9d885", "runs/dsgd-asynchronous")
    offbeat.resume(folder, overrides=["stop.steps=48"], progress=False)
    assert checkpoint.list_outdated(folder / "checkpoint") != sorted(folder.glob("checkpoint/*"))
    assert "cannot match this run" in api.explain_replay(folder)
    assert "asynchronous gossip" in offbeat.replay(folder).notes[-1]


def test_an_edited_experiment_is_still_noticed_in_an_old_folder(stored):
    folder = stored("ba5da97", "runs/shuffled")
    settings = folder / "experiment.toml"
    settings.write_text(settings.read_text().replace("lr = 0.1", "lr = 0.2"))
    with pytest.raises(offbeat.ConfigError, match=r"algorithm\.lr is 0\.2, and was 0\.1"):
        offbeat.resume(folder)


@pytest.mark.parametrize("release", RELEASES)
def test_whatif_does_not_guess_speeds_from_jobs_of_unequal_length(stored, release):
    folder = stored(release, "runs/local-links")
    with pytest.raises(offbeat.ConfigError, match="local steps"):
        whatif.predict(folder, [], [], ["+1"], None, 1)
