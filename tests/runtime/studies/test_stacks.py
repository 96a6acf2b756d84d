"""Cells that run in a stack give the same lines as when they run alone."""

import pytest

from offbeat.core.fast_paths import reference_path
from offbeat.runtime.studies import cell
from offbeat.runtime.studies.lines import decode_line, encode_line
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.stacks import find_obstacle, group_into_stacks, run_stack
from offbeat.runtime.studies.study import Study

BASE = {
    "task": "quadratic(5, noise=0.3)",
    "algorithm": "pure",
    "fleet": "6 lognormal(1.0)",
    "stop": {"steps": 90},
    "evaluate": {"steps": 40},
}
METHODS = (
    "random",
    "shuffled(wait=2)",
    "minibatch(batch=3)",
    "delay-adaptive",
    "fedasync",
    "fedbuff",
    "rennala",
)
TASKS = (
    "logistic:digits",
    "logistic(digits, l2=0.01, holdout=0.2, sampling=passes)",
    "mlp:digits",
    "logistic(breast_cancer, mean=samples)",
    "logistic(digits, batch=full)",
)
UNRELIABLE = {"workers": 6, "availability": "failures(5, 2)", "on_outage": "lose", "jitter_s": 0.1}


def make_study(rates=(0.003, 0.01, 0.02), seeds=1, **changed):
    return Study({"experiment": BASE | changed, "grid": {"algorithm.lr": [*rates]}, "seeds": seeds})


def list_jobs(sweep):
    return [cell.CellJob(one.key, one.table, None) for one in sweep.plan({})[0]]


def encode_without_timing(line):
    """Encoding keeps the order of the keys, which is the order of a table's columns."""
    return encode_line({key: line[key] for key in line if key not in ("wall_s", "stacked")})


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "changed",
    [
        *({"algorithm": method} for method in METHODS),
        *({"task": task} for task in TASKS),
        {"fleet": UNRELIABLE, "stop": {"seconds": 30.0}, "evaluate": {"seconds": 7.0}},
    ],
    ids=str,
)
def test_stacked_cells_are_bitwise_equal_to_separate_runs(changed):
    (stack,) = group_into_stacks(list_jobs(make_study(**changed)), 1)
    together = [encode_without_timing(decode_line(text)) for text in run_stack(stack).values()]
    assert together == [encode_without_timing(decode_line(cell.run_cell(job))) for job in stack]
    assert len({decode_line(text)["final"]["loss"] for text in together}) == 3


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
def test_settings_that_depend_on_the_model_are_not_stacked(changed):
    work = list_jobs(make_study(**changed))
    assert group_into_stacks(work, 1) == []
    assert find_obstacle(work[0])


def test_the_reference_path_disables_stacking_and_obstacles_are_named():
    work = list_jobs(make_study())
    assert find_obstacle(work[0]) is None
    with reference_path():
        assert group_into_stacks(work, 1) == []
    (job, *_) = list_jobs(make_study(stop={"steps": 90, "loss": 0.1}))
    assert find_obstacle(job) == "the experiment sets stop.loss"


def test_stacks_have_one_seed_and_leave_no_core_idle():
    work = list_jobs(make_study([0.001 * k for k in range(1, 11)], seeds=2))
    assert [[job.table["seed"] for job in stack] for stack in group_into_stacks(work, 1)] == [
        [seed] * 5 for seed in (0, 0, 1, 1)
    ]
    assert len(group_into_stacks(work, 4)) == 10
    assert group_into_stacks(work, 16) == []
    assert group_into_stacks([job._replace(folder="runs") for job in work], 1) == []


@pytest.mark.parametrize(("dim", "sizes"), [(10_000, [3, 3, 3, 2, 2]), (20_000, [])])
def test_larger_models_make_smaller_stacks(dim, sizes):
    work = list_jobs(make_study([0.001 * k for k in range(1, 6)], task=f"quadratic({dim})"))
    assert [decode_line(text)["stacked"] for text in run_stack(work).values()] == sizes


@pytest.mark.wide
def test_a_diverging_learning_rate_fails_only_its_own_cell(tmp_path):
    sweep = make_study([0.001, 0.002, 0.003, 0.004, 0.005, 1e30])
    lines = [line for _, line in run_study(sweep, tmp_path, jobs=2)]
    assert [line.get("stacked") for line in lines] == [2, 2, 2, 2, None, None]
    assert lines[-1]["error"].startswith("Diverged")
    assert [*map(encode_without_timing, lines)] == [
        encode_without_timing(decode_line(cell.run_cell(job))) for job in list_jobs(sweep)
    ]


def test_cells_of_different_seeds_are_not_stacked():
    assert group_into_stacks(list_jobs(make_study([0.01], 3, fleet="6 1..3")), 1) == []
