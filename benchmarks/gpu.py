"""Measure a worker on a GPU: transfers, local steps, batched gradients and compression.

* *crossing*: copies a vector to the GPU and back, from the pinned memory that workers use and from
  ordinary NumPy memory.
* *steps*: times jobs of 20 local AdamW steps on a language model against a plain torch loop with
  the same model and batches. It then times the same jobs in a ZeroMQ run with one local worker.
* *fleet*: computes the gradients of 64 workers in one call, as a virtual-clock run does, and one at
  a time. It also times D-SGD rounds on a ring that is mixed on the GPU.
* *compressed*: times the path from an update on the GPU to its message with error feedback,
  compressing on the GPU and on the CPU.
"""

import copy
import statistics
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from common import arguments, finish, where

import offbeat
from offbeat.core import tensors
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.moments import replace_with_stamps
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.run.records import get_column
from offbeat.workers.tasks import TorchTask, lm
from offbeat.workers.tasks.lm import BYTES, SHAPES
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.transformer import Transformer, next_token_loss
from offbeat.workers.work.compressed import SENT, Compressed
from offbeat.workers.work.contract import WORK

LENGTH, BATCH, STEPS = 128, 16, 20
FLEET, RUN_S = 64, 5.0  # the number of workers, and the run's duration in seconds
COMPRESSORS = ("topk(0.01)", "scaled-sign", "bf16")


def ms(call: Callable[[], object], repeats: int) -> float:
    """Return the median milliseconds of ``call`` including GPU time, after two warm-up calls."""
    spent = []
    for _ in range(repeats + 2):
        began = time.perf_counter()
        call()
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        spent.append(1000 * (time.perf_counter() - began))
    return statistics.median(spent[2:])


def crossing(device: Any, repeats: int) -> dict[str, float]:
    """Measure GB/s by size and direction."""
    found = {}
    for mb in (1, 10, 100):
        d = mb * 10**6 // 4
        plain = np.ones(d, np.float32)
        locked = tensors.allocate_host(d, torch.float32, device).fill_(1).numpy()
        there = tensors.to_device(plain, device)
        ways: dict[str, Callable[[], object]] = {
            "there, page-locked": lambda x=locked: tensors.to_device(x, device),  # type: ignore[misc]
            "there, numpy's": lambda x=plain: torch.from_numpy(x).to(device),  # type: ignore[misc]
            "back, page-locked": lambda x=there: tensors.to_numpy(x),  # type: ignore[misc]
            "back, numpy's": lambda x=there: x.cpu(),  # type: ignore[misc]
        }
        for name, way in ways.items():
            found[f"{mb} MB {name}"] = mb / ms(way, repeats)
    for name, rate in found.items():
        print(f"# {name}: {rate:.1f} GB/s")
    return found


def steps(device: Any, size: str, repeats: int) -> tuple[dict[str, float], dict[str, bool]]:
    """Measure local steps per second, running the variants alternately."""
    task: Any = lm(
        size=size, length=LENGTH, batch=BATCH, workers=1, evaluated=1, device=str(device)
    )  # type: ignore[arg-type]
    text = f"local-steps(adamw(lr=0.001, weight_decay=0.1), steps={STEPS})"
    work = WORK.parse(text)
    runner, received = Runner(task, work), task.initial(0)
    x = task.memory(received.nbytes).view(received.dtype)  # as a worker process receives it
    x[:] = received
    module = Transformer(BYTES, LENGTH, *SHAPES[size]).to(device)
    optimiser = torch.optim.AdamW(module.parameters(), 1e-3, weight_decay=0.1)
    draw = iter(range(0, 10**9, STEPS))

    def bare() -> None:
        for at in range(first := next(draw), first + STEPS):
            rows = task.data_division.draws.rows(np.array([0]), np.array([at]))[0]
            inputs, targets = task.task_data.train.batch(task.data_division.order[rows])
            optimiser.zero_grad()
            next_token_loss(module(inputs), targets).backward()
            optimiser.step()

    def ours(kept: Any = None) -> None:
        runner.compute([Job(0, 0, 0, x).set_input(0, next(draw), STEPS, kept)])

    ours(replace_with_stamps(work, work.init_state(1, x)))  # the moments now stay on the worker

    spent: dict[str, list[float]] = {"bare": [], "ours": []}
    for _ in range(repeats):
        spent["bare"].append(ms(bare, 3))
        spent["ours"].append(ms(ours, 3))
    rates = {name: 1000 * STEPS / statistics.median(each) for name, each in spent.items()}
    ratio = statistics.median(b / o for b, o in zip(spent["bare"], spent["ours"], strict=True))
    jobs = 3 * repeats
    result = offbeat.run(
        task, "async-local-sgd", offbeat.Fleet(workers=1, speeds="real"), work=text,
        engine="zmq", stop={"steps": jobs + 5}, evaluate={"steps": jobs + 5},
    )  # fmt: skip
    at = get_column(result.trace, "time_s")
    rates["served"] = STEPS * jobs / float(at[-1] - at[-1 - jobs])
    print(
        f"# {task.dim:,} parameters, {BATCH} x {LENGTH} bytes: {rates['bare']:.1f} local steps/s "
        f"in a bare loop, {rates['ours']:.1f} in jobs of {STEPS} (ratio {ratio:.3f}), "
        f"{rates['served']:.1f} in a run over ZeroMQ"
    )
    figures = {f"{size} {name} steps/s": rate for name, rate in rates.items()}
    met = {f"{size}: 0.9 of a bare loop": ratio >= 0.9}
    met[f"{size}: 0.85 of it over ZeroMQ"] = rates["served"] >= 0.85 * rates["bare"]
    return figures | {f"{size} ratio": ratio}, met


