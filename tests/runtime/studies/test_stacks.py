"""Cells that run in a stack have the lines that they have alone."""

import pytest

from offbeat.runtime.studies import cell, study
from offbeat.runtime.studies.study import Study

BASE = {
    "task": "quadratic(5, noise=0.3)",
    "algorithm": "pure",
    "fleet": "6 lognormal(1.0)",
    "stop": {"steps": 90},
    "evaluate": {"steps": 40},
}
METHODS = (
    *("random", "shuffled(wait=2)", "minibatch(batch=3)", "delay-adaptive", "fedasync"),
    *("fedbuff", "rennala"),
)
TASKS = (
    *("logistic:digits", "logistic(digits, l2=0.01, holdout=0.2, sampling=passes)", "mlp:digits"),
    *("logistic(breast_cancer, mean=samples)", "logistic(digits, batch=full)"),
)
AWAY = {"workers": 6, "availability": "failures(5, 2)", "on_outage": "lose", "jitter_s": 0.1}


def made(rates=(0.003, 0.01, 0.02), seeds=1, **changed):
    return Study({"experiment": BASE | changed, "grid": {"algorithm.lr": [*rates]}, "seeds": seeds})


def jobs(of):
    return [cell.CellJob(one.key, one.table, None) for one in of.plan({})[0]]


def timeless(line):
    """With the order of its keys, which is that of a table's columns."""
    return cell.encode_line({key: line[key] for key in line if key not in ("wall_s", "stacked")})


@pytest.mark.parametrize(
    "changed",
    [
        *({"algorithm": method} for method in METHODS),
        *({"task": task} for task in TASKS),
        {"fleet": AWAY, "stop": {"seconds": 30.0}, "evaluate": {"seconds": 7.0}},
    ],
    ids=str,
)
def test_a_stack_has_the_bits_of_its_cells(changed):
    (stack,) = cell.group_into_stacks(jobs(made(**changed)), 1)
    together = [timeless(cell.decode_line(text)) for text in cell.run_stack(stack).values()]
    assert together == [timeless(cell.decode_line(cell.run_cell(job))) for job in stack]
    assert len({cell.decode_line(text)["final"]["loss"] for text in together}) == 3


@pytest.mark.parametrize(
    "changed",
    [
        {"fleet": "6 bandwidth=1000"},
        {"fleet": {"workers": 6, "links": "direct(bandwidth=1000)"}},
        {"stop": {"steps": 90, "loss": 0.1}},
        {"stop": {"wall_s": 1.0}},
        {"work": "compressed(topk(2))"},
        {"algorithm": "ringmaster"},
        {"between": {"seed": 1}},
        {"algorithm": "dsgd", "topology": "ring"},
    ],
    ids=str,
)
def test_what_looks_at_a_model_or_its_size_is_not_stacked(changed):
    assert cell.group_into_stacks(jobs(made(**changed)), 1) == []


def test_stacks_of_drawn_times_are_of_one_seed_and_leave_no_core_idle():
    work = jobs(made([0.001 * k for k in range(1, 11)], seeds=2))
    assert [[job.table["seed"] for job in stack] for stack in cell.group_into_stacks(work, 1)] == [
        [seed] * 5 for seed in (0, 0, 1, 1)
    ]
    assert len(cell.group_into_stacks(work, 4)) == 10
    assert cell.group_into_stacks(work, 16) == []
    assert cell.group_into_stacks([job._replace(folder="runs") for job in work], 1) == []


@pytest.mark.parametrize(("dim", "sizes"), [(10_000, [3, 3, 3, 2, 2]), (20_000, [])])
def test_larger_models_make_smaller_stacks(dim, sizes):
    work = jobs(made([0.001 * k for k in range(1, 6)], task=f"quadratic({dim})"))
    assert [cell.decode_line(text)["stacked"] for text in cell.run_stack(work).values()] == sizes


def test_a_step_size_that_diverges_costs_its_own_cell_alone(tmp_path):
    of = made([0.001, 0.002, 0.003, 0.004, 0.005, 1e30])
    lines = [line for _, line in study.run(of, tmp_path, jobs=2)]
    assert [line.get("stacked") for line in lines] == [2, 2, 2, 2, None, None]
    assert lines[-1]["error"].startswith("Diverged")
    assert [*map(timeless, lines)] == [
        timeless(cell.decode_line(cell.run_cell(job))) for job in jobs(of)
    ]


def test_cells_of_different_seeds_are_not_stacked():
    assert cell.group_into_stacks(jobs(made([0.01], 3, fleet="6 1..3")), 1) == []
