"""A process has sockets for each of its peers, which the limits of the system must allow."""

import socket
from contextlib import closing

import pytest

from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.machine_settings import make_launch_settings
from offbeat.runtime.network import peer_limits
from offbeat.runtime.network.hosts import from_table
from offbeat.runtime.network.links import PeerLinks
from offbeat.runtime.network.peer_sockets import PeerAddress


def test_a_peer_opens_more_sockets_than_libzmq_allows_by_default():
    count = 200
    try:
        peer_limits.check_peer_count(count)
    except ConfigError as error:
        pytest.skip(str(error))
    with socket.socket() as silent:  # it is bound, but refuses connections
        silent.bind(("127.0.0.1", 0))
        endpoint = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        peers = [PeerAddress(f"w{index}", endpoint) for index in range(count)]
        links = PeerLinks(peers, 0, "tcp://127.0.0.1:0", None, "", 10.0, 100, lambda: None, dict)
        with closing(links):
            assert not list(links.receive())
            assert 3 * len(links._sockets._dealers) > 1023


def test_more_machines_than_open_files_allow_are_refused_at_the_start(monkeypatch):
    monkeypatch.setattr(peer_limits, "raise_open_file_limit", lambda: 1024)
    hosts = from_table({"hosts": [{"name": "a", "address": "127.0.0.1", "slots": 100}]})
    with pytest.raises(ConfigError, match=r"99 others need 1,514 open files.*ulimit -Hn"):
        make_launch_settings(hosts, hosts.nodes()[0].name, 1)
