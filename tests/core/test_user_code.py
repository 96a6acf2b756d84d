"""Files of different folders get their own helper modules, also under the same names."""

import importlib
import json
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import offbeat
from offbeat import ConfigError
from offbeat.core.imports import load_from_file
from offbeat.core.user_code import CodeFolder, get_folder
from offbeat.core.user_pickle import dump_with_folders
from offbeat.workers.tasks.torch.task_file import imported

HELPER = "VALUE = {value}\nclass Thing:\n    value = VALUE\n"
LAZY = "def get():\n    import layers\n    return layers.VALUE\n"
LAYOUTS = {
    "module": {"main.py": "from layers import VALUE\ndef get(): return VALUE", "layers.py": HELPER},
    "inside a function": {"main.py": LAZY, "layers.py": HELPER},
    "inside a helper's function": {
        "main.py": "import helper\ndef get(): return helper.get()",
        "helper.py": LAZY,
        "layers.py": HELPER,
    },
    "class": {
        "main.py": "from layers import Thing\nthing = Thing()\ndef get(): return thing.value",
        "layers.py": HELPER,
    },
    "package": {
        "main.py": "import nets.api\ndef get(): return nets.api.get()",
        "nets/__init__.py": "",
        "nets/api.py": "def get():\n    from . import layers\n    return layers.VALUE",
        "nets/layers.py": HELPER,
    },
    "package without __init__": {
        "main.py": "def get():\n    from nets.deep import layers\n    return layers.VALUE",
        "nets/deep/layers.py": HELPER,
    },
    "importlib": {
        "main.py": "import importlib\nm = importlib.import_module('layers')\nget = lambda: m.VALUE",
        "layers.py": HELPER,
    },
    "subfolder on sys.path": {
        "main.py": "import os, sys\nsys.path.append(os.path.dirname(__file__) + '/src')\n" + LAZY,
        "src/layers.py": HELPER,
    },
}


@pytest.fixture(autouse=True)
def clean_imports(tmp_path, monkeypatch):
    """Hide the folders and modules that other tests have loaded, and leave none behind."""

    def forget_modules():
        get_folder(tmp_path / "empty").make_current()
        for name in ("layers", "helper", "nets"):
            sys.modules.pop(name, None)

    forget_modules()
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry not in CodeFolder.known])
    yield
    forget_modules()


def write_folder(folder, files, value):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text.replace("{value}", str(value)))
    return folder / "main.py"


def load_both(tmp_path, files):
    return [load_from_file(write_folder(tmp_path / f"v{n}", files, n), "get") for n in (1, 2)]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_folder_gets_its_own_modules(tmp_path, layout):
    first, second = load_both(tmp_path, LAYOUTS[layout])
    assert [first(), second(), first(), second()] == [1, 2, 1, 2]
    assert load_from_file(tmp_path / "v1" / "main.py", "get")() == 1
    assert not CodeFolder.open_scopes


@pytest.mark.wide
def test_threads_that_alternate_between_folders(tmp_path):
    functions = load_both(tmp_path, LAYOUTS["inside a function"]) * 100
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda get: get(), functions)) == [1, 2] * 100


@pytest.mark.wide
def test_another_process_unpickles_each_folders_modules(tmp_path):
    cloudpickle = pytest.importorskip("ray.cloudpickle")
    functions = []
    for number, files in enumerate(LAYOUTS.values()):
        functions += load_both(tmp_path / str(number), files)
    for function in functions:
        cloudpickle.register_pickle_by_value(sys.modules[function.__module__])
    (tmp_path / "layers.py").write_text(HELPER.format(value=0))  # in the receiver's own folder
    code = "import pickle, sys; print([get() for get in 2 * pickle.load(sys.stdin.buffer)])"
    sent = dump_with_folders(functions, cloudpickle)
    done = subprocess.run(
        [sys.executable, "-c", code], input=sent, cwd=tmp_path, capture_output=True
    )
    assert done.returncode == 0, done.stderr.decode()
    assert json.loads(done.stdout) == [1, 2] * 2 * len(LAYOUTS)


