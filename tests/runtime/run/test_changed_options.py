"""``resume(changed=True)`` applies an edited option of the method, or refuses it."""

import tomllib

import numpy as np
import pytest
import tomli_w
from servers import METHODS, WORKS, N, make

import offbeat
from offbeat.algorithms.server.method import Finisher, Method, Schedule, StepSize
from offbeat.runtime.run.changed_options import EDITABLE
from offbeat.workers.tasks import quadratic

CUSTOM = """
class Decaying:
    def __init__(self, lr: float = 0.1, decay: float = 1.0):
        self.lr = lr
        self.decay = decay

    def arrive(self, server, update):
        server.apply(self.lr * update.payload)
        self.lr *= self.decay
        server.assign(update.worker)
"""


def run_and_edit(folder, method, old, new):
    result = offbeat.run("quadratic(5)", method, 1, stop={"steps": 5}, folder=folder)
    path = folder / "experiment.toml"
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
    return result


@pytest.mark.parametrize("method", ["pure", "shuffled", "minibatch", "mine.py:Decaying"])
def test_an_edited_learning_rate_applies_from_the_checkpoint_on(method, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(CUSTOM)
    first = run_and_edit(tmp_path / "run", f"{method}(lr=0.1)", "lr = 0.1", "lr = 0.3")
    offbeat.resume("run", changed=True, overrides=["stop.steps=7"])
    resumed = offbeat.resume("run", overrides=["stop.steps=9"])
    expected = first.x
    for _ in range(4):
        gradient = first.experiment.task.gradient(expected[None], np.array([0]), np.array([0]))[1]
        expected = expected - 0.3 * gradient[0]
    np.testing.assert_allclose(resumed.x, expected, rtol=1e-12)


def test_an_option_that_the_method_has_changed_since_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(CUSTOM)
    run_and_edit(tmp_path / "run", "mine.py:Decaying(decay=0.9)", "lr = 0.1", "lr = 0.3")
    with pytest.raises(offbeat.ConfigError, match=r"mid-run: algorithm\.lr is 0\.3, and was 0\.1"):
        offbeat.resume("run", changed=True, overrides=["stop.steps=9"])


def test_a_method_built_in_python_keeps_its_attributes_with_a_warning(tmp_path):
    def build(lr):
        return Method(Schedule(Finisher()), [StepSize(lr)])

    offbeat.run(quadratic(5, workers=1), build(0.1), stop={"steps": 5}, folder=tmp_path)
    result = offbeat.resume(
        tmp_path, algorithm=build(0.3), changed=True, overrides=["stop.steps=9"]
    )
    assert any("restored from the checkpoint" in note for note in result.notes)


def test_an_option_that_shapes_the_state_is_refused(tmp_path):
    run_and_edit(tmp_path, "streaming-diloco(fragments=2)", "fragments = 2", "fragments = 3")
    with pytest.raises(offbeat.ConfigError, match=r"algorithm\.fragments is 3, and was 2"):
        offbeat.resume(tmp_path, changed=True, overrides=["stop.steps=9"])


class StopBeforeTheFirstStep:
    def on_evaluation(self, row):
        raise KeyError


@pytest.mark.each(10)
@pytest.mark.parametrize("name", METHODS)
def test_an_edit_before_the_first_step_equals_a_new_run_or_is_refused(name, tmp_path):
    options = make(name).spec.options
    edits = {key: options[key] / 2 for key in EDITABLE if isinstance(options.get(key), float)}
    settings = {"work": WORKS.get(name), "stop": {"steps": 30}, "fleet": f"{N} 1..3"}
    task = "quadratic(5, noise=0.1)"
    expected = offbeat.run(task, make(name, **edits), **settings).x
    with pytest.raises(KeyError):
        offbeat.run(
            task, make(name), folder=tmp_path, callbacks=[StopBeforeTheFirstStep()], **settings
        )
    path = tmp_path / "experiment.toml"
    table = tomllib.loads(path.read_text())
    table["algorithm"] |= edits
    path.write_text(tomli_w.dumps(table))
    if make(name, **edits).default_work != make(name).default_work:
        with pytest.raises(offbeat.ConfigError, match="only sets the default work"):
            offbeat.resume(tmp_path, changed=True)
    elif make(name, **edits).compatible_work == make(name).compatible_work:
        np.testing.assert_array_equal(offbeat.resume(tmp_path, changed=True).x, expected)
    else:  # the option is also part of the stored work
        with pytest.raises(offbeat.ConfigError, match="its workers must do"):
            offbeat.resume(tmp_path, changed=True)
