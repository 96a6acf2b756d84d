"""Gossip among real processes, including killed, stopped and unauthorised peers."""

import json
import resource
import signal
from unittest.mock import Mock

import deploying
import numpy as np
import psutil
import pytest
from peering import LIMIT_S, MOTEF, SUSPECT_S, Ring, keyring, made, sound, table
from ports import free_port
from processes import Told, list_local_processes, metrics, start, wait_for
from typer.testing import CliRunner

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.api import api
from offbeat.runtime.cli.commands import app
from offbeat.runtime.gossip.live.replayed import ReplayLoop, read_inputs
from offbeat.runtime.network.protocol.wire import PIECE_BYTES
from offbeat.runtime.network.transport import keys
from offbeat.runtime.run.records import Records


def virtual(of):
    return offbeat.run(**of)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("algorithm", "topology"), [(MOTEF, "ring"), ("dsgt(lr=0.05)", "matching")]
)
def test_peers_match_the_virtual_run(tmp_path, algorithm, topology):
    of = table(40, algorithm, topology)
    with Ring(of, tmp_path) as ring:
        assert ring.start().join() == [0] * 4
    x = np.mean([ring.state(i)["x"] for i in range(4)], axis=0)
    np.testing.assert_allclose(x, virtual(of).x, rtol=0, atol=1e-12)
    np.testing.assert_array_equal(api.replay(tmp_path).x, x)
    rows = (tmp_path / "n2" / "metrics.jsonl").read_text().splitlines()
    assert json.loads(rows[-1])["step"] == 40


@pytest.mark.wide
def test_peers_with_keys_refuse_an_unknown_key(tmp_path):
    of = table(20)
    with Ring(of, tmp_path) as ring:
        folder = tmp_path / "keys"
        keyring(folder, ring.names)
        keys.new(folder / "stranger", "n3")
        for name in ring.names[:3]:
            keys.authorize(folder / "stranger", name, keys.show(folder / name, name))
        for i in range(3):
            ring.start(i, keys_folder=folder / f"n{i}")
        ring.start(3, keys_folder=folder / "stranger")
        ring.processes[3].join(LIMIT_S)
        assert ring.processes[3].exitcode == 4
        assert "does not admit n3" in ring.error(3)
        ring.start(3, keys_folder=folder / "n3")
        assert ring.join() == [0] * 4
    x = np.mean([ring.state(i)["x"] for i in range(4)], axis=0)
    np.testing.assert_allclose(x, virtual(of).x, rtol=0, atol=1e-12)


@pytest.mark.soak
def test_a_revoked_peer_is_bypassed_until_it_is_listed_again(tmp_path):
    with Ring(table(100_000, seconds=0.02), tmp_path) as ring:
        folder = tmp_path / "keys"
        keyring(folder, ring.names)
        for i, name in enumerate(ring.names):
            ring.start(i, keys_folder=folder / name)
        rows = [tmp_path / name / "metrics.jsonl" for name in ring.names]
        ring.await_(lambda: all(path.exists() and path.stat().st_size for path in rows))
        for i in (0, 2):
            (folder / f"n{i}" / keys.AUTHORIZED / "n1.key").unlink()
        ring.await_(lambda: all(ring.events(i, "down") for i in (0, 2)))
        for i in (0, 2):
            keys.authorize(folder / f"n{i}", "n1", keys.show(folder / "n1", "n1"))
        ring.await_(lambda: all(ring.events(i, "up") for i in (0, 2)))
        for i in range(4):
            ring.signal(i, signal.SIGTERM)
        assert ring.join() == [0] * 4


@pytest.mark.wide
@pytest.mark.parametrize(
    "keyed", [False, pytest.param(True, marks=[pytest.mark.soak, pytest.mark.brief])]
)
def test_a_second_process_with_the_same_name_is_refused_harmlessly(tmp_path, keyed):
    with Ring({**table(150, seconds=0.02), "fleet": "3 0.02"}, tmp_path, n=3) as ring:
        if keyed:
            keyring(tmp_path / "keys", ring.names)
        folders = [{"keys_folder": tmp_path / "keys" / n} if keyed else {} for n in ring.names]
        for i in range(3):
            ring.start(i, **folders[i])
        ring.await_(lambda: all((tmp_path / n / "experiment.toml").exists() for n in ring.names))
        second = ring.start_peer(0, "n0-again", bind=f"tcp://127.0.0.1:{free_port()}", **folders[0])
        second.join(LIMIT_S)
        assert second.exitcode == 4
        assert (
            "another process is connected as n0"
            in (tmp_path / "n0-again" / "error.txt").read_text()
        )
        assert ring.join() == [0] * 3
        assert not [row for i in range(3) for row in ring.events(i, "down")]


