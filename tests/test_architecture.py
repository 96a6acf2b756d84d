"""The structure of the codebase: layers, import cycles, import cost and the wheel's contents."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections import Counter
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PACKAGES = ("core", "topologies", "algorithms", "workers", "runtime", "integrations", "deploy")
LOOP = "runtime/distributed/"
# Bottom to top. A file imports only from its own layer and from those before it.
LAYERS = (
    "core/",
    "topologies/",
    "algorithms/",
    "workers/",
    "runtime/forking/",
    "runtime/formats/corrections.py",
    "runtime/formats/defaults.py",
    "runtime/experiment/",
    "runtime/compute/",
    "runtime/formats/",
    "runtime/run/",
    "runtime/server/",
    "runtime/messaging/",
    "runtime/allreduce/",
    "runtime/allreduce/quorum/",
    "runtime/gossip/node/",
    "runtime/gossip/",
    "runtime/gossip/simulated/",
    "runtime/gossip/live/surviving/",
    "runtime/gossip/live/",
    "runtime/network/protocol/",
    "runtime/network/transport/",
    "runtime/network/routes/",
    "runtime/network/",
    "runtime/emulation/",
    "runtime/distributed/",
    "runtime/distributed/model/",
    "runtime/distributed/comm/",
    "runtime/distributed/checks/",
    "runtime/distributed/settings.py",
    "runtime/distributed/data/",
    "runtime/distributed/reporting/",
    "runtime/distributed/state/",
    "runtime/distributed/rounds/",
    "runtime/distributed/steppers/",
    "runtime/distributed/loop/",
    "runtime/distributed/replica.py",
    "runtime/distributed/checkpoints.py",
    "runtime/distributed/torchrun/",
    "runtime/distributed/peers/",
    "runtime/distributed/peers/thread/",
    "runtime/distributed/peers/disk/",
    "runtime/distributed/peers/fleet/",
    "runtime/distributed/peers/group/",
    "runtime/distributed/peers/script/",
    "runtime/distributed/peers/data/",
    "runtime/distributed/peers/methods/",
    "runtime/distributed/peers/backend.py",
    "runtime/distributed/launchers.py",
    "runtime/distributed/stages.py",
    "runtime/distributed/optimizer.py",
    "runtime/distributed/balanced_sampler.py",
    "runtime/unchanged/",
    "runtime/engines/",
    "runtime/join/",
    "runtime/launch/",
    "runtime/launch/fleet/",
    "runtime/api/",
    "runtime/calibration/",
    "runtime/studies/",
    "runtime/report/",
    "runtime/advice/",
    "runtime/cli/",
    "integrations/",
    "deploy/",
    "runtime/cli/launch.py",
    "runtime/cli/calibrate.py",
    "runtime/cli/advise_hosts.py",
    "runtime/cli/advise.py",
    "runtime/cli/commands.py",
    "runtime/cli/start.py",
)
# Files that become the top-level modules of the package, and re-export from every layer.
ENTRY_POINTS = {
    "runtime/root.py": "offbeat/__init__.py",
    "runtime/main.py": "offbeat/__main__.py",
    "runtime/extend.py": "offbeat/extend.py",
    "runtime/testing.py": "offbeat/testing.py",
}
# These import offbeat's modules by name: registered parts and lazy exports.
IMPORTERS_BY_NAME = {"core/catalog.py", "core/lazy.py"}
CLOCKS_AND_ENGINES = {"ray", "zmq", "time", "random", "asyncio", "threading"}
WALL_CLOCK = re.compile(
    r"\btime\.time(_ns)?\(|\b(?:now|utcnow|today)\(|from time import .*\btime\b"
)
# These show a date or the age of a file, or measure how far the clocks of two hosts differ.
WALL_CLOCK_READERS = (
    "runtime/run/prometheus.py",
    "runtime/report/",
    "deploy/",
    "runtime/run/loop_folder.py",
    "runtime/distributed/peers/disk/saved_state.py",
    "runtime/launch/rank_group.py",
    "runtime/launch/copies/finished.py",
)
SYSTEM_MODULE = "core/system.py"
# What Linux has and macOS or Windows lacks, or what behaves differently there.
SYSTEM_IMPORTS = {
    "ctypes",
    "fcntl",
    "filelock",
    "grp",
    "msvcrt",
    "pty",
    "pwd",
    "resource",
    "termios",
}
SYSTEM_ATTRIBUTES = re.compile(
    r"os\.(eventfd.*|fork|f(data)?sync|sched_.*|[gs]et(e?[ug]id|pgid|sid)|killpg|wait.*|pidfd_open"
    r"|memfd_create|posix_.*|p(read|write)v?|(read|write)v|sendfile|statvfs|sysconf|uname|nice"
    r"|register_at_fork|mkfifo|f?chown|replace|name|O_(CLOEXEC|DIRECT.*|NOFOLLOW|NONBLOCK|TMPFILE))"
    r"|signal\.(SIG(?!INT|TERM|_)[A-Z0-9]+|[gs]etitimer|alarm|pause|pthread_.*)"
    r"|(os_)?socket\.(TCP_(?!NODELAY).*|AF_UNIX|SO_(PEERCRED|REUSEPORT)|MSG_(DONTWAIT|NOSIGNAL))"
    r"|select\.(e?poll|kqueue)|multiprocessing\.(get_context|set_start_method)|sys\.platform"
)
SOURCES = {
    path.relative_to(ROOT).as_posix(): path.read_text()
    for package in PACKAGES
    for path in sorted((ROOT / package).rglob("*.py"))
}


@cache
def parse_sources():
    return {path: ast.parse(text) for path, text in SOURCES.items()}


def walk_statements(node):
    """Yield every statement below ``node``, also in functions and under ``if TYPE_CHECKING``."""
    for block in ("body", "handlers", "orelse", "finalbody", "cases"):
        for statement in getattr(node, block, ()):
            yield statement
            yield from walk_statements(statement)


def list_imports(tree):
    """Yield ``a`` for ``import a`` and ``a.b`` for ``from a import b``, wherever it stands."""
    for node in walk_statements(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "a relative import"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def list_imported_files(tree):
    """Yield the source file of each module of this package that ``tree`` imports."""
    for name in list_imports(tree):
        module = name.removeprefix("offbeat.").replace(".", "/")
        parent = module.rpartition("/")[0]
        candidates = [f"{at}{end}" for at in (module, parent) for end in (".py", "/__init__.py")]
        yield from [path for path in candidates if path in SOURCES][:1]


def find_layer(path):
    """Return the index in LAYERS of the innermost folder that holds ``path``."""
    return LAYERS.index(max((layer for layer in LAYERS if path.startswith(layer)), key=len))


def test_a_layer_imports_only_layers_below_it():
    upward = [
        f"{path} imports {other}"
        for path, tree in parse_sources().items()
        if path not in ENTRY_POINTS
        for other in list_imported_files(tree)
        if other in ENTRY_POINTS or find_layer(other) > find_layer(path)
    ]
    assert upward == []


def test_every_folder_of_the_training_loop_is_a_layer():
    folders = {f"{Path(path).parent}/" for path in SOURCES if path.startswith(LOOP)}
    assert folders - set(LAYERS) == set()


def test_only_one_file_above_the_back_ends_knows_them():
    back_ends = f"{LOOP}torchrun/", f"{LOOP}peers/"
    importers = {
        path
        for path, tree in parse_sources().items()
        if path.startswith((LOOP, "integrations/"))
        for other in list_imported_files(tree)
        if any(other.startswith(folder) and not path.startswith(folder) for folder in back_ends)
    }
    assert importers == {f"{LOOP}launchers.py"}


def sort_by_imports(trees):
    """Return the files, each after those that it imports. A CycleError names a cycle's files."""
    graph = {path: set(list_imported_files(tree)) - {path} for path, tree in trees.items()}
    return list(TopologicalSorter(graph).static_order())


