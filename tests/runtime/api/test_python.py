"""The Python API: results, callbacks, argument types, progress and studies."""

import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
from scipy import sparse
from torch import nn

import offbeat
from offbeat.algorithms.server import pure
from offbeat.runtime.api import shown
from offbeat.runtime.cli import commands as cli
from offbeat.runtime.experiment.metrics import METRICS, list_columns
from offbeat.workers.tasks import TorchTask

RUN = {"task": "quadratic(5)", "algorithm": "pure", "fleet": 4, "stop": {"steps": 20}}
GOSSIP = RUN | {"algorithm": "dsgd", "topology": "ring"}


class Tied(nn.Module):
    """Two layers with one weight, a buffer, and a parameter that is frozen."""

    def __init__(self, scale):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2)
        self.second.weight = self.first.weight
        self.last.bias.requires_grad_(False)
        self.register_buffer("scale", torch.tensor(scale))

    def forward(self, x):
        return self.last(self.second(self.first(x))) * self.scale


def test_result_model_reproduces_the_final_loss():
    inputs, targets = torch.eye(4), torch.arange(4) % 2
    data = torch.utils.data.TensorDataset(inputs, targets)
    task = TorchTask(Tied(3.0), nn.functional.cross_entropy, data, workers=2)
    result = offbeat.run(task, "pure", 2, stop={"steps": 30})
    for module in (result.model(), result.model(Tied(1.0))):
        loss = nn.functional.cross_entropy(module(inputs), targets)
        assert loss.item() == pytest.approx(result.final["loss"], rel=1e-5)
        assert module.first.weight is module.second.weight
    with pytest.raises(offbeat.ConfigError, match=r"differs from the run's: .*first.weight"):
        result.model(nn.Linear(4, 2))
    with pytest.raises(offbeat.ConfigError, match="no torch module"):
        offbeat.run(**RUN).model()


@pytest.mark.wide
def test_a_result_converts_to_a_dataframe_and_to_html():
    result = offbeat.run(**RUN, evaluate={"steps": 7})
    assert result.frame()["step"].tolist() == [0, 7, 14, 20]
    assert "<td>20</td>" in result._repr_html_()
    assert "image/png" in result._repr_html_()


@pytest.mark.parametrize("settings", [RUN, GOSSIP], ids=["server", "gossip"])
def test_callbacks_receive_start_evaluations_and_end(settings, tmp_path):
    told = []

    class Listener:
        def on_start(self, experiment, folder):
            told.append((experiment.fleet.workers, folder))

        def on_evaluation(self, row):
            told.append(row.pop("step"))

        def on_end(self, result):
            told.append(result)

    options = {"evaluate": {"steps": 10}, "callbacks": [Listener()]}
    result = offbeat.run(**settings, **options, folder=tmp_path / "run")
    assert told == [(4, tmp_path / "run"), 0, 10, 20, result]
    assert result.metrics[0]["step"] == 0  # each callback gets a copy of the row
    with pytest.raises(offbeat.Diverged):
        offbeat.run(**RUN | {"algorithm": "pure(lr=1e200)"}, **options)
    assert told[-1] is None


W = np.full((4, 4), 0.25)
GRAPHS = [sparse.csr_matrix(W), sparse.coo_array(W), torch.tensor(W), W.tolist(), tuple(W)]


def test_arrays_tensors_and_paths_are_accepted_as_arguments(tmp_path):
    known = offbeat.run(**GOSSIP | {"topology": W}).x
    for graph in GRAPHS:
        assert np.array_equal(offbeat.run(**GOSSIP | {"topology": graph}).x, known)
    nx.write_edgelist(nx.cycle_graph(4), tmp_path / "ring.txt", data=False)
    ring = offbeat.run(**GOSSIP | {"topology": tmp_path / "ring.txt"}).x
    assert np.array_equal(ring, offbeat.run(**GOSSIP).x)
    with pytest.raises(offbeat.ConfigError, match="n rows of n numbers"):
        offbeat.run(**GOSSIP | {"topology": [[1.0], [0.5, 0.5]]})
    speeds = np.array([1.0, 2.0, 3.0])
    fleet = offbeat.Fleet(workers=np.int64(3), speeds=speeds)
    method = pure(lr=np.float32(0.5), wait=torch.tensor(2))
    assert str(method.spec) == "pure(lr=0.5, wait=2)"
    folder, stop = tmp_path / "run", {"steps": np.int32(20)}
    result = offbeat.run("quadratic(5)", method, fleet, stop=stop, seed=np.uint8(3), folder=folder)
    assert np.array_equal(offbeat.replay(folder).x, result.x)  # all of it can be stored in a file


