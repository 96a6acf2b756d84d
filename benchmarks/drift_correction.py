"""Measure whether delayed Nesterov learns the classes that only slow nodes have.

Eight simulated nodes train a perceptron on Fashion-MNIST for as long as DDP needs for 100 steps.
The last two are four times slower, and each has a class to itself. All methods get DDP's AdamW and
a cosine that ends with the run, and "allreduce" stands for DDP. Messages take no time, and a
micro-batch has no fixed cost.
"""

import argparse
import logging
from statistics import fmean

from common import SAVE, ResultsTable
from race_problems import PROBLEMS, compute_loss
from torch.utils.data import TensorDataset

import offbeat

PROBLEM = PROBLEMS["long own classes"]
SPEEDS = [1] * 6 + [4] * 2
SECONDS = 400
SEEDS = range(3)
BALANCE = "micro-batches"
CORRECTED = "delayed-nesterov-auto(correct_drift=true)"
ROWS = [  # the method, its balance, and about how many steps a fast node takes
    ("allreduce", None, 100),
    ("allreduce", BALANCE, 320),
    ("delayed-nesterov-auto(correct_drift=false)", None, 400),
    (CORRECTED, None, 400),
    (CORRECTED, BALANCE, 320),
    ("delayed-nesterov-auto(correct_drift=true, compressor=int4)", BALANCE, 320),
]


def train(method: str, balance: str | None, steps: int, seed: int) -> tuple[float, float]:
    """Return the held-out loss, and the accuracy on the slow nodes' classes."""
    data = PROBLEM.load_data()[0]
    sets = [TensorDataset(*data[rows]) for rows in PROBLEM.divide_rows(len(SPEEDS), seed)]
    result = offbeat.run(
        offbeat.TorchTask(PROBLEM.build_model(seed), compute_loss, sets, batch=PROBLEM.batch),
        method,
        offbeat.Fleet(workers=len(SPEEDS), speeds=SPEEDS, fixed_cost=0),
        balance=balance,
        optimizer={"name": PROBLEM.optimizer, "lr": PROBLEM.lr, **PROBLEM.options},
        scheduler=f"cosine(warmup={round(PROBLEM.warmup_share * steps)})",
        stop={"seconds": SECONDS},
        evaluate={"seconds": 2 * SECONDS, "samples": 8},
        seed=seed,
        progress=False,
    )
    model = result.model()
    return PROBLEM.evaluate_model(model)[0], PROBLEM.evaluate_own_classes(model, seed) or 0.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", **SAVE)
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    table = ResultsTable(
        "Method", "`balance`", "Held-out loss", "Accuracy on the slow workers' classes"
    )
    for method, balance, steps in ROWS:
        results = [train(method, balance, steps, seed) for seed in SEEDS]
        loss, accuracy = map(fmean, zip(*results, strict=True))
        table.add_row(f"`{method}`", "yes" if balance else "no", f"{loss:.3f}", f"{accuracy:.1%}")
    if args.save:
        table.save()


if __name__ == "__main__":
    main()
