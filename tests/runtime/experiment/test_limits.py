"""Oversize settings are refused before anything is allocated, by the name of the setting."""

import importlib
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest

import offbeat
from offbeat import ConfigError
from offbeat.core import deadline, limits
from offbeat.runtime.experiment.loading import from_table, read
from offbeat.runtime.studies.study import Study

SERVER = {"task": "quadratic(2)", "algorithm": "pure"}
GOSSIP = SERVER | {"algorithm": "dsgd"}
HUNDRED = list(range(1, 101))


def nest(depth):
    value = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.fixture
def _two_gigabytes(tmp_path, monkeypatch):
    """The process seems to have 2 GB, and the test fails if it allocates 20 MB."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(limits, "find_memory_limit", lambda: 2 * 10**9)
    from_table(GOSSIP | {"task": "mlp:iris", "topology": "ring"})  # imports and builds validators
    importlib.import_module("sklearn.datasets")
    tracemalloc.start()
    yield
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 20e6


@pytest.mark.usefixtures("_two_gigabytes")
@pytest.mark.parametrize(
    ("table", "message"),
    [
        (SERVER | {"fleet": 10**9}, "fleet.workers: 1,000,000,000 workers exceed"),
        (SERVER | {"fleet": 10**8}, "fleet.workers: 100,000,000 workers need at least"),
        (SERVER | {"task": f"quadratic({10**30})"}, 'task "quadratic", dim: .* exceed'),
        (SERVER | {"task": f"quadratic({10**8})"}, "dim=100000000, workers=10 need at least 8.0"),
        (SERVER | {"task": "noisy(mlp(iris, hidden=[99999, 99999]))"}, 'task "mlp": .*hidden='),
        (SERVER | {"task": f"logistic(iris, batch={10**10})"}, "batches of 10,000,000,000"),
        (SERVER | {"work": f"local-steps(steps={10**30})"}, "work: .* local steps exceed"),
        (SERVER | {"work": "compressed(" * 190 + ")" * 190}, "work: 190 levels of nesting"),
        (SERVER | {"stop": {"steps": nest(5000)}}, "stop: 33 levels of nesting"),
        (SERVER | {"fleet": {"speeds": "lognormal({[1]})"}}, "sigma"),
        (GOSSIP | {"topology": "complete:1000000"}, 'topology "complete": .* edges exceed'),
        (GOSSIP | {"topology": "dropout(complete(20000))"}, "199,990,000 edges need at least"),
        (GOSSIP | {"topology": "erdos-renyi:10000"}, 'topology "erdos-renyi": .* need at least'),
        (GOSSIP | {"topology": "torus(100000, 100000)"}, 'topology "torus": .* nodes exceed'),
    ],
)
def test_oversize_experiments_are_refused(table, message):
    with pytest.raises(ConfigError, match=message):
        from_table(table)


@pytest.mark.usefixtures("_two_gigabytes")
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("task = " + "[" * 3000 + "]" * 3000, "e.toml: its lists and tables exceed"),
        ("a." * 100 + "b = 1", "limit of 32 levels of nesting"),
        ('task = "logistic:wide.svm"\nalgorithm = "pure"', "wide.svm: a model and a gradient"),
        ('task = "quadratic"\nalgorithm = "pure"\nfleet = "trace:t.txt"', "at most 200000 hosts"),
    ],
    ids=["brackets", "dots", "features", "nodes"],
)
def test_oversize_files_are_refused(text, message):
    Path("e.toml").write_text(text)
    Path("wide.svm").write_text("1 1:1 2000000000:1\n-1 2:1\n" * 20)
    Path("t.txt").write_text(
        "JobID|NodeList|Start|End|State\n1|a[0-999999]b[0-999999]|1|2|COMPLETED\n"
    )
    with pytest.raises(ConfigError, match=message):
        read(Path("e.toml"))


@pytest.mark.usefixtures("_two_gigabytes")
@pytest.mark.parametrize(
    ("study", "message"),
    [
        ({"grid": {f"fleet.{key}": HUNDRED for key in "abcd"}}, "100,000,000 cells exceed"),
        ({"tune": {"grid": {f"algorithm.{key}": HUNDRED for key in "abcd"}}}, "tune and seeds"),
        ({"seeds": 10**9}, "seeds: 1,000,000,000 seeds exceed"),
    ],
)
def test_oversize_studies_are_refused(study, message):
    with pytest.raises(ConfigError, match=message):
        Study({"experiment": SERVER, **study})


@pytest.mark.usefixtures("_two_gigabytes")
def test_a_run_whose_models_do_not_fit_leaves_no_folder():
    with pytest.raises(ConfigError, match="10,000 workers with a model of 100,000 parameters"):
        offbeat.run("saddle(100000)", "dsgd", 10_000, "ring", folder="r")
    assert not Path("r").exists()


@pytest.mark.wide
def test_a_million_workers_and_ten_billion_parameters_are_within_the_limits():
    class Large:
        workers, dim = 10**6, 10**10
        initial = gradient = evaluate = None

    (experiment,) = from_table(GOSSIP | {"task": Large(), "topology": "ring", "fleet": 10**6})
    assert (experiment.topology.n, experiment.task.dim) == (10**6, 10**10)


def test_the_limit_of_the_address_space_counts():
    code = (
        "import resource; from offbeat.core.limits import find_memory_limit;"
        "resource.setrlimit(resource.RLIMIT_AS, (2**31, 2**31)); print(find_memory_limit())"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    assert 0 < int(done.stdout) < 2**31


@pytest.mark.cover
@pytest.mark.each(3)
@pytest.mark.parametrize("folder", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "pure"},
        {"algorithm": "local-sgd"},
        {"algorithm": f"scaffold(steps={10**12})", "work": None},
        {"algorithm": "dsgd", "topology": "ring"},
        pytest.param(
            {"algorithm": "dsgd", "topology": "ring", "engine": "ray", "clock": "virtual"},
            marks=pytest.mark.wide,
        ),
        {"algorithm": "dsgd", "topology": "ring", "mode": "asynchronous"},
        {
            "algorithm": "local-sgd",
            "optimizer": "SGD(lr=0.01)",
            "work": "local-steps(steps=1000000)",
        },
    ],
)
def test_wall_time_ends_a_job_of_very_many_steps(tmp_path, monkeypatch, options, folder):
    monkeypatch.setattr(deadline, "MIN_GRACE_S", 0.05)
    options = {"work": f"local-steps(sgd(lr=0.01), steps={10**12})", **options}
    place = tmp_path if folder else None
    result = offbeat.run("quadratic(2)", fleet=3, stop={"wall_s": 0.05}, folder=place, **options)
    assert (result.reason, result.final["step"]) == ("wall time", 0)
    assert "which was abandoned" in result.notes[0]
