"""Values from users stay text in generated scripts and units, or are refused."""

import os
import subprocess
from dataclasses import replace

import pytest

from offbeat import ConfigError
from offbeat.deploy import render
from offbeat.deploy.plan import plan
from offbeat.runtime.network.hosts import from_table

COMMANDS = ["$(touch marker)", "`touch marker`", "a;touch marker", "a'b", 'a"b', "a\nb", "a b"]


def deploy_at(tmp_path, address):
    file = tmp_path / "e.toml"
    file.write_text('task = "quadratic(5)"\nalgorithm = "pure"\nfleet = { workers = 1 }\n')
    hosts = from_table({"server": "a", "hosts": [{"name": "a", "address": address}]})
    return plan(file, nodes=hosts, offbeat="/opt/offbeat/bin/offbeat")


@pytest.mark.parametrize("zone", COMMANDS)
def test_an_ipv6_zone_is_the_name_of_an_interface(tmp_path, zone):
    with pytest.raises(ConfigError, match="An IPv6 zone names an interface"):
        deploy_at(tmp_path, f"::1%{zone}")


def test_a_zone_reaches_ssh_and_systemd_unchanged(tmp_path):
    site = deploy_at(tmp_path, "::1%lo")
    unit = render.systemd(site)["units/offbeat-e-worker@.service"]
    assert "join tcp://[::1%%lo]:5555 " in unit
    assert "--name %i " in unit
    render.write(render.ssh(site, folder="run"), tmp_path)
    (tmp_path / "ssh").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\ncat\n')  # connects to nothing
    (tmp_path / "ssh").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = ["bash", "launch.sh", "start", "a"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "\n::1%lo\n" in done.stdout
    assert "join 'tcp://[::1%lo]:5555' " in done.stdout


@pytest.mark.parametrize("text", [*COMMANDS, "a%h"])
def test_values_from_python_are_checked_like_those_of_the_command_line(tmp_path, text):
    site = deploy_at(tmp_path, "::1")
    for make in (
        lambda: render.ssh(site, folder=text),
        lambda: render.compose(site, image=text),
        lambda: render.slurm(replace(site, name=text)),
        lambda: render.systemd(replace(site, offbeat=f"/opt/{text}")),
        lambda: render.kuberay(replace(site, experiment=text), image="a/b"),
        lambda: render.ssh(replace(site, hosts=site.hosts._replace(through=text)), folder="run"),
    ):
        with pytest.raises(ConfigError):
            make()
