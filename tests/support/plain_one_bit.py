"""``rotated1`` and both recursions of one-bit MoTEF in plain PyTorch.

They share only the addresses of their random numbers with the package.
"""

from hashlib import blake2b

import scipy.linalg
import torch

from offbeat.core.randomness import rng

HADAMARD = torch.tensor(scipy.linalg.hadamard(128) / 128**0.5)
LAM = 0.1


def compress(x, generator):
    seed = int(generator.random() * 2**32).to_bytes(4, "little")
    bits = int.from_bytes(blake2b(seed, digest_size=16).digest(), "little")
    rotation = torch.tensor([[1 if bits >> i & 1 else -1] for i in range(128)]) * HADAMARD
    rotated = torch.nn.functional.pad(x, (0, -len(x) % 128)).view(-1, 128) @ rotation
    sent = torch.where(rotated >= 0, 1, -1) * rotated.abs().mean(1, keepdim=True)
    return (sent @ rotation.T).flatten()[: len(x)]


class Pairs:
    """The mixing of "motef-pairs" on "one-peer-hypercube"."""

    def __init__(self, name, start):
        self.name, self.start, self.references = name, start, {}

    def mix(self, values, k, hop):
        change = torch.zeros_like(values)
        for i in range(len(values)):
            if (j := i ^ hop) < i:
                reference = self.references.get((i, j), self.start)
                own, other = (
                    compress(values[node] - reference, rng(0, f"compress {self.name}", 0, k + 1))
                    for node in (i, j)
                )
                change[i], change[j] = (other - own) / 2, (own - other) / 2
                if self.name == "x":
                    self.references[i, j] = reference + (own + other) / 2
        return change


class Links:
    """The mixing of "motef-auto" on "one-peer-exponential", with gamma = 1/2."""

    def __init__(self, name, start):
        self.name, self.start, self.copies, self.count = name, start, {}, 0

    def mix(self, values, k, hop):
        change, n = torch.zeros_like(values), len(values)
        for i in range(n):
            j = (i + hop) % n
            copy = self.copies.get((i, j), self.start)
            generator = rng(0, f"compress {self.name}", i * n + j, self.count)
            copy = self.copies[i, j] = copy + compress(values[i] - copy, generator)
            change[i] -= copy / 4
            change[j] += copy / 4
        self.count += 1
        return change


def train(mixer, x, compute_gradients, lr, steps, first_weight=1.0):
    """Return X after so many ``steps``. With an optimiser, the first gradient has weight LAM."""
    models, trackers = mixer("x", x[0]), mixer("v", torch.zeros_like(x[0]))
    m = v = first_weight * compute_gradients(x, 0)
    for k in range(steps):
        hop = 2 ** (k % (len(x) - 1).bit_length())
        x = x + models.mix(x, k, hop) - lr * v
        new_m = (1 - LAM) * m + LAM * compute_gradients(x, k + 1)
        v, m = v + (trackers.mix(v, k, hop) if k else 0) + new_m - m, new_m
    return x