MISTAKES = [
    ({"task": "quadratik(5)"}, "--task quadratik(5)"),
    ({"algorithm": "pure(lr=-1)"}, "--algorithm pure(lr=-1)"),
    ({"algorithm": "dsgd"}, "--algorithm dsgd"),
    ({"fleet": {"workers": 4, "speeds": "fast"}}, "--workers 4 --speeds fast"),
    ({"stop": {"step": 5}}, "--set stop.step=5"),
    ({"seed": "x"}, "--set seed=x"),
]


@pytest.mark.parametrize(("options", "words"), MISTAKES, ids=[words for _, words in MISTAKES])
def test_python_and_the_command_line_give_the_same_error(options, words, monkeypatch, capsys):
    given = {"task": "quadratic(5)", "algorithm": "pure"} | options
    with pytest.raises(offbeat.ConfigError) as error:
        offbeat.run(**given)
    whole = [f"--{key}={given[key]}" for key in ("task", "algorithm") if f"--{key}" not in words]
    monkeypatch.setattr(sys, "argv", ["offbeat", "run", *whole, *words.split()])
    with pytest.raises(SystemExit):
        cli.main()
    assert capsys.readouterr().err == f"offbeat: {error.value}\n"


@pytest.mark.parametrize("given", [{"stop": {"steps": 40}}, {"evaluate": {}}, {"files": {}}])
def test_resume_refuses_new_settings(tmp_path, given):
    """Otherwise its experiment.toml would describe another run."""
    offbeat.run(**RUN, folder=tmp_path / "run")
    for go_on in (offbeat.resume, offbeat.replay):
        with pytest.raises(offbeat.ConfigError, match=f'"{next(iter(given))}" cannot be given'):
            go_on(tmp_path / "run", **given)


@pytest.mark.parametrize("run", [RUN, GOSSIP])
def test_every_recorded_metric_has_a_title(run):
    assert list_columns(offbeat.run(**run).final).keys() <= METRICS.keys()


def test_an_interrupted_run_logs_a_warning(tmp_path, caplog):
    class Stop:
        def on_evaluation(self, row):
            if row["step"]:
                signal.raise_signal(signal.SIGTERM)

    result = offbeat.run(**RUN, evaluate={"steps": 5}, folder=tmp_path / "cut", callbacks=[Stop()])
    assert (result.reason, result.final["step"]) == ("interrupted", 5)
    (warning,) = (r.getMessage() for r in caplog.records if r.levelname == "WARNING")
    assert warning == "the run was interrupted; its result covers only the steps so far"


def test_a_notebook_shows_a_progress_bar(monkeypatch):
    seen = []
    cell = SimpleNamespace(update=seen.append)
    shell = SimpleNamespace(HTML=str, display=lambda text, display_id: seen.append(text) or cell)
    python = SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=None))
    monkeypatch.setitem(sys.modules, "IPython", python)
    monkeypatch.setitem(sys.modules, "IPython.display", shell)
    monkeypatch.setattr(shown, "BAR_DELAY_S", 0.0)
    monkeypatch.setattr(shown, "NOTEBOOK_REFRESH_S", 0.0)
    with shown.open_progress(True, "a < b") as progress:
        progress(0.25)
        progress(0.5)
    assert seen[0].startswith("a &lt; b <progress value=0.25>")
    assert len(seen) == 3
    assert seen[-1] == ""  # nothing is left


@pytest.mark.wide
def test_a_study_runs_from_a_python_table(tmp_path):
    table = {
        "seeds": np.arange(2),
        "experiment": {"task": "quadratic(3)", "stop": {"steps": 30}},
        "grid": {"algorithm": ["pure", "shuffled"], "fleet.workers": np.array([3, 5])},
    }
    found = offbeat.study(table, tmp_path / "study", jobs=1)
    assert len(found.frame()) == 8
    heads, _, lines = found.summary()
    assert (heads[:2], len(lines)) == (["algorithm", "fleet.workers"], 4)
    assert found._repr_html_().count("<tr>") == 5
    assert Path(found.folder, "results.csv").exists()
