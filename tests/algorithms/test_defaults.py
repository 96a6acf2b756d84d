"""Every method, given by name alone, lowers the loss substantially or refuses with a reason."""

import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.fitting import get_own_topology
from offbeat.workers.tasks import TorchTask

WORKERS = 4
GRADIENTS = 2400
MAX_LEFT = 0.5  # of the initial loss, at the end
MAX_PEAK = 1.25  # of the initial loss, on the way

# Methods for convex tasks, and part of the error with which they refuse a network.
CONVEX_ONLY = {
    "adom": "curvature bounds",
    "adom-plus": "curvature bounds",
    "consensus-admm": "minimisers",
}
# Methods whose first steps take more gradients than that.
BUDGETS = {
    "5gcs": 24_000,  # a round has over a hundred local steps
    "halos": 20_000,  # the global model moves once per 32 jobs of a region
}
# Each job of these minimises a worker's objective, which least squares does in closed form.
EXACT_SOLVERS = ("adom", "consensus-admm")


def make_network():
    torch.manual_seed(0)
    inputs, labels = load_digits(return_X_y=True)
    data = torch.utils.data.TensorDataset(torch.tensor(inputs / 16).float(), torch.tensor(labels))
    layers = [nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10)]
    return TorchTask(nn.Sequential(*layers), nn.functional.cross_entropy, data)


def list_modes(name):
    method = ALGORITHMS[name]()
    if not isinstance(method, Gossip):
        return [None]
    return [mode for mode in ("synchronous", "asynchronous") if getattr(method, mode)]


@pytest.mark.cover("kind name mode", "name speeds")
@pytest.mark.each(388)
@pytest.mark.parametrize("speeds", ["1.0", "lognormal(1.0)"])
@pytest.mark.parametrize(
    ("name", "mode"), [(name, mode) for name in ALGORITHMS for mode in list_modes(name)]
)
@pytest.mark.parametrize("kind", ["convex", "network"])
def test_a_method_with_default_options_lowers_the_loss(kind, name, mode, speeds):
    if (kind, name) == ("network", "5gcs"):
        pytest.skip("it only warns; see the next test")
    convex = "least-squares" if name in EXACT_SOLVERS else "logistic(digits, l2=0.001)"
    task = make_network() if kind == "network" else convex
    gradients = BUDGETS.get(name, GRADIENTS)
    topology = (get_own_topology(ALGORITHMS[name]()) or "ring") if mode else None
    arguments = task, name, f"{WORKERS} {speeds}", topology
    options = {"stop": {"gradients": gradients}, "evaluate": {"gradients": gradients // 8}}
    if kind == "network" and name in CONVEX_ONLY:
        with pytest.raises(offbeat.ConfigError, match=CONVEX_ONLY[name]):
            offbeat.run(*arguments, mode=mode, **options)
        return
    losses = offbeat.run(*arguments, mode=mode, **options).column("loss")
    assert losses[-1] < MAX_LEFT * losses[0]
    assert losses.max() < MAX_PEAK * losses[0]


def test_5gcs_runs_a_network_as_the_first_releases_did_with_a_warning(caplog):
    result = offbeat.run(make_network(), "5gcs(mu=0.5)", 2, stop={"steps": 2})
    assert "5gcs is for convex tasks of known curvature" in caplog.text
    explicit = offbeat.run(make_network(), "5gcs(mu=0.5, smooth=1.0)", 2, stop={"steps": 2})
    assert result.x.tolist() == explicit.x.tolist()


@pytest.mark.wide
@pytest.mark.parametrize(
    "name", ["5gcs", "async-local-sgd", "eager-diloco", "heloco", "look-ahead"]
)
def test_defaults_are_stable_where_local_steps_reach_their_own_minimum(name):
    result = offbeat.run("least-squares", name, 10, stop={"gradients": 20_000})
    assert result.final["loss"] < 0.2 * result.metrics[0]["loss"]
