"""A process that restores a script's state computes what the script would."""

import os
import pickle
import platform
import random
import sys
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest
import torch
from projects import open_project

from offbeat.core.errors import ConfigError
from offbeat.core.own_modules import refers_to_user_code
from offbeat.core.script_state import ScriptState, Transfer
from offbeat.workers.tasks import quadratic

HEADER = "import argparse, dataclasses, enum, functools, importlib, os, threading, types, torch\n"
CONFIG = "SCALE = 1\ncfg = {'scale': 1}\n"
# The module ``net``, and what the script does. Then ``net.f()``, or the script's ``f()``, is 2.
CHANGES = {
    "global": ("S = 1\ndef f(): return S", "net.S = 2"),
    "new global": ("def f(): return S", "net.S = 2"),
    "imported dict": ("from conf import cfg\ndef f(): return cfg['scale']", "net.cfg['scale'] = 2"),
    "by getattr": ("import conf\ndef f(): return getattr(conf, 'scale'.upper())", "conf.SCALE = 2"),
    "late import": ("def f():\n from conf import SCALE\n return SCALE", "conf.SCALE = 2"),
    "dynamic import": ("def f(): return importlib.import_module('conf').SCALE", "conf.SCALE = 2"),
    "relative import": ("from pack.use import f", "import pack.conf; pack.conf.SCALE = 2"),
    "script's function": ("", "conf.SCALE = 2\ndef f():\n import conf\n return conf.SCALE"),
    "class attribute": ("class A:\n class B: s = 1\ndef f(): return A.B.s", "net.A.B.s = 2"),
    "function attribute": ("def f(): return f.s\nf.s = 1", "net.f.s = 2"),
    "default": ("c = [1]\ndef f(c=c): return c[0]", "net.c[0] = 2"),
    "static default": (
        "c = [1]\nclass A:\n @staticmethod\n def f(*, c=c): return c[0]\nf = A.f",
        "net.c[0] = 2",
    ),
    "closure": (
        "def make(s):\n def put(v):\n  nonlocal s; s = v\n return put, lambda: s\n"
        "put, get = make(0)\ndef f():\n s = get(); put(2 * s); t = get(); put(s); return t",
        "net.put(1)",
    ),
    "patched function": ("def g(): return 1\ndef f(): return g()", "net.g = lambda: 2"),
    "wrapped function": (
        "def g(): return 1\ndef f(): return g()",
        "import functools; g = net.g; net.g = functools.wraps(g)(lambda: 2 * g())",
    ),
    "patched method": (
        "class A:\n def __call__(self): return 1\ndef f(): return A()()",
        "net.A.__call__ = lambda self: 2",
    ),
    "patched class": (
        "class A:\n def g(self): return 1\ndef f(): return A().g()",
        "class B(net.A):\n def g(self): return 2 * super().g()\nnet.A = B",
    ),
    "code chosen at import": (
        "import conf\nif conf.SCALE == 1:\n def f(): return 1\nelse:\n def f(): return 2",
        "conf.SCALE = 2; net.importlib.reload(net)",
    ),
    "dataclass": (
        "@dataclasses.dataclass(frozen=True)\nclass C:\n s: int = 1\n"
        " more: list = dataclasses.field(default_factory=list)\n"
        "c = C()\ndef f(): return dataclasses.replace(c).s + len(C().more)",
        "net.c = net.C(2)",
    ),
    "enum": (
        "E = enum.Enum('E', 'a b')\ne = E.a\ndef f(): return 1 + (e is E.b)",
        "net.e = net.E.b",
    ),
    "forwarding object": (
        "class C:\n def __init__(self): self.d = {'s': 1}\n"
        " def __getattr__(self, name): return self.d[name]\nc = C()\ndef f(): return c.s",
        "net.c.d['s'] = 2",
    ),
    "attribute dict": (
        "class C(dict):\n __getattr__ = dict.__getitem__\nc = C(s=1)\ndef f(): return c.s",
        "net.c['s'] = 2",
    ),
    "dict that is its attributes": (
        "class C(dict):\n def __init__(self): self.__dict__ = self\n"
        "c = C()\ndef f(): return min(c.s, c['s'])",
        "net.c.s = 2",
    ),
    "beside a lock": (
        "c = argparse.Namespace(d={'s': 1, 'lock': threading.Lock()})\ndef f(): return c.d['s']",
        "net.c.d['s'] = 2",
    ),
    "tensor": ("t = torch.ones(1)\ndef f(): return t.item()", "net.t.mul_(2)"),
    "dtype": ("T = torch.int8\ndef f(): return T.itemsize", "net.T = net.torch.int16"),
    "drawn at import": ("r = os.urandom(8)", "r = net.r\ndef f(): return 1 + (r == net.r)"),
    "shared with the value": (
        "layer = torch.nn.Linear(1, 1)\nweights = [layer.weight]",
        "layer = net.layer\ndef f(): return 1 + (net.weights[0] is layer.weight)",
    ),
    "sentinel": (
        "NONE = object()\ndef g(a, b=NONE): return (a is NONE) + (b is NONE)",
        "a = net.NONE\ndef f(): return net.g(a)",
    ),
    "read while unpickling": (
        "S = 1\nclass A:\n s = 2\n def __call__(self): return self.s\n"
        " def __setstate__(self, state): self.s = S",
        "net.S = 2; f = net.A(); f.s = 2",
    ),
    "environment": (
        "from os import environ\ndef f(): return int(environ['S']) * (environ is os.environ)",
        "net.environ['S'] = '2'",
    ),
    "opened on first use": (
        "ready, lock = False, None\ndef f():\n global ready, lock\n"
        " if not ready: ready, lock = True, threading.Lock()\n with lock: return 2",
        "net.f()",
    ),
    "unchanged but not picklable": (
        "class A:\n def __getstate__(self): return {}\na = A(); a.s = 2\ndef f(): return a.s",
        "",
    ),
    "autograd function": (
        "class G(torch.autograd.Function):\n s = 1\n"
        " @staticmethod\n def forward(ctx, x): return x + 0\n"
        " @staticmethod\n def backward(ctx, g): return G.s * g\n"
        "def f():\n x = torch.ones((), requires_grad=True); G.apply(x).backward(); return x.grad",
        "net.G.s = 2",
    ),
}