class Given:
    """Work that returns a precomputed update."""

    spec, steps = None, 1

    def __init__(self, update: Any) -> None:
        self._update = update

    def init_state(self, n: int, x: Any) -> dict[str, Any]:
        return {}

    def update(self, task: Any, x: Any, *job: Any) -> tuple[Any, Any]:
        u = self._update.clone()
        return np.zeros(1), u if tensors.is_tensor(x) else tensors.to_numpy(u)


def compressed(device: Any, d: int, repeats: int) -> tuple[dict[str, float], dict[str, bool]]:
    """Measure milliseconds per update when compressing on the GPU and on the CPU."""
    u = torch.randn(1, d, device=device)
    x, job = np.zeros((1, d), np.float32), (np.zeros(1, int), np.zeros(1, int), np.ones(1, int))

    class Task:
        computes_on_device = True

        def load(self, x: Any) -> Any:
            return x if tensors.is_tensor(x) else tensors.to_device(x, device)

    found, faster = {}, {}
    for text in COMPRESSORS:
        for place in ("there", "here"):
            work = WORK.parse(f"compressed({text})")
            work.work = Given(u)
            kept = work.init_state(1, x[0])
            if place == "there":
                kept[SENT] = tensors.to_device(kept[SENT], device)
            else:
                work.there = lambda task: False

            def once(work: Compressed = work, kept: dict[str, Any] = kept) -> None:
                task: Any = Task()
                there = task.load(x) if tensors.is_tensor(kept[SENT]) else x
                work.coded(task, there, *job, kept)[2].encode()

            found[f"{text} {place}"] = ms(once, repeats)
        here, there = found[f"{text} here"], found[f"{text} there"]
        faster[f"{text}: sooner there"] = there < here
        print(f"# {text}, {d:,} numbers: {there:.1f} ms there, {here:.1f} ms here")
    return found, faster


def compiled(name: str, task: Any, job: Any, repeats: int) -> float:
    """Return the speed-up of the batched gradients from ``compile``."""
    began_s, other = time.perf_counter(), copy.copy(task)
    other._compiles = True
    same = np.array_equal(other.gradient(*job)[1], task.gradient(*job)[1])
    took_s = time.perf_counter() - began_s
    before, after = (ms(lambda t=t: t.gradient(*job), repeats) for t in (task, other))
    print(f"# {name}: {before / after:.2f}x compiled, which took {took_s:.0f} s; same bits: {same}")
    return before / after


def fleet(device: Any, repeats: int, compiles: bool) -> tuple[dict[str, float], dict[str, bool]]:
    """Measure gradients per second of 64 workers, for a perceptron and a language model."""
    torch.manual_seed(0)
    layers = torch.nn.Linear(784, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)
    data = torch.utils.data.TensorDataset(torch.randn(6400, 784), torch.randint(10, (6400,)))
    size, length = ("1M", LENGTH) if device.type == "cuda" else ("0.1M", 16)
    loss, module = torch.nn.functional.cross_entropy, torch.nn.Sequential(*layers)
    tasks = {
        "mlp": TorchTask(module, loss, data, workers=FLEET, device=str(device)),
        "lm": lm(size=size, length=length, batch=BATCH, workers=FLEET, device=str(device)),
    }
    found, faster = {}, {}
    for name, task in tasks.items():
        x = np.tile(task.initial(0), (FLEET, 1))
        who, draw = np.arange(FLEET), np.zeros(FLEET, int)

        def together(task: Any = task, job: Any = (x, who, draw)) -> None:
            task.gradient(*job)

        def singly(task: Any = task, job: Any = (x, who, draw)) -> None:
            for at in range(FLEET):
                task.gradient(*(part[at : at + 1] for part in job))

        one, many = FLEET / ms(singly, repeats), FLEET / ms(together, repeats)

        ends = {"stop": {"wall_s": RUN_S}, "evaluate": {"steps": 10**6}}
        mixed = offbeat.run(task, "dsgd", FLEET, "ring", **ends).final["gradients"] / RUN_S
        found |= {f"{name} singly": 1000 * one, f"{name} together": 1000 * many}
        found |= {f"{name} in gossip": mixed}
        faster[f"{name}: ten times as fast together"] = many > 10 * one
        print(f"# {name}: {1000 * many:,.0f} gradients/s together, {1000 * one:,.0f} one at a time")
        print(f"# {name}: {mixed:,.0f} gradients/s in a run of D-SGD")
        if compiles:
            found[f"{name} compiled"] = compiled(name, task, (x, who, draw), repeats)
    return found, faster


def main() -> None:
    options = arguments(
        str(__doc__),
        device={"default": "cuda:0"},
        sizes={"default": "20M,150M", "help": "of the language model"},
        parts={"default": "crossing,steps,fleet,compressed", "help": "which of them"},
        compile={"action": "store_true", "help": "what torch.compile makes of the fleet, too"},
    )
    device, repeats = devices.found(options.device), 3 if options.quick else 9
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else str(device)
    print(f"# {name}, torch {torch.__version__}, {where()}")
    parts, figures, targets = options.parts.split(","), {}, {}
    if "crossing" in parts:
        figures |= crossing(device, repeats)
    if "steps" in parts:
        for size in options.sizes.split(","):
            found, met = steps(device, size, repeats)
            figures, targets = figures | found, targets | met
    if "fleet" in parts:
        found, met = fleet(device, repeats, options.compile)
        figures, targets = figures | found, targets | met
    if "compressed" in parts:
        found, met = compressed(device, 25 * 10**6, repeats)
        figures, targets = figures | found, targets | met
    finish(figures, targets)


if __name__ == "__main__":
    main()
