"""The manual's table of which method runs where agrees with the checks that refuse a method."""

import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from offbeat import ConfigError
from offbeat.algorithms.gossip import ALGORITHMS, Gossip
from offbeat.core.catalog import find_modules
from offbeat.runtime.distributed.peers import backend
from offbeat.runtime.distributed.settings import Options, make_setup
from offbeat.runtime.experiment.fitting import get_own_topology, needs_topology
from offbeat.runtime.experiment.loading import from_table

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "engines.md"
ROWS = {
    methods: [cell == "yes" for cell in re.findall(r"\w+", cells)]
    for methods, cells in re.findall(r"(?m)^\| (.*?) ((?:\| (?:yes|no) ){4})", PAGE.read_text())
}
NAMED = {name: cells for text, cells in ROWS.items() for name in re.findall("`(.*?)`", text)}
IN_SCRIPTS = re.findall("`(.*?)`", PAGE.read_text().split("| A job is")[1].split("<!--")[0])
NODES = 4
WITH_CONSTANTS = {"adom-plus": "adom-plus(smooth=1.0, mu=0.1)"}  # which a script cannot derive
TASKS = ("quadratic", "logistic:iris", "mlp:iris", "paths('lm', [2, 2])")


def find_row(name):
    method = ALGORITHMS.parse(name)
    kind = "server methods of" if name in IN_SCRIPTS else "other server"
    if isinstance(method, Gossip):
        kind = "other synchronous" if method.synchronous else "asynchronous"
    return NAMED.get(name) or next(cells for text, cells in ROWS.items() if text.startswith(kind))


def accepts_any(check, choices):
    for choice in choices:
        with suppress(ConfigError):
            check(choice)
            return True
    return False


@pytest.mark.parametrize("name", sorted({*find_modules(ALGORITHMS.kind), *NAMED}))
def test_a_method_is_accepted_where_the_table_says_so(name, monkeypatch):
    launch = SimpleNamespace(processes=[1] * NODES, index=0, min_replicas=NODES - 1)
    monkeypatch.setattr(backend, "read_launch_settings", lambda: launch)
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    built = ALGORITHMS.parse(name)
    graph = {"topology": "ring"} if needs_topology(built) and not get_own_topology(built) else {}
    model = torch.nn.Linear(40, 5)
    optimizers = torch.optim.SGD(model.parameters(), lr=0.1), None

    def check_script(optimizer):
        method = WITH_CONSTANTS.get(name, name)
        return make_setup(model, optimizer, method, graph.get("topology"), Options(), NODES)

    def check_launch(optimizer):
        backend._check_setup(check_script(optimizer), optimizer, 1)

    def check_run(engine, task):
        fleet = {"workers": NODES if "paths" in task else 16}
        from_table({"task": task, "algorithm": name, "engine": engine, "fleet": fleet, **graph})

    torchrun, launched, engines, ranks = find_row(name)
    assert accepts_any(check_script, optimizers) == torchrun
    assert accepts_any(check_launch, optimizers) == launched
    for engine in ("virtual", "ray", "zmq"):
        assert accepts_any(partial(check_run, engine), TASKS) == engines, engine
    assert accepts_any(partial(check_run, "torch"), TASKS[:1]) == ranks
