"""Compare held-out losses at equal time, if a quarter of the nodes are four times slower.

The simulator trains the race's problems with DDP's optimiser and learning rate, and "allreduce"
stands for DDP. Messages and the optimiser's steps take no time, and a micro-batch has no fixed
cost. ``gossip_loss.py`` says which packages it needs.
"""

from statistics import fmean

import torch
from common import arguments
from gossip_loss import CHOICES
from race_problems import Problem, compute_loss
from race_settings import RANKS, SLOWDOWN
from torch.utils.data import TensorDataset

import offbeat
from offbeat.runtime.experiment.training import ASGRAD_METHODS

BALANCE = ", balance"
METHODS = "allreduce", f"allreduce{BALANCE}", f"shuffled-auto{BALANCE}", "delayed-nesterov-auto"
PROBLEMS = CHOICES | {
    "own classes": CHOICES["long own classes"],
    "distilgpt2": CHOICES["distilgpt2"]._replace(batch=8),  # so that it has four micro-batches
}
FULL_SPEED = 3.2  # the steps that a method without waits takes during one of DDP


def build_task(problem: Problem, nodes: int, seed: int) -> offbeat.TorchTask:
    if not problem.own_classes:
        return problem.build_task(seed, nodes)
    data = problem.load_data()[0]
    sets = [TensorDataset(*data[rows]) for rows in problem.divide_rows(nodes, seed)]
    return offbeat.TorchTask(problem.build_model(seed), compute_loss, sets, batch=problem.batch)


def train(problem: Problem, name: str, nodes: int, steps: int, seed: int) -> tuple[float, float]:
    """Return the loss in the time of DDP's ``steps``, and the accuracy on slow nodes' classes."""
    method, slow = name.removesuffix(BALANCE), nodes // 4
    warmup = problem.warmup_share * steps * (1 if name == METHODS[0] else FULL_SPEED)
    warmup *= nodes if method.startswith(ASGRAD_METHODS) else 1  # a server counts each gradient
    result = offbeat.run(
        build_task(problem, nodes, seed),
        method,
        offbeat.Fleet(workers=nodes, speeds=[1] * (nodes - slow) + [SLOWDOWN] * slow, fixed_cost=0),
        topology="ring" if "motef" in method else None,
        work="local-steps(steps=8)" if method.startswith(("async-diloco", "dylu")) else None,
        balance="micro-batches" if name.endswith(BALANCE) else None,
        optimizer={"name": problem.optimizer, "lr": problem.lr, **problem.options},
        scheduler=f"cosine(warmup={round(warmup)})",
        stop={"seconds": steps * SLOWDOWN},
        evaluate={"seconds": 2 * steps * SLOWDOWN, "samples": 8},
        seed=seed,
    )
    model = result.model()
    return problem.evaluate_model(model)[0], problem.evaluate_own_classes(model, seed) or 0.0


def main() -> None:
    default = ["transformer", "non-IID", "own classes", "cnn"]
    args = arguments(
        __doc__,
        quick_help="one seed",
        problems={"nargs": "+", "choices": PROBLEMS, "default": default},
        methods={"nargs": "+", "default": METHODS, "help": f'each may end in "{BALANCE}"'},
        nodes={"type": int, "default": RANKS},
        steps={"type": int, "default": 100, "help": "those of DDP"},
    )
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for name in args.problems:
        for method in args.methods:
            problem, seeds = PROBLEMS[name], [1] if args.quick else [1, 2, 3]
            runs = [train(problem, method, args.nodes, args.steps, seed) for seed in seeds]
            losses, accuracies = zip(*runs, strict=True)
            each = ", ".join(f"{loss:.3f}" for loss in losses)
            own = f" | {fmean(accuracies):.1%} on those classes" if problem.own_classes else ""
            print(f"{name} | {method} | {fmean(losses):.3f} | {each}{own}", flush=True)


if __name__ == "__main__":
    main()
