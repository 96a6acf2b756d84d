"""Gossip under ``offbeat launch`` on seeded schedules, where the nodes are at different steps."""

import random
from collections import Counter, defaultdict
from unittest.mock import patch

import numpy as np
import pytest
import torch
from simulated_machines import WIDTH, Cluster
from simulated_ranks import Simulation

from offbeat.core.errors import ConfigError, Diverged, PeerError
from offbeat.runtime.distributed.comm import overlapping_node
from offbeat.runtime.distributed.peers.thread.member import RunMember
from offbeat.runtime.distributed.rounds.graph_messages import NeighbourMessages, OpenPost
from offbeat.runtime.distributed.settings import make_topology
from offbeat.runtime.distributed.steppers.gossip_transport import estimate_largest_lead

WIDE = pytest.mark.wide
MOTEF = "motef(gamma=0.5, lam=0.2, compressor='topk(0.5)')"
STEP_S = 0.1


def make_cluster(seed, folder, script, *arguments, **options):
    print("seed", seed, arguments, options)
    folder = folder / f"{seed}-{len(list(folder.iterdir()))}"
    folder.mkdir()
    return Cluster(Simulation(random.Random(seed)), folder, script, *arguments, **options)


class Run:
    """A script with random batch times, and what its machines have seen."""

    def __init__(self, steps, meeting_every, stop):
        self.steps, self.meeting_every, self.stop = steps, meeting_every, stop
        self.tracked = defaultdict(list)  # each node's M and V, by graph and step
        self.means = defaultdict(list)  # each node's own and averaged model, by step
        self.batches = []
        self.ends = {}
        self.cut_off = set()
        self.largest_lead = self.lead_at_faults = 0

    def measure_lead(self, cluster):
        live = [one for one in cluster.machines.values() if not one.is_killed]
        steps = [one.position.step for one in live if hasattr(one.stepper, "node")]
        return max(steps, default=0) - min(steps, default=0)

    def train(self, machine):
        draw, position = machine.cluster.simulation.random, machine.position
        for step in range(machine.join(), self.steps):
            for number in machine.iterate_batches():
                machine.sleep(STEP_S * draw.lognormvariate(0, 1))
                machine.step(torch.tensor([draw.gauss(0, 0.1) for _ in range(WIDTH)]))
                self.batches.append((number, machine))
                self.largest_lead = max(self.largest_lead, self.measure_lead(machine.cluster))
                node = getattr(machine.stepper, "node", None)
                if node is not None and machine.cluster.method.startswith("motef"):
                    row = np.array(node.node.m), np.array(node.node.v)
                    self.tracked[machine.calls.graph, node.n, step].append(row)
            if (step + 1) % self.meeting_every == 0 and not machine.session.script.is_behind:
                row = machine.read_weights(), machine.average()
                if machine.calls.members:  # else it was cut off, and has copied a model
                    self.means[step].append(row)
            if self.stop is not None and machine.index == self.stop[0] and step >= self.stop[1]:
                position.wants_stop = True
            if position.should_stop:
                break
        machine.close()
        self.ends[machine.index] = position.step, machine.optimizers.steps, machine.read_weights()

    def disturb(self, cluster):
        """Kill machines and start them again, and cut links. Machine 0 keeps the model."""
        simulation, draw = cluster.simulation, cluster.simulation.random
        while True:
            simulation.sleep(draw.uniform(0, 40 * STEP_S))
            if max(one.position.step for one in cluster.machines.values()) > self.last_fault:
                return
            self.lead_at_faults = max(self.lead_at_faults, self.measure_lead(cluster))
            victims = draw.sample(range(1, cluster.n), draw.choice([0, 1, 1, 2]))
            if not victims:
                cluster.cut_link(*(ends := draw.sample(range(cluster.n), 2)))
                self.cut_off |= {cluster.machines[index] for index in ends}
            for index in victims:
                cluster.machines[index].kill()
                simulation.sleep(draw.uniform(0, STEP_S))
            for index in victims:
                simulation.sleep(draw.choice([0, 1, 5]) * draw.uniform(0, STEP_S))
                cluster.start(index)

    @property
    def last_fault(self):
        return (self.steps if self.stop is None else self.stop[1]) - 15


