"""The race of ``benchmarks/race.py`` runs, on stragglers and links that are as slow as stated."""

import json
import math
import os
import subprocess
import sys
import warnings
from pathlib import Path
from unittest.mock import patch

import pytest
from namespaces import needed

from offbeat.workers.data.images import SYSTEM_FOLDERS

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "race.py"
IMAGES = Path(SYSTEM_FOLDERS["fashion-mnist"])


@needed
@pytest.mark.soak
@pytest.mark.skipif(not IMAGES.exists(), reason="needs the package dataset-fashion-mnist")
def test_the_quick_race_trains_on_a_slow_cluster(tmp_path):
    pytest.importorskip("torch")
    output = subprocess.check_output([sys.executable, SCRIPT, "--quick"], cwd=tmp_path, timeout=300)
    figures = json.loads(output.splitlines()[-1])["figures"]
    ddp = figures["DDP"]
    # Each of 24 steps waits 0.2 s for the stragglers, and 0.2 s for the links.
    assert ddp["predicted_s"] == pytest.approx(24 * 0.4)
    assert ddp["seconds"] > 0.9 * ddp["predicted_s"]
    assert figures["async-diloco"]["seconds"] < ddp["seconds"]
    assert figures["async-allreduce, int4"]["seconds"] < ddp["seconds"]
    assert all(one["loss"] < 0.8 * math.log(10) for one in figures.values())


ON_ZEROMQ = """
from race import CONTENDERS, Results, Run, enter_cluster
from race_settings import Contender

enter_cluster(8)
CONTENDERS["pure"] = Contender(method="pure", is_on_zmq=True, steps_on_server=True)  # as advice.py
outcome = Results(None).measure_run(Run("non-IID", "pure", "stragglers", 0.005, 24, 1))
print(outcome.seconds, outcome.loss)
"""


@needed
@pytest.mark.soak
@pytest.mark.skipif(not IMAGES.exists(), reason="needs the package dataset-fashion-mnist")
def test_the_quick_race_on_zeromq_trains_on_sleeping_workers():
    command = [sys.executable, "-c", ON_ZEROMQ]
    output = subprocess.check_output(command, cwd=SCRIPT.parent, timeout=300)
    seconds, loss = map(float, output.split()[-2:])
    assert seconds > 8 * 24 / (6 / 0.05 + 2 / 0.2)
    assert loss < 0.8 * math.log(10)


SAME_LOSSES = """
from race import DDP, POWER_SGD, Results, Run, enter_cluster, simplify_run

enter_cluster(8)
for name in (DDP, POWER_SGD):
    run = Run("long non-IID", name, "untimed", 0.002, 12, 1)
    assert simplify_run(run).case == "one rank"
    print(*(Results(None).measure_run(one).loss for one in (run, simplify_run(run))))
"""


@needed
@pytest.mark.soak
@pytest.mark.skipif(not IMAGES.exists(), reason="needs the package dataset-fashion-mnist")
def test_one_rank_with_all_batches_has_the_loss_of_eight():
    command = [sys.executable, "-c", SAME_LOSSES]
    output = subprocess.check_output(command, cwd=SCRIPT.parent, timeout=300)
    losses = list(map(float, output.split()))
    assert len(set(losses[::2])) == 2
    assert losses[::2] == pytest.approx(losses[1::2], rel=1e-4)


@pytest.fixture
def race(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.syspath_prepend(SCRIPT.parent)
    with patch.dict(os.environ), warnings.catch_warnings():  # the script limits the threads
        warnings.simplefilter("ignore", DeprecationWarning)  # from torch.distributed.optim
        import race
    return race


def race_power_laws(race, samples, max_steps=math.inf):
    """Return the standings if a method's steps are 4 times faster, and it needs more samples."""
    from race_settings import Outcome

    def measure(run):
        if run.is_timed and run.steps > max_steps:
            raise race.Postponed(run)
        cost, step_s = (1, 0.4) if run.contender == race.DDP else (samples, 0.1)
        loss = (run.steps / cost) ** -0.2 * (1 + abs(run.lr - 0.02)) * (1 + run.seed)
        return Outcome(loss, seconds=run.steps * step_s, step_s=step_s)

    contest = race.Race(measure, "transformer", 600, seeds=2)
    runs = [contest.plan_run(name, "stragglers") for name in (race.DDP, race.ASYNC)]
    return contest.time_runs(runs)


@pytest.mark.parametrize(
    ("samples", "max_steps", "ending"),
    [
        (1.04, math.inf, "(+0.8%) | 60.0 (4.00) | 600 | 60.0 (4.00) |"),
        (1.2 * 1.01**5, math.inf, "| 720‡ | 72.0‡ (3.33) |"),
        (2.5 * 1.01**5, math.inf, "| 1500‡ | 150.0‡ (1.60) |"),
        (4, math.inf, "| over 1800 | not reached: 0.737 |"),
        (2, 600, "| 60.0 (4.00) |  | not run |"),
    ],
)
def test_the_report_of_a_known_power_law(race, capsys, samples, max_steps, ending):
    standings = race_power_laws(race, samples, max_steps)
    race.print_standings(standings)
    output = capsys.readouterr().out
    assert "| DDP | 0.02 | 0.696 | 240.0† (1.00) |" in output
    assert ending in output
    # Speed alone does not meet the aim: the loss must come from DDP's samples.
    assert race.judge_case("stragglers", standings["stragglers"])[1] == (samples == 1.04)


def test_a_race_without_time_makes_no_timed_run(race):
    results = race.Results(None)
    results.deadline_s = 0
    with pytest.raises(race.Postponed):
        results.measure_run(race.Run("cnn", race.DDP, "both", 0.1, 24, 1))


def test_the_report_of_the_slow_ranks_classes(race, capsys):
    from race_settings import Outcome

    def measure(run):
        step_s, accuracy = (0.3, 0.86) if run.contender == race.DDP else (0.1, 0.62)
        return Outcome(0.5, seconds=run.steps * step_s, step_s=step_s, slow_accuracy=accuracy)

    contest = race.Race(measure, "transformer", 600, seeds=2)
    runs = [contest.plan_run(name, "own classes") for name in (race.DDP, race.BALANCED)]
    models = contest.compare_models(runs)
    race.print_models(models)
    output = capsys.readouterr().out
    assert "| allreduce, balance | 0.500 (+0.0%) | 62.0% | 60.0 (3.00) |" in output
    assert race.find_balanced_speed(models, "own classes") == pytest.approx(3)


def test_only_the_stragglers_have_their_classes(race):
    import torch

    labels = torch.arange(700) % 10
    data = torch.utils.data.TensorDataset(torch.nn.functional.one_hot(labels).float(), labels)
    problem = race.PROBLEMS["long own classes"]._replace(load_data=lambda: (data, data))
    shards = problem.divide_rows(8, seed=1)
    assert sorted(torch.cat(shards).tolist()) == list(range(700))
    own = problem.draw_own_classes(seed=1).tolist()
    classes = [set(labels[rows].tolist()) for rows in shards]
    assert classes == [set(range(10)) - set(own)] * 6 + [{one} for one in own]

    model = torch.nn.Linear(10, 10, bias=False)
    model.weight.data = torch.eye(10)
    model.weight.data[own[0], own[0]] = -1  # it mistakes only this class
    assert problem.evaluate_own_classes(model, seed=1) == 0.5
