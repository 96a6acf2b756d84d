"""A run imports only the papers that it names, and every other part still loads on demand."""

import ast
import os
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from textwrap import dedent

import numpy as np
import pytest

from offbeat.algorithms.compression.contract import CODECS, made
from offbeat.core.catalog import PARTS, find_modules
from offbeat.runtime.cli.commands import LISTS

ROOT = Path(__file__).parent.parent
# Interfaces, shared mechanisms and textbook tasks. Any other module in these packages is a paper's.
SHARED = {
    "algorithms": "presets base",
    "algorithms.compression": "arrays block_messages coding compiled contract halves identity "
    "kernels sparse",
    "algorithms.gossip": "contract ddp_hooks",
    "algorithms.server": "arithmetic cohorts contract forecast method outer",
    "workers.feedback": "contract scaled",
    "workers.probes": "contract",
    "workers.tasks": "batch_window contract empirical external isolation least_squares locking "
    "logistic newton passes quadratic shards side_by_side views",
    "workers.work": "balanced batching compressed configured contract costless device_state epochs "
    "mean_optimizer steps torch_steps wrapper",
    "workers.work.optimizers": "builtin contract custom factories moments momentum trial_steps "
    "master_weights short_steps step_length torch_optim torch_state",
}
PAPERS = {
    f"offbeat.{package}.{path.stem}"
    for package, shared in SHARED.items()
    for path in ROOT.joinpath(*package.split(".")).glob("*.py")
    if path.stem not in ("__init__", *shared.split())
}
OWN_MODULES = {
    "shuffled": {"offbeat.algorithms.server.asgrad"},
    "delayed-nesterov": {"offbeat.algorithms.server.local_sgd"},
    "motef": {"offbeat.algorithms.gossip.motef", "offbeat.algorithms.compression.topk"},
}
PRESET_MODULES = {
    "delayed-nesterov": {"offbeat.algorithms.server.nesterov_auto"},
    "motef": {  # for int4
        f"offbeat.algorithms.compression.{name}"
        for name in ("absmax", "blocks", "integers", "sign")
    },
}
TORCH_TASK = """
import torch, offbeat
def task():
    data = torch.utils.data.TensorDataset(torch.randn(64, 8), torch.arange(64) % 2)
    return offbeat.TorchTask(torch.nn.Linear(8, 2), torch.nn.CrossEntropyLoss(), data, batch=4)
"""


def run_python(code, cwd=None, **environment):
    command = [sys.executable, "-c", dedent(code)]
    done = subprocess.run(
        command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True
    )
    assert done.returncode == 0, re.sub(r"(?m)^(#|import ).*\n", "", done.stderr)
    return done


@pytest.mark.each(3)
@pytest.mark.parametrize("method", OWN_MODULES)
@pytest.mark.parametrize("kind", ["simulated", pytest.param("real", marks=pytest.mark.wide)])
def test_a_core_method_imports_no_other_paper(method, kind, tmp_path):
    """The real run has a torch model and optimiser. The imports of its workers count too."""
    options = {"task": "quadratic(200)", "algorithm": method, "fleet": "3", "stop": {"steps": 6}}
    if method == "motef":
        options["topology"] = "ring"
    if kind == "real":
        (tmp_path / "mine.py").write_text(TORCH_TASK)
        options |= {"task": "mine.py:task", "fleet": "3 real", "engine": "zmq", "optimizer": "Adam"}
    code = f"""
        import offbeat, offbeat.extend, offbeat.runtime.cli.commands
        assert offbeat.run(**{options}, folder="run").reason == "steps"
    """
    log = run_python(code, tmp_path, PYTHONVERBOSE="1").stderr
    imported = {*re.findall(r"import '([\w.]+)'", log)}
    expected = OWN_MODULES[method]
    if kind == "real":  # with an optimiser, it has its preset's rules
        expected = expected | PRESET_MODULES.get(method, set())
    assert imported & PAPERS == expected
    assert ("torch" in imported) == (kind == "real")


def test_only_papers_import_papers_when_they_are_loaded():
    found = []
    for package in ("core", "topologies", "algorithms", "workers", "runtime", "integrations"):
        for path in (ROOT / package).rglob("*.py"):
            module = ".".join(("offbeat", *path.relative_to(ROOT).with_suffix("").parts))
            if module not in PAPERS:
                imported = re.findall(r"^(?:from|import) ([\w.]+)", path.read_text(), re.MULTILINE)
                found += [f"{module} imports {name}" for name in imported if name in PAPERS]
    assert len(PAPERS) > 100
    assert found == []


def test_the_catalog_names_the_module_of_every_built_in_part():
    listed = {f"offbeat.{module}" for modules in PARTS.values() for module in modules}
    for module in PAPERS | listed:
        import_module(module)
    parts = {one.kind: {name: one[name] for name in one} for one in LISTS.values()}
    parts["codec"] = {str(number): message for number, message in CODECS.items()}
    for kind in PARTS:
        modules = {
            name: part.__module__.removeprefix("offbeat.")
            for name, part in parts[kind].items()
            if part.__module__.startswith(("offbeat.algorithms.", "offbeat.workers."))
        }
        assert modules == find_modules(kind)


def test_parts_that_are_not_imported_yet_behave_as_if_they_were():
    message = made("qsgd(4)").compress(np.arange(5.0), np.random.default_rng(0))
    code = f"""
        import cloudpickle
        from offbeat.algorithms import compression, gossip, server
        from offbeat.extend import ALGORITHMS, TASKS, Registry

        assert "fedbuff" in ALGORITHMS and "choco" in dir(gossip)
        assert list(Registry("task")) == []
        assert ALGORITHMS.parse("D-PSGD").spec.name == "dsgd"
        assert gossip.dsgd is ALGORITHMS["dsgd"]  # and not the module of that name
        assert server.asgrad.pure is server.pure
        assert not hasattr(server, "nothing")
        assert cloudpickle.loads(cloudpickle.dumps(gossip)) is gossip
        assert "'data/a.csv'" in TASKS.rewritten("logistic:a.csv", lambda path, _: "data/" + path)

        replacement = ALGORITHMS.register("fedavg")(lambda: server.pure())
        ALGORITHMS.parse("fedadam")  # of the same module
        assert ALGORITHMS["fedavg"] is replacement

        print(compression.decode({message.encode()}).dense().tolist())
    """
    assert ast.literal_eval(run_python(code).stdout) == message.dense().tolist()


@pytest.mark.wide
def test_every_paper_can_be_the_first_that_is_imported():
    code = f"""
        import importlib, os, networkx, pydantic, scipy.sparse, offbeat.core.registry
        for module in {sorted(PAPERS)}:
            if not os.fork():
                importlib.import_module(module)
                os._exit(0)
            if os.wait()[1]:
                print(module, flush=True)
    """
    assert run_python(code).stdout == ""


@pytest.mark.parametrize("package", SHARED)
def test_every_export_of_a_lazy_package_exists(package):
    module = import_module(f"offbeat.{package}")
    assert [name for name in module.__all__ if isinstance(getattr(module, name), type(os))] == []


def test_the_actor_of_a_fleets_machine_imports_no_large_library():
    done = run_python("import sys, offbeat.runtime.launch.fleet.actor; print(*sys.modules)")
    assert {"torch", "scipy", "networkx"}.isdisjoint(done.stdout.split())
