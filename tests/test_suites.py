"""The lists that choose tests are up to date, and CI runs what they leave out."""

from importlib.util import find_spec

import pytest
from suite_lists import COLLECTED, LISTS, RELEASE_LIST, REST, TESTS, SuiteList, find_suite

EXAMPLE = SuiteList("""
# a comment
core
- core/test_logs.py
- core/test_system.py::test_slow
+ deploy/test_render.py::test_table[a-*]
""")


@pytest.mark.parametrize("suite", LISTS)
def test_every_line_of_a_suite_matches_a_test(suite, pytestconfig):
    assert [line.name for line in LISTS[suite].lines if not line.path.exists()] == []
    if pytestconfig.args_source is not pytest.Config.ArgsSource.ARGS:  # else some are not collected
        stale = LISTS[suite].find_stale_lines(pytestconfig.stash[COLLECTED])
        assert [line for line in stale if find_spec("ray") or "test_ray" not in line] == []


def test_every_line_of_the_release_matches_a_test(pytestconfig):
    assert [line.name for line in RELEASE_LIST.lines if not line.path.exists()] == []
    is_listed = pytestconfig.getoption("--suite") in LISTS  # then only its files are collected
    if pytestconfig.args_source is not pytest.Config.ArgsSource.ARGS and not is_listed:
        assert RELEASE_LIST.find_stale_lines(pytestconfig.stash[COLLECTED]) == []


def test_a_share_leaves_cases_of_each_test_to_make_all():
    listed = SuiteList("1/3 a.py\n- a.py::test_one[4]\n+ a.py::test_three")
    cases = [f"a.py::test_one[{index}]" for index in range(6)]
    cases += ["a.py::test_two", "a.py::test_three", "b.py::test_one"]
    assert listed.select_cases(cases) == {*cases[1:3], cases[5], "a.py::test_three"}


@pytest.mark.parametrize("name", ["oldest.txt", "rounding.txt"])
def test_every_line_of_another_list_names_a_test(name):
    for line in (TESTS / name).read_text().splitlines():
        path, _, test = line.partition("[")[0].partition("::")
        assert (f"def {test}(" if test else "def test_") in (TESTS.parent / path).read_text(), line


@pytest.mark.parametrize(
    ("case", "marks", "is_listed"),
    [
        ("core/test_new.py::test_one[1]", set(), True),
        ("core/test_new.py::test_one[1]", {"wide"}, False),
        ("core_extras/test_new.py::test_one", set(), False),
        ("core/test_logs.py::test_one", set(), False),
        ("core/test_system.py::test_slow[1]", set(), False),
        ("core/test_system.py::test_slowly", set(), True),
        ("deploy/test_render.py::test_table[a-1]", {"soak"}, True),
        ("deploy/test_render.py::test_table[b-1]", set(), False),
    ],
)
def test_the_last_line_that_matches_decides(case, marks, is_listed):
    assert EXAMPLE.has_case(case, marks) == is_listed


def test_only_files_with_listed_tests_are_needed():
    needed = ["core/test_new.py", "core/test_system.py", "deploy/test_render.py"]
    files = [*needed, "core/test_logs.py", "deploy/test_doctor.py"]
    assert [file for file in files if EXAMPLE.needs_file(TESTS / file)] == needed


def test_a_line_is_stale_once_its_cases_are_renamed_or_wide():
    cases = {"core/test_system.py::test_slow": {"wide"}, "deploy/test_render.py::test_table": set()}
    assert EXAMPLE.find_stale_lines(cases) == ["core", "deploy/test_render.py::test_table[a-*]"]


def test_ci_runs_a_new_file_without_a_line():
    assert find_suite("new/test_new.py::test_one", set()) == REST
    assert find_suite("new/test_new.py::test_one", {"wide"}) is None