def test_imports_have_no_cycles():
    assert len(sort_by_imports(parse_sources())) == len(SOURCES)


@pytest.mark.parametrize(
    "place",
    [
        "{}",
        "if TYPE_CHECKING:\n    {}",
        "def load():\n    {}",
        "class A:\n  def load(self):\n    try: pass\n    except OSError: {}",
    ],
)
@pytest.mark.parametrize(
    "statement",
    [
        "from offbeat.runtime.api.result import Result",
        "from offbeat.runtime.api import result",
        "import offbeat.runtime.api.result",
    ],
)
def test_a_cycle_is_found_wherever_its_import_stands(place, statement):
    result, plots = "runtime/api/result.py", "runtime/api/plots.py"
    trees = {result: parse_sources()[result], plots: ast.parse(place.format(statement))}
    with pytest.raises(CycleError) as caught:
        sort_by_imports(trees)
    assert set(caught.value.args[1]) == {result, plots}


def test_no_import_of_our_own_modules_hides_in_a_string():
    calls = r"(import_module|__import__|resolve_name)\(\s*"
    by_name = re.compile(calls + r'(f?"offbeat|f"{package}|PACKAGE)')
    assert {path for path, text in SOURCES.items() if by_name.search(text)} == IMPORTERS_BY_NAME
    lazy = [path for path, text in SOURCES.items() if "= export_lazily(" in text]
    assert lazy
    assert [path for path in lazy if not path.endswith("/__init__.py")] == []


