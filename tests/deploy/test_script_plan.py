"""``deploy`` and ``doctor`` for a script with ``DistributedOptimizer``."""

from pathlib import Path

import deploying
import pytest
from typer.testing import CliRunner

from offbeat import ConfigError
from offbeat.deploy import doctor
from offbeat.runtime.cli.commands import app
from offbeat.runtime.engines.zmq.hosts import from_table, read_hosts


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import layers\n")
    Path("layers.py").write_text("WIDTH = 1\n")
    Path("hosts.toml").write_text(deploying.HOSTS + "nproc_per_node = 4\n")


def deploy(recipe, *options):
    nodes = "hosts.toml" if recipe in deploying.BY_HOSTS else "3"
    words = ["deploy", recipe, "train.py", "--nodes", nodes, "--out", "out", *options]
    CliRunner().invoke(app, words, catch_exceptions=False, standalone_mode=False)
    return Path("out")


@pytest.mark.each(3)
@pytest.mark.parametrize("recipe", deploying.BY_HOSTS + deploying.BY_COUNT)
def test_every_machine_launches_the_script_with_the_host_file(recipe):
    out = deploy(recipe, "--set", "timeout_s=20", "--script-args", "--lr 0.1")
    assert sorted(path.name for path in out.glob("files/*/*")) == ["layers.py", "train.py"]
    launches = [deploying.parses(one) for one in deploying.command_lines(out) if one[0] == "launch"]
    assert launches
    for given in launches:
        assert given["address"].endswith("hosts.toml")
        assert (given["run"], given["min_replicas"], given["timeout_s"]) == ("train", 2, 20)
        assert list(given["arguments"]) == ["--lr", "0.1"]
    if recipe in deploying.BY_HOSTS:
        assert read_hosts(out / "hosts.toml").hosts[-1].nproc_per_node == 4


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["kuberay"], "need an experiment file"),
        (["slurm", "--set", "lr=1"], "--script-args"),
        (["slurm", "--set", "min_replicas=4"], "number of machines is 3"),
        (["slurm", "--set", "timeout_s=1;ls"], "not a valid number"),
    ],
)
def test_what_cannot_work_is_refused(words, message):
    with pytest.raises(ConfigError, match=message):
        deploy(*words)


def test_the_doctor_compares_the_modules_and_counts_machines_and_gpus():
    script = Path("train.py")
    host = {"name": "a", "address": "127.0.0.1", "device": "cuda", "nproc_per_node": 99}
    hosts = from_table({"hosts": [host]})

    def look():
        findings = doctor.look(hosts, hosts.hosts[0], experiment=script, bind=False)
        return {one.check: one.state for one in findings}

    assert look() == {"versions": "good", "experiment": "good", "machines": "note", "gpus": "wrong"}
    before = doctor.fingerprint(script)
    Path("layers.py").write_text("WIDTH = 22\n")
    assert doctor.fingerprint(script) != before
    script.write_text("def")
    assert look()["experiment"] == "wrong"
