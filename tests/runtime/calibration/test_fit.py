"""A calibration recovers the fleet of a simulated run, and predicts other fleets from it."""

from dataclasses import replace

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server import ALGORITHMS
from offbeat.runtime.calibration import calibrate, fit
from offbeat.runtime.calibration.calibrate import summarize
from offbeat.runtime.calibration.measure import Measurement
from offbeat.runtime.engines import link_probe
from offbeat.runtime.engines.link_probe import LinkTimes
from offbeat.workers.fleet.links import describe_switch
from offbeat.workers.fleet.speeds import Law, Recorded

TASK = "quadratic(5000)"  # 40 kB, and so another size than the stand-in's
LINK = LinkTimes(latency_s=0.01, bandwidth=4e5, message_s=0.0, byte_s=0.0)
SPEEDS = "calibrated(mean=[0.5, 0.5, 1.0], sigma=[0.05, 0.05, 0.2])"
GOSSIP_COSTS = {"step_s": 0.3}
ALL_REDUCE_COSTS = {"step_s": 0.1, "byte_s": 5e-6}
SERVER_COSTS = {"step_s": 0.1, "message_s": 0.05}
METHODS = [
    {"algorithm": "allreduce"},
    {"algorithm": "pure", "work": "compressed(topk(0.1))"},
    {"algorithm": "dsgd", "topology": "ring"},
    {"algorithm": "motef(compressor='topk(0.1)')", "topology": "ring"},
    {"algorithm": "dsgt", "topology": "ring", "mode": "asynchronous"},
    {"algorithm": "shuffled"},
    {"algorithm": "delayed-nesterov", "work": "local-steps(steps=3)"},
    {"algorithm": "scaffold(steps=2)"},
]


def describe_links(bandwidth):
    return describe_switch(bandwidth, LINK.latency_s)


def simulate(method, fleet, gradients=90):
    return offbeat.run(TASK, fleet=fleet, stop={"gradients": gradients}, evaluate={}, **method)


def measure(method, costs, speeds=SPEEDS, bandwidth=LINK.bandwidth, gradients=90):
    fleet = {"workers": 3, "speeds": speeds, "links": describe_links(bandwidth), "costs": costs}
    result = simulate(method, fleet, gradients)
    return Measurement(result.experiment, result.trace, result.final, costs.get("step_s", 0.0))


@pytest.fixture(autouse=True)
def replace_timers(monkeypatch):
    monkeypatch.setattr(fit, "measure_compression", lambda experiment: (0.0, 0.0))
    monkeypatch.setattr(fit, "measure_mean_step", lambda experiment: ALL_REDUCE_COSTS["step_s"])


@pytest.mark.each(6)
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method["algorithm"])
def test_the_costs_are_recovered_and_predict_more_workers_on_another_link(method):
    costs = GOSSIP_COSTS if "topology" in method else SERVER_COSTS
    costs = ALL_REDUCE_COSTS if method["algorithm"] == "allreduce" else costs
    found = summarize([measure(method, costs)], [LINK])
    (fitted,) = found.fits.values()
    assert {key: fitted.costs[key] for key in costs} == pytest.approx(costs, rel=0.03)
    assert [note for note in found.notes if "cores" not in note] == []

    larger = {"workers": 6, "links": describe_links(1e5)}
    predicted = simulate(method, found.fleet | larger, 180).final["time_s"]
    true = simulate(method, {"speeds": SPEEDS, "costs": costs} | larger, 180).final["time_s"]
    assert predicted == pytest.approx(true, rel=0.1)  # the means of 30 jobs are off by up to 7%


def test_times_are_split_into_the_workers_and_the_methods():
    factors = {"allreduce": 1.0, "dsgd": 2.0, "dsgt": 4.0}
    measurements = [
        measure(
            {"algorithm": name, "topology": "complete"},
            {"compute_factor": factor},
            SPEEDS,
            4e5,
            600,
        )
        for name, factor in factors.items()
    ]
    speeds = fit.estimate_speeds(measurements, [None] * 3)
    assert speeds.mean == pytest.approx([1, 1, 2], rel=0.05)  # those of the median method
    assert speeds.sigma == pytest.approx([0.05, 0.05, 0.2], rel=0.15)
    assert speeds.factors == pytest.approx([0.5, 1, 2], rel=0.01)  # dsgt draws one more job


