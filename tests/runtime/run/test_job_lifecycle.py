"""The plans of jobs whose times are measured."""

import pytest

import offbeat
from offbeat.algorithms.gossip import motef, motef_vr
from offbeat.runtime.experiment.engines import zmq
from offbeat.runtime.run.job_lifecycle import JobBalancer
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.tasks import TASKS


def build_balancer(method, balance, fixed_cost=None):
    fleet = offbeat.Fleet(workers=3, speeds="real", fixed_cost=fixed_cost)
    experiment = offbeat.Experiment(
        task=TASKS.parse("logistic:digits", workers=3),
        algorithm=method,
        topology=TOPOLOGIES.parse("ring", n=3),
        fleet=fleet,
        engine=zmq(),
        clock="real",
        stop=offbeat.Stop(steps=10),
        evaluate=offbeat.Evaluate(steps=10),
        balance=balance,
    )
    return JobBalancer(experiment, fleet.timing(0, 0).clock)


@pytest.mark.parametrize(("stated", "shrinkage"), [(None, 2), (0.0, 16)])
def test_the_fixed_cost_is_measured_unless_the_fleet_states_it(stated, shrinkage):
    balancer = build_balancer(motef(), "batch", stated)
    for number in range(80):
        for worker, seconds in enumerate([1.0, 1.0, 4.0]):  # whatever the size
            plan = balancer.start_job(worker, number, 4.0 * number)
            balancer.finish_job(worker, number, seconds, plan.size, 1)
    assert plan.size == balancer.speeds.batch // shrinkage


@pytest.mark.parametrize(("method", "gradients"), [(motef(), 1), (motef_vr(), 2)])
def test_all_gradients_of_a_job_share_its_deadline(method, gradients):
    balancer = build_balancer(method, "deadline(factor=1.5)")
    for number in range(5):
        for worker in range(3):
            plan = balancer.start_job(worker, number, 4.0 * number)
            balancer.finish_job(worker, number, 4.0, plan.size, 1)
    assert gradients * balancer.start_job(0, 5, 20.0).deadline_s == pytest.approx(1.5 * 4.0)
