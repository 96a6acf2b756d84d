"""The machines of ``offbeat launch`` in one process, under the virtual clock of a ``Simulation``.

Each has the real stepper, dealer, session and round thread. Only the links and the clock are
simulated, so a seed fixes every delay, and a kill can come at any moment.
"""

from collections import Counter, defaultdict, deque
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

import networkx as nx
import torch
import torch.distributed as dist
from simulated_ranks import Condition
from torch.utils.data import DataLoader

import offbeat
from offbeat.core import clock, system
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.loop.backend import StepRequest
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.peers import backend
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.script import joining, session
from offbeat.runtime.distributed.peers.thread import exchange
from offbeat.runtime.distributed.peers.thread.stages import history
from offbeat.runtime.distributed.rounds import thread
from offbeat.runtime.distributed.settings import Options, make_setup
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.network.links import CLOSED, LinkEvent

WIDTH, SAMPLES = 6, 100_000


class Links:
    """Stands for the ``PeerLinks`` of one process. What it gets from one peer keeps its order."""

    is_established = False
    bytes_sent = 0

    def find_last_transfer_s(self, now_s):
        return float("-inf")

    def __init__(self, cluster, index, on_input):
        self._cluster, self.index, self._on_input = cluster, index, on_input
        self.peers = {}  # the other end of each link that is up, and a name for that connection
        self._arrived = deque()
        self._due_s = defaultdict(float)
        self._read = {}  # the connections whose events its owner has read

    def deliver(self, node, item, connection):
        simulation = self._cluster.simulation
        delay_s = self._cluster.latency_s * simulation.random.uniform(0.2, 1.8)
        self._due_s[node] = max(self._due_s[node] + 1e-9, simulation.now_s + delay_s)

        def arrive():
            self._arrived.append((item, connection))
            self._on_input()

        simulation.call_at(self._due_s[node], arrive)

    def connect(self, other):
        connection = object()
        for one, peer in (self, other), (other, self):
            one.peers[peer.index] = peer, connection
            one.deliver(peer.index, LinkEvent(peer.index, True), connection)

    def disconnect(self, node):
        other, _ = self.peers[node]
        for one, peer in (self, other), (other, self):
            del one.peers[peer.index]
            one.deliver(peer.index, LinkEvent(peer.index, False, CLOSED), None)

    def send(self, sends):
        for one in sends:
            other, connection = self.peers.get(one.to, (None, None))
            if other is not None and connection is self._read.get(one.to):
                self._cluster.sent[self.index] += 1
                items = [None if item is None else bytes(item) for item in one.items]
                envelope = Envelope(one.to, self.index, 0, 0, one.kind, one.number, items)
                other.deliver(self.index, envelope, connection)

    def receive(self):
        while self._arrived:
            item, connection = self._arrived.popleft()
            if isinstance(item, LinkEvent):
                self._read[item.node] = connection
            yield item

    def reject(self, node, error):
        raise error

    def close(self):
        for node in list(self.peers):
            self.disconnect(node)


class MachineCondition(Condition):
    """A thread of a killed machine never returns from its wait."""

    def __init__(self, machine):
        super().__init__(machine.cluster.simulation)
        self._machine = machine

    def wait_for(self, condition, seconds):
        result = super().wait_for(condition, seconds)
        self._machine.stop_if_killed()
        return result


class MachineEvent(MachineCondition):
    is_set = False

    def set(self):
        self.is_set = True

    def clear(self):
        self.is_set = False

    def wait(self, seconds=None):
        return self.wait_for(lambda: self.is_set, seconds)


