"""Every method under ``DistributedOptimizer`` equals the simulator, and resumes bitwise."""

import io

import numpy as np
import pytest
import torch
from ranks import RankPool
from torch import nn

import offbeat
from offbeat.algorithms.gossip import Channel, Gossip
from offbeat.algorithms.server import ALGORITHMS
from offbeat.runtime.gossip.synchronous import SynchronousLoop
from offbeat.runtime.run.records import Records

N = 4
ROUNDS = 7
ADAMW = "AdamW(lr=0.01)"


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


@pytest.fixture(scope="module")
def pool():
    ranks = RankPool(N)
    yield ranks
    ranks.close()


def make_problem(seed=0):
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(N, 12, 5, generator=generator, dtype=torch.float64)
    targets = torch.randn(N, 12, 2, generator=generator, dtype=torch.float64)
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).double()
    return model, inputs, targets + torch.arange(N)[:, None, None]


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def train(rank, name, graph, steps, save_after=None):
    """Return the mean model, this rank's own, and its bytes."""
    method, wraps, local_steps = METHODS[name]

    def build():
        model, inputs, targets = make_problem(seed=rank)  # all must start from rank 0's model
        inner = torch.optim.AdamW(model.parameters(), lr=0.01) if wraps else None
        optimizer = offbeat.DistributedOptimizer(
            model, inner, method, graph, local_steps=local_steps
        )
        return model, optimizer, inputs[rank], targets[rank]

    def closure():
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()

    model, optimizer, inputs, targets = build()
    for step in range(steps):
        if step == save_after:
            file = io.BytesIO()
            torch.save([model.state_dict(), optimizer.state_dict()], file)
            file.seek(0)
            weights, state = torch.load(file, weights_only=True)
            model, optimizer, inputs, targets = build()
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
        if name == "motef-vr":
            optimizer.step(closure)
        else:
            closure()
            optimizer.step()
    with optimizer.averaged():
        mean = flatten(model)
    return mean, flatten(model), optimizer.bytes_sent


def simulate(name, graph):
    method, wraps, local_steps = METHODS[name]
    model, inputs, targets = make_problem()
    data = torch.utils.data.TensorDataset(inputs.flatten(0, 1), targets.flatten(0, 1))
    task = offbeat.TorchTask(model, nn.MSELoss(), data, partition="contiguous", batch="full")
    options = {"optimizer": ADAMW, "work": f"local-steps(steps={local_steps})"} if wraps else {}
    result = offbeat.run(task, method, N, graph, stop={"steps": ROUNDS}, progress=False, **options)
    if name != "relaysgd":
        return result.x
    # Its mixing moves the mean, so the parameters are compared with the next round's points.
    loop = SynchronousLoop(result.experiment, Records(result.experiment.fleet, None))
    loop.run()
    loop._send(loop.network.round(ROUNDS))
    return loop._separate.ask().mean(axis=0)


# After a step, the parameters are the next point. These methods move their mean in ``ask``, or
# take a first gradient, so the same model is reached one step sooner or later.
EXTRA_STEPS = {"dsgt": 1, "noloco": -1, "exact-diffusion": -1}


@pytest.mark.each(6)
@pytest.mark.parametrize(("name", "graph"), TABLE)
def test_a_method_equals_the_simulator_and_resumes_bitwise(name, graph, pool):
    local_steps = METHODS[name][2]
    steps = (ROUNDS + EXTRA_STEPS.get(name, 0)) * local_steps
    whole = pool.run(train, name, graph, steps)
    simulated = simulate(name, graph)
    for mean, _, _ in whole:
        np.testing.assert_allclose(mean, simulated, rtol=0, atol=1e-10)
    resumed = pool.run(train, name, graph, steps, 4)
    for expected, found in zip(whole, resumed, strict=True):
        np.testing.assert_array_equal(found[1], expected[1])
        assert found[2] == expected[2] > 0
