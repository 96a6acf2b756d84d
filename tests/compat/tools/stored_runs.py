"""Write small run folders, studies and keys with whichever offbeat is importable.

``write_fixtures.py`` runs this inside each release, so it uses only what 0.2.0 and later offer.
Settings that a release rejects are skipped. ``expected.json`` records the model that the release
itself stored in each folder, and the model it reached when it continued the run. If the command
line names runs or peers, only those are stored.
"""

import contextlib
import inspect
import json
import os
import random
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import time
import warnings
from importlib import import_module
from pathlib import Path

import offbeat

STEPS = 24
FLEET = {"workers": 4, "speeds": "lognormal(0.5)"}
LINKS = {"latency_s": 0.3, "bandwidth": 200.0}
OUTAGES = [{"worker": 1, "from_s": 2.0, "to_s": 9.0}, {"worker": 2, "from_s": 8.0, "to_s": 11.0}]
QUADRATIC = "quadratic(6, noise=0.1)"
SQUARES = "least-squares(6, rows=8)"
MLP = 'mlp("~/samples.svm", hidden=[4], batch=4)'
TORCH = 'torch("~/model.py", batch=8)'
NORMALIZED = 'torch("~/model.py", make="make_normalized", batch=8)'
TIE_FREE = 'torch("~/model.py", make="make_tie_free", batch=8)'  # for every run with top-k
WITH_ARGUMENTS = {
    "attacking": "attacking([3])",
    "blocks": "blocks(topk(0.5), size=4)",
    "compose": "compose(topk(0.5), fp16)",
    "contractive": "contractive(qsgd)",
    "induced": "induced(topk(0.5), qsgd)",
    "low-rank": "low-rank(1)",
    "personal": "personal(['2.bias'])",
    "powersgd": "powersgd(1)",
    "threshold": "threshold(0.3)",
}
LOCAL = "local-steps(sgd(0.05), steps=2)"
ADAMW = "local-steps(adamw(lr=0.01), steps=3)"