class Machine:
    """One process of a machine. Its script minimises the distance from its own target."""

    def __init__(self, cluster, index):
        self.cluster, self.index = cluster, index
        self.is_killed = self.has_ended = False
        self.links = None
        self.model = torch.nn.Linear(WIDTH, 1, bias=False, dtype=torch.float64)
        torch.nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05)
        n, options = cluster.n, Options(cluster.local_steps)
        setup = make_setup(self.model, self.optimizer, cluster.method, cluster.graph, options, n)
        self.optimizers, self.position = OptimizerSet(setup.parameters), RunPosition()
        self.optimizers.add(0, self.optimizer)
        self.transport = Mock(waited_s=0.0, waited_for=defaultdict(float))
        connection = Mock(transport=self.transport, island_transport=None, counts=Counter())
        names = [f"w{node}" for node in range(n)]
        scratch = cluster.folder / names[index]
        scratch.mkdir(exist_ok=True)
        launch = LaunchSettings(
            names, names, [1] * n, index, "", cluster.min_replicas, scratch=str(scratch)
        )
        with patch.object(backend, "read_launch_settings", lambda: launch):
            context = ReplicaContext(setup, connection, self.optimizers, self.position)
            parts = backend.PeerBackend(context)
        self.stepper = parts.make_stepper(self.optimizer)
        self.session = parts._session
        self.session.mailbox.changed = MachineCondition(self)
        self.dealer = parts.open_dealer(self.stepper, Mock(), Mock())
        sampler = offbeat.SharedBatchSampler(range(SAMPLES), 1, shuffle=False, num_replicas=n)
        self.loader = DataLoader(range(SAMPLES), batch_sampler=sampler)

    def stop_if_killed(self):
        if self.is_killed:
            self.cluster.simulation.wait_until(lambda: False)

    def sleep(self, seconds):
        self.cluster.simulation.sleep(seconds)
        self.stop_if_killed()

    def kill(self):
        self.is_killed = True
        if self.links is not None:
            self.links.close()

    def join(self):
        """Join the run, and return the step at which the script's loop begins."""
        history.count, self.cluster.starting = 0, self  # all are in the first stage
        self.session.start()
        self.session.script.jump_to_step(may_go_back=True)
        return self.position.step

    def iterate_batches(self):
        """Yield the numbers of this step's batches, as ``optimizer.batches`` yields the batches."""
        deal = self.dealer.deal_step(StepRequest(self.loader, 1, False, False))
        self.position.is_in_step = True
        with closing(deal.shares):
            for (number,) in deal.shares:
                yield number
        self.position.is_in_step = False
        self.position.step += 1
        self.session.member.requests.status = RankStatus(run_step=self.position.step)

    def step(self, noise=0.0):
        self.model.weight.grad = self.model.weight.detach() - self.index + noise
        self.optimizers.update_frozen(self.optimizer)
        self.stepper.begin_step()
        self.stepper.step(self.optimizer, 0, None)
        self.optimizers.steps += 1
        self.stepper.end_step()

    @property
    def calls(self):
        return self.stepper._transport._calls

    def read_weights(self):
        return self.model.weight.detach().flatten().clone()

    def average(self):
        """Return the model that ``optimizer.averaged`` would show."""
        self.stepper.finish_meeting()
        return self.stepper.average_vector(self.read_weights())

    def close(self):
        self.stepper.finish_meeting()
        self.stepper.discard_messages()


class Cluster:
    """Runs ``script(machine)`` on n machines."""

    def __init__(self, simulation, folder, script, n, method, graph, local_steps=1, latency_s=0.01):
        self.simulation, self.folder, self._script = simulation, folder, script
        self.n, self.method, self.local_steps = n, method, local_steps
        self.graph = nx.cycle_graph(n, nx.DiGraph) if graph == "directed-ring" else graph
        self.min_replicas, self.latency_s = min(n, 2), latency_s
        self.machines = {}
        self.starting = None
        self.sent = Counter()  # the messages of each machine

    def start(self, index):
        def run():
            self._script(machine)
            machine.has_ended = True
            live = [one for one in self.machines.values() if not one.is_killed]
            self.simulation.is_over = all(one.has_ended for one in live)

        machine = self.machines[index] = Machine(self, index)
        self.simulation.submit(run)

    def cut_link(self, index, other):
        """Take a link down, so that both ends give up its messages, and bring it up at once."""
        one, peer = self.machines[index].links, self.machines[other].links
        if one is not None and other in one.peers:
            one.disconnect(other)
            one.connect(peer)

    def _open_links(self, peers, me, bind, keys, settings, timeout_s, max_bytes, on_input, *_):
        machine = self.starting
        machine.links = Links(self, me, on_input)
        for other in self.machines.values():
            if other is not machine and other.links and not (other.is_killed or other.has_ended):
                machine.links.connect(other.links)
        return machine.links

    @contextmanager
    def _patching(self):
        simulation = self.simulation

        def make_thread(target, **_):
            future = []
            return SimpleNamespace(
                start=lambda: future.append(simulation.submit(target)),
                join=lambda _: future[0].result(),
            )

        threads = SimpleNamespace(Thread=make_thread, current_thread=object)
        events = SimpleNamespace(Event=lambda: MachineEvent(self.starting))
        open_file = system.open_anonymous_file
        with ExitStack() as stack:
            for replacement in (
                # A killed machine would leave its half of a copy open.
                patch.object(
                    system, "open_anonymous_file", lambda: stack.enter_context(open_file())
                ),
                patch.object(clock, "time", simulation.time),
                patch.object(thread, "threading", threads),
                patch.object(exchange, "threading", events),
                patch.object(joining, "PeerLinks", self._open_links),
                patch.object(session, "atexit"),
                patch.multiple(history, count=0, ends={}, lacks_model=False, folder=None),
                patch.multiple(dist, get_rank=lambda: 0, get_world_size=lambda: 1),
            ):
                stack.enter_context(replacement)
            yield

    def run(self, *others):
        """Run the scripts to their end, beside ``others``, which are functions of the cluster."""
        with self._patching():
            for index in range(self.n):
                self.start(index)
            for function in others:
                self.simulation.submit(partial(function, self))
            self.simulation.run()
        assert self.simulation.is_over
