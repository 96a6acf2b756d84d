"""Reads the lists in ``tests/suites``, and decides which suite of CI runs a test.

A line names a folder, a file, a test or a case, from ``tests``. ``*`` matches any part of the name
of a test or a case. The last line that matches a case decides:

    NAME      its cases that are not marked wide, soak or gpu
    + NAME    all its cases
    - NAME    none of them

``release.txt`` applies only to the wide cases that CI does not run, and has one more kind of line:

    1/N NAME  all its cases, except that of each test the first and then every N-th stay
"""

import re
from collections import Counter
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
REST = "rest"  # the suite of all cases that are in no list, and neither wide nor soak
RELEASE = "release"
COLLECTED = pytest.StashKey[dict[str, set[str]]]()  # each case's marks, before any is deselected


class Line:
    def __init__(self, text):
        self.sign = re.match(r"[+-]|1/\d+|", text)[0]
        self.name = text.removeprefix(self.sign).strip()
        self.path = TESTS / self.name.partition("::")[0]
        self.pattern = re.compile(re.escape(self.name).replace(r"\*", ".*") + r"($|/|::|\[)")

    def matches(self, case, marks):
        return self.pattern.match(case) and (self.sign or not marks & {"wide", "soak", "gpu"})


class SuiteList:
    def __init__(self, text):
        self.lines = [Line(one) for one in text.splitlines() if one and not one.startswith("#")]

    def has_case(self, case, marks):
        signs = (line.sign for line in reversed(self.lines) if line.matches(case, marks))
        return next(signs, "-") != "-"

    def select_cases(self, cases):
        """Return those of the ``cases`` that the list takes, whatever their marks."""
        selected, counts = set(), Counter()
        for case in cases:
            line = next((line for line in reversed(self.lines) if line.pattern.match(case)), None)
            if line is None or line.sign == "-":
                continue
            test = line, case.partition("[")[0]
            if line.sign == "+" or counts[test] % int(line.sign.removeprefix("1/")):
                selected.add(case)
            counts[test] += 1
        return selected

    def needs_file(self, path):
        for line in reversed(self.lines):
            removes_part = line.sign == "-" and "::" in line.name
            if path.is_relative_to(line.path) and not removes_part:
                return line.sign != "-"
        return False

    def find_stale_lines(self, cases):
        """Return the names that match none of ``cases``, which has the marks of each case."""

        def is_current(line):
            if line.sign == "-" and "::" not in line.name:  # such a file is not collected
                return line.path.exists()
            return any(line.matches(case, marks) for case, marks in cases.items())

        return [line.name for line in self.lines if not is_current(line)]


LISTS = {
    name: SuiteList((TESTS / "suites" / f"{name}.txt").read_text())
    for name in ("quick", "launchers")
}
RELEASE_LIST = SuiteList((TESTS / "suites" / f"{RELEASE}.txt").read_text())


def find_suite(case, marks):
    """Return the one suite of CI that runs a case, or None."""
    for name, listed in LISTS.items():
        if listed.has_case(case, marks):
            return name
    return None if marks & {"wide", "soak"} else REST