def test_algorithms_and_topologies_import_no_clock_and_no_engine():
    for path, tree in parse_sources().items():
        if path.startswith(("algorithms/", "topologies/")):
            assert not {name.split(".")[0] for name in list_imports(tree)} & CLOCKS_AND_ENGINES, (
                path
            )


def test_only_dates_depend_on_the_wall_clock():
    readers = [path for path, text in SOURCES.items() if WALL_CLOCK.search(text)]
    assert readers
    assert [path for path in readers if not path.startswith(WALL_CLOCK_READERS)] == []


def list_system_calls(tree):
    """Yield each system-specific import, attribute and path, and each text file of no encoding."""
    for name in list_imports(tree):
        if name.split(".")[0] in SYSTEM_IMPORTS or SYSTEM_ATTRIBUTES.fullmatch(name):
            yield name
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            if SYSTEM_ATTRIBUTES.fullmatch(name := f"{node.value.id}.{node.attr}"):
                yield name
        elif isinstance(node, ast.Constant) and str(node.value).startswith(("/proc/", "/sys/")):
            yield node.value
        elif isinstance(node, ast.Call) and uses_the_default_encoding(node):
            yield ast.unparse(node)


def uses_the_default_encoding(call):
    if any(keyword.arg == "encoding" for keyword in call.keywords):
        return False
    method, count = getattr(call.func, "attr", None), len(call.args)
    if method == "open":
        modes = [*call.args[:1], *(word.value for word in call.keywords if word.arg == "mode")]
        return not modes or getattr(modes[0], "value", None) in ("r", "w", "a", "x")
    return (method, count) in (("read_text", 0), ("write_text", 1))


def test_system_specific_calls_are_in_one_module():
    found = {path: [*list_system_calls(tree)] for path, tree in parse_sources().items()}
    assert {"fcntl", "os.fsync", "socket.TCP_INFO", "signal.SIGKILL"} < {*found.pop(SYSTEM_MODULE)}
    assert {path: calls for path, calls in found.items() if calls} == {}


def test_every_public_method_is_documented_where_it_is_declared():
    """An override of a documented method needs no docstring."""
    methods = [
        (path, method)
        for path, tree in parse_sources().items()
        for node in walk_statements(tree)
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_")
        for method in node.body
        if isinstance(method, ast.FunctionDef) and not method.name.startswith("_")
    ]
    documented = {method.name for _, method in methods if ast.get_docstring(method)}
    assert [f"{path}: {m.name}" for path, m in methods if m.name not in documented] == []


def test_importing_offbeat_loads_no_heavy_library():
    """torch takes a second and 160 MB, so only the code that needs it imports it."""
    code = "import sys; from offbeat import run; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = set(done.stdout.split())
    assert "offbeat.runtime.api.launch" in loaded
    assert loaded & {"torch", "ray", "zmq", "matplotlib"} == set()


