"""Ranks in one process under a virtual clock, with a store and connections of random delays.

Each script and each background thread is a real thread, but only one runs at a time. It hands over
at every request to the store and every wait, so a seed fixes the order of all events.
"""

import heapq
import itertools
import threading
from collections import defaultdict, deque
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import torch

from offbeat.runtime.distributed.torchrun.gloo_rounds import GlooResult
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.network.links import LinkEvent

LIMIT_S = 1e4


class Simulation:
    def __init__(self, random):
        self.random = random
        self.now_s = 0.0
        self.is_over = False  # set it to leave the threads where they are
        self.time = SimpleNamespace(monotonic=lambda: self.now_s, sleep=self.sleep)
        self._queue = []
        self._order = itertools.count()
        self._waiting = []
        self._turn = threading.Semaphore(0)
        self._errors = []

    def _schedule(self, seconds, turn):
        heapq.heappush(self._queue, (self.now_s + seconds, next(self._order), turn))

    def submit(self, function, *arguments):
        """Start a thread, and return its future."""
        turn, results = threading.Semaphore(0), []

        def run():
            turn.acquire()
            try:
                results.append(function(*arguments))
            except BaseException as error:
                self._errors.append(error)
            self._turn.release()

        self._schedule(0, turn)
        threading.Thread(target=run, daemon=True).start()
        return SimpleNamespace(result=lambda: self.wait_until(lambda: results) or results[0])

    def sleep(self, seconds):
        self._schedule(max(seconds, 0), turn := threading.Semaphore(0))
        self._turn.release()
        turn.acquire()

    def set_alarm(self, seconds):
        """Have the waiting threads' conditions checked after that long, and return the time."""
        self._schedule(max(seconds, 0), None)
        return self.now_s + max(seconds, 0)

    def call_at(self, time_s, function):
        """Call a function that does not wait, without a thread."""
        heapq.heappush(self._queue, (time_s, next(self._order), function))

    def wait_until(self, condition):
        while not condition():
            self._waiting.append((condition, turn := threading.Semaphore(0)))
            self._turn.release()
            turn.acquire()

    def run(self):
        while self._queue and not self.is_over:
            self.now_s, _, turn = heapq.heappop(self._queue)
            assert self.now_s < LIMIT_S, "the ranks hang"
            if callable(turn):
                turn()
            elif turn is not None:
                turn.release()
                self._turn.acquire()
            if self._errors:
                raise self._errors[0]
            for entry in [entry for entry in self._waiting if entry[0]()]:
                self._waiting.remove(entry)
                self._schedule(0, entry[1])
        assert self.is_over or not self._waiting, "the ranks deadlock"


class Store:
    """Each request is atomic, between two random delays."""

    def __init__(self, simulation, latency_s):
        self._simulation = simulation
        self._latency_s = latency_s
        self._values = {}

    def _delay(self, result=None):
        self._simulation.sleep(self._latency_s * self._simulation.random.expovariate(1))
        return result

    def set(self, key, value):
        self._delay()
        self._values[key] = value.encode()

    def add(self, key, amount):
        self._delay()
        total = int(self._values.get(key, 0)) + amount
        self._values[key] = str(total).encode()
        return self._delay(total)

    def compare_set(self, key, expected, wanted):
        self._delay()
        if self._values.get(key, b"") == expected.encode():
            self._values[key] = wanted.encode()
        return self._delay(self._values[key])

    def multi_get(self, keys):
        self._delay()
        self._simulation.wait_until(lambda: all(key in self._values for key in keys))
        return self._delay([self._values[key] for key in keys])

    def get(self, key):
        return self.multi_get([key])[0]


class Condition:
    """Stands for a ``threading.Condition``. One thread runs at a time, so it has no lock."""

    def __init__(self, simulation):
        self._simulation = simulation
        self._calls = 0

    def __enter__(self):
        pass

    def __exit__(self, *_):
        pass

    def notify_all(self):
        self._calls += 1

    def wait(self, seconds):
        calls = self._calls
        self.wait_for(lambda: self._calls > calls, seconds)

    def wait_for(self, condition, seconds):
        simulation = self._simulation
        end_s = simulation.set_alarm(seconds)
        simulation.wait_until(lambda: condition() or simulation.now_s >= end_s)
        return condition()


class Gloo:
    """Stands for ``GlooRounds``. It matches the ranks' calls by their order, as gloo does."""

    def __init__(self, simulation, rounds, index, size, transfer_s):
        self._simulation = simulation
        self._rounds = rounds
        self._index = index
        self._size = size
        self._transfer_s = transfer_s
        self._numbers = itertools.count()

    @classmethod
    def connect(cls, simulation, size, transfer_s):
        rounds = defaultdict(dict)
        return [cls(simulation, rounds, index, size, transfer_s) for index in range(size)]

    def run_round(self, layout, values, own, edits):
        simulation, parts = self._simulation, self._rounds[next(self._numbers)]
        vector = None if values is None else np.multiply(*values.read(slice(None)))
        parts[self._index] = deepcopy((vector, own, edits))
        simulation.wait_until(lambda: len(parts) == self._size)
        simulation.sleep(self._transfer_s * simulation.random.uniform(0.5, 1.5))
        vectors, notes, edited = zip(*(parts[index] for index in range(self._size)), strict=True)
        sent = [torch.as_tensor(one) for one in vectors if one is not None]
        means = {
            index: torch.stack([one[index] for one in edited if index in one]).mean(0)
            for index in set().union(*edited)
        }
        return GlooResult(sum(sent) / self._size if sent else None, deepcopy(notes), means, 0)

    def gather_messages(self, own, notes):
        parts = self._rounds[next(self._numbers)]
        parts[self._index] = own
        self._simulation.wait_until(lambda: len(parts) == self._size)
        return dict(parts)

    def copy_errors(self):
        return [{}]

    def disconnect(self):
        pass


class Links:
    """Stands for a machine's ``StageLinks``. Messages to one peer keep their order."""

    is_established = is_leaving = False
    bytes_sent = 0

    def find_last_transfer_s(self, now_s):
        return float("-inf")

    def __init__(self, simulation, inboxes, index, transfer_s):
        self._simulation = simulation
        self._inboxes = inboxes
        self._index = index
        self._transfer_s = transfer_s
        self._events = [LinkEvent(node, True) for node in range(len(inboxes)) if node != index]

    @classmethod
    def connect(cls, simulation, size, transfer_s):
        inboxes = [defaultdict(deque) for _ in range(size)]
        return [cls(simulation, inboxes, index, transfer_s) for index in range(size)]

    def expects_all(self, now_s):
        return True

    def send(self, sends):
        for one in sends:
            due_s = self._simulation.now_s + self._transfer_s * self._simulation.random.random()
            items = deepcopy(one.items)
            envelope = Envelope(one.to, self._index, 0, 0, one.kind, one.number, items)
            self._inboxes[one.to][self._index].append((due_s, envelope))

    def receive(self, now_s):
        events, self._events = self._events, []
        yield from events
        for queue in self._inboxes[self._index].values():
            while queue and queue[0][0] <= now_s:
                yield queue.popleft()[1]


def run_ranks(simulation, function, count):
    futures = [simulation.submit(function, rank) for rank in range(count)]
    simulation.run()
    return [future.result() for future in futures]


def take_share(tickets, step, per_step):
    while (ticket := tickets.peek()) < (step + 1) * per_step:
        assert ticket // per_step == step
        tickets.pop()
        yield ticket
