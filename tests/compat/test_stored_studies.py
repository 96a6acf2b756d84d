"""Studies, keys, loops and peers that each release stored."""

import csv
import json
import logging
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest
from compat.tools import stored_runs
from forks import ForkedPopen
from ports import free_port

import offbeat
from offbeat.runtime.api import api
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.formats.versions import STUDY_FORMAT
from offbeat.runtime.network.transport import keys
from offbeat.runtime.report import report
from offbeat.runtime.studies.stored import describe_corrected_cells
from offbeat.runtime.studies.study import open_study

RELEASES = sorted(
    path.parent.name for path in Path(__file__).parent.glob("releases/*/expected.json")
)
SINCE_0_2 = [release for release in RELEASES if release not in ("4b9d885", "9b5398e", "ba5da97")]
# Their top-k peers have a model with ties; see test_stored_runs.py.
WITH_TIES = sorted(path.parent.name for path in Path(__file__).parent.glob("releases/*/tie-free"))
TOP_K_PEERS = [name for name, (method, _) in stored_runs.ADAMW_PEERS.items() if "topk" in method]


@pytest.fixture(autouse=True)
def fork_commands(monkeypatch):
    """Save each peer and server its imports, which take longer than its run."""

    def start_command(*words):
        return ForkedPopen([sys.executable, "-m", "offbeat", *words], stdout=subprocess.DEVNULL)

    monkeypatch.setattr(stored_runs, "start_command", start_command)


def read_losses(folder):
    with (folder / "results.csv").open() as file:
        return [float(row["loss"]) for row in csv.DictReader(file)]


@pytest.mark.each(3)
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", stored_runs.STUDIES)
def test_a_stored_study_is_complete_and_runs_nothing_again(stored, tmp_path, release, name):
    folder = stored(release, f"studies/{name}")
    lines, losses = (folder / "cells.jsonl").read_bytes(), read_losses(folder)
    study, done = open_study(folder)
    assert study.plan(done)[0] == []
    if name == "tuned":
        page = report.write([folder], tmp_path / "report.html", figures=False)
        assert "still to be done" not in page.read_text()
    text = Path(f"studies/{name}.toml").read_text()
    file = tmp_path / f"{name}.toml"  # the user's own, with the upgrade step of release 0.11
    file.write_text(text.replace('metric = "distance2"\nlevel =', "distance2 ="))
    offbeat.study(file, folder, progress=False)
    assert (folder / "cells.jsonl").read_bytes() == lines
    assert read_losses(folder) == losses
    assert tomllib.loads((folder / "study.toml").read_text())["format"] == STUDY_FORMAT


@pytest.mark.wide
def test_a_grown_study_keeps_its_defaults_and_says_what_was_corrected(stored, caplog):
    folder = stored("4b9d885", "studies/defaults")
    original = (folder / "study.toml").read_bytes()
    with caplog.at_level(logging.WARNING):
        offbeat.study(
            "studies/defaults.toml", folder, overrides=["seeds=2"], jobs=1, progress=False
        )
    lines = [json.loads(line) for line in (folder / "cells.jsonl").read_text().splitlines()]
    assert [line.get("revision") for line in lines] == [None] * 3 + [REVISION] * 3
    methods = [line["settings"]["algorithm"] for line in lines]
    assert {one["quorum"] for one in methods if one["name"] == "decoupled-diloco"} == {2}
    assert "1 stored runs predate a correction: decoupled-diloco" in caplog.text
    assert (folder / "before-upgrade" / "study.toml").read_bytes() == original
    study, done = open_study(folder)
    assert (len(done), study.plan(done)[0]) == (6, [])


@pytest.mark.parametrize(
    ("changes", "revision", "is_noted"),
    [
        ({}, 5, True),
        ({}, REVISION, False),
        ({"work": {"name": "subnetwork-steps"}}, 5, False),
        ({"task": {"name": "mlp"}}, 5, False),
    ],
)
def test_a_study_says_which_cells_predate_dividing_batch_norm(changes, revision, is_noted):
    settings = {"task": {"name": "torch"}, "algorithm": {"name": "ist"}} | changes
    notes = describe_corrected_cells({"cell": {"settings": settings, "revision": revision}})
    assert any("BatchNorm" in note for note in notes) == is_noted


