"""Live nodes under seeded kills, splits, resumes and reordered messages, against a NumPy loop."""

import random
from collections import defaultdict

import numpy as np
import pytest
from devices import CUDA_DEVICES, simulate_named_device  # noqa: F401
from gradient_reference import make_task

import offbeat
from offbeat.core.state import deserialize_tree, serialize_tree
from offbeat.core.tensors import to_numpy
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.node_jobs import NodeJobs
from offbeat.runtime.gossip.live.surviving.transfer import QuorumTransfer
from offbeat.runtime.messaging.effects import Send

N = 4
MAX_EVENTS = 100_000


class Cluster:
    """Nodes whose inputs come in a random order."""

    def __init__(self, method, seed, task="quadratic(6, noise=0.1)", **options):
        options |= {"work": "local-steps(steps=3)"} if "diloco" in method else {}
        self.experiment = offbeat.run(task, method, N, stop={"steps": 1}, **options).experiment
        self.draw = random.Random(seed)
        self.jobs = NodeJobs(self.experiment)
        self.nodes = [make_node(self.experiment, i) for i in range(N)]
        self.mail = []
        self.notices = defaultdict(list)
        self.cut = set()
        self.poisoned = set()  # the nodes whose next gradient is NaN
        self.limit = np.inf
        for node in self.nodes:
            self.post(node, node.start())

    def post(self, node, effects):
        self.mail += [(node.i, one) for one in effects if isinstance(one, Send)]

    def notify(self, i, event):
        for j in set(range(N)) - self.cut - {i}:
            self.notices[i].append((event, j))
            self.notices[j].append((event, i))

    def handle_event(self):
        node, chance, effects = self.draw.choice(self.nodes), self.draw.random(), []
        if chance < 0.1 and node.job is not None:
            result = node.compute_job(node.job)
            if node.i in self.poisoned:
                self.poisoned.remove(node.i)
                result = result[0], np.nan * result[1]
            _, effects = self.jobs.end_job(node, node.job.number, result, 0.0, 1.0 + (node.i == 3))
        elif chance < 0.12 and getattr(node, "deadline_s", np.inf) < np.inf:
            effects = node.close_round()
        elif chance < 0.3 and self.notices[node.i]:
            event, j = self.notices[node.i].pop(0)
            effects = getattr(node, event)(j)
        elif self.mail:
            sender, send = self.mail.pop(self.draw.randrange(len(self.mail)))
            node = self.nodes[send.to]
            if not self.cut & {sender, send.to}:
                effects = node.receive(sender, send.kind, send.number, send.items)
        self.post(node, effects)

    def run_until(self, is_done):
        for _ in range(MAX_EVENTS):
            if is_done():
                return
            self.handle_event()
        raise AssertionError([(node.round, node.joining) for node in self.nodes])

    def cut_off(self, i):
        self.notify(i, "down")
        self.cut.add(i)

    def bring_back(self, i, is_replaced):
        if is_replaced:
            count = self.nodes[i].incarnation + 1
            self.nodes[i] = make_node(self.experiment, i, incarnation=count, joining=True)
            self.nodes[i].limit = self.limit
            self.nodes[i].start()
            self.notices[i].clear()
        self.cut.remove(i)
        self.notify(i, "up")

    def resume(self):
        self.mail, self.cut = [], set()
        self.notices.clear()
        for i, old in enumerate(self.nodes):
            node = self.nodes[i] = make_node(self.experiment, i, incarnation=old.incarnation)
            self.post(node, node.restore(deserialize_tree(serialize_tree(old.state()))))

    def cause_faults(self, count):
        for _ in range(count):
            for _ in range(self.draw.choice([5, 50, 150, 400])):
                self.handle_event()
            i = self.draw.randrange(1, N)
            if self.draw.random() < 0.1:
                self.resume()
            elif self.draw.random() < 0.2 and self.experiment.min_replicas == 3:
                self.poisoned.add(1)
            elif self.cut and self.draw.random() < 0.7:
                self.bring_back(min(self.cut), self.can_spare(min(self.cut)) and i > 1)
            elif i not in self.cut:
                self.cut_off(i)

    def can_spare(self, i):
        """Return whether a node that is at least as far would keep its model."""
        others = [one for one in self.nodes if one.i != i and not one.joining]
        return any(one.round > self.nodes[i].round for one in others)

    def finish(self):
        """End all faults, and pause as the driver does."""
        self.limit = max(node.reached for node in self.nodes)
        for node in self.nodes:
            self.post(node, node.extend(self.limit))
        for i in sorted(self.cut):
            self.bring_back(i, False)
        self.run_until(lambda: not (self.mail or any(self.notices.values())) and self.is_paused)

    @property
    def is_paused(self):
        return all(node.is_paused for node in self.nodes)

    def read_model(self):
        first, *others = (to_numpy(getattr(one.node, "anchor", one.model)) for one in self.nodes)
        for other in others:
            np.testing.assert_array_equal(other, first)
        return first


@pytest.fixture
def list_rounds(monkeypatch):
    """Return a function that lists the updates and reports in each round of a node's history."""
    sent, rounds = {}, {}
    start, apply_result = QuorumTransfer.start, QuorumTransfer.apply_result

    def record_update(self, update):
        start(self, update)
        if not self.results:
            i = self._node.i
            used = None if self.has_bad_job else (update.values.copy(), update.reports[i])
            sent[self.applied.digest, i, self._pending[1]] = used

    def record_round(self, result):
        before = (self.results[-1].position if self.results else self.applied).digest
        updates = [sent[before, i, note] for i, note in result.notes.items() if note]
        updates = [one for one in updates if one is not None]
        rounds[result.position.digest] = [*rounds.get(before, []), updates]
        apply_result(self, result)

    monkeypatch.setattr(QuorumTransfer, "start", record_update)
    monkeypatch.setattr(QuorumTransfer, "apply_result", record_round)
    return lambda node: rounds[node.quorum.applied.digest]


