"""The plan of the house: who may import whom, what a wheel holds, what the docs promise."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).parent.parent
ROOMS = ("topologies", "algorithms", "workers", "runtime", "integrations", "deploy")
FORBIDDEN = {"ray", "zmq", "time", "random", "asyncio", "threading"}  # to mathematics
# CONTRIBUTING's table of rooms, bottom to top.
ORDER = re.findall(r"^\| `([a-z_/]+)/` \|", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE)
ENTRANCES = {
    "runtime/root.py",
    "runtime/main.py",
    "runtime/extend.py",
    "runtime/testing.py",
}  # what hands names on, on top of everything
TEXTS = {
    path.relative_to(ROOT).as_posix(): path.read_text()
    for room in ROOMS
    for path in sorted((ROOT / room).rglob("*.py"))
}


@cache
def sources():
    return {path: ast.parse(text) for path, text in TEXTS.items()}


def statements(node):
    """All below ``node``, without their expressions, which are most of a tree."""
    for block in ("body", "handlers", "orelse", "finalbody", "cases"):
        for statement in getattr(node, block, ()):
            yield statement
            yield from statements(statement)


def imports(tree):
    """What is imported, wherever: ``a`` by ``import a``, ``a.b`` by ``from a import b``."""
    for node in statements(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "a relative import"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def files_of(tree):
    """The files of ours that are imported: of a module, or of what a name comes from."""
    for name in imports(tree):
        module = name.removeprefix("offbeat.").replace(".", "/")
        package = module.rpartition("/")[0]
        places = [f"{at}{end}" for at in (module, package) for end in (".py", "/__init__.py")]
        yield from [place for place in places if place in sources()][:1]


def height(path):
    """Of its room in the table; what lies loose in ``runtime`` is below all."""
    return max((at for at, room in enumerate(ORDER) if path.startswith(f"{room}/")), default=-1)


def test_a_room_imports_only_rooms_below_it():
    wrong = [
        f"{path} imports {other}"
        for path, tree in sources().items()
        if path not in ENTRANCES | {"runtime/__init__.py"}  # which installs the old import paths
        for other in files_of(tree)
        if height(other) > height(path)
    ]
    assert wrong == []


def test_no_imports_run_in_a_circle():
    graph = {path: set(files_of(tree)) - {path} for path, tree in sources().items()}
    sorted_files = [*TopologicalSorter(graph).static_order()]  # CycleError names the files
    assert len(sorted_files) == len(sources())


def test_mathematics_knows_no_clock_and_no_engine():
    for path, tree in sources().items():
        if path.startswith(("algorithms/", "topologies/")):
            assert not {name.split(".")[0] for name in imports(tree)} & FORBIDDEN, path


# Who reads the wall clock: for a date that is shown, and to see by how much clocks differ.
WALL = re.compile(r"\btime\.time(_ns)?\(|\b(?:now|utcnow|today)\(|from time import .*\btime\b")
READS_DATES = {
    "runtime/engines/zmq/transport/metrics.py",
    "runtime/report/report.py",
    "deploy/everywhere.py",
}


def test_nothing_but_dates_depends_on_the_wall_clock():
    assert {path for path, text in TEXTS.items() if WALL.search(text)} == READS_DATES


def test_every_method_is_documented_where_it_is_declared():
    """What overrides a method that has a docstring needs none."""
    methods = [
        (path, method)
        for path, tree in sources().items()
        for node in statements(tree)
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_")
        for method in node.body
        if isinstance(method, ast.FunctionDef) and not method.name.startswith("_")
    ]
    documented = {method.name for _, method in methods if ast.get_docstring(method)}
    assert [f"{path}: {m.name}" for path, m in methods if m.name not in documented] == []


def test_importing_offbeat_is_light():
    """torch takes a second and 160 MB; it is loaded by what needs it."""
    code = "import sys, offbeat; print('torch' in sys.modules, 'matplotlib' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["False", "False"]


def test_a_wheel_holds_exactly_the_rooms(tmp_path):
    """Made of what an sdist holds; installed, it runs."""

    def built(kind, here):
        words = [sys.executable, "-m", "hatchling", "build", "-t", kind, "-d", str(tmp_path)]
        subprocess.run(words, cwd=here, check=True, capture_output=True)

    built("sdist", ROOT)
    (source,) = tmp_path.glob("*.tar.gz")
    shutil.unpack_archive(source, tmp_path, filter="data")
    built("wheel", tmp_path / source.name.removesuffix(".tar.gz"))
    (wheel,) = tmp_path.glob("*.whl")
    shutil.unpack_archive(wheel, there := tmp_path / "installed", "zip")
    words = [sys.executable, "-m", "offbeat", "--version"]
    alone = {**os.environ, "PYTHONPATH": str(there)}
    done = subprocess.run(words, cwd=there, env=alone, capture_output=True, text=True)
    assert done.stdout == f"offbeat {wheel.name.split('-')[1]}\n", done.stderr
    packed = {n for n in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in n}
    expected = {
        f"offbeat/{path.relative_to(ROOT)}"
        for room in ROOMS
        for path in (ROOT / room).rglob("*")
        if path.suffix in (".py", ".html", ".css", ".js", ".json")
        or path.parent.parent.name == "recipes"
    } - {f"offbeat/{path}" for path in (*ENTRANCES, "deploy/packaging.py")}
    assert packed == expected | {"offbeat/__init__.py", "offbeat/extend.py", "offbeat/py.typed"} | {
        "offbeat/testing.py",
        "offbeat/__main__.py",
    }


def test_doctests():
    named = {"runtime/root.py": "offbeat", "runtime/extend.py": "offbeat.extend"}
    having = [
        named.get(path, f"offbeat.{path.removesuffix('.py').replace('/', '.')}")
        for path, text in TEXTS.items()
        if ">>> " in text
    ]
    words = "-q --doctest-modules -p no:cacheprovider --import-mode=importlib --pyargs"
    line = [sys.executable, "-m", "pytest", *words.split(), *having]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    passed = re.search(r"(\d+) passed", done.stdout)
    assert passed
    assert int(passed[1]) >= len(having)


def test_every_method_has_a_page():
    """``make docs`` writes it, from this table and the method's own file."""
    from offbeat.algorithms import gossip, server

    said = tomllib.loads((ROOT / "docs" / "_make" / "methods.toml").read_text())["method"]
    assert said.keys() == {*server.ALGORITHMS, *gossip.ALGORITHMS}
    assert all(one["when"] for one in said.values())


def test_every_test_asserts_something():
    """Each test function, itself or through a helper of its file, has an assertion."""

    def words(function):
        """What it calls; ``assert`` is among them."""
        for node in ast.walk(function):
            if isinstance(node, ast.Call):
                yield getattr(node.func, "attr", getattr(node.func, "id", ""))
            elif isinstance(node, ast.Assert):
                yield "assert"

    seen = 0
    for path in (ROOT / "tests").rglob("test_*.py"):
        tree = ast.parse(path.read_text())
        functions = [node for node in statements(tree) if isinstance(node, ast.FunctionDef)]
        said = {function.name: {*words(function)} for function in functions}
        good = {
            name for name, all in said.items() if re.search(r"\b(assert|raises)", " ".join(all))
        }
        tests = {name for name in said if name.startswith("test_")}
        assert [name for name in tests - good if not said[name] & good] == [], path
        seen += len(tests)
    assert seen > 200