# Paths start with "~", which is the fixture's folder, so that it can be unpacked anywhere.
MODEL = """import numpy as np
import torch


def make():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(64, 5, generator=generator)
    # With two classes, the last layer's rows would get gradients of equal magnitude, and the
    # processor's rounding would decide which of them top-k keeps.
    dataset = torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))
    model = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3))
    return model, torch.nn.functional.cross_entropy, dataset


def make_batchnorm():
    model, loss, dataset = make()
    model.insert(1, torch.nn.BatchNorm1d(4))
    return model, loss, dataset


def make_normalized():
    # A bias before BatchNorm has a gradient of rounding errors, which Adam would magnify.
    model, loss, dataset = make_batchnorm()
    model[0].bias = None
    return model, loss, dataset


def make_tie_free():
    # Adam's steps are so alike that, in float32, top-k would still depend on their last bits.
    # The data and the weights come from NumPy, since torch's draws depend on the processor too.
    model, loss, _ = make_normalized()
    model.double()
    random = np.random.RandomState(0)
    for parameter in (model[0].weight, model[3].weight, model[3].bias):
        parameter.data = torch.from_numpy(random.random_sample(parameter.shape) - 0.5)
    inputs = torch.from_numpy(4 * random.random_sample((64, 5)) - 2)
    return model, loss, torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))
"""
LOOP = """import sys

import torch

import offbeat
from model import make

torch.manual_seed(0)
model, loss_function, dataset = make()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
inputs, labels = dataset.tensors
with offbeat.join(sys.argv[1], model, optimizer) as run:
    while not run.over:
        loss = loss_function(model(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        run.step(loss)
"""
LOOP_EXPERIMENT = """algorithm = "diloco(lr=0.7, momentum=0.5)"
work = "own-loop(steps=3)"
task = "external(39)"
fleet = { workers = 1, speeds = "real" }
stop = { steps = 6 }
evaluate = { steps = 2 }
"""
PEER_EXPERIMENT = f"""algorithm = "{{algorithm}}"
mode = "{{mode}}"
task = "{QUADRATIC}"
topology = "complete"
fleet = {{{{ workers = 2, speeds = "real" }}}}
stop = {{{{ steps = 12 }}}}
evaluate = {{{{ steps = 4 }}}}
"""
ADAMW_PEER_EXPERIMENT = """algorithm = "{algorithm}"
{update}
task = '{task}'
fleet = {{ workers = 2, speeds = "real" }}
stop = {{ steps = 12 }}
evaluate = {{ steps = 4 }}
"""
ADAMW_PEERS = {  # name: algorithm, and the lines that set its graph and its optimiser
    "motef": ("motef(compressor='topk(0.4)')", f'topology = "complete"\nwork = "{ADAMW}"'),
    "choco": ("choco(compressor='topk(0.4)')", f'topology = "complete"\nwork = "{ADAMW}"'),
    "allreduce": ("allreduce", 'optimizer = "AdamW(lr=0.01)"'),
}
RANKS = f"""import sys
from pathlib import Path

import offbeat

folder = Path(sys.argv[1])
if (folder / "summary.json").exists():
    offbeat.resume(folder, overrides=["stop.steps={2 * STEPS}"], progress=False)
else:
    settings = {{"work": "{ADAMW}", "stop": {{"steps": {STEPS}}}, "progress": False}}
    method = "motef(compressor='topk(0.4)')"
    offbeat.run({TIE_FREE!r}, method, 2, "complete", engine="torch", folder=folder, **settings)
"""
CONTINUE_PEERS = ("--set", "stop.steps=24")
STUDIES = {
    "grid": """seeds = 2
[experiment]
task = "quadratic(5)"
fleet = { workers = 4, speeds = "1..4" }
stop = { steps = 12 }
[grid]
algorithm = ["pure", "shuffled"]
""",
    "tuned": """[experiment]
task = "quadratic(5)"
algorithm = "diloco"
work = "local-steps(sgd(0.05), steps=2)"
fleet = { workers = 4, speeds = "1..4" }
stop = { steps = 12 }
[tune]
grid."algorithm.lr" = [0.1, 0.7]
halving = 2
[target]
{target}
""",
    "gossip": """[experiment]
task = "quadratic(5)"
topology = "ring"
fleet = { workers = 4, speeds = "1..4" }
stop = { steps = 12 }
[grid]
algorithm = ["dsgd", "choco"]
mode = ["synchronous", "asynchronous"]
""",
    "defaults": """[experiment]
task = "quadratic(5)"
fleet = { workers = 4, speeds = "1..4" }
stop = { steps = 12 }
work = "local-steps(sgd(0.05), steps=2)"
[grid]
algorithm = ["delayed-nesterov", "async-local-sgd", "decoupled-diloco"]
""",
    "file": """[experiment]
task = 'logistic("~/samples.svm", batch=4)'
algorithm = "pure"
fleet = { workers = 2, speeds = "1..2" }
stop = { steps = 12 }
[grid]
"algorithm.lr" = [0.1, 0.2]
""",
}


def find_registries():
    """Return the release's registries by kind."""
    import_module(offbeat.run.__module__)
    modules = [module for name, module in sys.modules.items() if name.startswith("offbeat")]
    values = [value for module in modules for value in vars(module).values()]
    return {value.kind: value for value in values if type(value).__name__ == "Registry"}


def make_objects(name):
    """Return the parts of a run that were made in Python, and that resuming it needs again."""
    from offbeat.algorithms.gossip.contract import Channel, Gossip
    from offbeat.algorithms.server import method
    from offbeat.algorithms.server.contract import Algorithm

    class HeavyBall(Algorithm):
        def __init__(self):
            self.lr = 0.02

        def start(self, server):
            self.velocity = 0 * server.x  # not declared in __init__, as users write it
            super().start(server)

        def arrive(self, server, update):
            self.velocity = 0.5 * self.velocity + update.payload
            server.apply(self.lr * self.velocity)
            server.assign(update.worker)

    class Averaging(Gossip):
        def __init__(self):
            super().__init__({"x": Channel()})

        def init(self, node):
            node.velocity = 0 * node.x
            node.publish("x", node.x)

        def ask(self, node):
            node.x = node.average("x")
            return node.x

        def tell(self, node, gradient):
            node.velocity = 0.5 * node.velocity + gradient
            node.x = node.x - 0.1 * node.velocity
            node.publish("x", node.x)

    if name == "graph-function":  # only the Python that has stored it can run it
        return {"topology": make_graph_function()}
    if name == "python-task":
        from portable_weights import seed_linear_layers

        from offbeat.workers.tasks import TorchTask

        model, loss, dataset = runpy.run_path("model.py")["make"]()
        seed_linear_layers(model, 0)  # the run has a digest of its initial weights
        return {"task": TorchTask(model, loss, dataset, workers=4, batch=8)}
    rules = [method.Clip(1.0), method.StepSize(0.1)]
    algorithms = {
        "python-method": method.Method(method.Schedule(method.Finisher()), rules),
        "python-class": HeavyBall(),
        "python-gossip": Averaging(),
    }
    return {"algorithm": algorithms[name]} if name in algorithms else {}


