"""Compare each method's emulated gain over DDP with its gain over real DDP on limited links.

In the real runs, each of four machines has a network namespace, the kernel limits its link, and its
layers sleep in place of a GPU. DDP is PyTorch's on gloo, and the other methods run under
``offbeat launch`` with keys. The emulated fleet has the links' payload rate and this host's rates.
The model is small, so that the machines rarely wait for one of this host's cores. That wait is
reported, and not emulated.

It needs an idle Linux machine with `unshare`, `ip`, `tc` and /dev/net/tun.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

import tomli_w
import torch
import torch.distributed as dist
from common import arguments, save_rows, where
from delayed_links import PAYLOAD_SHARE, connect_ranks
from race_cluster import enter_cluster, fork_ranks, run_commands
from race_training import accumulate_gradients
from real_size_settings import RANKS
from real_size_training import (
    SAMPLES,
    Mark,
    SleepingModel,
    Timing,
    launch_machines,
    summarize_marks,
)
from torch.utils.data import DataLoader

import offbeat
from offbeat.core import clock, system
from offbeat.runtime.calibration.rates import measure_rates

SCRIPT = Path(__file__).resolve()
TIMED_STEPS, LOCAL_STEPS = 16, 8
DDP, INT4 = "ddp", "allreduce(compressor=int4)"
UNDER_TORCHRUN = " under torchrun"
METHODS = {  # with whether it has ``balance`` against a straggler
    INT4: True,
    "allreduce(compressor=rotated2)": True,
    "async-allreduce(compressor=int4, overlap=true)": False,
    "async-diloco(compressor=int4)": False,
    "asgrad(compressor=int4)": True,
    "delayed-nesterov-auto(compressor=int4)": False,
    "motef-auto": True,
    "motef-pairs": True,
}


class Cluster(NamedTuple):
    """Each link's Mbit/s and one-way delay, how much slower the last machine is, and the job."""

    mbits: float
    latency_s: float = 0.0
    slowdown: int = 1
    width: int = 210  # of 24 square layers: 1.06M parameters
    step_s: float = 0.6

    @property
    def micro_batches(self) -> int:
        return 4 if self.slowdown > 1 else 1


CLUSTERS = {
    "straggler": Cluster(150, slowdown=3),
    "slow links": Cluster(24),
    "latency": Cluster(60, latency_s=0.035),
    "long links": Cluster(100, latency_s=0.05, width=408, step_s=0.5),  # it needs more cores
}
SAVED_CLUSTERS = "straggler", "slow links", "latency"


def count_steps(method: str, cluster: Cluster) -> tuple[int, int]:
    """Return the first steps, in which a method and its connections settle, and the timed ones."""
    if method.startswith(("async-diloco", "delayed-nesterov")):  # whole rounds
        return LOCAL_STEPS * (2 if cluster.slowdown > 1 else 1), 3 * LOCAL_STEPS
    is_balancing = cluster.slowdown > 1 and METHODS.get(method, False)
    return (12 if method.startswith("motef") else 6) if is_balancing else 3, TIMED_STEPS


def train(method: str, cluster: Cluster, is_real: bool) -> list[Mark]:
    """Train as one machine. The marks have its wait for a core in place of processor time."""
    model: torch.nn.Module = SleepingModel(cluster.width)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=1e-3)
    is_pytorch, first = method == DDP and is_real, 0
    if is_pytorch:
        model = torch.nn.parallel.DistributedDataParallel(model)
    else:
        options: dict[str, Any] = {"local_steps": LOCAL_STEPS} if "diloco" in method else {}
        options["topology"] = "ring" if method == "motef-auto" else None
        if cluster.slowdown > 1 and METHODS.get(method):
            options["balance"] = "micro-batches"
        optimizer = offbeat.DistributedOptimizer(model, optimizer, method, **options)
        first = optimizer.run_step  # joins the other machines
    loader = DataLoader(SAMPLES, batch_sampler=offbeat.SharedBatchSampler(SAMPLES, 1))
    slowdown = cluster.slowdown if offbeat.get_rank() == RANKS - 1 else 1
    count = cluster.micro_batches
    pass_s = slowdown * cluster.step_s / count if is_real else 0.0
    marks = [Mark(clock.read_s(), 0, system.read_core_wait_s())]
    for _ in range(first, sum(count_steps(method, cluster))):
        for share in [range(count)] if is_pytorch else optimizer.batches(loader, accumulate=count):
            accumulate_gradients(model, optimizer, share, lambda _: model(pass_s))
            optimizer.step()
            total = marks[-1].micro_batches + len(share)
            marks.append(Mark(clock.read_s(), total, system.read_core_wait_s()))
    if not is_pytorch:
        optimizer.close()
    return marks


def run_machine(settings: str, folder: str) -> None:
    """Train with one method after the other under ``offbeat launch``, and write the marks."""
    methods, fields, is_real = json.loads(settings)
    dist.init_process_group("gloo")
    marks = {method: train(method, Cluster(*fields), is_real) for method in methods}
    Path(folder, f"{offbeat.get_rank()}.json").write_text(json.dumps(marks))
    dist.destroy_process_group()


