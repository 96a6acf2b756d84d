"""A checkpoint that does not fit the code, or that a later release wrote, is refused clearly."""

import logging

import pytest
from safetensors import safe_open
from safetensors.numpy import save_file

import offbeat
from offbeat.extend import Algorithm
from offbeat.runtime.formats.versions import CHECKPOINT_FORMAT, RUN_FORMAT, STUDY_FORMAT
from offbeat.runtime.report import report
from offbeat.runtime.run import checkpoint

ADAMW = "local-steps(adamw, steps=2)"
SERVER = {"algorithm": "diloco", "work": ADAMW}
ROUNDS = {"algorithm": "choco", "topology": "ring", "work": ADAMW}
EXCHANGES = ROUNDS | {"mode": "asynchronous"}
STUDY = {"experiment": {"task": "quadratic(3)", "algorithm": "pure", "stop": {"steps": 4}}}


def store(folder, **settings):
    offbeat.run("quadratic(20)", fleet="4 1..4", stop={"steps": 8}, folder=folder, **settings)


def edit_checkpoint(folder, path, edit):
    state = checkpoint.read(folder / "checkpoint")[0]
    part = state
    for key in path.split("/"):
        part = part[int(key) if key.isdecimal() else key]
    edit(part)
    checkpoint.write(folder / "checkpoint", state["records"]["flushed"], state)


@pytest.mark.each(3)
@pytest.mark.parametrize("change", ["renamed", "removed", "added"])
@pytest.mark.parametrize(
    ("settings", "path", "key"),
    [
        (SERVER, "loop", "_next_step"),
        (SERVER, "loop/algorithm/fields/rules/1/fields", "m"),
        (SERVER, "loop/workers/state/counters", "peak"),
        (SERVER, "loop/workers/state/jobs/0", "draw"),
        (ROUNDS, "loop", "round"),
        (ROUNDS, "loop/node/state/lines/x", "count"),
        (EXCHANGES, "loop/nodes/0/state/fields", "begun"),
        (EXCHANGES, "loop/nodes/0/state/links/0/1", "since"),
        (EXCHANGES, "loop/uplinks/0/state", "free_s"),
    ],
)
def test_state_with_other_keys_is_refused(tmp_path, settings, path, key, change):
    def edit(part):
        if change != "removed":
            part["other_name"] = part[key]
        if change != "added":
            del part[key]

    store(tmp_path, **settings)
    edit_checkpoint(tmp_path, path, edit)
    message = "has the unknown other_name" if change == "added" else f"lacks {key}"
    with pytest.raises(offbeat.StorageError, match=message):
        offbeat.resume(tmp_path, overrides=["stop.steps=16"])


def test_renamed_optimizer_state_is_refused(tmp_path):
    store(tmp_path / "server", **SERVER)
    path = "loop/workers/state/counters/_kept"
    edit_checkpoint(tmp_path / "server", path, lambda kept: kept.update(m=kept.pop("first")))
    store(tmp_path / "gossip", **ROUNDS)
    edit_checkpoint(tmp_path / "gossip", "loop/_kept/dict/0", lambda pair: pair.__setitem__(0, "m"))
    for name in ("server", "gossip"):
        with pytest.raises(offbeat.StorageError, match="lacks first"):
            offbeat.resume(tmp_path / name, overrides=["stop.steps=16"])


def make_method(**attributes):
    class Counting(Algorithm):
        def arrive(self, server, update):
            server.apply(0.1 * update.payload)
            server.assign(update.worker)

    method = Counting()
    vars(method).update(attributes)
    return method


def test_a_users_class_may_gain_an_attribute_but_not_rename_one(tmp_path, caplog):
    store(tmp_path, algorithm=make_method(count=0))
    with pytest.raises(offbeat.StorageError, match="lacks total and has the unknown count"):
        offbeat.resume(tmp_path, algorithm=make_method(total=0), changed=True)
    with caplog.at_level(logging.WARNING):
        offbeat.resume(tmp_path, algorithm=make_method(count=0, total=0), changed=True)
    assert "Counting lacks total" in caplog.text


def test_a_later_checkpoint_format_is_named_and_not_skipped(tmp_path):
    store(tmp_path, **SERVER)
    newest = max((tmp_path / "checkpoint").iterdir())
    with safe_open(newest, "numpy") as file:
        header = file.metadata() | {"format": "offbeat checkpoint 99"}
    save_file({}, newest, header)
    message = f"checkpoint format 99, but offbeat .* reads formats 1 to {CHECKPOINT_FORMAT}"
    for read in (offbeat.resume, offbeat.replay):
        with pytest.raises(offbeat.StorageError, match=message):
            read(tmp_path)


def test_a_later_run_folder_format_is_named(tmp_path):
    store(tmp_path, **SERVER)
    (tmp_path / "experiment.toml").write_text("format = 99\nunheard_of = true\n")
    message = f"run folder format 99, but offbeat .* reads formats 1 to {RUN_FORMAT}"
    for read in (offbeat.resume, offbeat.replay, lambda f: report.write([f], f / "page.html")):
        with pytest.raises(offbeat.StorageError, match=message):
            read(tmp_path)


def test_a_later_study_format_is_named_and_left_alone(tmp_path):
    files = {"study.toml": "format = 99\nunheard_of = true\n", "cells.jsonl": "unfinished"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    message = f"study format 99, but offbeat .* reads formats 1 to {STUDY_FORMAT}"
    with pytest.raises(offbeat.StorageError, match=message):
        offbeat.study(STUDY, tmp_path)
    with pytest.raises(offbeat.StorageError, match=message):
        report.write([tmp_path], tmp_path / "page.html")
    assert {name: (tmp_path / name).read_text() for name in files} == files