def test_a_line_that_lost_its_digest_is_still_damaged(stored):
    folder = stored("ba5da97", "studies/grid")
    first, *rest = (folder / "cells.jsonl").read_text().splitlines()
    line = json.loads(first)
    del line["digest"]
    (folder / "cells.jsonl").write_text("\n".join([json.dumps(line), *rest, ""]))
    with pytest.raises(offbeat.StorageError, match="line 1: is damaged"):
        open_study(folder)


@pytest.mark.parametrize("release", RELEASES)
def test_stored_keys_are_read(stored, release):
    import zmq

    folder = stored(release, "keys")
    for secret in folder.glob("*.key_secret"):
        secret.chmod(0o600)
    pair = keys.identity(folder, "worker")
    assert zmq.curve_public(pair.secret).decode() == keys.show(folder, "worker")


@pytest.mark.parametrize("release", RELEASES)
def test_stored_peers_replay_together(stored, release):
    folder = stored(release, "peers-synchronous")
    np.testing.assert_allclose(offbeat.replay(folder).x, api.read_recorded_model(folder), rtol=1e-9)


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("mode", ["asynchronous", "synchronous"])
@pytest.mark.parametrize("release", RELEASES)
def test_stored_peers_continue(stored, tmp_path, release, mode):
    folder = stored(release, f"peers-{mode}")
    traces = {path: path.read_bytes() for path in folder.glob("*/trace.jsonl")}
    stored_runs.run_peers(f"peers-{mode}.toml", folder, tmp_path, "--set", "stop.steps=24")
    assert len(traces) == 2
    for path, before in traces.items():
        assert path.read_bytes().startswith(before)
        assert api.read_checkpoint(path.parent)["step"] == 24
        assert api.read_checkpoint(path.parent)["records"]["flushed"] <= 25  # no job was repeated


@pytest.mark.wide
@pytest.mark.parametrize("name", stored_runs.ADAMW_PEERS)
@pytest.mark.parametrize("release", SINCE_0_2)
def test_stored_peers_with_adamw_reach_the_same_model(stored, tmp_path, release, name):
    if release in WITH_TIES and name in TOP_K_PEERS:
        release = f"{release}/tie-free"
    expected = stored(release, f"peers-{name}-adamw-continued")
    folder = stored(release, f"peers-{name}-adamw")
    stored_runs.run_peers(f"{folder.name}.toml", folder, tmp_path, *stored_runs.CONTINUE_PEERS)
    for node in ("n0", "n1"):
        state, reference = api.read_checkpoint(folder / node), api.read_checkpoint(expected / node)
        assert state["step"] == reference["step"] == 24
        np.testing.assert_allclose(state["x"], reference["x"], rtol=1e-4, atol=1e-6)


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("name", TOP_K_PEERS)
@pytest.mark.parametrize("release", WITH_TIES)
def test_stored_peers_with_ties_continue(stored, tmp_path, release, name):
    folder = stored(release, f"peers-{name}-adamw")
    stored_runs.run_peers(f"{folder.name}.toml", folder, tmp_path, *stored_runs.CONTINUE_PEERS)
    for node in ("n0", "n1"):
        state = api.read_checkpoint(folder / node)
        assert state["step"] == 24
        assert np.isfinite(state["x"]).all()


@pytest.mark.wide
@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_run_of_a_users_loop_continues(stored, release):
    folder = stored(release, "loop")
    before = api.read_checkpoint(folder)
    address = f"tcp://127.0.0.1:{free_port()}"
    words = ["--set", "stop.steps=12", "--engine", f"zmq({address!r}, processes=0)"]
    server = stored_runs.start_command("resume", str(folder), *words)
    stored_runs.wait_for(server, ForkedPopen([sys.executable, "loop.py", address]))
    rows = [json.loads(row) for row in (folder / "metrics.jsonl").read_text().splitlines()]
    assert (before["step"], rows[-1]["step"]) == (6, 12)
    assert rows[-1]["loss"] < next(row["loss"] for row in rows if row["step"] == 6)
