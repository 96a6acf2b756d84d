"""The table of methods for ``DistributedOptimizer``, and a loop that runs them on a rank."""

import io

import numpy as np
import torch
from portable_weights import seed_linear_layers
from torch import nn

import offbeat
from offbeat.algorithms.gossip import Channel, Gossip
from offbeat.algorithms.server import ALGORITHMS

N = 4


class Lazy(Gossip):
    """A user's method, written for NumPy, with state on the instance."""

    def __init__(self):
        super().__init__({"x": Channel()})
        self.lr = 0.05
        self.calls = 0

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = np.add(node.x, 0.5 * node.mix("x"))
        return node.x

    def tell(self, node, gradient):
        self.calls += 1
        node.x -= self.lr / np.sqrt(self.calls) * gradient
        node.publish("x", node.x)


# The method, whether it wraps AdamW, and its local steps.
METHODS = {
    "dsgd": ("dsgd", True, 1),
    "dsgd, local steps": ("dsgd", True, 3),
    "dsgd, overlapped": ("dsgd(order=combine-then-adapt)", True, 1),
    "dsgd, own step": ("dsgd(lr=0.05, momentum=0.9)", False, 1),
    "dsgt": ("dsgt(lr=0.05)", False, 1),
    "dsgt, overlapped": ("dsgt(lr=0.05, order=combine-then-adapt)", False, 1),
    "momentum-tracking": ("momentum-tracking(lr=0.01)", False, 1),
    "exact-diffusion": ("exact-diffusion(lr=0.05)", False, 1),
    "cedas": ("cedas(lr=0.05)", False, 1),
    "choco": ("choco(gamma=0.3, compressor='topk(0.25)')", True, 1),
    "choco, overlapped": ("choco(gamma=0.3, compressor='qsgd(16)', order=overlapped)", True, 2),
    "deepsqueeze": ("deepsqueeze(lr=0.05, compressor='topk(0.5)')", False, 1),
    "beer": ("beer(lr=0.05, compressor='randk(0.5)')", False, 1),
    "motef": ("motef(lr=0.05, gamma=0.3, compressor='topk(0.25)')", False, 1),
    "motef, AdamW": ("motef(gamma=0.3, compressor='topk(0.25)')", True, 1),
    "dsgt, AdamW": ("dsgt", True, 1),
    "motef-vr": ("motef-vr(lr=0.05, gamma=0.3)", False, 1),
    "graph-scaffnew": ("graph-scaffnew(lr=0.05, p=0.6)", False, 1),
    "sparta": ("sparta(share=0.3)", True, 1),
    "gradient-push": ("gradient-push", True, 1),
    "noloco": ("noloco", True, 2),
    "consensus-innovation": ("consensus-innovation(lr=0.1)", False, 1),
    "adom-plus": ("adom-plus(smooth=8.0, mu=0.1)", False, 1),
    "qg-dsgd": ("qg-dsgd(lr=0.05)", False, 1),
    "relaysgd": ("relaysgd", True, 1),
    "gossip-pga": ("gossip-pga(period=3)", True, 1),
    "slowmo": ("slowmo(period=3)", True, 1),
    "allreduce": ("allreduce", True, 1),
    "allreduce, own step": ("allreduce(lr=0.05, momentum=0.9)", False, 1),
    "local-sgd": ("local-sgd(allreduce=ring)", True, 3),
    "diloco": ("diloco(allreduce=ring)", True, 3),
    "custom": (Lazy(), False, 1),
}
# Further methods, whose messages stay on a GPU.
ON_DEVICE = {
    "motef-auto": ("motef-auto", True, 1),
    "motef-auto, one bit": ("motef-auto(compressor=rotated1)", True, 1),
    "motef-pairs": ("motef-pairs", True, 1),
    "motef-pairs, int8": ("motef-pairs(compressor=int8)", True, 1),
    "choco, int4": ("choco(gamma=0.5, compressor=int4)", True, 2),
}
# Further methods of the stored states, which are saved during a transfer.
QUANTISED = {  # from format 3 on
    "allreduce, int8": ("allreduce(compressor=int8)", True, 1),
    "async-allreduce, int4": ("async-allreduce(compressor=int4)", True, 1),
}
TWO_BITS = "allreduce, two bits for SGD"  # from format 9 on, with its rounding errors
STORED = QUANTISED | {
    TWO_BITS: ("allreduce(lr=0.05, momentum=0.9, compressor=rotated2)", False, 1),
    "async-diloco": (f"async-diloco(step_counts={[[1, 2]] * N})", True, 3),
    "async-diloco, unequal": (
        f"async-diloco(step_counts={[[1, 2], [2, 1], [3, 0], [1, 2]]})",
        True,
        3,
    ),
    "async-diloco, top-k": (
        f"async-diloco(compressor='topk(9)', warmup_steps=2, step_counts={[[1, 2]] * N})",
        True,
        3,
    ),
    "async-diloco, timed": ("async-diloco", True, 2),
    "diloco, Adam": ("diloco(allreduce=ring, outer=adam, lr=0.01)", True, 3),
}


