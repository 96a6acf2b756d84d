"""``optimizer.epoch`` in scripts that count, accumulate, prefetch, leave and resume."""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.util import find_spec
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, save_and_load
from script_loops import make_model, train, wrap

import offbeat
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.torchrun.claims import Claims

pytestmark = pytest.mark.wide

METHOD = None
METHODS = [pytest.param(None, id="asynchronous"), "allreduce"]


@pytest.fixture(autouse=True, params=["async-diloco", "async-allreduce"])
def asynchronous_method(request, monkeypatch):
    """The ranks receive this module's variables with each function."""
    monkeypatch.setitem(globals(), "METHOD", request.param)


class Script:
    """A linear decay over ``total`` steps. The last rank is slow."""

    def __init__(self, total, method=None, **options):
        self.model = make_model()
        self.optimizer = wrap(self.model, method or METHOD, **options)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda k: 1 - k / total)
        self.batches = self.steps = 0

    def epoch(self, loader, **options):
        for batch in self.optimizer.epoch(loader, scheduler=self.scheduler, **options):
            time.sleep(0.02 if dist.get_rank() == N - 1 else 0.002)
            self.batches += 1
            yield batch

    def step(self):
        assert self.optimizer.param_groups[0]["lr"] >= 0
        train(self.model, [self.optimizer], 1)
        self.steps += 1

    def finish(self):
        self.optimizer.close()
        return self.scheduler.last_epoch


def accumulate(rank, length, counts_on, total):
    script = Script(total)
    for _ in range(8):
        for index, _ in enumerate(script.epoch(range(length)), 1):
            if (script.batches if counts_on else index) % 8 == 0:
                script.step()
                if script.steps == 9:
                    script.optimizer.synchronize()
    return script.finish()


@pytest.mark.parametrize(
    ("length", "counts_on", "total"),
    [(20, True, 20), (3, True, 3), (16, False, 16), (23, False, 16)],
)
def test_with_accumulation_the_schedule_ends_where_it_does_under_ddp(
    length, counts_on, total, pool
):
    assert pool.run(accumulate, length, counts_on, total) == [total] * N


def prefetch(rank, method):
    script = Script(32, method)
    for _ in range(4):
        batches = script.epoch(range(8))
        next(batches)
        for _ in batches:
            script.step()
        script.step()
    script.step()  # of no epoch
    return script.finish()


@pytest.mark.parametrize("method", METHODS)
def test_a_prefetchers_last_step_is_scheduled(method, pool):
    assert pool.run(prefetch, method) == [32] * N


def prefetch_on_thread(rank):
    """Pauses between the parts of steps and meetings let the two threads overtake each other."""
    script, draws, communicate = Script(120), random.Random(rank), GroupConnection.communicating

    @contextmanager
    def communicate_and_pause(connection):
        with communicate(connection):
            yield
        time.sleep(draws.choice([0, 0, 0, 0.005, 0.02]))

    pauses = patch.object(GroupConnection, "communicating", communicate_and_pause)
    with pauses, ThreadPoolExecutor(1) as thread:
        for _ in range(24):
            batches = script.epoch(range(5))
            following = thread.submit(next, batches, None)
            while following.result() is not None:
                following = thread.submit(next, batches, None)
                script.step()
    assert script.finish() == 120
    return script.steps, script.model.state_dict()


@pytest.mark.parametrize(
    "asynchronous_method", ["async-diloco", "delayed-nesterov-auto"], indirect=True
)
def test_a_thread_may_draw_the_batches(pool):
    steps, models = zip(*pool.run(prefetch_on_thread), strict=True)
    assert sum(steps) == 120 * N
    torch.testing.assert_close(list(models), [models[0]] * N)


def use_accelerate(rank):
    from accelerate import Accelerator
    from accelerate.data_loader import prepare_data_loader

    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(N), MASTER_ADDR="127.0.0.1"
    )
    assert Accelerator(cpu=True).num_processes == N
    script = Script(10)
    torch.manual_seed(rank)
    loader = torch.utils.data.DataLoader(range(10 * N), shuffle=True)
    batches = []
    for batch in script.epoch(prepare_data_loader(loader, rng_types=["generator"])):
        batches.append(int(batch))
        script.step()
    script.finish()
    return batches


