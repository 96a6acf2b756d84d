"""A script for ``launch_functions`` that measures the memory which loading its state takes."""

import ctypes
import json
from pathlib import Path

import numpy as np
import torch
from torch import nn

import offbeat

STATE_BYTES = 2**26


class Table:
    """A registered object whose entries count the steps. It copies what it loads."""

    peak = 0  # of the process's memory, until the last load

    def __init__(self, entries, make=torch.ones):
        self.parts = [make(entries) for _ in range(STATE_BYTES // make(entries).nbytes)]

    def advance(self):
        for part in self.parts:
            part += 1

    def state_dict(self):
        return {"parts": self.parts}

    def load_state_dict(self, state):
        self.load(state)
        self.peak = read_memory("VmHWM")

    def load(self, state):
        for own, saved in zip(self.parts, state["parts"], strict=True):
            own[:] = saved


class KeepingTable(Table):
    """Keeps what it loads. Its first parts stay, or their reused memory could hide a copy."""

    first_parts = None

    def load(self, state):
        self.first_parts = self.first_parts or self.parts
        self.parts = state["parts"]


class EditingTable(Table):
    def load(self, state):
        super().load(state)
        state["parts"][0].zero_()


TABLES = {
    "copies": lambda: Table(2**18),
    "small tensors": lambda: Table(2**14),
    "keeps": lambda: KeepingTable(2**18),
    "keeps arrays": lambda: KeepingTable(2**17, np.ones),
    "edits": lambda: EditingTable(2**18),
}


def read_memory(key):
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line.split()[1] for line in lines if line.startswith(key)))


def train(name, kind, steps):
    """Write the further states that loading has held, and whether a state is still mapped."""
    model = nn.Linear(2, 1)
    inner = torch.optim.AdamW(model.parameters())
    optimizer = offbeat.DistributedOptimizer(model, inner, "allreduce")
    optimizer.register_state(table=(table := TABLES[kind]()))
    ctypes.CDLL(None).malloc_trim(0)  # freed memory would hide a copy
    Path("/proc/self/clear_refs").write_text("5")  # resets this process's peak
    before = read_memory("VmRSS")
    first = optimizer.run_step
    for _ in range(first, steps):
        for _ in optimizer.batches(lambda: 0):
            model(torch.ones(2)).backward()
            optimizer.step()
        table.advance()
    mappings = Path("/proc/self/maps").read_text()
    result = {
        "first step": first,
        "peak": (table.peak - before) / STATE_BYTES,
        "values": sorted({float(value) for part in table.parts for value in (part[0], part[-1])}),
        "is mapped": "memfd:offbeat" in mappings or "state.bin" in mappings,
    }
    Path(f"{name}.json").write_text(json.dumps(result))
    optimizer.close()
