"""offbeat's gloo connections follow NCCL_SOCKET_IFNAME."""

import os
import socket
from types import SimpleNamespace

import psutil
import pytest

from offbeat.core import interfaces
from offbeat.core.interfaces import GLOO_VARIABLE, NCCL_VARIABLE, follow_nccl_interface

ADDRESSES = {  # which are never bound
    "lo": "127.0.0.1",
    "veth3": "fe80::1%veth3",
    "docker0": "192.0.2.1",
    "eth10": "192.0.2.2",
    "eth1": "192.0.2.3",
    "ib0": "192.0.2.4",
    "ib1": "2001:db8::1",
}


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    def describe(address):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        return [SimpleNamespace(family=family, address=address)]

    addresses = {name: describe(address) for name, address in ADDRESSES.items()}
    addresses["eth0"] = [SimpleNamespace(family=psutil.AF_LINK, address="02:00:00:00:00:01")]
    states = {name: SimpleNamespace(isup=name != "ib0") for name in addresses}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    monkeypatch.setattr(interfaces, "USER_NCCL_FILE", tmp_path / "user.conf")
    monkeypatch.setattr(interfaces, "SYSTEM_NCCL_FILE", tmp_path / "system.conf")
    for name in (GLOO_VARIABLE, NCCL_VARIABLE, "NCCL_CONF_FILE"):
        monkeypatch.delenv(name, raising=False)
    interfaces._warn_of_no_match.cache_clear()


def read_gloo_setting():
    before = dict(os.environ)
    with follow_nccl_interface():
        inside = os.environ.get(GLOO_VARIABLE)
    assert os.environ == before
    return inside


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("eth", "eth10"),
        ("eth1", "eth10"),
        ("=eth1", "eth1"),
        ("=bond0,eth1", "eth1"),
        ("bond,ib,", "ib1"),
        ("^docker", "eth10"),
        ("^docker,eth", "ib1"),
        ("^=docker0,eth10", "eth1"),
        ("ib1:5000", "ib1"),
        ("lo", "lo"),
        ("", None),
    ],
)
def test_the_setting_has_nccls_syntax(setting, expected, monkeypatch, caplog):
    monkeypatch.setenv(NCCL_VARIABLE, setting)
    assert read_gloo_setting() == expected
    assert not caplog.records


@pytest.mark.parametrize(("own", "expected"), [("eth1", "eth1"), ("", "ib1")])
def test_gloos_own_setting_comes_first(own, expected, monkeypatch):
    monkeypatch.setenv(NCCL_VARIABLE, "ib")
    monkeypatch.setenv(GLOO_VARIABLE, own)
    assert read_gloo_setting() == expected


def test_nccls_files_are_read_in_its_order(tmp_path, monkeypatch):
    assert read_gloo_setting() is None
    (tmp_path / "system.conf").write_text(f"# {NCCL_VARIABLE}=lo\n{NCCL_VARIABLE}==eth1\n")
    assert read_gloo_setting() == "eth1"
    (tmp_path / "user.conf").write_text(f"NCCL_DEBUG=WARN\n{NCCL_VARIABLE}=ib\n")
    assert read_gloo_setting() == "ib1"
    monkeypatch.setenv(NCCL_VARIABLE, "lo")
    assert read_gloo_setting() == "lo"


def test_a_setting_that_matches_nothing_is_warned_of_once(monkeypatch, caplog):
    monkeypatch.setenv(NCCL_VARIABLE, "=eth0")
    assert [read_gloo_setting(), read_gloo_setting()] == [None, None]
    assert caplog.text.count("NCCL_SOCKET_IFNAME==eth0 matches none") == 1


def test_an_error_leaves_the_environment_as_it_was(monkeypatch):
    monkeypatch.setenv(NCCL_VARIABLE, "ib")
    with pytest.raises(TimeoutError), follow_nccl_interface():
        raise TimeoutError
    assert GLOO_VARIABLE not in os.environ