@pytest.mark.each(39)
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("method", ["async-allreduce(lr=0.01, momentum=0.5)", "async-diloco"])
def test_all_nodes_end_with_the_model_of_a_plain_loop(method, seed, list_rounds):
    options = {"optimizer": "SGD(lr=0.01)"} if "diloco" in method else {}
    cluster = Cluster(method, seed, min_replicas=[3, 3, 2, 1][seed % 4], **options)
    cluster.cause_faults(30)
    cluster.finish()
    x, u, held = cluster.experiment.task.initial(0), 0, []
    rounds = list_rounds(cluster.nodes[0])
    for updates in rounds:
        held += updates
        total, counts = (sum(column) for column in zip(*held, strict=True))
        if "diloco" in method:
            mean = 3 * total / counts[0]
            u = 0.5 * u + mean
            x, held = x - 0.7 * (mean + 0.5 * u), []
        elif 2 * counts[1] >= len(updates) and 2 * counts[2] <= counts[1]:
            u = 0.5 * u + total / counts[1]
            x, held = x - 0.01 * u, []
    np.testing.assert_allclose(cluster.read_model(), x, rtol=0, atol=1e-10)
    assert min(map(len, rounds)) < N
    assert any(node.counts["joined"] for node in cluster.nodes)


@pytest.mark.cover
@pytest.mark.each(18)
@pytest.mark.parametrize("name", ["cpu", *CUDA_DEVICES])
@pytest.mark.parametrize(
    "method",
    [
        "async-allreduce(compressor=int4, overlap=true)",
        "async-allreduce(compressor=bf16, weights=equal)",
        "async-diloco(compressor=topk(9), warmup_steps=2)",
        "async-diloco(compressor=bf16, weights=equal)",
        "async-diloco(compressor=int8, warmup_steps=14)",
        "async-allreduce(compressor=rotated2)",
    ],
)
def test_a_replacement_gets_the_optimiser_the_schedule_and_the_buffers(method, name):
    options = {"optimizer": "AdamW(lr=0.01)", "scheduler": "cosine(total=200)", "min_replicas": 3}
    cluster = Cluster(method, 0, make_task().to(name), buffers="average", **options)
    first = cluster.nodes[0]
    cluster.run_until(lambda: first.round == 3)
    cluster.cut_off(2)
    cluster.run_until(lambda: first.round == 6)
    cluster.bring_back(2, is_replaced=True)
    cluster.run_until(lambda: first.round == 16)
    cluster.finish()
    task = cluster.experiment.task
    assert task.evaluate(cluster.read_model())["loss"] < task.evaluate(task.initial(0))["loss"]
    assert [node.counts["joined"] for node in cluster.nodes] == [0, 0, 1, 0]
    floats = first.network.mixed_buffers
    np.testing.assert_array_equal(cluster.nodes[2].buffers[:floats], first.buffers[:floats])


@pytest.mark.each(15)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("fault", ["not finite", "diverged"])
@pytest.mark.parametrize("victims", [{0}, {0, 1}])
@pytest.mark.parametrize(
    "method",
    [
        "async-allreduce(compressor=int8)",
        "async-diloco",
        "async-diloco(compressor=topk(3))",
        "async-diloco(compressor=int8, warmup_steps=8)",
    ],
)
def test_a_corrupt_update_is_left_out_and_its_node_heals(method, victims, fault, seed):
    cluster = Cluster(method, seed, optimizer="SGD(lr=0.01)", min_replicas=3)
    cluster.run_until(lambda: cluster.nodes[2].round == 3)
    for i in victims:
        state = cluster.nodes[i].node
        if fault == "not finite":
            cluster.poisoned.add(i)
        else:
            state.x = state.x + 1e6 * (i + 1)
            if "diloco" in method:
                state.anchor = state.anchor + 1e6 * (i + 1)
    cluster.run_until(lambda: cluster.nodes[2].round == 15)
    cluster.finish()
    task = cluster.experiment.task
    assert task.evaluate(cluster.read_model())["loss"] < task.evaluate(task.initial(0))["loss"]
    for node in cluster.nodes:
        assert node.counts[fault] == node.counts["joined"]
        # A victim heals twice if it copies the other before that one's fault has shown.
        assert 1 <= node.counts[fault] <= len(victims) or node.i not in victims
    assert {node.i for node in cluster.nodes if node.counts[fault]} == victims


@pytest.mark.each(3)
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("method", ["async-allreduce", "async-diloco"])
def test_a_run_diverges_only_if_no_node_has_finite_gradients(method, seed):
    cluster = Cluster(method, seed, optimizer="SGD(lr=0.01)", min_replicas=3)

    def poison_until(nodes, last_round):
        cluster.poisoned |= nodes
        return cluster.nodes[2].round == last_round

    cluster.run_until(lambda: poison_until({0}, 20))
    assert cluster.nodes[0].counts["not finite"] > 1
    with pytest.raises(offbeat.Diverged, match="every node"):
        cluster.run_until(lambda: poison_until(set(range(N)), 50))


def test_a_minority_finishes_no_round():
    cluster = Cluster("async-allreduce(lr=0.01)", 0)
    cluster.run_until(lambda: cluster.nodes[0].round == 3)
    cluster.cut_off(2)
    cluster.cut_off(3)
    for _ in range(2000):
        cluster.handle_event()
    assert max(node.round for node in cluster.nodes) == 3
    cluster.bring_back(3, is_replaced=True)
    cluster.run_until(lambda: cluster.nodes[3].round > 10)