def capture(folder, source, script):
    """Run a script on a project; return its pickled state, and what its function returns."""
    with patch.dict(os.environ), open_project(folder, **list_sources(source)) as load:
        names = {"__name__": "__main__", "conf": load("conf"), "net": load("net")}
        exec(script, names)
        function = names.get("f") or names["net"].f
        return pickle.dumps(ScriptState(function)), function()


def list_sources(source):
    use = "def f():\n from . import conf\n return conf.SCALE"
    return {"net": HEADER + source, "conf": CONFIG, "pack__conf": CONFIG, "pack__use": use}


@contextmanager
def restore(folder, source, data, host=None):
    """Restore a state as another process would, which has not imported the project."""
    with patch.dict(os.environ), open_project(folder, **list_sources(source)):
        with (
            patch("os.getpid", return_value=-1),
            patch("platform.node", return_value=host or platform.node()),
        ):
            restored = pickle.loads(data).restore()
        yield restored


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_an_own_module_arrives(name, tmp_path):
    source, script = CHANGES[name]
    data, expected = capture(tmp_path, source, script)
    with restore(tmp_path, source, data) as restored:
        assert (expected, restored.value(), restored.warnings) == (2, 2, [])


def test_a_variable_that_cannot_arrive_is_named(tmp_path):
    source = "class A:\n def __setstate__(self, state): 1 / 0\nS = 1\ndef f(): return S"
    script = "net.a = net.A(); net.a.s = 2; net.S = 2; net.lock = net.threading.Lock()"
    with restore(tmp_path, source, capture(tmp_path, source, script)[0]) as restored:
        assert restored.value() == 2
        assert "net.a (ZeroDivisionError" in restored.warnings[0]
        assert "net.lock (cannot pickle" in restored.doubts