def list_runs():
    """Yield a name and the settings to try for it; the first that the release accepts is stored."""
    registries = find_registries()
    for name in registries["algorithm"]:
        if hasattr(registries["algorithm"][name](), "ask"):
            for mode in ("synchronous", "asynchronous"):
                yield f"{name}-{mode}", [{"algorithm": name, "topology": "ring", "mode": mode}]
        else:
            works = [{"work": LOCAL}] if is_local(registries["algorithm"][name]) else [{}]
            works += [{"work": "path-steps"}, {"work": f"compressed('quantile(2)', {LOCAL!r})"}]
            tasks = [QUADRATIC, SQUARES, MLP, f"paths({MLP!r})"]
            yield name, [{"algorithm": name, "task": t} | work for t in tasks for work in works]
    for name in registries["inner optimiser"]:
        work = f"local-steps({name}, steps=2)"
        yield f"inner-{name}", [{"algorithm": "local-sgd", "work": work, "task": TORCH}]
    for name in registries.get("feedback", ()):
        compressors = ("topk(0.4)", "randk(0.5, unbiased=true)", "identity")
        works = [f"compressed({one!r}, feedback={name!r})" for one in compressors]
        yield f"feedback-{name}", [{"algorithm": "pure(lr=0.02)", "work": one} for one in works]
    for name in registries["compressor"]:
        text = WITH_ARGUMENTS.get(name, name)
        works = [f"compressed({text!r})", f"compressed({text!r}, feedback=false)"]
        yield f"compressor-{name}", [{"algorithm": "pure(lr=0.02)", "work": one} for one in works]
    for name in registries["work"]:
        if name not in ("own-loop", "gradient", "compressed"):
            work = WITH_ARGUMENTS.get(name, name)
            tries = [{"task": task, "work": work} for task in (QUADRATIC, MLP, TORCH)]
            yield f"work-{name}", [{"algorithm": "local-sgd"} | one for one in tries]
    for name, settings in (*list_special_runs(), *list_midway_runs(), *list_converted_runs()):
        yield name, [settings]


def is_local(factory):
    """Return whether a server method is of the Local-SGD family."""
    modules = ("local_sgd", "decoupled", "eager", "halos", "heloco", "qsr")
    return inspect.unwrap(factory).__module__.rpartition(".")[2] in modules


