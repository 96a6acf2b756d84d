"""The round thread and what it drives, under seeded schedules of a virtual clock."""

import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, flatten, make_problem
from outer_reference import LR, record_events, replay_events
from simulated_ranks import Condition, Gloo, Links, Simulation, Store, run_ranks, take_share

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core import clock
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.allreduce.gradient_round import Gradient
from offbeat.runtime.allreduce.quorum.views import Position
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread import exchange as peer_exchange
from offbeat.runtime.distributed.peers.thread.ledger import Ledger
from offbeat.runtime.distributed.peers.thread.member import HandoverLabel, RunMember
from offbeat.runtime.distributed.rounds import thread
from offbeat.runtime.distributed.rounds.gradient_updates import GradientPayload, GradientUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox
from offbeat.runtime.distributed.rounds.notes import BatchInfo
from offbeat.runtime.distributed.rounds.server_updates import (
    GatherUpdates,
    JobPayload,
    JobReport,
    WindowUpdates,
)
from offbeat.runtime.distributed.settings import Options, make_setup
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.replicated_server import ReplicatedServer
from offbeat.runtime.distributed.torchrun import claims
from offbeat.runtime.distributed.torchrun import exchange as store_exchange
from offbeat.runtime.distributed.torchrun import rounds as store_rounds
from offbeat.runtime.distributed.torchrun.steppers import StoreDiLoCoStepper
from offbeat.runtime.experiment.components import make_part

SEEDS = [
    pytest.param(range(2), marks=pytest.mark.brief),
    pytest.param(range(2, 20), marks=pytest.mark.wide),
    pytest.param(range(20, 60), marks=pytest.mark.soak),
]
STEP_S = 0.05  # of the fastest replica
BATCHES = 200  # more than any replica takes


@contextmanager
def simulate(seed):
    print("seed", seed)
    simulation = Simulation(random.Random(seed))
    nonces = SimpleNamespace(randbits=simulation.random.getrandbits)

    def make_thread(target, **_):
        return Mock(start=partial(simulation.submit, target), is_alive=lambda: False)

    with ExitStack() as stack:
        timed = claims, groups, clock, store_rounds, store_exchange
        for replacement in (
            *(patch.object(module, "time", simulation.time) for module in timed),
            patch.object(claims, "ThreadPoolExecutor", lambda _: simulation),
            patch.object(thread, "threading", SimpleNamespace(Thread=make_thread)),
            patch.object(peer_exchange, "secrets", nonces),
            patch.multiple(dist, get_rank=lambda: 0, PrefixStore=lambda _, store: store),
        ):
            stack.enter_context(replacement)
        yield simulation


# -- The thread on both back ends ----------------------------------------------------------------


def connect_by_store(simulation, replicas, transfer_s):
    """Yield each replica's exchange, and how its script hands over and asks for rounds."""
    store = Store(simulation, 1e-4)
    store._values = dict.fromkeys(store_exchange.REQUEST_KEYS, b"0 0")
    for replica, gloo in zip(replicas, Gloo.connect(simulation, N, transfer_s), strict=True):
        place = store_exchange.ScriptPlace(lambda: 0, store_exchange.ScriptPhase.ON_CLOCK)
        parts = replica.mailbox, place, replica.updates, gloo, store, None
        exchange = store_exchange.StoreExchange(*parts, on_round=Mock(), on_full=Mock())
        yield exchange, replica.mailbox.handovers.append, partial(place.request_rounds, store)


def connect_by_peers(simulation, replicas, transfer_s):
    names = [str(index) for index in range(N)]
    for replica, links in zip(replicas, Links.connect(simulation, N, transfer_s), strict=True):
        launch = LaunchSettings(names, names, [1] * N, replica.index, "", N, timeout_s=1e3)
        start = Ledger(0, 0, {}), Position("run", b"model")
        member = RunMember(launch, replica.mailbox, replica.updates, *start)
        exchange = peer_exchange.PeerExchange(
            launch, member, np.zeros(1), lambda *_, own=links: own
        )
        yield exchange, partial(member.hand_over, label=HandoverLabel()), Mock()