@pytest.mark.parametrize("asynchronous_method", ["async-diloco"], indirect=True)
def test_a_shuffled_loader_of_accelerate_begins_a_second_pass_alone(pool):
    if find_spec("accelerate") is None:
        pytest.skip("accelerate is not installed")
    batches = pool.run(use_accelerate)
    pool.restart()
    first_pass = [sample for own in batches for sample in own[:10]]
    assert len(set(first_pass)) == len(first_pass) < sum(map(len, batches)) == 10 * N


def run_short_epochs(rank, method):
    script, loader = Script(12, method), range(100)
    batches = []
    for _ in range(4):
        for batch in script.epoch(loader, steps=3):
            batches.append(batch)
            script.step()
        script.optimizer.load_state_dict(save_and_load(script.optimizer.state_dict()))
    assert batches == list(range(len(batches)))
    return script.finish()


@pytest.mark.parametrize("method", METHODS)
def test_short_epochs_continue_their_loader(method, pool):
    assert pool.run(run_short_epochs, method) == [12] * N


def resume_in_mid_epoch(rank, rest):
    script = Script(40)
    for _ in script.epoch(range(20)):
        script.step()
        if script.steps == 15:
            states = save_and_load([script.optimizer.state_dict(), script.scheduler.state_dict()])
            break
    script.finish()
    script = Script(40)
    script.optimizer.load_state_dict(states[0])
    script.scheduler.load_state_dict(states[1])
    batches = []
    for loader in (rest, range(20)):
        for batch in script.epoch(loader):
            batches.append(batch)
            script.step()
    assert (batches[0], script.finish(), script.optimizer.run_step) == (15, 40, 40)
    return script.steps


@pytest.mark.parametrize("rest", [range(20), range(15, 20)], ids=["whole", "shortened"])
def test_a_resumed_epoch_takes_only_its_rest(rest, pool):
    assert sum(pool.run(resume_in_mid_epoch, rest)) == 25 * N


def resume_with_unused_tickets(rank, rest):
    """With a distant store, ranks claim many tickets in advance."""
    claim = Claims._claim_timed
    with patch.object(Claims, "_claim_timed", lambda self, size: claim(self, 4)):
        return resume_in_mid_epoch(rank, rest)


@pytest.mark.parametrize("rest", [range(20), range(15, 20)], ids=["whole", "shortened"])
def test_a_schedule_that_ran_ahead_of_the_saved_batches_ends_in_time(rest, pool):
    assert sum(pool.run(resume_with_unused_tickets, rest)) == 25 * N


def stop_at_own_count(rank):
    script = Script(60)
    while script.steps < 60:
        for _ in script.epoch(range(20)):
            script.step()
            if script.steps % 30 == 0:
                dist.barrier()
                script.optimizer.synchronize()
            if script.steps == 60:
                break
    return script.finish()


def test_a_step_limit_ends_the_schedule(pool):
    assert pool.run(stop_at_own_count) == [60] * N


def leave_alone(rank):
    script = Script(10**4)
    for _ in script.epoch(range(10**4)):
        script.step()
        if (rank, script.steps) == (1, 5):
            break
    scheduled = script.finish()
    # Its last ticket may follow ones that others claimed and never used. A next epoch makes up.
    ahead = script.optimizer._replica.loop.position.epochs.ahead
    assert scheduled - ahead == script.optimizer.run_step
    return scheduled - ahead, script.steps


def test_the_others_follow_a_rank_that_leaves(pool):
    ends, steps = zip(*pool.run(leave_alone), strict=True)
    assert set(ends) == {int(np.mean(steps))}
    assert ends[0] < 5000


def set_rate_by_hand(rank, uses_run_step):
    model = make_model()
    optimizer = wrap(model, "async-diloco")
    try:
        for index, _ in enumerate(optimizer.epoch(range(20))):
            step = optimizer.run_step if uses_run_step else index
            optimizer.param_groups[0]["lr"] = 0.01 * (1 - step / 20)
            time.sleep(0.1 if rank else 0)
            train(model, [optimizer], 1)
    except offbeat.ConfigError as error:
        return str(error)
    return optimizer.run_step


def test_a_negative_rate_is_refused_and_the_errors_advice_works(pool):
    assert pool.run(set_rate_by_hand, True) == [20] * N
    assert all("optimizer.run_step" in text for text in pool.run(set_rate_by_hand, False))
    pool.restart()