GENERATORS = {
    "Generator": "np.random.default_rng()",
    "RandomState": "np.random.RandomState()",
    "Random": "random.Random()",
    "torch": "torch.Generator().manual_seed(int.from_bytes(os.urandom(4)))",
}
HOLDERS = {
    "alone": "rng = {}",
    "in containers": "rng = {{'all': [({},)]}}",
    "in an object": "rng = types.SimpleNamespace(inner={})",
    "beside a lock": "rng = [threading.Lock(), {}]",
    "as a default": "def rng(generator={}): pass",
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("generator", GENERATORS)
def test_a_replaced_generator_is_a_warning_whose_advice_works(
    generator, holder, tmp_path, monkeypatch
):
    line = HOLDERS[holder].format(GENERATORS[generator])
    source = f"import random, numpy as np\n{line}\ndef f(): pass"
    with restore(tmp_path, source, capture(tmp_path, source, "")[0]) as restored:
        (warning,) = restored.warnings
    assert "random generator in net.rng" in warning
    monkeypatch.setenv("OFFBEAT_KEEP_GLOBALS", warning.split('"')[1])
    with restore(tmp_path, source, capture(tmp_path, source, "")[0]) as restored:
        assert (restored.warnings, restored.replaced) == ([], [])


def test_generators_that_are_equal_or_seeded_by_each_job_are_no_warning(tmp_path):
    source = (
        "import random, numpy as np\nrng = np.random.default_rng(0)\n"
        "c = {'draw': random.gauss, 'rand': np.random.rand, 's': 1}\ndef f(): pass"
    )
    with restore(tmp_path, source, capture(tmp_path, source, "net.c['s'] = 2")[0]) as restored:
        assert restored.warnings == []


@pytest.mark.parametrize(
    ("kept", "replaced"),
    [
        ("", "net.HOST, net.S"),
        ("net.HOST", "net.S"),
        ("other, *.HOST", "net.S"),
        ("net.HO", "net.HOST, net.S"),
        ("net", ""),
        ("*", ""),
    ],
)
def test_each_replaced_name_is_listed_unless_it_is_kept(kept, replaced, tmp_path, monkeypatch):
    monkeypatch.setenv("OFFBEAT_KEEP_GLOBALS", kept)
    source = "HOST = os.urandom(8)\nS = SAME = 1\ndef f(): return HOST, S"
    data, (host, _) = capture(tmp_path, source, "net.S = 2")
    monkeypatch.delenv("OFFBEAT_KEEP_GLOBALS")  # only the sender needs it
    with restore(tmp_path, source, data) as restored:
        own_host, scale = restored.value()
    assert (own_host == host, scale == 2) == ("HOST" in replaced, "net.S" in replaced)
    assert [f"value of {replaced}. " in one for one in restored.replaced] == [True] * bool(replaced)


def test_a_switch_that_names_no_variable_is_refused(monkeypatch):
    monkeypatch.setenv("OFFBEAT_KEEP_GLOBALS", "1")
    with pytest.raises(ConfigError, match=r'OFFBEAT_KEEP_GLOBALS: "1" .* "\*" for all'):
        ScriptState()


def test_what_the_code_does_not_use_stays_behind(tmp_path):
    script = "conf.SCALE = net.os.environ['TOKEN'] = 'private'"
    data, _ = capture(tmp_path, "RAW = bytes(2**25)\ndef f(): pass", script)
    assert b"private" not in data
    assert len(data) < 10**5


def test_another_machine_keeps_the_paths_and_devices_that_it_finds(tmp_path):
    source = (
        "USE_CUDA = torch.cuda.is_available()\n"
        "c = {'device': 'cuda' if USE_CUDA else 'cpu', 'root': os.path.dirname(__file__)}\n"
        "c['data'] = c['root'] + '/small'\ndef f(): return USE_CUDA, c"
    )
    with patch("torch.cuda.is_available", return_value=False):
        data, _ = capture(tmp_path / "head", source, "net.c['data'] = '/large'")
    with (
        patch("torch.cuda.is_available", return_value=True),
        restore(tmp_path / "node", source, data, host="another") as restored,
    ):
        expected = {"device": "cuda", "root": str(tmp_path / "node"), "data": "/large"}
        assert restored.value() == (True, expected)


def send(value, **options):
    data = pickle.dumps(ScriptState(value, Transfer(**options)))
    return pickle.loads(data).restore().value, len(data)


def test_the_global_generators_stay_those_that_a_job_seeds():
    drawers = [random.gauss, random.random, np.random.rand, torch.default_generator]
    assert send(drawers)[0] == drawers


def test_a_function_within_a_built_in_part_is_user_code():
    assert not refers_to_user_code([quadratic(3), torch.nn.Linear(2, 2)])
    assert refers_to_user_code([quadratic(3), {"schedule": send}])


# -- Memory-mapped files ---------------------------------------------------------------------------

VALUES = np.arange(2**20, dtype=np.float32).reshape(1024, -1)


def map_saved_tensor(path):
    torch.save(torch.tensor(VALUES), path)
    return torch.load(path, mmap=True)


VIEWS = {
    "read-only": lambda path: np.load(path, "r"),
    "strided": lambda path: np.load(path, "r+")[900:3:-2, 5:].T,
    "plain array": lambda path: np.asarray(np.load(path, "c"))[7:],
    "offset": lambda path: np.memmap(path, np.uint16, "r", offset=70_002),
    "from_numpy": lambda path: torch.from_numpy(np.load(path, "r+")[3:])[:, 1:],
    "from_file": lambda path: torch.from_file(str(path), size=2**20, dtype=torch.int32),
    "torch.load": map_saved_tensor,
}
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists its mappings")


@pytest.fixture
def path(tmp_path):
    np.save(tmp_path / "two words.npy", VALUES)
    return tmp_path / "two words.npy"


@on_linux
@pytest.mark.parametrize("name", VIEWS)
def test_a_mapped_file_is_mapped_again_and_never_written(name, path):
    view = VIEWS[name](path)
    before = path.read_bytes()
    (whole, part), nbytes = send([view, view[5:]])
    assert nbytes < 10**5
    assert type(whole) is type(view)
    np.testing.assert_array_equal(whole, view)
    np.testing.assert_array_equal(part, view[5:])
    whole[:] = 0
    assert path.read_bytes() == before


@pytest.mark.parametrize("why", ["modified", "removed", "replaced", "computed", "not shared"])
def test_values_that_the_receiver_would_not_find_in_the_file_are_copied(why, path):
    view = np.load(path, "c")
    if why == "modified":
        view[500, 3] = -1
    if why in ("removed", "replaced"):
        path.unlink()
    if why == "replaced":
        np.save(path, -VALUES)
    if why == "computed":
        view = view.astype(np.float64)
    received, nbytes = send(view, is_shared=lambda file: why != "not shared")
    assert nbytes > view.nbytes
    np.testing.assert_array_equal(received, view)


@on_linux
def test_a_file_that_is_replaced_during_the_run_is_refused(path):
    view = np.load(path, "r")
    state = ScriptState(view)
    path.unlink()
    np.save(path, -VALUES)
    os.utime(path, (0, 0))
    with pytest.raises(ConfigError, match=r"words\.npy is missing .* or was replaced"):
        state.restore()