@pytest.mark.wide
def test_a_peer_that_restarts_immediately_is_readmitted(tmp_path):
    with Ring(table(100, seconds=0.02), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: ring.round(1) > 10)
        ring.signal(1, signal.SIGKILL)
        ring.start(1)
        assert ring.join() == [0] * 4
        sound(ring, 100)


@pytest.mark.wide
def test_a_peer_that_ends_without_its_neighbours_reports_it(tmp_path):
    of = {**table(None, seconds=0.02), "fleet": "2 0.02", "stop": {"seconds": 2.0}}
    with Ring(of, tmp_path, n=2) as ring:
        ring.start()
        ring.await_(lambda: ring.round(0) > 10)
        ring.signal(1, signal.SIGKILL)
        ring.processes[0].join(LIMIT_S)
        assert ring.processes[0].exitcode == 5
        assert "n0 ended (seconds) without contact to any neighbour" in ring.error(0)


@pytest.mark.wide
def test_kill_9_of_a_peer_and_its_return(tmp_path):
    steps = 300
    with Ring(table(steps, seconds=0.02), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: ring.round(1) > 20)
        ring.signal(1, signal.SIGKILL)
        assert ring.processes[1].exitcode == -signal.SIGKILL
        ring.await_(lambda: all(ring.events(i, "down") for i in (0, 2)))
        before = ring.round(3)
        ring.await_(lambda: ring.round(3) > before + 10)  # the others continue
        ring.start(1)
        assert ring.join() == [0] * 4
        assert json.loads((tmp_path / "n1" / "peer.json").read_text())["incarnation"] == 2
        assert all(ring.events(i, "up") for i in (0, 2))
        sound(ring, steps)
    with pytest.raises(ConfigError, match="n1: this peer was stopped or restarted"):
        api.replay(tmp_path)


@pytest.mark.wide
def test_a_peer_that_returns_after_the_end_learns_the_outcome(tmp_path):
    with Ring(table(60, seconds=0.02), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: ring.round(1) > 10)
        ring.signal(1, signal.SIGKILL)
        ring.await_(lambda: all(ring.ask(i)["state"] == "done" for i in (0, 2)))
        ring.start(1)
        assert ring.join() == [0] * 4
        said = json.loads((tmp_path / "n1" / "summary.json").read_text())
        assert (said["reason"], said["round"]) == ("steps", 60)
        distances = [np.linalg.norm(ring.state(1)["x"] - ring.state(i)["x"]) for i in (0, 2, 3)]
        assert max(distances) < 0.5 * np.linalg.norm(ring.state(0)["x"])


@pytest.mark.wide
def test_a_stopped_peer_is_bypassed_and_returns(tmp_path):
    steps = 200
    with Ring(table(steps, seconds=0.02), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: ring.round(1) > 20)
        ring.signal(1, signal.SIGSTOP)
        stopped = psutil.Process(ring.processes[1].pid)
        ring.await_(lambda: stopped.status() == psutil.STATUS_STOPPED)
        ring.await_(lambda: all(ring.events(i, "down") for i in (0, 2)))
        ring.signal(1, signal.SIGCONT)
        assert ring.join() == [0] * 4
        assert all(ring.events(i, "up") for i in (0, 2))
        sound(ring, steps)


@pytest.mark.wide
def test_a_peer_survives_a_temporarily_full_disk(tmp_path):
    """A file size limit stands in for a full disk. No line of the trace is lost."""
    record = {"save_every_s": 0.2, "max_failed_saves": 1000}
    with Ring(table(100_000, seconds=0.02, record=record), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: ring.saved(1) and ring.round(1) > 20)
        trace, pid = tmp_path / "n1" / "trace.jsonl", ring.processes[1].pid
        full = trace.stat().st_size + 5_000
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (full, hard))
        ring.await_(lambda: trace.stat().st_size == full)
        kept = ring.state(1)["step"]
        ring.await_(lambda: ring.round(1) > kept + 50)  # the peer and its neighbours continue
        assert ring.state(1)["step"] <= kept + 20
        assert not ring.events(0, "down")
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard, hard))
        ring.await_(lambda: ring.state(1)["step"] > kept + 50)
        for i in range(4):
            ring.signal(i, signal.SIGTERM)
        assert ring.join() == [0] * 4
    rows = [json.loads(line) for line in trace.read_text().splitlines()]
    jobs = [row[2] for row in rows[1:] if isinstance(row, list)]
    assert jobs == list(range(len(jobs)))