class Replica:
    """Each of its gradients is 1 in an entry of its own, so a mean shows which it has."""

    def __init__(self, simulation, index, max_delay):
        self.simulation, self.index = simulation, index
        self.mailbox = RoundMailbox(max_means=10**6, ended_s=0.0)
        method = make_part(ALGORITHMS, f"async-allreduce(max_delay={max_delay})")
        self.updates = GradientUpdates(
            method, N, index, Layout(None, [N * BATCHES]), np.dtype("f8")
        )
        self.means = []
        self.handed_s = []

    def run_thread(self, exchange):
        rounds = thread.RoundThread(self.mailbox, self.updates, exchange)
        while True:
            if pause_s := rounds.advance(self.simulation.now_s):
                self.simulation.sleep(min(pause_s, STEP_S / 8))

    def apply_means(self):
        while self.mailbox.outcomes:
            if (mean := self.mailbox.outcomes.popleft().mean) is not None:
                self.means.append(np.asarray(mean))

    def run_script(self, hand_over, request_rounds, find_step_s):
        simulation, mailbox = self.simulation, self.mailbox
        for batch in range(BATCHES):
            mailbox.batch_began_s, version = simulation.now_s, len(self.means)
            simulation.sleep(seconds := find_step_s(self.index))
            values = np.zeros(N * BATCHES)
            values[self.index * BATCHES + batch] = 1
            info = BatchInfo(version, {}, {}, counts_samples=False)
            hand_over(Handover(GradientPayload(Gradient(values, version, seconds), info, (0, 0))))
            mailbox.batch_began_s = None
            self.handed_s.append(simulation.now_s)
            request_rounds(needed := self.updates.count_needed_rounds(mailbox))
            simulation.wait_until(lambda needed=needed: mailbox.rounds >= needed)
            self.apply_means()


def check_gradients(simulation, connect):
    draw, end_s = simulation.random, 100 * STEP_S
    slowness = [1, 1, draw.choice([1, 2]), draw.choice([1, 4, 12])]
    max_delay = draw.choice([2, 50])
    replicas = [Replica(simulation, index, max_delay) for index in range(N)]

    def find_step_s(index):
        return STEP_S * slowness[index] * draw.lognormvariate(0, 0.1)

    def stop():
        simulation.sleep(end_s)
        simulation.is_over = True

    connections = connect(simulation, replicas, STEP_S * draw.choice([0.01, 0.1]))
    for replica, (exchange, *script) in zip(replicas, connections, strict=True):
        simulation.submit(replica.run_thread, exchange)
        simulation.submit(replica.run_script, *script, find_step_s)
    simulation.submit(stop)
    simulation.run()

    for replica in replicas:
        replica.apply_means()
    steps = min(len(replica.means) for replica in replicas)
    for replica in replicas:
        np.testing.assert_array_equal(replica.means[:steps], replicas[0].means[:steps])
    means = np.array(max((replica.means for replica in replicas), key=len))
    np.testing.assert_allclose(means.sum(1), 1)
    for replica, uses in zip(replicas, (means > 0).sum(0).reshape(N, BATCHES), strict=True):
        assert uses.max() <= 1
        assert 0 <= len(replica.handed_s) - uses.sum() - replica.updates.dropped <= 3  # under way
    assert steps > 30, "the fast replicas have waited for the slowest"


@pytest.mark.each(2)
@pytest.mark.parametrize("connect", [connect_by_store, connect_by_peers])
@pytest.mark.parametrize("seeds", SEEDS)
def test_all_replicas_get_the_same_means_which_have_each_gradient_once(seeds, connect):
    for seed in seeds:
        with simulate(seed) as simulation:
            check_gradients(simulation, connect)


class ServerReplica(Replica):
    """Its updates are likewise. It works on the jobs that its copy of the server gives it."""

    def __init__(self, simulation, index, name):
        super().__init__(simulation, index, max_delay=1)
        self.is_local = name.startswith("d")
        steps, method = 4 if self.is_local else 1, make_part(ALGORITHMS, name)
        setup = SimpleNamespace(server_method=method, seed=0, local_steps=steps)
        self.server = ReplicatedServer(setup, N, index, RankStatus())
        self.updates = GatherUpdates(N, 8 * N * BATCHES)
        if self.is_local:
            self.updates = WindowUpdates([Layout(None, [N * BATCHES])], steps, False)
        self.sent = set()

    def find_job(self):
        while self.mailbox.outcomes:
            outcome = self.mailbox.outcomes.popleft()
            values, detail = np.asarray(outcome.mean), outcome.detail
            if detail.results:
                sums = (
                    values * N
                    if self.is_local
                    else values.view("f8").reshape(-1, N * BATCHES).sum(0)
                )
                assert list(np.flatnonzero(sums) // BATCHES) == [
                    one.replica for one in detail.results
                ]
                self.means.append(sums)
            for result in detail.results:
                self.server.add_result(result)
            self.server.end_round(detail)
            assert self.server.outstanding == N
        if self.is_local:
            self.updates.grace_s = self.server.find_window_s()
        return next((job for job in self.server.own_jobs if job not in self.sent), None)

    def run_script(self, hand_over, request_rounds, find_step_s):
        for batch in range(BATCHES):
            while (job := self.find_job()) is None:
                self.simulation.wait_until(lambda: self.mailbox.outcomes)
            self.simulation.sleep(seconds := job.steps * find_step_s(self.index))
            values, info = np.zeros(N * BATCHES), BatchInfo(0, {}, {}, counts_samples=False)
            values[self.index * BATCHES + batch] = 1
            report = JobReport(job.number, self.server.step, 0, job.steps, 1, seconds)
            data = values if self.is_local else values.view("u1")
            hand_over(Handover(JobPayload(data, report, info=None if self.is_local else info)))
            self.sent.add(job)
            request_rounds(self.updates.count_needed_rounds(self.mailbox))