def supports(name, graph):
    given = METHODS[name][0]
    method = ALGORITHMS.parse(given) if isinstance(given, str) else given
    if not method.channels:
        return graph is None
    if graph in (None, "ring"):
        return graph == "ring"
    if name == "adom-plus":
        return graph == "matching"
    return method.varying and not method.has_neighbour_channels


GRAPHS = (None, "ring", "one-peer-exponential", "matching")
TABLE = [(name, graph) for name in METHODS for graph in GRAPHS if supports(name, graph)]


def make_problem(seed=0):
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(N, 12, 5, generator=generator, dtype=torch.float64)
    targets = torch.randn(N, 12, 2, generator=generator, dtype=torch.float64)
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).double()
    return seed_linear_layers(model, seed), inputs, targets + torch.arange(N)[:, None, None]


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu().numpy()


def save_and_load(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


class Trainer:
    """One rank's model, data and optimiser, for the method of ``METHODS`` called ``name``."""

    def __init__(self, rank, name, graph, group=None, device="cpu"):
        method, wraps, local_steps = (METHODS | ON_DEVICE | STORED)[name]
        model, inputs, targets = make_problem(seed=rank)  # all must start from rank 0's model
        self.name = name
        self.model = model.to(device)
        self.batch = inputs[rank].to(device), targets[rank].to(device)
        inner = torch.optim.AdamW(model.parameters(), lr=0.01) if wraps else None
        self.optimizer = offbeat.DistributedOptimizer(
            model, inner, method, graph, local_steps=local_steps, group=group
        )

    def compute_gradient(self):
        self.optimizer.zero_grad()
        nn.functional.mse_loss(self.model(self.batch[0]), self.batch[1]).backward()

    def run(self, steps):
        for _ in range(steps):
            if self.name == "motef-vr":
                self.optimizer.step(self.compute_gradient)
            else:
                self.compute_gradient()
                self.optimizer.step()

    def save(self):
        return save_and_load([self.model.state_dict(), self.optimizer.state_dict()])

    def load(self, saved):
        self.model.load_state_dict(saved[0])
        self.optimizer.load_state_dict(saved[1])

    def read_mean(self):
        with self.optimizer.averaged():
            return flatten(self.model)


def train(rank, name, graph, steps, save_after=None, **options):
    """Return the mean model, this rank's own, and its bytes."""
    trainer = Trainer(rank, name, graph, **options)
    if save_after is not None:
        trainer.run(save_after)
        saved = trainer.save()
        trainer = Trainer(rank, name, graph, **options)
        trainer.load(saved)
    trainer.run(steps - (save_after or 0))
    return trainer.read_mean(), flatten(trainer.model), trainer.optimizer.bytes_sent