def check_seed(seed, folder, method_and_graph=None):
    draw = random.Random(seed)
    n = draw.choice([3, 5, 6])
    method = draw.choice([MOTEF, MOTEF, MOTEF, "dsgd", "gossip-pga(period=3)"])
    graph = draw.choice(["ring", "ring", "path", "one-peer-exponential", "directed-ring"])
    method, graph = method_and_graph or (method, graph)
    local_steps = draw.choice([1, 3]) if method == "dsgd" else 1
    stop = draw.choice([None, (draw.randrange(n), 45)])
    run = Run(60, draw.choice([4, 13, 100]), stop)
    latency_s = STEP_S * draw.choice([0.01, 0.3, 1])
    cluster = make_cluster(seed, folder, run.train, n, method, graph, local_steps, latency_s)
    with patch.object(overlapping_node, "SLICE_SIZE", draw.choice([0, 10**6])):
        cluster.run(run.disturb)

    (last_step, optimizer_steps, weights), *others = run.ends.values()
    assert len(run.ends) == n
    for other in others:
        assert other[:2] == (last_step, optimizer_steps)
        assert torch.equal(other[2], weights)
    if stop is None:
        assert last_step == run.steps
    else:  # after the largest lead, in rounds of the local steps
        lead = estimate_largest_lead(make_topology(cluster.graph, n, 0)) * local_steps
        assert stop[1] < last_step <= min(stop[1] + lead + 3 + local_steps, run.steps)
    whole = [rows for (_, size, _), rows in run.tracked.items() if len(rows) == size]
    for rows in whole:
        m, v = np.mean(rows, axis=0)
        np.testing.assert_allclose(v, m, atol=1e-9)
    assert not method.startswith("motef") or len(whole) > last_step // 3
    for rows in run.means.values():
        if len(rows) == n:
            expected = torch.stack([own for own, _ in rows]).mean(0)
            assert all(torch.allclose(mean, expected) for _, mean in rows)
    # Only the batches of a lost machine, which no round has counted, may be dealt again.
    uses = Counter(k for k, one in run.batches if not (one.is_killed or one in run.cut_off))
    assert set(uses.values()) <= {1}
    return run


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(3), marks=pytest.mark.brief),
        pytest.param(range(3, 20), marks=WIDE),
        pytest.param(range(20, 60), marks=pytest.mark.soak),
    ],
)
def test_kills_returns_stops_and_meetings_keep_the_nodes_consistent(seeds, tmp_path):
    runs = [check_seed(seed, tmp_path) for seed in seeds]
    assert max(run.lead_at_faults for run in runs) >= 2


@pytest.mark.each(12)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(
    "method_and_graph",
    [
        ("motef-pairs", "one-peer-hypercube"),
        ("motef-pairs", "base"),
        ("motef-auto(compressor=rotated1)", "one-peer-exponential"),
    ],
    ids=", ".join,
)
def test_one_bit_motef_tracks_the_mean_through_kills_and_returns(method_and_graph, seed, tmp_path):
    run = check_seed(seed, tmp_path, method_and_graph)
    assert len({graph for graph, _, _ in run.tracked}) > 1


def train_steadily(steps, after_step=lambda machine, step: None):
    def train(machine):
        for step in range(machine.join(), steps):
            for number in machine.iterate_batches():
                assert number == step * machine.cluster.n + machine.index  # as under torchrun
                machine.sleep(STEP_S * machine.cluster.simulation.random.uniform(0.1, 2))
                machine.step()
            after_step(machine, step)
        machine.close()

    return train


@WIDE
@pytest.mark.parametrize("method", ["dsgd", "motef-auto"])
def test_the_messages_of_a_step_hardly_grow_with_the_ring(method, tmp_path):
    def count_messages(n):
        counts = {}

        def count(machine, step):
            if not machine.index:
                counts[step] = machine.cluster.sent[0]

        make_cluster(0, tmp_path, train_steadily(65, count), n, method, "ring").run()
        return (counts[64] - counts[0]) / 64

    small, large = count_messages(4), count_messages(16)
    print(small, large)
    assert 2 * (1 + (method != "dsgd")) <= small < large < 1.5 * small


@pytest.mark.parametrize("method", ["dsgd", "motef-auto"])
def test_a_pause_reaches_a_node_only_through_its_neighbours(method, tmp_path):
    reached = []

    def pause(machine, step):
        if (machine.index, step) == (0, 9):
            machine.sleep(50 * STEP_S)
            reached.extend(one.position.step for one in machine.cluster.machines.values())

    cluster = make_cluster(0, tmp_path, train_steadily(20, pause), 8, method, "ring")
    cluster.run()
    ahead = method != "dsgd"  # its messages travel during the next gradient
    assert reached == [10, *(9 + ahead + distance for distance in (1, 2, 3, 4, 3, 2, 1))]
    for index, awaited in (1, "w0"), (7, "w0"), (2, "w1"):
        waited_for = cluster.machines[index].transport.waited_for
        assert max(waited_for, key=waited_for.get) == awaited
        assert waited_for[awaited] > 40 * STEP_S