def check_server(simulation, connect, name):
    draw = simulation.random
    slowness = [1, 1, draw.choice([1, 2]), draw.choice([1, 3])]
    replicas = [ServerReplica(simulation, index, name) for index in range(N)]

    def stop():
        simulation.sleep(60 * STEP_S)
        simulation.is_over = True

    connections = connect(simulation, replicas, STEP_S * draw.choice([0.01, 0.1]))
    for replica, (exchange, *script) in zip(replicas, connections, strict=True):
        simulation.submit(replica.run_thread, exchange)
        simulation.submit(
            replica.run_script,
            *script,
            lambda i: STEP_S * slowness[i] * draw.lognormvariate(0, 0.05),
        )
    simulation.submit(stop)
    simulation.run()

    for replica in replicas:
        replica.find_job()
    furthest = max(replicas, key=lambda one: one.server.step)
    arrivals, uses = list(furthest.server.arrivals), sum(furthest.means).reshape(N, BATCHES)
    for replica, own in zip(replicas, uses, strict=True):
        assert list(replica.server.arrivals) == arrivals[: replica.server.step]
        assert own.max() == 1
        assert 0 <= len(replica.sent) - own.sum() <= 2  # under way
    assert len(arrivals) > 6 * N
    if name == "shuffled":
        assert np.ptp(uses.sum(1)) <= N + 1
    if name == "delayed-nesterov-auto":  # all meet in nearly every window
        assert len(arrivals) > 0.8 * N * len(furthest.means)


@pytest.mark.each(3)
@pytest.mark.parametrize("connect", [connect_by_store, connect_by_peers])
@pytest.mark.parametrize("name", ["shuffled", "pure", "random", "dylu", "delayed-nesterov-auto"])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 4), marks=pytest.mark.wide)])
def test_all_copies_of_a_server_get_each_update_once_and_in_one_order(seeds, name, connect):
    for seed in seeds:
        with simulate(seed) as simulation:
            check_server(simulation, connect, name)


# -- The stepper of "async-diloco" on the thread -------------------------------------------------


class Rank:
    """The real stepper, script's side and thread, with simulated connections."""

    def __init__(self, simulation, index, gloo, store, gather, method, local_steps):
        self.simulation = simulation
        self.model, inputs, targets = make_problem()
        self.batch = inputs[index], targets[index]
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=LR)
        setup = make_setup(self.model, self.optimizer, method, None, Options(local_steps), N)
        self.optimizers = OptimizerSet(setup.parameters)
        self.optimizers.add(0, self.optimizer)
        self.position = RunPosition()
        ranks = Mock(members=range(N), is_in_island=False, leads_island=True, gather=gather)
        ranks.find_island_maxima = lambda *values: values
        transport = self.transport = Mock(index=index, ranks=range(N), waited_s=0.0)
        transport.waiting_for = self.waiting_for
        connection = Mock(transport=transport, store=store, thread_store=store, ranks=ranks)
        connection.counts, connection.island_transport = Counter(), None
        connection.board.failure, connection.exchanges.timeout_s = None, 1e3
        open_rounds = partial(store_rounds.StoreRounds, setup, connection, self.position)
        with patch.multiple(
            store_rounds,
            GlooRounds=lambda *_: gloo,
            Transport=Mock(),
            groups=Mock(),
            RoundMailbox=partial(RoundMailbox, changed=Condition(simulation)),
            REQUEST_KEYS=[],
        ):
            context = ReplicaContext(setup, connection, self.optimizers, self.position)
            self.stepper = StoreDiLoCoStepper(context, open_rounds)
        self.stepper.follow_clock(True)
        self.events = record_events(SimpleNamespace(_replica=self))

    @contextmanager
    def waiting_for(self, *_, **__):
        began_s = self.simulation.now_s
        yield
        self.transport.waited_s += self.simulation.now_s - began_s

    def step(self, seconds):
        self.stepper.expect_step(True)
        self.optimizer.zero_grad()
        torch.nn.functional.mse_loss(self.model(self.batch[0]), self.batch[1]).backward()
        self.simulation.sleep(seconds)
        self.optimizers.update_frozen(self.optimizer)
        self.optimizers.steps += 1
        self.stepper.begin_step()
        self.stepper.step(self.optimizer, 0, None)
        self.stepper.end_step()
        self.stepper.expect_step(False)


