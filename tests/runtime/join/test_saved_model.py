"""A run of training loops saves a complete model, with the average of the workers' buffers."""

import threading
from functools import partial

import pytest
import tomli_w
import torch
from islanders import island, train_saved_loop
from loops import serving, together
from ports import free_port
from saved_loops import STEPS, TASK, assert_complete, make_model, train

import offbeat
from offbeat.core import model_state
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.engines.zmq.peer_config import make_standalone
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.network.peer_sockets import PeerAddress

PATIENT = {"patience_s": 20.0}


@pytest.mark.parametrize("saved", [True, False])
def test_a_server_saves_the_average_of_its_workers_buffers(saved, tmp_path):
    folder, nets = tmp_path / "run" if saved else None, [make_model(), make_model()]
    both_reported = threading.Barrier(2, timeout=20)
    for net in nets:
        net.register_forward_hook(partial(wait_in_second_job, barrier=both_reported))
    options = {"folder": folder, "stop": {"steps": 6}}
    with serving(TASK, "async-local-sgd(lr=0.1)", "2 real", **options) as (at, ended):
        together(*(lambda net=net: train(at, net, **PATIENT) for net in nets))
    result = ended["result"]
    assert_complete(result.model(make_model(seed=2)).state_dict(), [0, 1], result.x)
    if saved:
        assert_complete(offbeat.weights(folder), [0, 1], result.x)
    assert not torch.equal(nets[0][0].running_mean, nets[1][0].running_mean)  # they stayed local


@pytest.mark.wide
def test_the_best_model_of_training_loops_has_their_buffers(tmp_path):
    options = {
        "folder": tmp_path,
        "stop": {"steps": 6},
        "evaluate": {"steps": 1, "monitor": "loss"},
    }
    with serving(TASK, "async-local-sgd(lr=0.1)", "1 real", **options) as (at, ended):
        train(at, **PATIENT)
    result = ended["result"]
    assert_complete(result.model(make_model(seed=2), best=True).state_dict(), [0], result.best.x)
    assert_complete(offbeat.weights(tmp_path, best=True), [0], result.best.x)


def wait_in_second_job(net, inputs, output, barrier):
    if net[0].num_batches_tracked == STEPS + 1:
        barrier.wait()


def resume(folder, address, steps, *loops):
    engine = {"name": "zmq", "bind": address, "processes": 0}
    options = {"engine": engine, "overrides": [f"stop.steps={steps}"], "progress": False}
    return together(lambda: offbeat.resume(folder, **options), *loops)[0]


def test_a_resumed_run_keeps_its_buffers_and_checks_frozen_weights(tmp_path):
    folder = tmp_path / "run"
    with serving(TASK, "local-sgd", "1 real", folder=folder) as (at, _):
        train(at, **PATIENT)
    loaded = resume(folder, at, 3)  # the run is over, so no loop joins
    assert_complete(loaded.model(make_model(seed=2)).state_dict(), [0], loaded.x)

    def loops():
        with pytest.raises(offbeat.Refused, match=r"differ from the run's: 1\.\w+, 1\.\w+\. "):
            train(at, make_model(seed=1), **PATIENT)
        train(at, **PATIENT)

    assert_complete(offbeat.weights(folder), [0], loaded.x)
    result = resume(folder, at, 5, loops)
    assert_complete(offbeat.weights(folder), [0], result.x)


def test_changing_frozen_parameters_and_large_buffers_are_saved_with_final_values(tmp_path, caplog):
    net = make_model()
    with (
        serving(TASK, "local-sgd", "1 real", folder=tmp_path / "run") as (at, _),
        offbeat.join(at, net, torch.optim.SGD(net.parameters(), 0.1), **PATIENT) as run,
    ):
        while not run.over:
            if run.jobs == 1:
                net[1].bias.data.add_(1.0)  # like an update of an exponential moving average
                net.table[7] += 1
            run.step()
    loaded = make_model(seed=1)
    loaded.load_state_dict(offbeat.weights(tmp_path / "run"), strict=True)
    torch.testing.assert_close(loaded.state_dict(), net.state_dict(), rtol=0, atol=0)
    assert caplog.text.count("the frozen parameters 1.bias have changed") == 1