def list_special_runs():
    """Yield the runs that exercise outages, links, torch tasks and real processes."""
    local = {"algorithm": "delayed-nesterov(grace_s=0.7, dylu=true)", "work": ADAMW}
    compressed = {"algorithm": "pure(lr=0.02)", "work": "compressed(topk(0.4))"}
    ring = {"algorithm": "motef(compressor='topk(0.4)')", "topology": "ring"}
    families = {
        "server": {"algorithm": "shuffled(lr=0.05)"},
        "local": local,
        "compressed": compressed,
        "gossip": ring,
        "async-gossip": ring | {"mode": "asynchronous"},
        "async-dsgt": {"algorithm": "dsgt", "topology": "ring", "mode": "asynchronous"},
        "async-push": {"algorithm": "gradient-push", "topology": "ring", "mode": "asynchronous"},
    }
    for name, settings in families.items():
        yield f"{name}-interrupted", settings
        yield f"{name}-killed", settings
        yield f"{name}-links", settings | {"fleet": FLEET | LINKS}
        for policy in ("pause", "lose", "reassign"):
            fleet = FLEET | {"outages": OUTAGES, "on_outage": policy}
            stop = {"stop": {"seconds": 8.5}}
            yield f"{name}-outage-{policy}", settings | {"fleet": fleet} | stop
        if "topology" in settings:
            yield f"{name}-lossy", settings | {"fleet": FLEET | {"loss": 0.2, "latency_s": 0.3}}
            yield f"{name}-matchings", settings | {"topology": "matching"}
            yield f"{name}-local-steps", settings | {"work": ADAMW}
        failures = FLEET | {"availability": "failures(5, 2)", "on_outage": "lose"}
        yield f"{name}-failures", settings | {"fleet": failures}
        network = FLEET | {"links": "direct(latency_s=0.2, bandwidth=200.0)"}
        yield f"{name}-network", settings | {"fleet": network}
    everybody = [{"worker": worker, "from_s": 2.0, "to_s": 9.0} for worker in range(4)]
    stranded = FLEET | {"outages": everybody, "on_outage": "reassign"}
    yield "server-stranded", local | {"fleet": stranded, "stop": {"seconds": 5.0}}
    absent = FLEET | {"outages": OUTAGES, "on_outage": "lose"}
    yield "dsgd-outage-lose", {"algorithm": "dsgd", "topology": "ring", "fleet": absent}
    yield "gossip-global-replicas", ring | {"replicas": "global"}
    yield "diloco-gradient-work", {"algorithm": "diloco(lr=0.05)", "work": "gradient"}
    yield "muloco-compressor", {"algorithm": "muloco(compressor='topk(0.5)')", "work": LOCAL}
    yield "streaming-overlap", {"algorithm": "streaming-diloco(fragments=2)", "work": ADAMW}
    yield (
        "decoupled-overlap",
        {"algorithm": "decoupled-diloco(fragments=2, overlap=1)", "work": ADAMW},
    )
    yield "ringmaster-stop", {"algorithm": "ringmaster(threshold=2, stop_stale=true)"}
    target = {"steps": STEPS, "loss": 1e-9, "metric": "distance2"}
    yield "stop-metric", {"algorithm": "pure", "stop": target}
    yield (
        "attackers",
        {"algorithm": "byz-marina", "fleet": FLEET | {"attackers": [3], "attack": "shift-back"}},
    )
    yield "python-method", make_objects("python-method")
    yield "python-class", make_objects("python-class")
    yield "python-gossip", make_objects("python-gossip") | {"topology": "ring"}
    yield "python-task", make_objects("python-task") | {"algorithm": "pure"}
    yield "choco-powersgd", {"algorithm": "choco(compressor='powersgd(1)')", "topology": "ring"}
    yield "torch-powersgd", {"task": TORCH, "algorithm": "pure", "work": "compressed(powersgd(1))"}
    yield "torch", {"task": TORCH, "algorithm": "diloco", "work": ADAMW}
    yield "torch-gossip", {"task": TORCH, "algorithm": "dsgd", "topology": "ring"}
    yield (
        "torch-batchnorm",
        {
            "task": 'torch("~/model.py", make="make_batchnorm", batch=8)',
            "algorithm": "dsgd",
            "topology": "ring",
            "optimizer": "AdamW(lr=0.01)",
        },
    )
    two_bits = {"algorithm": "allreduce(compressor=rotated2)", "task": TIE_FREE}
    yield "two-bits", two_bits | {"optimizer": "SGD(lr=0.02, momentum=0.9)"}
    yield "ambiguous-edges", {"algorithm": "dsgd", "topology": 'file("~/edges.csv")'}
    yield "directed-edges", {"algorithm": "gradient-push", "topology": 'file("~/arcs.txt")'}
    yield (
        "saved-index",
        {"task": 'logistic("~/indexed.csv", target="label", batch=4)', "algorithm": "pure"},
    )
    yield "data-file", {"task": 'logistic("~/samples.svm", batch=4)', "algorithm": "pure"}
    real = {"engine": "zmq", "pace": 0.002, "fleet": {"workers": 2, "speeds": "1..2"}}
    yield "zmq", local | real
    yield "zmq-compressed", compressed | real
    pair = ring | real | {"topology": "complete"}
    yield "zmq-async-push", pair | {"algorithm": "gradient-push", "mode": "asynchronous"}
    yield "zmq-gossip", pair
    yield "zmq-async-gossip", pair | {"mode": "asynchronous"}
    yield "ray", local | real | {"engine": "ray"}
    yield "ray-gossip", pair | {"engine": "ray"}
    yield "graph-function", {"algorithm": "dsgd", "topology": make_graph_function()}


