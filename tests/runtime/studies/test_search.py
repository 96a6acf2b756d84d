"""How a study tunes: wider grids, unstable values, a method's own keys, and the local search."""

import math

import pytest

import offbeat
from offbeat.runtime.studies.study import Study, open_study

EXPERIMENT = {"task": "quadratic(3)", "algorithm": "pure", "fleet": 4, "stop": {"steps": 20}}
RATES = {"algorithm.lr": [0.1, 0.2, 0.4]}


def tune(find_loss, **section):
    """Return the chosen values and the number of runs. Losses fall from 100 to ``find_loss``."""
    table = {"experiment": EXPERIMENT, "seeds": 3, "tune": {"grid": RATES, "by": "loss"} | section}
    study = Study(table, build=False)
    done = {}
    while missing := study.plan(done)[0]:
        for cell in missing:
            loss = find_loss(cell.table["algorithm"], cell.seed)
            line = {"cell": cell.key, "settings": cell.table, "topology": None, "wall_s": 0}
            line |= {"curve": {"loss": [100.0, loss]}, "final": {"loss": loss}, "reason": "steps"}
            done[cell.key] = line | ({"error": loss} if isinstance(loss, str) else {})
    axes = study.plan(done)[1][0].axes
    return [*axes.values()], study.edge(axes), len(done)


def prefer(rate):
    return lambda method, seed: abs(math.log(method["lr"] / rate))


@pytest.mark.parametrize(
    ("best", "expected"),
    [
        (0.2, ([0.2], False, 5)),
        (0.4, ([0.4], False, 6)),
        (1.5, ([1.6], False, 8)),
        (0.02, ([0.025], False, 8)),
        (1e3, ([6.4], True, 9)),
    ],
)
def test_a_rate_at_the_edge_widens_the_grid(best, expected):
    assert tune(prefer(best), widen=True) == expected
    assert tune(prefer(best), widen=True, halving=3)[0] == expected[0]


def test_a_grid_stays_as_it_is_by_default():
    assert tune(prefer(1.5)) == ([0.4], True, 5)


@pytest.mark.parametrize("options", [{}, {"halving": 3}, {"search": "local"}])
@pytest.mark.parametrize("end", ["Diverged: the loss is not finite", 500.0, 95.0])
def test_a_rate_that_diverges_on_another_seed_is_not_the_tuned_one(end, options):
    def diverge_above(limit):
        return lambda method, seed: end if seed == 2 and method["lr"] > limit else -method["lr"]

    assert tune(diverge_above(0.3), **options)[0] == [0.4]
    assert tune(diverge_above(0.3), stable=True, **options)[0] == [0.2]
    assert tune(diverge_above(0.03), stable=True, widen=True, **options)[0] == [0.025]


def test_another_failure_does_not_change_the_tuned_rate():
    found = tune(lambda method, seed: "killed" if seed else -method["lr"], stable=True)
    assert found[0] == [0.4]


def test_a_local_search_returns_to_a_key_that_another_has_affected():
    def find_loss(method, seed):
        return abs(math.log(method["lr"] * method["wait"] / 0.8)) + 2 * method["wait"]

    grid = RATES | {"algorithm.wait": [1, 2, 3, 4]}
    assert tune(find_loss, grid=grid, search="local", widen=True)[0] == [0.8, 1]


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"methods": {"puer": RATES}}, 'no method "puer"; did you mean "pure"'),
        ({"methods": {"pure": [1]}}, "must be a table"),
        ({"search": "local", "halving": 2}, "compares whole runs"),
        ({"grid": {"algorithm.wait": [1, 2]}, "widen": True}, "no learning rate is tuned"),
    ],
)
def test_a_mistake_is_refused(section, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        tune(prefer(1), **section)


@pytest.mark.wide
def test_a_method_has_its_own_keys_in_tables_and_reports(tmp_path):
    section = {"grid": {"algorithm.lr": [1e-4, 1e-3]}, "widen": True, "stable": True}
    section["methods"] = {"rennala": {"algorithm.batch": [1, 2]}}
    methods = {"label.method": ["a", "b"], "algorithm": ["pure", "rennala(batch=3)"]}
    table = {"experiment": EXPERIMENT, "zip": [methods], "tune": section}
    result = offbeat.study(table, folder=tmp_path)
    pure, rennala = result.rows
    assert pure["algorithm.lr"] > 1e-3
    assert "algorithm.batch" not in pure
    assert rennala["algorithm.batch"] in (1, 2)
    (warning,) = result.warnings
    assert "algorithm.batch is at the edge of the grid for b" in warning
    assert "algorithm.batch is at the edge" in result.report().read_text()
    study, done = open_study(tmp_path)
    assert not study.plan(done)[0]