@pytest.mark.wide
def test_repeated_failures_leak_no_connections(tmp_path):
    with Ring(table(100_000, seconds=0.02), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: min(ring.round(i) for i in range(4)) > 10)

        def connections(i):
            return len(psutil.Process(ring.processes[i].pid).net_connections("tcp"))

        before = [connections(i) for i in range(4)]
        for times in (1, 2):
            ring.signal(1, signal.SIGSTOP)
            ring.await_(lambda: all(len(ring.events(i, "down")) >= times for i in (0, 2)))  # noqa: B023
            ring.signal(1, signal.SIGCONT)
            ring.await_(lambda: all(len(ring.events(i, "up")) >= times for i in (0, 2)))  # noqa: B023
        ring.await_(lambda: [connections(i) for i in range(4)] == before)
        assert all(process.is_alive() for process in ring.processes.values())


@pytest.mark.wide
def test_peers_stop_on_request_and_resume_from_their_checkpoints(tmp_path):
    steps = 120
    with Ring(table(steps, seconds=0.02), tmp_path) as ring:
        ring.start()
        ring.await_(lambda: min(ring.round(i) for i in range(4)) > 10)
        for i in range(4):
            ring.signal(i, signal.SIGTERM)
        assert ring.join() == [0] * 4
        assert all(10 < ring.state(i)["step"] < steps for i in range(4))
        assert ring.start().join() == [0] * 4
        sound(ring, steps)


@pytest.mark.wide
def test_another_experiment_is_refused_with_its_difference(tmp_path):
    of = {**table(20, "dsgd(lr=0.1)"), "fleet": "2 0.002"}
    with Ring(of, tmp_path, n=2) as ring:
        ring.start(0)
        ring.start(1, table={**of, "algorithm": "dsgd(lr=0.2)"})
        assert ring.join() == [2, 2]
        assert "here algorithm.lr = 0.1; there algorithm.lr = 0.2" in ring.error(0)
        assert "here algorithm.lr = 0.2; there algorithm.lr = 0.1" in ring.error(1)


@pytest.mark.wide
def test_peers_must_agree_on_the_failure_timeout(tmp_path):
    with Ring({**table(20), "fleet": "2 0.002"}, tmp_path, n=2) as ring:
        ring.start(0)
        ring.start(1, suspect_after_s=3 * SUSPECT_S)
        assert ring.join() == [2, 2]
        assert "here suspect_after_s = 0.4; there suspect_after_s = 1.2" in ring.error(0)


@pytest.mark.parametrize(
    ("engine", "options", "taken"),
    [
        ("", [], 1.0),
        ('engine = {name = "zmq", suspect_after_s = 3.0}', [], 3.0),
        ('engine = {name = "zmq", suspect_after_s = 3.0}', ["--suspect-after-s", "2"], 2.0),
    ],
)
def test_a_peer_takes_its_timeouts_from_the_experiment(
    engine, options, taken, tmp_path, monkeypatch
):
    monkeypatch.setattr("offbeat.runtime.engines.zmq.peer.PeerProcess", seen := Mock())
    seen.return_value.divergence = None
    file, hosts = tmp_path / "run.toml", tmp_path / "hosts.toml"
    file.write_text(f"{engine}\n{deploying.PEERS}")
    hosts.write_text('[[hosts]]\nname = "a"\naddress = "127.0.0.1"\nslots = 3\n')
    words = ["peer", str(file), "--hosts", str(hosts), "--node", "a-0", *options]
    CliRunner().invoke(app, words, catch_exceptions=False)
    assert seen.call_args.kwargs["suspect_after_s"] == taken


@pytest.mark.wide
def test_offbeat_run_starts_its_own_peers_and_resumes_them(tmp_path):
    of, longer = table(40), table(60)
    here, there = virtual(of), offbeat.run(**of, engine="zmq", folder=tmp_path / "run")
    np.testing.assert_allclose(there.x, here.x, rtol=0, atol=1e-12)
    for row, other in zip(here.metrics, there.metrics, strict=True):
        assert (row["step"], row["gradients"]) == (other["step"], other["gradients"])
        for key in ("loss", "consensus"):
            assert row[key] == pytest.approx(other[key], abs=1e-12)
    assert there.facts["bytes"] == here.facts["bytes"]
    assert list_local_processes() == []
    more = api.resume(tmp_path / "run", overrides=["stop.steps=60"])
    np.testing.assert_allclose(more.x, virtual(longer).x, rtol=0, atol=1e-12)


@pytest.mark.wide
@pytest.mark.parametrize("dim", [200_000, pytest.param(600_000, marks=pytest.mark.soak)])
def test_large_models_travel_in_pieces(tmp_path, dim):
    of = table(4, "dsgd(lr=0.1)", task=f"quadratic({dim}, workers=4)", evaluate={"steps": 4})
    there = offbeat.run(**of, engine="zmq", folder=tmp_path / "run")
    here = virtual(of)
    np.testing.assert_allclose(there.x, here.x, rtol=0, atol=1e-12)
    assert there.facts["bytes"] == here.facts["bytes"] > 4 * PIECE_BYTES


