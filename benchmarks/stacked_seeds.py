"""Eight seeds of a cell as one stack, beside each alone: 16 workers, two ten times slower."""

import statistics
import time

from common import arguments, finish, where

from offbeat.runtime.studies import cell, study

BASE = {"algorithm": "pure(lr=0.01)", "fleet": "16 stragglers=2x10", "stop": {"steps": 2000}}


def gain(work: list[cell.CellJob]) -> float:
    """How many times as fast the stack is."""
    began_s = time.process_time()
    alone = [*map(cell.run, work)]
    between_s = time.process_time()
    assert len(cell.run_stack(work)) == len(alone)
    return (between_s - began_s) / (time.process_time() - between_s)


def main() -> None:
    """Run it."""
    turns = 3 if arguments(str(__doc__)).quick else 9
    print(where())
    figures = {}
    for task in ("quadratic(20, noise=0.1)", "logistic:digits", "mlp:digits"):
        cells = study.Study({"experiment": BASE | {"task": task}, "seeds": 8}).plan({})[0]
        (stack,) = cell.stacks([cell.CellJob(one.key, one.table, None) for one in cells], 1)
        figures[task] = round(statistics.median(gain(stack) for _ in range(turns)), 2)
    finish(figures, {})


if __name__ == "__main__":
    main()