def make_graph_function():
    """Return graphs without a period, which a run stores as a pickle."""
    import networkx as nx

    return lambda k: nx.cycle_graph(4) if k % 3 else nx.star_graph(3)


def list_midway_runs():
    """Yield runs whose checkpoints hold messages, clocks, buffers and optimiser state.

    Their models do not depend on the clock of synchronous gossip, so they show whether a later
    release has migrated all state even if it has corrected that clock or the rounding.
    """
    motef = {"algorithm": "motef(compressor='topk(0.4)')", "topology": "ring"}
    choco = {"algorithm": "choco(compressor='topk(0.4)')", "topology": "ring"}
    dsgd = {"algorithm": "dsgd", "topology": "ring"}
    local = {"task": NORMALIZED, "work": ADAMW}
    adamw = {"task": NORMALIZED, "optimizer": "AdamW(lr=0.01)"}
    regions = {"west": [0, 1], "east": [2, 3]}
    shared = LINKS | {"name": "direct", "regions": regions, "shared": {"west": 150.0}}
    unequal = "step_counts=[[3, 1], [2, 1], [1, 0]]"
    compressed = "compressor='topk(0.4)', warmup_steps=2"
    slow = local | {"fleet": FLEET | LINKS | {"workers": 3}}
    tie_free = {"task": TIE_FREE}
    simulated = {
        "motef-links": motef | {"fleet": FLEET | LINKS},
        "motef-shared-links": motef | {"fleet": FLEET | {"links": shared}},
        "dsgd-adamw": dsgd | adamw,
        "dsgd-local-adamw": dsgd | local,
        "allreduce-adamw": {"algorithm": "allreduce", "fleet": FLEET | LINKS} | adamw,
        "delayed-nesterov-adamw": {"algorithm": "delayed-nesterov"} | local,
        "motef-tracked-adamw": motef | adamw | tie_free,
        "shuffled-adamw": {"algorithm": "shuffled"} | adamw,
        "shuffled-auto-adamw": {"algorithm": "shuffled-auto"} | adamw | tie_free,
        "delayed-nesterov-auto-adamw": {"algorithm": "delayed-nesterov-auto"} | adamw | tie_free,
        "motef-auto-adamw": {"algorithm": "motef-auto", "topology": "ring"} | adamw | tie_free,
        "asgrad-sgd": {"algorithm": "asgrad", "optimizer": "SGD(lr=0.02, momentum=0.9)"} | tie_free,
        "asgrad-adamax": {"algorithm": "asgrad", "optimizer": "Adamax(lr=0.01)"} | tie_free,
        "drift": {"algorithm": "delayed-nesterov-auto(correct_drift=true)"} | adamw | tie_free,
        "async-diloco": {"algorithm": f"async-diloco({unequal})"} | slow,
        "async-diloco-compressed": {"algorithm": f"async-diloco({unequal}, {compressed})"}
        | slow
        | tie_free,
        "diloco-ring": {"algorithm": "diloco(allreduce=ring)"} | slow,
        "diloco-ring-compressed": {"algorithm": f"diloco(allreduce=ring, {compressed})"}
        | slow
        | tie_free,
    }
    for name, settings in simulated.items():
        yield f"midway-{name}", settings
        yield f"midway-{name}-interrupted", settings
    real = {"engine": "zmq", "pace": 0.002, "fleet": {"workers": 3, "speeds": "1..2"}}
    star = {"topology": "star"}  # its nodes differ in their numbers of neighbours
    yield "midway-zmq-motef-interrupted", motef | real | star | {"pace": 0.05}
    yield "midway-zmq-motef-adamw", motef | local | tie_free | real | star
    yield "midway-zmq-choco-adamw", choco | local | tie_free | real | star
    yield "midway-zmq-dsgd-adamw", dsgd | adamw | real | star
    yield "midway-zmq-allreduce-adamw", {"algorithm": "allreduce"} | adamw | real
    for name in ("async-diloco", "async-diloco-compressed", "diloco-ring-compressed"):
        yield f"midway-zmq-{name}", simulated[name] | real