@pytest.mark.wide
def test_asynchronous_peers_are_replayed_from_their_traces(tmp_path):
    of = table(30, mode="asynchronous")
    with Ring(of, tmp_path) as ring:
        assert ring.start().join() == [0] * 4
        inputs = {}
        for i, name in enumerate(ring.names):
            length = ring.state(i)["records"]["lengths"]["trace.jsonl"]
            inputs |= read_inputs(tmp_path / name / "trace.jsonl", length)
        e, records = made(of), Records(made(of).fleet, None)
        again = ReplayLoop(e, inputs, records)
        again.run()
        for i in range(4):
            np.testing.assert_array_equal(again.nodes[i].model, ring.state(i)["x"])
    np.testing.assert_array_equal(api.replay(tmp_path).x, api.read_recorded_model(tmp_path))
    with pytest.raises(ConfigError, match=r"is the folder of one peer.*Put the folders of all"):
        api.replay(tmp_path / "n2")
    (tmp_path / "n2").rename(tmp_path.parent / f"{tmp_path.name}-n2")
    with pytest.raises(ConfigError, match="has the folders of 3 of 4 peers"):
        api.replay(tmp_path)


@pytest.mark.wide
def test_an_asynchronous_run_replays_bit_identically(tmp_path):
    of = table(40, mode="asynchronous")
    live = offbeat.run(**of, engine="zmq", folder=tmp_path / "run")
    np.testing.assert_array_equal(api.replay(tmp_path / "run").x, live.x)
    assert live.facts["messages"] > 40


EXPERIMENT = """
task = "quadratic(20, noise=0.1)"
algorithm = "dsgd(lr=0.1)"
topology = "ring"
fleet = "3 0.02"
[stop]
steps = 100000
[evaluate]
steps = 10
[record]
save_every_s = 0.2
"""


@pytest.mark.wide
def test_logs_and_metrics_of_peers(tmp_path):
    (tmp_path / "run.toml").write_text(EXPERIMENT)
    hosts = "".join(
        f'[[hosts]]\nname = "{name}"\naddress = "127.0.0.1"\nport = {free_port()}\n'
        for name in "abc"
    )
    (tmp_path / "hosts.toml").write_text(hosts)
    words = ["peer", str(tmp_path / "run.toml"), "--hosts", str(tmp_path / "hosts.toml")]
    words += ["--log", "json", "--metrics", "0"]
    told = {
        name: Told(start(*words, "--node", name, "--out", str(tmp_path / name))) for name in "abc"
    }
    try:
        one = told["a"]
        started = one.until("begins")
        assert (started["how"], started["node"], started["incarnation"]) == ("start", "a", 1)
        assert started["neighbours"] == ["b", "c"]
        one.until("saved")
        endpoint = one.of("metrics")[0]["endpoint"]
        wait_for(lambda: metrics(endpoint)["offbeat_round"][()] > 10, one.process)
        found = metrics(endpoint)
        assert found["offbeat_neighbours_up"][()] == 2
        assert found["offbeat_neighbour_round"].keys() == {("b",), ("c",)}
        assert found["offbeat_job_seconds_count"][()] >= found["offbeat_round"][()] - 1
        assert min(found["offbeat_bytes_total"].values()) > 1000
        told["b"].process.kill()
        told["b"].end(-signal.SIGKILL)
        assert one.until("down")["neighbour"] == "b"
        wait_for(lambda: metrics(endpoint)["offbeat_neighbours_up"][()] == 1, one.process)
    finally:
        for each in told.values():
            each.process.terminate()
    rows = one.end(130)
    assert [row["event"] for row in rows][-1] == "ended"
    assert told["c"].end(130)


@pytest.mark.soak
@pytest.mark.parametrize("algorithm", ["dsgd(lr=0.1)", "dsgt(lr=0.05)", MOTEF])
def test_a_killed_peer_is_restarted_by_its_driver(algorithm):
    killed = []

    def progress(fraction):
        if fraction > 0.2 and not killed:
            peers = [process for process in list_local_processes() if not process.children()]
            killed.append(peers[1].pid)
            peers[1].kill()

    result = offbeat.run(
        **table(300, algorithm, seconds=0.02),
        engine=f"zmq(suspect_after_s={SUSPECT_S})",
        progress=progress,
    )
    assert len(killed) == 1
    assert result.facts["joined"] == result.facts["restarts"] == 1
    assert (np.diff(result.trace[:, 0]) >= 0).all()  # it uses the run's clock
    assert result.final["loss"] < 0.05
