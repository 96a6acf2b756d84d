"""The system-specific calls, with the behaviour of macOS and Windows put in their place."""

import os
import resource
import select
import socket
import tempfile

import pytest

import offbeat
from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.registry import parse_call
from offbeat.runtime.cli.runs import name_folders


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr(system, "IS_POSIX", False)


@pytest.mark.parametrize("is_posix", [True, False])
def test_a_file_has_one_lock_at_a_time_and_keeps_its_contents(tmp_path, monkeypatch, is_posix):
    monkeypatch.setattr(system, "IS_POSIX", is_posix)
    path = tmp_path / "cells.jsonl"
    path.write_bytes(b"kept")
    for _ in range(2):
        with system.lock_file(path), pytest.raises(BlockingIOError):
            system.lock_file(path)
    assert path.read_bytes() == b"kept"


def test_windows_replaces_a_file_once_its_reader_has_closed_it(tmp_path, monkeypatch, windows):
    replace, refusals = os.replace, [PermissionError()] * 2

    def replace_unless_open(source, target):
        if refusals:
            raise refusals.pop()
        replace(source, target)

    monkeypatch.setattr(os, "replace", replace_unless_open)
    write_atomically(tmp_path / "file", b"first")
    assert not refusals

    monkeypatch.setattr(system, "BUSY_FILE_S", 0.0)
    refusals += [PermissionError()] * 2
    with pytest.raises(PermissionError):
        write_atomically(tmp_path / "file", b"second")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"first"]


def test_windows_gets_folder_names_that_it_accepts(windows):
    assert name_folders(["dsgd ring:4", "dsgd ring*4", "lr=1."]) == [
        "dsgd ring_4",
        "dsgd ring_4 2",
        "lr=1_",
    ]


@pytest.mark.parametrize("engine", ["ray", "zmq"])
@pytest.mark.parametrize(
    "method", [{"algorithm": "pure"}, {"algorithm": "dsgd", "topology": "ring"}]
)
def test_windows_is_sent_to_wsl_for_real_engines(windows, engine, method):
    with pytest.raises(offbeat.ConfigError, match=f'engine = "{engine}" needs Linux.*WSL'):
        offbeat.run("quadratic", fleet=3, engine=engine, stop={"steps": 1}, **method)


def test_spec_strings_accept_windows_paths():
    path = r"C:\Users\new\table.csv"
    for text in (f"logistic:{path}", f"logistic('{path}')", f"logistic({path!r})"):
        assert parse_call(text, "task") == ("logistic", [path], {})
    assert parse_call(r"C:\new\mine.py:make(3)", "task") == (r"C:\new\mine.py:make", [3], {})
    with pytest.raises(offbeat.ConfigError, match=r"there is no file C:.new.mine\.py"):
        offbeat.run(r"C:\new\mine.py:make", "pure")
    assert parse_call("torch:/new/model.py", "task") == ("torch", ["/new/model.py"], {})


def test_windows_is_sent_to_wsl_for_join(windows):
    with pytest.raises(offbeat.ConfigError, match=r"offbeat\.join needs Linux.*WSL"):
        offbeat.join("ipc://nobody", None, None)


def test_a_wakeup_never_blocks_and_is_cleared_at_once():
    wakeup = system.Wakeup()
    assert select.select([wakeup], [], [], 0)[0] == []
    for _ in range(2000):  # more than the socket buffers
        wakeup.set()
    assert select.select([wakeup], [], [], 0)[0] == [wakeup]
    wakeup.clear()
    wakeup.clear()
    assert select.select([wakeup], [], [], 0)[0] == []
    wakeup.close()


def test_connections_without_inodes_are_told_apart(monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as first,
        socket.create_connection(server.getsockname()) as second,
        first.dup() as copy,
        monkeypatch.context() as macos,
    ):
        macos.setattr(os, "fstat", lambda descriptor: os.stat_result([0] * 10))
        one, same, other = (system.identify_socket(s.fileno()) for s in (first, copy, second))
    assert one == same != other


def test_an_unlimited_hard_limit_on_open_files_gives_the_maximum_of_macos(monkeypatch):
    def set_limit(kind, limits):
        if limits[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert system.raise_open_file_limit() == 10240


def test_sockets_avoid_a_long_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / ("long" * 20)))
    folder = system.make_socket_folder()
    os.rmdir(folder)
    assert len(folder) < 80


@pytest.mark.parametrize(
    ("own", "files", "cores"),
    [
        ("0::/", {}, 6),
        ("0::/", {"cpu.max": "max 100000"}, 6),
        ("0::/", {"cpu.max": "900000 100000"}, 6),
        ("0::/job/step", {"job/cpu.max": "250000 100000", "job/step/cpu.max": "max 100000"}, 3),
        ("2:cpu,cpuacct:/", {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "1000"}, 6),
        ("2:cpu:/of/host", {"cpu.cfs_quota_us": "500", "cpu.cfs_period_us": "1000"}, 1),
    ],
)
def test_usable_cores_respect_the_mask_and_the_quotas(tmp_path, monkeypatch, own, files, cores):
    kind = "cgroup2 cgroup2 rw" if own.startswith("0") else "cgroup cgroup rw,cpu,cpuacct"
    mounts = f"40 36 0:36 / {tmp_path} rw,relatime shared:9 - {kind}"
    for name, text in {**files, "own": own, "mounts": mounts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(6)), raising=False)
    monkeypatch.setattr(system, "MOUNTS", str(tmp_path / "mounts"))
    monkeypatch.setattr(system, "OWN_CGROUPS", str(tmp_path / "own"))
    assert system.count_usable_cores() == cores


def test_unsent_bytes_are_limited_also_if_python_has_no_name_for_that_option(monkeypatch):
    option = getattr(socket, "TCP_NOTSENT_LOWAT", system.LINUX_TCP_NOTSENT_LOWAT)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)  # as under conda
    with socket.socket() as stream:
        system.limit_unsent_bytes(stream.fileno(), 12345)
        assert stream.getsockopt(socket.IPPROTO_TCP, option) == 12345