@pytest.mark.each(6)
@pytest.mark.parametrize("method", ["dsgd", MOTEF])
@pytest.mark.parametrize("graph", ["ring", "directed-ring", "one-peer-exponential"])
@pytest.mark.parametrize("mistake", ["meets", "skips", "steps twice", "closes", "skips the last"])
def test_machines_that_make_different_calls_get_an_error(mistake, graph, method, tmp_path):
    errors = {}

    def train(machine):
        try:
            for step in range(machine.join(), 20):
                is_wrong = (machine.index, step) == (2, 19 if mistake == "skips the last" else 5)
                for _ in machine.iterate_batches():
                    machine.sleep(STEP_S * machine.cluster.simulation.random.random())
                    if not (is_wrong and mistake.startswith("skips")):
                        machine.step()
                    if is_wrong and mistake == "steps twice":
                        machine.step()
                if is_wrong and mistake == "meets":
                    machine.average()
                if is_wrong and mistake == "closes":
                    break
            machine.close()
        except ConfigError as error:
            errors[machine.index] = str(error)

    make_cluster(0, tmp_path, train, 5, method, graph).run()
    if (mistake, method) != ("skips the last", MOTEF):  # there, no node needs that step's messages
        assert len(errors) == 5
    assert all("have made different calls" in error for error in errors.values())


@pytest.mark.parametrize("seed", range(4))
def test_a_divergence_reaches_the_machines_that_have_not_finished_its_round(seed, tmp_path):
    finished, errors = [], []
    apply_result = RunMember.apply_result

    def diverge_once(member, result):
        """Raise on the first machine only, as if its leaving had cancelled the round for all."""
        if result.position.rounds == 3 and not finished:
            finished.append(member)
            raise Diverged("the mean overflows")
        apply_result(member, result)

    def train(machine):
        try:
            train_steadily(40)(machine)
        except Diverged as error:
            errors.append(str(error))

    with patch.object(RunMember, "apply_result", diverge_once):
        make_cluster(seed, tmp_path, train, 5, "dsgd", "ring").run()
    assert errors == ["the mean overflows"] * 5


def test_a_meeting_that_needs_no_other_script_passes(tmp_path):
    def save_alone(machine, step):
        if (machine.index, step) == (1, 4):
            machine.stepper.finish_meeting()  # as in state_dict()
            met.append(machine.session.applied.met)

    def train(machine):
        for step in range(machine.join(), 20):
            for _ in machine.iterate_batches():
                machine.sleep(STEP_S)
                machine.step()
            save_alone(machine, step)
        machine.close()

    met = []
    make_cluster(0, tmp_path, train, 6, "dsgd", "ring").run()
    assert met == [5]


def test_a_saved_position_has_the_batches_that_no_round_has_counted(tmp_path):
    used = {}

    def save(machine, step):
        used[machine.index, step] = machine.position.feeds[0].state()["used"]

    make_cluster(0, tmp_path, train_steadily(30, save), 5, "dsgd", "ring").run()
    assert used == {(index, step): [(0, 5 * (step + 1))] for index, step in used}


@pytest.mark.parametrize(
    ("graph", "n", "lead"),
    [("ring", 64, 32), ("star", 40, 2), ("complete", 5, 1), ("one-peer-exponential", 16, 4)],
)
def test_the_largest_lead_is_the_time_in_which_a_message_reaches_all(graph, n, lead):
    assert estimate_largest_lead(make_topology(graph, n, 0)) == lead


def test_the_inbox_refuses_a_neighbour_that_is_too_far_ahead():
    sender, receiver = NeighbourMessages(2), NeighbourMessages(2)
    for number in range(3):
        sender.post(number, OpenPost(number, []), {1: np.zeros(1, np.uint8)})
    *allowed, last = sender.outbox
    for send in allowed:
        receiver.receive(0, send.number, send.items)
    with pytest.raises(PeerError, match="ahead by more than 2"):
        receiver.receive(0, last.number, last.items)
    with pytest.raises(PeerError, match="1 items"):
        receiver.receive(0, 0, last.items[:1])
