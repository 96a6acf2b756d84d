"""What ``offbeat launch --hosts`` makes of a host list, before it contacts a host."""

import shlex
import sys
from pathlib import Path

import deploying
import pytest

from offbeat import ConfigError
from offbeat.deploy.remote import driver
from offbeat.deploy.remote.host_lists import read_host_list
from offbeat.deploy.remote.placement import list_logins, propose_host_files, share_hosts
from offbeat.deploy.remote.probing import HostFacts
from offbeat.runtime.cli.commands import app
from offbeat.runtime.network.hosts import read_hosts


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


@pytest.fixture
def parse_request(monkeypatch):
    def parse_request(line, script="--script"):
        requests, words = [], ["launch", script, "train.py", *shlex.split(line)]
        monkeypatch.setattr(driver, "run_on_hosts", requests.append)
        monkeypatch.setattr(sys, "argv", words)
        app(words, standalone_mode=False)
        return requests[0]

    return parse_request


@pytest.mark.parametrize(
    "text",
    [
        "gpu1:2,gpu2:2",
        " gpu1:2, gpu2:2, ",
        "gpu1;gpu2 gpu1\ngpu2",
        "gpu[1-2]:2",
        "gpu[1,2] slots=2",
        "# the lab\r\ngpu1 slots=2  # new\r\n\r\ngpu2\tSlots = 2 max-slots=8\r\n",
        "gpu1\u00a0slots=2\ngpu2 max_slots=2",
    ],
)
def test_every_spelling_gives_the_same_hosts(text):
    Path("hostfile").write_bytes(text.encode("utf-16"))
    assert read_host_list(text) == read_host_list("hostfile") == {"gpu1": 2, "gpu2": 2}


def test_users_addresses_and_our_host_file_are_understood():
    found = read_host_list("J.Doe@n[09-10].lab,[fd00::1]:2,fd00::2,127.0.0.1,LocalHost")
    expected = {"J.Doe@n09.lab": 1, "J.Doe@n10.lab": 1, "fd00::1": 2, "fd00::2": 1, "localhost": 2}
    assert found == expected
    Path("machines").write_text(deploying.HOSTS)
    assert read_host_list("machines") == read_hosts(Path("machines"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (" , ", "not 0"),
        ("hosts.toml", "there is no file hosts.toml"),
        ("hostfile", "there is no file"),
        ("gpu1:2222", "Set ssh's port"),
        ("gpu1 4", "'4' is not a host"),
        ("gpu1 slots=0", "whole number from 1"),
        ("gpu1 slots=2 slots=4", "not expected"),
        ("gpu1,gpu2 slots=4", "follows several hosts"),
        ("etc-hosts", "line 2: a name and an address may be one host"),
        ("gpu1 gpus=4", "not expected"),
        ("gpu[3-1]", "rising ranges"),
        ("gpu[1-999][1-999]", "at most 4096"),
        ("gpu\u20131", r"u2013"),
        ("-v", "is not a host"),
        ("$USER@gpu1", "is not a host"),
    ],
)
def test_an_ambiguous_or_wrong_list_is_refused_with_its_cause(text, message):
    Path("etc-hosts").write_text("# the lab\n10.0.0.1 gpu1\n")
    with pytest.raises(ConfigError, match=message):
        read_host_list(text)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--hosts gpu1, gpu2 -- x", '"gpu2" has no use'),
        ("--hosts gpu1 --seed 0", "--seed cannot be combined"),
        ("--fleet 2 --dry-run", "--dry-run is for --hosts"),
        ("--hosts gpu1 --name a", "--name cannot be combined"),
    ],
)
def test_what_would_be_ignored_is_refused(line, message, parse_request):
    with pytest.raises(ConfigError, match=message):
        parse_request(line)


def test_the_slots_of_an_unchanged_script_share_their_gpus_and_files(parse_request):
    request = parse_request("--hosts a:2,b --metric 'val loss' --metric acc", script="--ddp")
    listed = read_host_list(request.hosts, request.processes)
    logins = list_logins(listed, Path())
    facts = {name: HostFacts(login, 16, 2, name, name, "here") for name, login in logins.items()}
    (hosts,) = propose_host_files(listed, facts, request.processes)
    folders = {}
    for node, share in share_hosts(hosts, facts, 1, request.kind)[0].items():
        words = shlex.split(request.build_node_command(node, share, Path.cwd(), "project"))
        given = deploying.parses(words[words.index("launch") :])
        assert (given["ddp"], given["device"]) == ("train.py", "cpu")
        assert list(given["metric"]) == ["val loss", "acc"]
        folders[node] = words[words.index("env") + 1].removeprefix("--chdir=work-")
    assert folders == {"a-0": "a-0/project", "a-1": "a-0/project", "b": "b/project"}


def test_each_node_gets_its_gpus_its_cores_and_the_options(parse_request):
    options = "--nproc-per-node 2 --max-restarts 0 --metrics 9100 --continue --start-method fork"
    request = parse_request(f"--hosts a:4,b {options} -- train.py 'x y'")
    with pytest.raises(ConfigError, match="multiple of --nproc-per-node"):
        read_host_list("a:3", request.processes)
    listed = read_host_list(request.hosts, request.processes)
    logins = list_logins(listed, Path())
    facts = {name: HostFacts(login, 16, 4, name, name, "here") for name, login in logins.items()}
    (hosts,) = propose_host_files(listed, facts, request.processes)
    shares, (note,) = share_hosts(hosts, facts, request.processes)
    assert note.startswith("b has 4 GPUs for 2 processes")
    found = {}
    for node, share in shares.items():
        words = shlex.split(request.build_node_command(node, share, Path.cwd(), "project"))
        given = deploying.parses(words[words.index("launch") :])
        assert (given["nproc_per_node"], given["max_restarts"], given["continues"]) == (2, 0, True)
        assert (given["start_method"], *given["arguments"]) == ("fork", "train.py", "x y")
        found[node] = given["device"], given["metrics"], "OMP_NUM_THREADS=4" in words
    assert found == {
        "a-0": ("cuda:0", "9100", True),
        "a-1": ("cuda:1", None, True),
        "b": ("cpu", "9100", False),
    }


@pytest.mark.parametrize(
    "text",
    [
        "host,notes\ngpu1,fast\ngpu2,spare\n",
        "Our lab\n\nRemarks;Hostname\nfast, but loud;gpu1\n;gpu2\n",
        "host notes\ngpu1 the fast one\ngpu2\n",
        "# one host, and then another\ngpu1\ngpu2\n",
    ],
)
def test_a_column_of_notes_names_no_host(text):
    Path("hosts.csv").write_text(text)
    assert read_host_list("hosts.csv") == {"gpu1": 1, "gpu2": 1}


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("host,room\ngpu1,cellar\n", 'unknown column "room"'),
        ("host,slots\ngpu1,four\n", 'line 2.*"four" must be a whole number'),
    ],
)
def test_a_table_of_hosts_is_refused_with_its_cell(text, problem):
    Path("hosts.csv").write_text(text)
    with pytest.raises(ConfigError, match=problem):
        read_host_list("hosts.csv")
