"""``offbeat launch`` starts an unchanged training script as a node of a run."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import tomli_w
import torch
from ports import free_port

import offbeat
from offbeat.runtime.api import api
from offbeat.runtime.cli.launch import launch, resolve_join_path, select_gpus
from offbeat.runtime.join.placement import Placement

SHOWS = """
import json, os, sys
import beside
from offbeat import ConfigError
from offbeat.runtime.join.placement import read_placement

print(json.dumps([__name__, sys.argv[1:], os.environ["CUDA_VISIBLE_DEVICES"], read_placement()]))
raise ConfigError("the model differs")
"""
TRAINS = """
import time, torch, offbeat

torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with offbeat.join("tcp://127.0.0.1:1", model, optimizer, suspect_after_s=20) as run:
    while run.step(0.0):
        time.sleep(0.05)
        if run.jobs == 5:
            print("training", flush=True)
"""
GOSSIP = """
task = "external(4)"
algorithm = "dsgd(lr=1.0)"
topology = "complete"
work = "own-loop(steps=1)"
fleet = {workers = 2}
stop = {steps = 1000000}
record = {save_every_s = 100000}
"""
LAUNCH = [sys.executable, "-m", "offbeat", "launch"]


@pytest.mark.wide
def test_a_script_gets_its_arguments_its_gpu_and_offbeats_exit_code(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "beside.py").touch()
    (tmp_path / "code" / "train.py").write_text(SHOWS)
    options = ["--script", "code/train.py", "--name", "w1", "--keys", "keys", "--device", "cuda:1"]
    done = subprocess.run(
        [*LAUNCH, "tcp://127.0.0.1:1", *options, "--", "--server={address}", "--name", "x"],
        cwd=tmp_path,
        env=os.environ | {"CUDA_VISIBLE_DEVICES": "4,6"},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stderr) == (2, "offbeat: the model differs\n")
    assert json.loads(done.stdout) == [
        "__main__",
        ["--server=tcp://127.0.0.1:1", "--name", "x"],
        "6",
        ["tcp://127.0.0.1:1", "w1", str(tmp_path / "keys"), "", ""],
    ]


@pytest.mark.wide
def test_gossip_nodes_save_although_sigterm_is_repeated(tmp_path):
    hosts = [{"name": name, "address": "127.0.0.1", "port": free_port()} for name in "ab"]
    (tmp_path / "hosts.toml").write_text(tomli_w.dumps({"hosts": hosts}))
    (tmp_path / "run.toml").write_text(GOSSIP)
    (tmp_path / "train.py").write_text(TRAINS)
    common = [*LAUNCH, "run.toml", "--script", "train.py", "--hosts", "hosts.toml"]
    nodes = [
        subprocess.Popen([*common, "--node", n, "--out", n], cwd=tmp_path, stdout=subprocess.PIPE)
        for n in "ab"
    ]
    try:
        for node in nodes:
            assert any(line == b"training\n" for line in node.stdout)
        for node in nodes * 3:
            node.send_signal(signal.SIGTERM)
        assert [node.wait(60) for node in nodes] == [130, 130]
    finally:
        for node in nodes:
            node.kill()
            node.communicate()
    assert all(api.read_checkpoint(tmp_path / name)["step"] >= 4 for name in "ab")


@pytest.mark.wide
def test_the_launchers_address_replaces_the_scripts(monkeypatch):
    address = f"tcp://127.0.0.1:{free_port()}"
    for name, value in Placement(address, "w0", "", "", "").to_environment().items():
        monkeypatch.setenv(name, value)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    run = offbeat.join("laptop.toml", model, optimizer, patience_s=0.01)
    with pytest.raises(offbeat.ComputeError, match=f"no server at {address}"), run:
        pass


def test_a_missing_script_and_missing_gpus_are_refused(tmp_path):
    with pytest.raises(offbeat.ConfigError, match="--script: there is no file"):
        launch("tcp://127.0.0.1:1", script=tmp_path / "train.py")
    with pytest.raises(
        offbeat.ConfigError, match='needs 4 GPUs, but CUDA_VISIBLE_DEVICES is "0,1"'
    ):
        select_gpus("cuda:1", 2, "0,1")


@pytest.mark.parametrize("options", [{}, {"hosts": Path("hosts.toml")}])
def test_a_missing_toml_file_is_named(tmp_path, options):
    with pytest.raises(offbeat.ConfigError, match=r"there is no file .*missing\.toml"):
        launch(str(tmp_path / "missing.toml"), script=Path(__file__), name="a", **options)


def test_a_path_that_may_be_a_mistaken_host_file_is_reported(tmp_path, capsys):
    mistyped = tmp_path / "hosts.toml"
    mistyped.write_text('[[host]]\nname = "a"')
    assert resolve_join_path(str(mistyped), has_hosts=False) == str(mistyped)
    assert f"{mistyped} has no [[hosts]]" in capsys.readouterr().err
    assert resolve_join_path(str(tmp_path / "hosts"), has_hosts=False) == f"file://{tmp_path}/hosts"
    assert "hosts does not exist" in capsys.readouterr().err
    assert resolve_join_path(str(tmp_path), has_hosts=False) == f"file://{tmp_path}"
    assert resolve_join_path(str(mistyped), has_hosts=True) == str(mistyped)
    assert not capsys.readouterr().err
