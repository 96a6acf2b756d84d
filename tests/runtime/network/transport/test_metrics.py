"""The metrics endpoint: its address, its contents and its handling of idle clients."""

import json
import re
import socket
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import urlopen

import numpy as np
import pytest
from processes import metrics

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.run import prometheus as served


@pytest.mark.parametrize("where", ["", "x", "9464/x", "1:2:3", "host:99999", "u@host:1", ":9464"])
def test_an_invalid_address_is_refused(where):
    with pytest.raises(ConfigError, match="is neither a port nor host:port"):
        served.address(where)


def test_a_port_in_use_is_refused():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match=f"--metrics: {port}: cannot listen"):
            served.Exporter(str(port), "server")


def test_a_silent_client_blocks_nothing():
    with closing(served.Exporter("0", "server")) as exporter:
        exporter.show({"run": "r", "jobs": 7, "counts": {"stale_job": 2, "gone": 1}})
        port = urlsplit(exporter.endpoint).port
        with socket.create_connection(("127.0.0.1", port)):
            found = metrics(exporter.endpoint)
    assert found["offbeat_updates_total"] == {(): 7.0}
    assert found["offbeat_rejected_total"] == {("stale_job",): 2.0}
    assert found["offbeat_events_total"] == {("gone",): 1.0}


def run(exporter, engine):
    """Perform a run, and scrape its metrics at the end."""
    told = {"callbacks": [exporter], "stop": {"steps": 30}}
    result = offbeat.run("logistic:iris", "pure(lr=0.1)", "2 0.001", engine=engine, **told)
    found, taus = metrics(exporter.endpoint), result.histogram
    assert found["offbeat_updates_total"][()] == len(result.trace) == 30
    assert found["offbeat_staleness_count"][()] == 30
    assert found["offbeat_staleness_sum"][()] == taus @ np.arange(len(taus))
    assert found["offbeat_time_seconds"][()] == result.final["time_s"]
    assert found["offbeat_evaluation"]["accuracy",] == result.metrics[-1]["accuracy"]
    assert found["offbeat_loss"][()] == result.metrics[-1]["loss"]
    assert found["offbeat_step"][()] == 30


def test_every_run_serves_metrics():
    with closing(served.Exporter("0", "run")) as exporter:
        run(exporter, "virtual")


def test_gossip_reports_rounds():
    with closing(served.Exporter("0", "run")) as exporter:
        offbeat.run("quadratic", "dsgd", 4, "ring", stop={"steps": 9}, callbacks=[exporter])
        found = metrics(exporter.endpoint)
    assert found["offbeat_round"][()] == 9
    assert "offbeat_step" not in found


@pytest.mark.wide
def test_every_dashboard_panel_queries_a_served_metric():
    """The metrics come from a run with its server, a worker and a peer."""
    neighbour = {"node": "a", "state": "up", "round": 1, "silent_s": 0.0, "waiting": 0}
    there = ""
    with closing(served.Exporter("0", "run")) as exporter:
        run(exporter, "zmq(processes=1)")
        for status in ({}, {"orders": 1, "round": 1, "up": 1, "neighbours": [neighbour]}):
            exporter.on_progress({**exporter._status, **status})
            with urlopen(exporter.endpoint) as answer:
                there += answer.read().decode()
    board = json.loads((Path(offbeat.__path__[0]) / "deploy/grafana.json").read_text())
    targets = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    asked = {name for text in targets for name in re.findall(r"offbeat_\w+", text)}
    assert len(asked) > 20
    assert asked - set(re.findall(r"offbeat_\w+", there)) == set()
