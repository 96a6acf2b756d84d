"""A torch optimiser on MoTEF's tracked gradient, and on an asynchronous server."""

from functools import partial

import adaptive_reference as plain
import numpy as np
import pytest
import torch
from adaptive_reference import TRACKING, N
from devices import DEVICES, count_transfers, simulate_named_device  # noqa: F401
from torch import nn

import offbeat
from offbeat.algorithms.gossip.motef import MoTEF
from offbeat.algorithms.server.asgrad import pure
from offbeat.algorithms.server.method import Clip

FUNCTIONS = {"optimizer": plain.make_adamw, "scheduler": plain.decay_rate}
CLIPPED = f"local-steps(steps=1, clip={plain.CLIP})"
SECONDS = [1.0, 1.3, 1.7, 4.1]
FLEET = {"workers": N, "speeds": SECONDS}
run = partial(offbeat.run, progress=False)


def make_task():
    data = torch.utils.data.TensorDataset(*(one.flatten(0, 1) for one in plain.make_text()))
    model = plain.make_transformer()
    return offbeat.TorchTask(
        model, nn.CrossEntropyLoss(), data, partition="contiguous", batch="full"
    )


def run_and_resume(folder, method, steps, **options):
    """Return a run, after checking that it is resumed and replayed bitwise."""
    options = {"fleet": FLEET, "work": CLIPPED, "evaluate": {"steps": 100}} | FUNCTIONS | options
    whole = run(make_task(), method, stop={"steps": steps}, **options)
    run(make_task(), method, stop={"steps": steps // 2}, folder=folder, **options)
    resumed = offbeat.resume(
        folder, task=make_task(), overrides=[f"stop.steps={steps}"], **FUNCTIONS
    )
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(offbeat.replay(folder, task=make_task(), **FUNCTIONS).x, whole.x)
    return whole


@pytest.mark.each(4)
@pytest.mark.parametrize("name", TRACKING)
def test_tracking_equals_plain_pytorch(name, tmp_path):
    result = run_and_resume(tmp_path, TRACKING[name], 6, topology="ring")
    np.testing.assert_allclose(result.x, plain.track_plainly(name, 6).mean(0), rtol=0, atol=1e-11)
    is_noted = any("(lam=0.2) replaces that of AdamW (0.8)" in note for note in result.notes)
    assert is_noted == name.startswith("motef")


def make_rescaling():
    seen = {}

    def scale_rate(worker, delay):
        seen[worker] = SECONDS[worker]
        return SECONDS[worker] / np.mean(list(seen.values()))

    return scale_rate


SERVERS = {
    "delay-adaptive(concurrency=2)": lambda: lambda worker, delay: 2 / max(2, delay),
    "ringmaster(threshold=3)": lambda: lambda worker, delay: 1.0 if delay < 3 else None,
    "rennala(batch=1)": lambda: lambda worker, delay: None if delay else 1.0,
    "rescaled": make_rescaling,
}
# Beside a torch optimiser, AsGrad's methods have the paper's form only with a rate.
UNSCALED = ["shuffled(lr=1)", "pure(lr=1)", "pure(lr=1, wait=2)", "random(lr=1)"]
UNSCALED += ["shuffle-once(lr=1)", "minibatch", "sgd", "random-reshuffling", "shuffle-once-sgd"]


@pytest.mark.each(13)
@pytest.mark.parametrize("method", [*SERVERS, *UNSCALED])
def test_a_server_equals_plain_pytorch(method, tmp_path):
    result = run_and_resume(tmp_path, method, 14)
    arrivals = result.trace[:, [1, 3]].astype(int).tolist()
    rules = [SERVERS[method]()] if method in SERVERS else []
    np.testing.assert_allclose(result.x, plain.serve_plainly(arrivals, *rules), rtol=0, atol=1e-11)


RING = {"topology": "ring"}
OUTAGES = {"fleet": FLEET | {"availability": "failures(15, 5)", "on_outage": "lose"}}
SITUATIONS = {
    "outages": RING | OUTAGES,
    "asynchronous": RING | {"mode": "asynchronous"},
    "changing graph": {"topology": "one-peer-exponential"},
    "balance": RING | {"balance": "batch + deadline"},
}
WITH_SGD = [(method, SITUATIONS[key]) for key in SITUATIONS for method in ("beer", "dsgt")]
WITH_SGD += [(method, {}) for method in ("ringleader", "rennala", "rescaled")]
WITH_SGD += [("shuffled", OUTAGES), ("pure", {"work": "compressed(topk(0.3), feedback=ef21)"})]


@pytest.mark.wide
@pytest.mark.parametrize("scheduler", ["cosine(warmup=3)", "cosine(total=0.5, unit=epochs)"])
@pytest.mark.parametrize(("method", "options"), WITH_SGD)
def test_plain_sgd_gives_the_methods_own_steps(method, options, scheduler):
    options = {"fleet": FLEET, "scheduler": scheduler, "stop": {"steps": 25}} | options
    task = "logistic(digits, batch=8)"
    papers_form = f"{method}(lr=1)" if method in ("shuffled", "pure") else method
    found = run(task, papers_form, optimizer="SGD(lr=0.03)", **options)
    np.testing.assert_allclose(found.x, run(task, f"{method}(lr=0.03)", **options).x, atol=1e-7)


@pytest.mark.wide
@pytest.mark.parametrize("situation", ["outages", "asynchronous", "changing graph"])
def test_motef_resumes_bitwise_in_any_situation(situation, tmp_path):
    result = run_and_resume(tmp_path, TRACKING["motef"], 10, **SITUATIONS[situation])
    assert result.final["loss"] < result.metrics[0]["loss"]


@pytest.mark.parametrize("method", ["motef", "beer", "sgd"])
def test_one_node_applies_the_momentum_of_sgd_once(method):
    make_sgd = partial(torch.optim.SGD, lr=0.02, momentum=0.7)
    graph = None if method == "sgd" else "complete"
    result = run(make_task(), method, 1, graph, optimizer=make_sgd, stop={"steps": 4})
    model = plain.make_transformer()
    optimizer = make_sgd(model.parameters())
    inputs, targets = (one.flatten(0, 1) for one in plain.make_text())
    for _ in range(4):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    torch.testing.assert_close(result.model().state_dict(), model.state_dict(), rtol=0, atol=1e-12)


def list_notes(method, optimizer, workers=8, **options):
    return run(
        "quadratic(3)", method, workers, optimizer=optimizer, stop={"steps": 2}, **options
    ).notes


def test_a_chosen_lam_stays():
    (note,) = list_notes("motef(lam=0.5)", "Adam", **RING)
    assert "(lam=0.5) replaces that of Adam (0.9)" in note


@pytest.mark.wide
def test_a_cycling_scheduler_does_not_bring_the_momentum_back():
    def train(cycles):
        scheduler = f"OneCycleLR(max_lr=0.1, total_steps=10, cycle_momentum={cycles})"
        options = {"optimizer": "AdamW", "scheduler": scheduler, "stop": {"steps": 10}}
        return run("quadratic(20)", "motef", N, "ring", **options).x

    np.testing.assert_array_equal(train("true"), train("false"))


def test_a_server_names_the_momentum_that_suits_its_workers():
    (note,) = list_notes("shuffled(lr=1)", "AdamW", 16)
    assert "16 workers" in note
    assert not list_notes(
        "shuffled(lr=1)", f"AdamW({note.partition('Try ')[2].split(', or')[0]})", 16
    )
    assert not list_notes("sgd", "AdamW", 16)
    assert not list_notes("rennala", "AdamW", 16)


class SignedMoTEF(MoTEF):
    def ask(self, node):
        node.x = node.x - self.lr * np.sign(node.v)
        return node.x


def make_clipped_pure():
    method = pure()
    method.rules.insert(0, Clip(1.0))
    return method


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (SignedMoTEF(0.1, 0.1, 0.1, "identity"), RING, "SignedMoTEF is its own optimiser"),
        (make_clipped_pure(), {}, "was modified"),
        ("motef", RING | {"work": "local-steps(steps=4)"}, 'use "choco"'),
        ("pure", {"work": "local-steps(steps=4)"}, 'use "delayed-nesterov"'),
    ],
)
def test_what_would_bypass_the_optimizer_is_refused(method, options, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        list_notes(method, "AdamW", **options)


@pytest.mark.wide
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize(
    ("method", "options"),
    [("delay-adaptive", {}), ("motef(compressor='topk(0.01)')", RING), ("dsgt", RING | OUTAGES)],
)
def test_the_state_stays_on_the_device(method, options, name, tmp_path):
    def make_wide_task():
        torch.manual_seed(0)
        data = torch.utils.data.TensorDataset(torch.randn(16, 256), torch.randint(256, (16,)))
        return offbeat.TorchTask(nn.Linear(256, 256).to(name), nn.CrossEntropyLoss(), data, batch=4)

    def train(steps, **more):
        more |= {"fleet": FLEET, "work": CLIPPED, "evaluate": {"steps": 1000}} | options
        with count_transfers() as moved:
            result = run(make_wide_task(), method, optimizer="AdamW", stop={"steps": steps}, **more)
        return moved.bytes_moved, result.x

    (short, _), (long, x) = train(6), train(16)
    assert (long - short) / 10 < x.nbytes
    train(6, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, task=make_wide_task(), overrides=["stop.steps=16"])
    np.testing.assert_array_equal(resumed.x, x)
