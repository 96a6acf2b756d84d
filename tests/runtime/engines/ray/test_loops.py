"""Training loops as Ray actors run them, tested in this process."""

import queue

import numpy as np
import torch
from loops import little

import offbeat
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.ray.loops import ActorLoops
from offbeat.workers.work.contract import OwnLoop

DIM = sum(p.numel() for p in little().parameters())


def joined(address):
    net = little()
    return offbeat.join(address, net, torch.optim.SGD(net.parameters(), lr=0.01))


def leaves_and_returns(address):
    with joined(address) as run:
        run.step(1.0)  # and four are left
    with joined(address) as run:
        while run.step(2.0):
            pass


def test_a_loop_that_leaves_during_a_job_gets_it_again():
    came = queue.SimpleQueue()
    loops = ActorLoops(OwnLoop(5, leaves_and_returns), lambda worker, job: came.put((worker, job)))
    x = np.ones(DIM, np.float32)
    for serial in (7, 8):
        loops.submit(Job(serial, 0, serial, x, serial).set_input(0, 5 * serial, 5))
        worker, job = came.get(timeout=60.0)
        assert (worker, job.serial, job.loss) == (0, serial, 2.0)
        np.testing.assert_array_equal(job.payload, np.zeros(DIM))
    loops.end()