def train(simulation, method, local_steps, transfer_s, find_step_s, plan):
    """Return the ranks after a step for each entry of ``plan``, which says what follows it."""
    store = Store(simulation, 1e-4)
    store._values = dict.fromkeys(store_exchange.REQUEST_KEYS, b"0 0")
    gloos = Gloo.connect(simulation, N, transfer_s * STEP_S)
    arrived, ended = {}, []

    def gather(place, value=None):
        arrived.setdefault(place, []).append(value)
        simulation.wait_until(lambda: len(arrived[place]) == N)
        return arrived[place]

    def run_script(index):
        parts = gloos[index], store, partial(gather, "rounds"), method, local_steps
        rank = Rank(simulation, index, *parts)
        tickets = claims.SharedClaims(store, index, N, first=0)
        for step, event in enumerate(plan):
            for _ in take_share(tickets, step, N):
                rank.step(STEP_S * find_step_s(index, step))
            rank.position.step += 1
            if event == "collective":
                gather(step)
            elif event == "evaluation" and index == step % N:
                simulation.sleep(20 * STEP_S)
            elif event == "freeze":
                rank.model[0].requires_grad_(not rank.model[0].weight.requires_grad)
        rank.stepper.settle()
        gather("meeting")
        rank.stepper.finish_meeting()
        ended.append(rank)
        simulation.is_over = len(ended) == N
        return rank

    return run_ranks(simulation, run_script, N)


def check_rounds(simulation):
    draw = simulation.random
    weights = draw.choice(["steps", "equal"])
    method = f"async-diloco(weights={weights}, max_delay={draw.choice([1, 4])})"
    speeds = draw.choices([1, 1, 2, 5, 20], k=N)
    odds = [20, draw.choice([0, 2, 20]), 1, draw.choice([0, 0, 3])]
    plan = draw.choices(["", "collective", "evaluation", "freeze"], odds, k=20)

    def find_step_s(index, step):
        return speeds[(index + step // 8) % N] * draw.lognormvariate(0, 0.3)

    local_steps, transfer_s = draw.choice([1, 2, 6]), draw.choice([0.01, 2, 10])
    ranks = train(simulation, method, local_steps, transfer_s, find_step_s, plan)
    pacers = [rank.stepper.pacer for rank in ranks]
    assert len({(pacer.rounds, pacer.run_steps) for pacer in pacers}) == 1
    assert pacers[0].run_steps + sum(pacer.steps for pacer in pacers) == len(plan) * N
    if not any(rank.stepper.anchors.flagged | rank.stepper.anchors.unequal for rank in ranks):
        anchors = [rank.stepper.round.vectors.anchor for rank in ranks]
        np.testing.assert_array_equal(anchors, [anchors[0]] * N)
    if "freeze" not in plan:
        expected = replay_events([rank.events for rank in ranks], is_equal=weights == "equal")
        np.testing.assert_allclose([flatten(rank.model) for rank in ranks], expected, 0, 1e-9)
    return sum(rank.events.count("follow") for rank in ranks)


@pytest.mark.parametrize("seeds", SEEDS)
def test_every_local_step_is_in_one_update_also_if_rounds_pass_a_script_by(seeds):
    followed = 0
    for seed in seeds:
        with simulate(seed) as simulation:
            followed += check_rounds(simulation)
    assert followed > len(seeds)


@pytest.mark.each(3)
@pytest.mark.parametrize("slow_s", [1, 3, 30])
def test_rounds_keep_their_length_and_pass_only_a_late_script_by(slow_s):
    def find_step_s(index, step):
        return slow_s if index == 0 else 1

    with simulate(0) as simulation:
        slow, *fast = train(simulation, "async-diloco", 4, 0.5, find_step_s, [""] * 60)
    for rank in fast:
        assert rank.stepper.pacer.rounds >= 0.85 * rank.optimizers.steps / 4
        assert rank.events.count("follow") <= 1  # after its last step
        assert rank.transport.waited_s < 4 * STEP_S  # likewise
    assert (slow.events.count("follow") > slow.optimizers.steps) == (slow_s == 30)