def test_a_machine_that_slows_down_favours_no_method_and_gets_a_note(monkeypatch):
    slowing_s = iter([1.0, 1.1, 1.2, 1.3])

    def measure_next(experiment, seconds, progress):
        assert seconds == 4
        method = {"algorithm": experiment.algorithm.spec.name, "topology": "complete"}
        return measure(method, {}, next(slowing_s), 1e12, gradients=18)

    monkeypatch.setattr(calibrate, "measure_method", measure_next)
    monkeypatch.setattr(calibrate, "measure_links", lambda *_: [LINK._replace(bandwidth=1e12)])
    runs, _ = calibrate.build_experiments({"task": TASK, "algorithm": ["dsgd", "dsgt"]}, workers=3)
    found = calibrate.run_calibration(runs, [], 8, None, False, False, passes=2)
    fleet = offbeat.Fleet(**found.fleet)
    costs = [fleet.costs.for_method(name) for name in ("dsgd", "dsgt")]
    assert fleet.law().spec.options["mean"] == pytest.approx([1.15] * 3)
    assert [one.compute_factor for one in costs] == pytest.approx([1, 1])
    assert [one.spread for one in costs] == pytest.approx([0.3 / 1.16, 0.1 / 1.16], abs=0.002)
    assert fleet.costs.spread == pytest.approx(0.2 / 1.16, abs=0.002)
    assert "by 26% for dsgd. " in found.notes[-1]


def test_one_disturbed_pass_does_not_change_the_costs():
    passes = [measure(METHODS[2], {"step_s": one}, 1.0, gradients=18) for one in (3.0, 0.3, 0.29)]
    assert summarize(passes, [LINK]).fits["dsgd"].costs["step_s"] == pytest.approx(0.3, rel=0.01)


def test_a_learning_rate_that_suits_only_the_real_model_can_be_fitted():
    real = measure(METHODS[2], GOSSIP_COSTS, gradients=30)
    large = replace(real.experiment, algorithm=ALGORITHMS.parse("dsgd(lr=1e100)"))
    fitted = fit.fit_costs(replace(real, experiment=large), LINK)
    assert fitted.costs["step_s"] == pytest.approx(GOSSIP_COSTS["step_s"], rel=0.01)


def test_slow_first_jobs_do_not_change_the_costs():
    times = [[100.0] + [seconds] * 99 for seconds in (0.1, 0.5, 2.0)]
    speeds = Law(1.0, lambda means, seed: Recorded(times))
    fitted = fit.fit_costs(measure({"algorithm": "pure"}, SERVER_COSTS, speeds), LINK)
    assert fitted.costs["message_s"] == pytest.approx(SERVER_COSTS["message_s"], rel=0.1)
    assert fitted.jobs_s == pytest.approx(3 / (1 / 0.1 + 1 / 0.5 + 1 / 2.0), rel=0.05)


def test_costs_that_were_timed_on_the_host_shrink_to_what_the_run_took(monkeypatch):
    monkeypatch.setattr(fit, "measure_compression", lambda experiment: (2.0, 0.0))
    measured = measure(METHODS[3], {"encode_s": 0.2}, gradients=30)
    assert fit.fit_costs(measured, LINK).costs["encode_s"] == pytest.approx(0.2, rel=0.05)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("real", "links", "note"),
    [
        (4e3, [4e3], "transfers took most of its time"),
        (4e5, [4e3], "no costs explain"),
        (4e5, [4e5, 4e6], "from 4e+05 to 4e+06 bytes per second"),
    ],
)
def test_an_uncertain_calibration_says_so(real, links, note):
    measured = measure(METHODS[0], GOSSIP_COSTS, bandwidth=real)
    notes = summarize([measured], [LINK._replace(bandwidth=one) for one in links]).notes
    assert note in " ".join(notes)


@pytest.mark.parametrize(("latency_s", "bandwidth"), [(1e-4, 1e9), (0.05, 1e6)])
def test_a_link_is_measured_from_its_messages(monkeypatch, latency_s, bandwidth):
    class Clocks:
        wall_s = cpu_s = 0.0

        def perf_counter(self):
            return self.wall_s

        def process_time(self):
            return self.cpu_s

        def send(self, nbytes):
            self.wall_s += 2 * latency_s + nbytes / bandwidth
            self.cpu_s += 2e-5 + nbytes * 1e-10

    monkeypatch.setattr(link_probe, "time", clocks := Clocks())
    found = link_probe.measure_link(clocks.send, 2**23)
    np.testing.assert_allclose(found, [latency_s, bandwidth, 1e-5, 1e-10], rtol=1e-3)