def test_a_wheel_built_from_the_sdist_holds_the_packages_and_runs(tmp_path):
    def build(kind, folder):
        command = [sys.executable, "-m", "hatchling", "build", "-t", kind, "-d", str(tmp_path)]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)

    build("sdist", ROOT)
    (sdist,) = tmp_path.glob("*.tar.gz")
    shutil.unpack_archive(sdist, tmp_path, filter="data")
    build("wheel", tmp_path / sdist.name.removesuffix(".tar.gz"))
    (wheel,) = tmp_path.glob("*.whl")
    installed = tmp_path / "installed"
    shutil.unpack_archive(wheel, installed, "zip")
    done = subprocess.run(
        [sys.executable, "-m", "offbeat", "--version"],
        cwd=installed,
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
    )
    assert done.stdout == f"offbeat {wheel.name.split('-')[1]}\n", done.stderr

    packed = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    expected = {
        f"offbeat/{path.relative_to(ROOT)}"
        for package in PACKAGES
        for path in (ROOT / package).rglob("*")
        if path.suffix in (".py", ".html", ".css", ".js", ".json")
        or path.parent.parent.name == "recipes"
    }
    expected -= {f"offbeat/{path}" for path in (*ENTRY_POINTS, "deploy/packaging.py")}
    assert packed == expected | {*ENTRY_POINTS.values(), "offbeat/py.typed"}


def test_doctests_pass():
    modules = [
        ENTRY_POINTS.get(path, f"offbeat/{path}")
        .removesuffix(".py")
        .removesuffix("/__init__")
        .replace("/", ".")
        for path, text in SOURCES.items()
        if ">>> " in text
    ]
    options = "-q --doctest-modules -p no:cacheprovider --import-mode=importlib --pyargs"
    command = [sys.executable, "-m", "pytest", *options.split(), *modules]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    passed = re.search(r"(\d+) passed", done.stdout)
    assert passed
    assert int(passed[1]) >= len(modules)


def test_no_two_classes_of_the_training_loop_share_a_name():
    names = Counter(
        node.name
        for path, tree in parse_sources().items()
        for node in tree.body
        if path.startswith("runtime/distributed/") and isinstance(node, ast.ClassDef)
    )
    assert len(names) > 50
    assert [name for name, count in names.items() if count > 1] == []


def test_the_reading_list_names_files_that_exist():
    page = (ROOT / "docs" / "architecture.md").read_text()
    listed = re.findall(r"^\| \d+ \| `(.+?)`", page, re.MULTILINE)
    assert listed
    assert [path for path in listed if path not in SOURCES] == []


def test_every_method_has_an_entry_for_its_page():
    from offbeat.algorithms import gossip, server

    entries = tomllib.loads((ROOT / "docs" / "_make" / "methods.toml").read_text())["method"]
    assert entries.keys() == {*server.ALGORITHMS, *gossip.ALGORITHMS}
    assert all(entry["when"] for entry in entries.values())


def test_every_test_asserts_something():
    """Each test function has an assertion, itself or in a helper of the same file."""

    def list_calls(function):
        """Yield the names that ``function`` calls, and "assert" for an assert statement."""
        for node in ast.walk(function):
            if isinstance(node, ast.Call):
                yield getattr(node.func, "attr", getattr(node.func, "id", ""))
                if ast.unparse(node.func) == "pool.run":  # which calls its argument on each rank
                    yield ast.unparse(node.args[0])
            elif isinstance(node, ast.Assert):
                yield "assert"

    count = 0
    for path in (ROOT / "tests").rglob("test_*.py"):
        tree = ast.parse(path.read_text())
        functions = [node for node in walk_statements(tree) if isinstance(node, ast.FunctionDef)]
        calls = {function.name: set(list_calls(function)) for function in functions}
        asserting = {
            name for name in calls if re.search(r"\b(assert|raises)", " ".join(calls[name]))
        }
        tests = {name for name in calls if name.startswith("test_")}
        assert [name for name in tests - asserting if not calls[name] & asserting] == [], path
        count += len(tests)
    assert count > 200
