"""``async-allreduce`` and ``async-diloco`` in a simulator whose outages kill nodes."""

import numpy as np
import pytest
from gradient_reference import make_task

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.gossip.simulated import transfer_loop
from offbeat.runtime.report.report import collect_data
from offbeat.workers.tasks import Task

GRADIENTS = {"algorithm": "async-allreduce(lr=0.1)"}
OUTER = {"algorithm": "async-diloco", "work": "local-steps(sgd(lr=0.1), steps=4)"}
METHODS = pytest.mark.parametrize("method", [GRADIENTS, OUTER], ids=["gradients", "outer"])
CENTRES = np.arange(40.0).reshape(4, 10) ** 0.5


class Centres(Task):
    dim, workers = 10, 4

    def initial(self, seed):
        return np.zeros(10)

    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), x - CENTRES[worker]

    def evaluate(self, x):
        return {"loss": float(((x - CENTRES) ** 2).mean())}


def train(method, outages, seconds=60, links=None, **options):
    listed = [dict(zip(("worker", "from_s", "to_s"), one, strict=False)) for one in outages]
    fleet = {"workers": 4, "outages": listed, "on_outage": "lose", **(links or {})}
    return offbeat.run(Centres(), fleet=fleet, stop={"seconds": seconds}, **method, **options)


def list_events(result):
    return [(one["event"], one.get("worker"), one["time_s"]) for one in result.events]


def test_each_step_is_on_the_mean_gradient_of_the_living():
    result = train(GRADIENTS, [(0, 4.5, 9.5)], 15)
    x = np.zeros(10)
    for second in range(15):
        x -= 0.1 * (x - CENTRES[int(4 <= second < 10) :].mean(0))
    np.testing.assert_allclose(result.x, x, rtol=1e-12)
    assert list_events(result) == [("gone", 0, 4.5), ("back", 0, 10)]
    assert (result.final["goodput"], result.final["lost_work"]) == (54 / 60, 0.5 / 60)


def test_each_outer_step_is_on_the_mean_update_of_the_living():
    result = train(OUTER, [(0, 8.5, 15.5)], 26)
    x, u = np.zeros((2, 10))
    for k, steps in enumerate([2] + [4] * 6):
        update = (1 - 0.9**steps) * (x - CENTRES[int(2 <= k < 5) :].mean(0))
        u = 0.5 * u + update
        x = x - 0.7 * (update + 0.5 * u)
    np.testing.assert_allclose(result.x, x, rtol=1e-12)
    assert np.bincount(result.trace[:, 1].astype(int)).tolist() == [16, 26, 26, 26]
    assert (result.facts["lost"], result.final["lost_work"]) == (2, 2.5 / 104)


@METHODS
def test_an_outage_after_the_end_changes_nothing(method):
    links = {"speeds": "lognormal(0.5)", "latency_s": 0.1}
    steady, other = (train(method, outages, links=links) for outages in ([], [(1, 999)]))
    np.testing.assert_array_equal(steady.x, other.x)


@METHODS
def test_a_minority_pauses_until_a_node_has_copied_the_state(method):
    outages = [(0, 10.5), (1, 20.5, 40)]
    links = {"bandwidth": 1000, "latency_s": 0.01}
    result = train(method, outages, links=links)
    times_s = {event: time_s for event, _, time_s in list_events(result)}
    models = 2 if method is OUTER else 1  # with the momentum
    assert times_s["resumed"] == pytest.approx(40 + 0.02 + models * 80 / 1000)
    assert result.facts["paused_s"] == pytest.approx(times_s["resumed"] - times_s["paused"])
    assert not any(26 < start_s < 40 for start_s in result.trace[:, 5])
    assert train(method, outages, min_replicas=2).facts["paused_s"] == 0
    assert train(method, [(0, 10.5), (1, 20.5)]).reason == "idle"


def test_a_paused_run_has_a_report(tmp_path):
    train(GRADIENTS, [(0, 10.5, 50), (1, 20.5, 40)], folder=tmp_path)
    (curves,) = (one for one in collect_data([tmp_path])["curves"] if one["x"] == "time_s")
    assert set(curves["bands"]["alive"][0]) == {2, 3, 4}


def test_a_transfer_that_loses_a_node_starts_again():
    result = train(GRADIENTS, [(3, 4.0)], 1, {"latency_s": 1.0})
    assert result.final["time_s"] == 4 + 2 * (3 - 1)
    np.testing.assert_allclose(result.x, 0.1 * CENTRES[:3].mean(0))


@METHODS
def test_the_loss_of_all_nodes_is_noted(method):
    result = train(method, [(i, 10.5, 20 + i) for i in range(4)])
    assert result.final["alive"] == 4
    assert any("no node had the model" in note for note in result.notes)


@pytest.mark.each(14)
@pytest.mark.parametrize("links", ["latency_s=0.1", "bandwidth=1e4 machines=2"])
@pytest.mark.parametrize(
    "method",
    [
        "async-allreduce(compressor=int8)",
        "async-allreduce(overlap=true, weights=equal)",
        "async-diloco(compressor=topk(0.2), warmup_steps=8)",
        "async-diloco(compressor=bf16, allreduce=halving, weights=equal)",
        "async-diloco(compressor=int4)",
    ],
)
def test_a_run_with_random_failures_resumes_and_replays_bitwise(method, links, tmp_path):
    fleet = f"4 lognormal(0.5) stragglers=1x4 {links} availability=failures(15, 4) on_outage=lose"
    options = {"optimizer": "AdamW(lr=0.01)", "scheduler": "cosine(total=60)", "buffers": "average"}
    options |= {"work": "local-steps(steps=3)"} if "diloco" in method else {}
    whole = offbeat.run(make_task(), method, fleet, stop={"steps": 30}, **options)
    assert whole.facts["joined"] > 3
    assert whole.final["loss"] < whole.rows[0]["loss"]
    offbeat.run(make_task(), method, fleet, stop={"steps": 13}, folder=tmp_path, **options)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=30"], task=make_task())
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert (resumed.facts, resumed.events) == (whole.facts, whole.events)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, task=make_task()).x, whole.x)


def test_settings_that_cannot_work_are_refused(monkeypatch):
    with pytest.raises(ConfigError, match="from 1 to the 4 workers"):
        train(GRADIENTS, [], min_replicas=5)
    with pytest.raises(ConfigError, match="min_replicas applies only"):
        train({"algorithm": "allreduce"}, [], min_replicas=2)
    with pytest.raises(ConfigError, match="without step_counts"):
        train(OUTER | {"algorithm": f"async-diloco(step_counts={[[2, 1]] * 4})"}, [(0, 1, 2)])
    monkeypatch.setattr(transfer_loop, "MAX_IDLE_CHANGES", 100)
    with pytest.raises(ConfigError, match="hardly ever up"):
        offbeat.run(Centres(), fleet="4 availability=failures(0.1, 9) on_outage=lose", **GRADIENTS)