@pytest.mark.parametrize("too_large", [False, True])
def test_frozen_parameters_can_be_left_out(too_large, tmp_path, monkeypatch, caplog):
    if too_large:
        monkeypatch.setattr(model_state, "MAX_STATE_BYTES", 10_000)
    with serving(TASK, "local-sgd", "1 real", folder=tmp_path / "run") as (at, ended):
        train(at, save_frozen=too_large, **PATIENT)
    with pytest.warns(UserWarning, match="did not save table, 1.weight, 1.bias"):
        pretrained = ended["result"].model(make_model())
    assert_complete(pretrained.state_dict(), [0])
    assert ("too much to store" in caplog.text) == too_large


@pytest.mark.wide
@pytest.mark.parametrize("wrap", ["ddp", "fsdp"])
def test_an_island_saves_whole_tensors(wrap, tmp_path):
    with (
        serving(TASK, "local-sgd", "1 real", folder=tmp_path / "run") as (at, ended),
        island(2, train_saved_loop, at, wrap) as collect_results,
    ):
        assert all(jobs >= 3 for jobs in collect_results())
    assert_complete(offbeat.weights(tmp_path / "run"), [0], ended["result"].x)


def run_peers(folder, nets):
    """Run a gossip run of loops; return its hosts."""
    table = {
        **{"task": TASK, "algorithm": "dsgd(lr=1.0)", "topology": "complete", "stop": {"steps": 3}},
        **{"work": "own-loop(steps=5)", "fleet": {"workers": len(nets), "speeds": "real"}},
    }
    (folder / "gossip.toml").write_text(tomli_w.dumps(table))
    hosts = {f"n{i}": f"tcp://127.0.0.1:{free_port()}" for i in range(len(nets))}

    def join(*args, **options):
        return offbeat.join(*args, hosts=hosts, suspect_after_s=2.0, patience_s=10.0, **options)

    def node(name, net):
        return lambda: train(
            str(folder / "gossip.toml"), net, join, name=name, folder=folder / name
        )

    together(*map(node, hosts, nets, strict=True))
    return hosts


def test_each_gossip_peer_saves_its_own_complete_model(tmp_path):
    hosts = run_peers(tmp_path, [make_model(), make_model()])
    for node, name in enumerate(hosts):
        assert_complete(offbeat.weights(tmp_path / name), [node])


@pytest.mark.wide
def test_peers_of_a_built_in_torch_task_save_a_complete_model(tmp_path):
    (tmp_path / "text.txt").write_text("to be or not to be " * 200)
    table = {
        "task": f"lm('{tmp_path / 'text.txt'}', size='0.1M', length=8, batch=2)",
        **{"algorithm": "dsgd", "topology": "complete", "stop": {"steps": 2}, "engine": "zmq"},
        **{"fleet": {"workers": 2, "speeds": "real"}, "clock": "real"},
    }
    seats = [PeerAddress(f"n{i}", f"tcp://127.0.0.1:{free_port()}") for i in range(2)]
    peers = [
        PeerProcess(
            make_standalone(from_table(table)[0]),
            seats,
            i,
            tmp_path / f"n{i}",
            suspect_after_s=10.0,
        )
        for i in range(2)
    ]
    try:
        assert together(*(peer.serve for peer in peers)) == ["steps", "steps"]
    finally:
        for peer in peers:
            peer.close()
    peers[0].experiment.task.module.load_state_dict(offbeat.weights(tmp_path / "n1"), strict=True)


@pytest.mark.wide
def test_gossip_peers_with_other_frozen_weights_are_refused_by_name(tmp_path):
    nets = [make_model(), make_model()]
    nets[1][1].bias[0] += 1
    with pytest.raises(offbeat.ConfigError, match=r"here frozen parameter 1\.bias = \w+; there"):
        run_peers(tmp_path, nets)