def list_converted_runs():
    """Yield runs whose state release 0.11 converts, since it has corrected their rule."""
    task = {"task": TIE_FREE}
    runs = {
        "shuffled-auto-sgd": ("shuffled-auto", "SGD(lr=0.02, momentum=0.9)"),
        "asgrad-adamax": ("asgrad", "Adamax(lr=0.01)"),
        "asgrad-int4-adamw": ("asgrad(compressor=int4)", "AdamW(lr=0.01)"),
    }
    for name, (method, optimizer) in runs.items():
        yield f"converted-{name}", task | {"algorithm": method, "optimizer": optimizer}
    local = {"algorithm": "delayed-nesterov-auto", "optimizer": "SGD(lr=0.02)"}
    yield "converted-drift", local
    yield (
        "converted-drift-int4-interrupted",
        local | {"algorithm": "delayed-nesterov-auto(compressor=int4)"},
    )
    yield (
        "converted-drift-impossible",
        local | {"work": "compressed(topk(0.4), local-steps(steps=3))"},
    )


def interrupt_soon():
    """Return a progress function that sends SIGINT after a few events."""
    calls = []

    def progress(done):
        calls.append(done)
        if len(calls) == 12:
            signal.raise_signal(signal.SIGINT)
        time.sleep(0.11)  # longer than the interval of progress reports, so each event has one

    return progress


def describe(result):
    return {"x": result.x.tolist(), "rows": len(result.metrics), "arrivals": len(result.trace)}


def store_run(name, settings):
    """Store one run, continue a copy of it, and return what the release reached."""
    folder, copy = Path("runs", name), Path("continued")
    defaults = {"task": QUADRATIC, "fleet": FLEET, "stop": {"steps": STEPS}}
    options = defaults | {"evaluate": {"steps": 8}, "progress": lambda done: None} | settings
    if name.endswith("-interrupted"):
        options |= {"stop": {"steps": 10**6}, "progress": interrupt_soon()}
    expected = {"stored": describe(offbeat.run(**options, folder=folder))}
    step = json.loads((folder / "summary.json").read_text())["step"]
    if "engine" in options:
        expected["real"] = True
        if not name.startswith("midway-"):  # the models of the others may depend on real time
            return expected | {"overrides": [f"stop.steps={step + STEPS}"]}
    end = "stop.seconds=20.0" if "seconds" in options["stop"] else f"stop.steps={step + STEPS}"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(folder, copy)
    again = make_objects(name) | {"overrides": [end], "progress": lambda done: None}
    continued = describe(offbeat.resume(copy, **again))
    if name.endswith("-killed"):  # as after kill -9: records beyond the checkpoint, no summary
        for file in ("metrics.jsonl", "trace.jsonl"):
            shutil.copy(copy / file, folder / file)
        (folder / "summary.json").unlink()
    shutil.rmtree(copy)
    return expected | {"overrides": [end], "continued": continued}


def store_runs(only):
    expected = {}
    for name, candidates in list_runs():
        if only and name not in only:
            continue
        reason = "the release has no such argument"
        for settings in candidates:
            if not settings.keys() <= inspect.signature(offbeat.run).parameters.keys():
                continue
            try:
                expected[name] = store_run(name, settings)
                break
            except (offbeat.ConfigError, offbeat.Diverged) as error:
                shutil.rmtree(Path("runs", name), ignore_errors=True)
                reason = error
        else:
            print(f"skipped {name}: {str(reason)[:100]}", file=sys.stderr)
    return expected


def start_command(*words):
    module, function = os.environ["OFFBEAT_ENTRY_POINT"].split(":")
    code = f"from {module} import {function}; {function}()"
    return subprocess.Popen([sys.executable, "-c", code, *words], stdout=subprocess.DEVNULL)


def wait_for(*processes):
    try:
        for process in processes:
            if process.wait(timeout=300):
                raise RuntimeError(f"{process.args} failed")
    finally:
        for process in processes:
            process.kill()


def find_free_ports(count):
    """Return ports below those that the kernel may give away before a process binds them."""
    ports = set()
    while len(ports) < count:
        port = random.SystemRandom().randrange(20_000, 32_768)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):  # if in use
            ports.add(port)
    return list(ports)


def store_loop():
    """Store the run of a server whose worker is a user's training loop."""
    Path("loop.py").write_text(LOOP)
    Path("loop.toml").write_text(LOOP_EXPERIMENT)
    address = f"tcp://127.0.0.1:{find_free_ports(1)[0]}"
    server = start_command("serve", "loop.toml", "--bind", address, "--out", "loop")
    wait_for(server, subprocess.Popen([sys.executable, "loop.py", address]))