@pytest.mark.parametrize("imported_first", [True, False])
def test_the_calling_script_keeps_its_own_module(tmp_path, imported_first):
    (tmp_path / "layers.py").write_text(HELPER.format(value=0))
    sys.path.insert(0, str(tmp_path))
    if imported_first:
        importlib.import_module("layers")
    for layout in ("module", "inside a function", "importlib"):
        first, second = load_both(tmp_path / layout, LAYOUTS[layout])
        assert [first(), second()] == [1, 2]
    assert importlib.import_module("layers").VALUE == 0
    assert [first(), second()] == [1, 2]


def test_a_module_that_the_script_imported_from_the_same_folder_is_shared(tmp_path):
    main = write_folder(tmp_path, LAYOUTS["inside a function"], 1)
    sys.path.insert(0, str(tmp_path))
    importlib.import_module("layers").VALUE = 5
    assert load_from_file(main, "get")() == 5


def test_a_missing_helper_is_not_taken_from_another_folder(tmp_path):
    files = LAYOUTS["module"]
    load_from_file(write_folder(tmp_path / "v1", files, 1), "get")
    with pytest.raises(ConfigError, match="No module named 'layers'"):
        load_from_file(write_folder(tmp_path / "v2", {"main.py": files["main.py"]}, 2), "get")


def test_an_edited_helper_is_imported_again(tmp_path):
    for value in (1, 22):
        assert load_from_file(write_folder(tmp_path, LAYOUTS["module"], value), "get")() == value


def test_a_file_keeps_its_docstring_future_imports_and_builtins(tmp_path):
    main = """'Text.'
from __future__ import annotations
import builtins, layers as renamed
from layers import *
def get(x: Missing = 0):
    return __doc__, renamed.VALUE + VALUE, __import__ is builtins.__import__
"""
    get = load_from_file(write_folder(tmp_path, {"main.py": main, "layers.py": HELPER}, 2), "get")
    assert get() == ("Text.", 4, True)


def test_a_failed_import_is_reported_at_its_line(tmp_path):
    get = load_from_file(write_folder(tmp_path, {"main.py": LAZY}, 0), "get")
    with pytest.raises(ModuleNotFoundError, match="layers") as caught:
        get()
    assert str(caught.traceback[-1].statement).strip() == "import layers"


def test_installed_packages_take_precedence(tmp_path):
    files = {"main.py": "import json, numpy\nget = lambda: (json.dumps(1), numpy.sqrt(4))"}
    files |= {"json.py": "", "numpy.py": ""}
    assert load_from_file(write_folder(tmp_path, files, 0), "get")() == ("1", 2)


def test_plain_pickle_works_for_the_latest_folder(tmp_path):
    files = {"main.py": "from layers import Thing as get", "layers.py": HELPER}
    thing = load_both(tmp_path, files)[1]()
    assert pickle.loads(pickle.dumps(thing)).value == 2


def test_files_of_packages_without_init_are_part_of_the_experiment(tmp_path):
    main = write_folder(tmp_path, LAYOUTS["package without __init__"], 1)
    assert imported(main) == [main, tmp_path / "nets" / "deep" / "layers.py"]


TORCH_TASK = {
    "main.py": """import torch
def make():
    from layers import Net
    return Net(), torch.nn.CrossEntropyLoss(), [(torch.ones(4), i % 2) for i in range(20)]
""",
    "layers.py": """import torch
class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(4, {value}), torch.nn.Linear({value}, 2))
    def forward(self, x):
        from sizes import WIDTH
        return self[1](self[0](x).reshape(len(x), WIDTH))
""",
    "sizes.py": "WIDTH = {value}",
}


@pytest.mark.parametrize("engine", ["virtual", pytest.param("ray", marks=pytest.mark.wide)])
def test_torch_task_files_with_same_named_helpers(tmp_path, engine):
    for width, parameters in ((1, 9), (9, 65)):
        main = write_folder(tmp_path / f"v{width}", TORCH_TASK, width)
        result = offbeat.run(f"torch:{main}", "pure", 2, stop={"steps": 2}, engine=engine)
        assert len(result.x) == parameters
