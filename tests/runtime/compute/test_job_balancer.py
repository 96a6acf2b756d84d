"""The plans of jobs whose times are measured."""

import pytest

import offbeat
from offbeat.algorithms.gossip import motef, motef_vr
from offbeat.runtime.compute.job_balancer import JobBalancer
from offbeat.runtime.experiment.engines import zmq
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.tasks import TASKS


@pytest.mark.parametrize(("method", "gradients"), [(motef(), 1), (motef_vr(), 2)])
def test_all_gradients_of_a_job_share_its_deadline(method, gradients):
    fleet = offbeat.Fleet(workers=3, speeds="real")
    experiment = offbeat.Experiment(
        task=TASKS.parse("logistic:digits", workers=3),
        algorithm=method,
        topology=TOPOLOGIES.parse("ring", n=3),
        fleet=fleet,
        engine=zmq(),
        clock="real",
        stop=offbeat.Stop(steps=10),
        evaluate=offbeat.Evaluate(steps=10),
        balance="deadline(factor=1.5)",
    )
    balancer = JobBalancer(experiment, fleet.timing(0, 0).clock)
    for number in range(5):
        for worker in range(3):
            plan = balancer.start_job(worker, number, 4.0 * number)
            balancer.finish_job(worker, number, 4.0, plan.size, 1)
    assert gradients * balancer.start_job(0, 5, 20.0).deadline_s == pytest.approx(1.5 * 4.0)