def run_peers(experiment, folder, scratch, *options):
    """Run two separately started peers, each with its own subfolder of ``folder``."""
    hosts = Path(scratch, "hosts.toml")
    entries = [
        f'[[hosts]]\nname = "n{node}"\naddress = "127.0.0.1"\nport = {port}\n'
        for node, port in enumerate(find_free_ports(2))
    ]
    hosts.write_text("".join(entries))
    words = ["peer", experiment, "--hosts", str(hosts), *options]
    wait_for(*[start_command(*words, "--node", n, "--out", f"{folder}/{n}") for n in ("n0", "n1")])
    hosts.unlink()


def store_peers(mode):
    experiment = PEER_EXPERIMENT.format(algorithm="motef(compressor='topk(0.4)')", mode=mode)
    Path(f"peers-{mode}.toml").write_text(experiment)
    run_peers(f"peers-{mode}.toml", f"peers-{mode}", ".")


def store_adamw_peers(name):
    """Store peers with BatchNorm and AdamW, and beside them a copy that the release continued."""
    algorithm, update = ADAMW_PEERS[name]
    folder = f"peers-{name}-adamw"
    task = TIE_FREE if "topk" in algorithm else NORMALIZED
    experiment = ADAMW_PEER_EXPERIMENT.format(algorithm=algorithm, update=update, task=task)
    Path(f"{folder}.toml").write_text(experiment)
    run_peers(f"{folder}.toml", folder, ".")
    shutil.copytree(folder, f"{folder}-continued")
    run_peers(f"{folder}.toml", f"{folder}-continued", ".", *CONTINUE_PEERS)


def store_torch_engine():
    """Store a run of two ranks under torchrun, and beside it a copy that the release continued."""
    Path("ranks.py").write_text(RANKS)
    torchrun = "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"
    command = [sys.executable, "-m", *torchrun, "--nproc-per-node=2", "ranks.py"]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run([*command, "torch-engine"], env=environment, check=True)
    shutil.copytree("torch-engine", "torch-engine-continued")
    subprocess.run([*command, "torch-engine-continued"], env=environment, check=True)


def store_studies():
    first_release = "metric" in inspect.signature(offbeat.Stop).parameters
    target = 'metric = "distance2"\nlevel = 0.2' if first_release else "distance2 = 0.2"
    Path("studies").mkdir()
    for name, text in STUDIES.items():
        file = Path("studies", f"{name}.toml")
        file.write_text(text.replace("{target}", target))
        wait_for(start_command("study", str(file), "--out", f"studies/{name}", "-j", "1"))
        for derived in ("report.html", "results.parquet"):
            Path("studies", name, derived).unlink(missing_ok=True)


def main(only):
    warnings.simplefilter("ignore", DeprecationWarning)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    Path("model.py").write_text(MODEL)
    rows = [f"{i % 2} 1:{i % 2 + i / 50} 2:{i % 3} 3:1\n" for i in range(24)]
    Path("samples.svm").write_text("".join(rows))
    rows = [f"{i},{i % 2 + i / 50},{i % 3},{i % 2}\n" for i in range(24)]
    Path("indexed.csv").write_text("".join(["Unnamed: 0,a,b,label\n", *rows]))  # data up to rules 3
    Path("edges.csv").write_text("0,1\n1,0\n1,2\n2,3\n3,0\n")  # only one edge goes both ways
    Path("arcs.txt").write_text("# Directed graph\n0 1\n1 2\n2 3\n3 0\n")  # from input rules 3 on
    lines = [f"{json.dumps(name)}: {json.dumps(run)}" for name, run in store_runs(only).items()]
    Path("expected.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    for name in ADAMW_PEERS:
        if not only or f"peers-{name}-adamw" in only:
            store_adamw_peers(name)
    if not only or "torch-engine" in only:
        store_torch_engine()
    if only:
        return
    store_loop()
    store_peers("synchronous")
    store_peers("asynchronous")
    store_studies()
    wait_for(start_command("keys", "new", "worker", "--keys", "keys"))


if __name__ == "__main__":
    main(sys.argv[1:])
