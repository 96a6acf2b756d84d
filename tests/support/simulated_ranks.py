"""Ranks in one process under a virtual clock, with a store and an all-reduce of random delays.

Each script and each background thread is a real thread, but only one runs at a time. It hands over
at every request to the store and every wait, so a seed fixes the order of all events.
"""

import heapq
import itertools
import threading
from collections import defaultdict
from contextlib import nullcontext
from types import SimpleNamespace

import torch

LIMIT_S = 1e4


class Simulation:
    def __init__(self, random):
        self.random = random
        self.now_s = 0.0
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

    def wait_until(self, condition):
        while not condition():
            self._waiting.append((condition, turn := threading.Semaphore(0)))
            self._turn.release()
            turn.acquire()

    def run(self):
        while self._queue:
            self.now_s, _, turn = heapq.heappop(self._queue)
            assert self.now_s < LIMIT_S, "the ranks hang"
            turn.release()
            self._turn.acquire()
            if self._errors:
                raise self._errors[0]
            for entry in [entry for entry in self._waiting if entry[0]()]:
                self._waiting.remove(entry)
                self._schedule(0, entry[1])
        assert not self._waiting, "the ranks deadlock"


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
        if self._values[key] == expected.encode():
            self._values[key] = wanted.encode()
        return self._delay(self._values[key])

    def multi_get(self, keys):
        self._delay()
        self._simulation.wait_until(lambda: all(key in self._values for key in keys))
        return self._delay([self._values[key] for key in keys])

    def get(self, key):
        return self.multi_get([key])[0]


class Transport:
    """Matches the ranks' sums by their order, as gloo does."""

    device = torch.device("cpu")
    waited_s = 0.0
    may_block = True  # on a rank that has not started the sum

    def __init__(self, simulation, sums, index, size, transfer_s):
        self.simulation = simulation
        self.index = index
        self.ranks = list(range(size))
        self.transfer_s = transfer_s
        self._sums = sums
        self._numbers = itertools.count()

    @classmethod
    def connect(cls, simulation, size, transfer_s):
        sums = defaultdict(list)
        return [cls(simulation, sums, index, size, transfer_s) for index in range(size)]

    def waiting_for(self, nodes, stops_host=True):
        return nullcontext()

    def count_all_reduce(self, nbytes, messages):
        return {}

    def start_sum(self, tensor):
        parts = self._sums[next(self._numbers)]
        parts.append((self.simulation.now_s, tensor.clone()))
        return Sum(self, parts)


class Sum:
    def __init__(self, transport, parts):
        self._transport = transport
        self._simulation = transport.simulation
        self._parts = parts
        self._delay_s = transport.transfer_s * self._simulation.random.uniform(0.5, 1.5)

    def _has_all(self):
        return len(self._parts) == len(self._transport.ranks)

    def is_complete(self):
        return self._has_all() and self._simulation.now_s >= self._parts[-1][0] + self._delay_s

    def __call__(self):
        assert self._transport.may_block or self._has_all(), "a thread waits for another script"
        began_s = self._simulation.now_s
        self._simulation.wait_until(self._has_all)
        self._simulation.sleep(self._parts[-1][0] + self._delay_s - self._simulation.now_s)
        self._transport.waited_s += self._transport.may_block * (self._simulation.now_s - began_s)
        return torch.stack([tensor for _, tensor in self._parts]).sum(0)
