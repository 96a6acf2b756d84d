"""One real run of ``advice.py`` on ZeroMQ: eight processes, and a server if the method has one.

They sleep like the ranks of ``race_training.py``, and the kernel limits their TCP connections.
"""

import time
from typing import Any

import torch
from race_cluster import BURST_BYTES, run_commands
from race_prediction import describe_training
from race_problems import PROBLEMS, compute_loss
from race_settings import CASES, CONTENDERS, Outcome, Run
from shaped_links import SERVER_PORT, connect_peers_by_tcp, shape_switch
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.utils.data import TensorDataset

import offbeat


class Sleeper(nn.Module):
    """Sleeps at the end of the backward pass. The last column of its input is the worker's rank."""

    def __init__(self, model: nn.Module, run: Run) -> None:
        super().__init__()
        self.model = model
        self.run = run

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            end_s = time.monotonic() + self.run.draw_step_s(int(inputs[0, -1]))

            def finish_pass(gradient: Tensor) -> None:
                time.sleep(max(0.0, end_s - time.monotonic()))
                hook.remove()

            hook = next(self.parameters()).register_hook(finish_pass)
        return self.model(inputs[:, :-1])


def build_task(run: Run) -> offbeat.TorchTask:
    problem = PROBLEMS[run.problem]
    case = CASES[run.case]
    shards = []
    for rank, rows in enumerate(problem.divide_rows(case.ranks, run.seed)):
        inputs, targets = problem.load_data()[0][rows]
        shards.append(TensorDataset(pad(inputs, (0, 1), value=rank), targets))
    inputs, targets = map(torch.cat, zip(*(shard.tensors for shard in shards), strict=True))
    return offbeat.TorchTask(
        Sleeper(problem.build_model(run.seed), run),
        compute_loss,
        TensorDataset(inputs, targets),
        batch=problem.batch,
        partition="contiguous",
        seed=run.seed,
    )


def shape_loopback(bandwidth: float | None) -> None:
    """Give each process a link like a rank's. Call it only inside the race's namespace."""
    lines = ["ip link set lo mtu 1500 gso_max_segs 1 up"]
    lines += ["tc qdisc replace dev lo root pfifo", "tc qdisc del dev lo root"]
    if bandwidth is not None:
        lines.append(shape_switch(8 * bandwidth, BURST_BYTES))
    run_commands(lines)


def train_on_zmq(run: Run) -> Outcome:
    """Make a run. Its clock starts when all processes have joined."""
    shape_loopback(run.bandwidth)
    connect_peers_by_tcp()
    result = offbeat.run(
        build_task(run),
        fleet={"workers": CASES[run.case].ranks, "speeds": "real"},
        engine=f"zmq(bind='tcp://127.0.0.1:{SERVER_PORT}', suspect_after_s=10)",
        **describe_training(run),
    )
    sleeper: Any = result.model()
    loss, accuracy = PROBLEMS[run.problem].evaluate_model(sleeper.model)
    seconds = float(result.final["time_s"])
    if CONTENDERS[run.contender].topology is not None:
        # After their first gradient, peers send their models to be evaluated. Ranks do not.
        jobs, starts_s = result.trace[:, [2, 5]].T
        seconds -= float(starts_s[jobs == 1].min()) - PROBLEMS[run.problem].step_s
    return Outcome(loss, accuracy, seconds)
