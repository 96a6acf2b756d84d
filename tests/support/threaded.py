"""Gossip in one process, with messages and reports on separate threads as on Ray."""

import queue
import threading

from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.gossip.live.backend import GossipBackend
from offbeat.runtime.gossip.live.driver import GossipDriver
from offbeat.runtime.gossip.live.node_loop import NodeLoop


class Threaded(GossipBackend):
    """A backend whose "process" is a node loop, a delivery thread and a report thread."""

    def __init__(self, experiment, actors, watch_s):
        n = experiment.task.workers
        self.experiment, self._watch_s, self._ended = experiment, watch_s, False
        self.nodes = [list(range(first, n, actors)) for first in range(actors)]
        self._reports, self.loops, self.threads = queue.Queue(), [], []
        self._inboxes = [queue.SimpleQueue() for _ in self.nodes]

    def start(self, states, incarnations):
        for nodes in self.nodes:
            mine = None if states is None else {i: states[i] for i in nodes}
            self.loops.append(NodeLoop(self.experiment, nodes, self._carry, states=mine))
        for process in range(len(self.nodes)):
            for work in (self._bring, self._watch):
                self.threads.append(threading.Thread(target=work, args=(process,), daemon=True))
                self.threads[-1].start()

    def _carry(self, parcels):
        for nodes, inbox in zip(self.nodes, self._inboxes, strict=True):
            if mine := [p for p in parcels if p.to in nodes]:
                inbox.put(mine)

    def _bring(self, process):
        while (parcels := self._inboxes[process].get()) is not None:
            self.loops[process].deliver_and_process(parcels)

    def _watch(self, process):
        while not self._ended:
            self._reports.put((process, self.loops[process].report(self._watch_s)))

    def send(self, process, *commands):
        for command in commands:
            self.loops[process].execute(command)

    def poll(self, timeout_s):
        reports = []
        try:
            reports.append(self._reports.get(timeout=timeout_s))
            while True:
                reports.append(self._reports.get_nowait())
        except queue.Empty:
            return reports

    def close(self):
        self._ended = True
        for inbox in self._inboxes:
            inbox.put(None)
        for loop in self.loops:
            loop.end(2.0)


class Threads:
    """An engine that uses ``Threaded``. ``loop`` is its latest run."""

    def __init__(self, actors=2, watch_s=0.1, carrier=Threaded, driver=GossipDriver):
        self.made = ENGINES["ray"]()
        self.spec, self.clocks = self.made.spec, self.made.clocks
        self._kinds, self._options = (carrier, driver), (actors, watch_s)

    def gossip(self, experiment, records, **around):
        carrier, driver = self._kinds
        self.carrier = carrier(experiment, *self._options)
        self.loop = driver(experiment, self.carrier, records, **around)
        return self.loop