def summarize_run(method: str, cluster: Cluster, by_rank: list[list[Any]]) -> Timing:
    marks = [[Mark(*mark) for mark in own] for own in by_rank]
    return summarize_marks(marks, cluster.micro_batches, count_steps(method, cluster)[0])


def read_timings(cluster: Cluster, folder: str) -> dict[str, Timing]:
    ranks = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(RANKS)]
    return {name: summarize_run(name, cluster, [own[name] for own in ranks]) for name in ranks[0]}


def time_on_gloo(method: str, cluster: Cluster) -> Timing:
    def gather_marks() -> list[Any] | None:
        marks: list[Any] = [None] * RANKS
        dist.all_gather_object(marks, train(method, cluster, is_real=True))
        return marks if dist.get_rank() == 0 else None

    return summarize_run(method, cluster, fork_ranks(gather_marks, RANKS))


def time_real_runs(methods: list[str], cluster: Cluster) -> dict[str, Timing]:
    links = connect_ranks(RANKS, cluster.mbits * 1e6 / 8, cluster.latency_s)
    with links, tempfile.TemporaryDirectory() as folder:
        timings = {DDP: time_on_gloo(DDP, cluster)}
        if cluster.latency_s and INT4 in methods:
            timings[INT4 + UNDER_TORCHRUN] = time_on_gloo(INT4, cluster)
        words = ["machine", json.dumps([methods, cluster, True]), folder]
        launch_machines(SCRIPT, words, Path(folder))
        return timings | read_timings(cluster, folder)


def time_emulated_runs(
    methods: list[str], cluster: Cluster, rates: dict[str, float]
) -> dict[str, Timing]:
    fleet = {
        "workers": RANKS,
        "speeds": cluster.step_s / cluster.micro_batches,
        "stragglers": f"1x{cluster.slowdown}",
        "bandwidth": PAYLOAD_SHARE * cluster.mbits * 1e6 / 8,
        "latency_s": cluster.latency_s,
        "rates": rates,
    }
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "fleet.toml").write_text(tomli_w.dumps({"fleet": fleet}))
        command = [sys.executable, "-m", "offbeat", "launch", "--fleet", f"{folder}/fleet.toml"]
        command += ["--out", f"{folder}/run", "--save-every-s", "0", "--script", str(SCRIPT)]
        command += ["--", "machine", json.dumps([[DDP, *methods], cluster, False]), folder]
        if (done := subprocess.run(command, capture_output=True)).returncode:
            raise ChildProcessError(f"{cluster} failed:\n{done.stderr.decode()}")
        return read_timings(cluster, folder)


def compare_cluster(name: str, methods: list[str], rates: dict[str, float]) -> list[dict[str, str]]:
    """Print and return a row for each method."""
    real = time_real_runs(methods, CLUSTERS[name])
    emulated = time_emulated_runs(methods, CLUSTERS[name], rates)
    rows = []
    for method, timing in real.items():
        emulated_s = emulated[method.removesuffix(UNDER_TORCHRUN)].step_s
        figures = {
            "real_s": timing.step_s,
            "core_wait_s": timing.processor_s,
            "emulated_s": emulated_s,
            "real_gain": real[DDP].step_s / timing.step_s,
            "emulated_gain": emulated[DDP].step_s / emulated_s,
        }
        rounded = {key: f"{value:.3f}" for key, value in figures.items()}
        rows.append({"cluster": name, "method": method, **rounded})
        print(", ".join(f"{key}: {value}" for key, value in rows[-1].items()), flush=True)
    return rows


def main() -> None:
    args = arguments(
        __doc__,
        quick_help="only the first method on the last cluster",
        clusters={"nargs": "+", "choices": list(CLUSTERS)},
        methods={"nargs": "+", "choices": list(METHODS), "metavar": "METHOD"},
        save={"action": "store_true", "help": "replace the docs' results"},
    )
    if args.save and (args.quick or args.clusters or args.methods):
        raise SystemExit("--save needs the docs' runs. Remove the other options.")
    clusters, methods = args.clusters or SAVED_CLUSTERS, args.methods or list(METHODS)
    if args.quick:
        clusters, methods = clusters[-1:], methods[:1]
    enter_cluster(0)
    run_commands(["ip link set lo up"])
    rates = measure_rates(RANKS)
    torch.optim.SGD([torch.zeros(1)]).step()  # forked ranks inherit the imports of a first step
    print(f"{where()}\nRates: {rates}", flush=True)
    rows = [row for name in clusters for row in compare_cluster(name, methods, rates)]
    if args.save:
        save_rows("emulation.csv", rows)


if __name__ == "__main__":
    if sys.argv[1:2] == ["machine"]:
        run_machine(*sys.argv[2:])
    else:
        main()
