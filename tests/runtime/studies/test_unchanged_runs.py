"""Real runs of an unchanged DDP script in a study and in advise."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.report.collection import collect_runs
from offbeat.runtime.report.report import collect_data
from offbeat.runtime.studies.lines import decode_line
from offbeat.runtime.studies.race import TimeToBeat
from offbeat.runtime.studies.runner import _make_job
from offbeat.runtime.studies.script_cell import run_script_cells
from offbeat.runtime.studies.study import Study

SCRIPT = """
import os, sys
from pathlib import Path
import torch, torch.distributed as dist

dist.init_process_group("gloo")
snapshot = sys.argv[1] if sys.argv[1:] else "snapshot.pt"
model = torch.nn.Linear(1, 1, bias=False)
model.load_state_dict(torch.load("pretrained.pt"))
first = 0
if os.path.exists(snapshot):
    weights, first = torch.load(snapshot)
    model.load_state_dict(weights)
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.5)
data = torch.ones(32, 1)
loader = torch.utils.data.DataLoader(data, 8, sampler=torch.utils.data.DistributedSampler(data))
for epoch in range(first, 4):
    for inputs in loader:
        optimizer.zero_grad()
        (ddp(inputs).square().mean() / 2).backward()
        optimizer.step()
    dist.all_reduce(torch.ones(1))
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: val loss {abs(model.weight.item())}")
        torch.save((model.state_dict(), epoch + 1), snapshot)
        with (Path(__file__).resolve().parent / "history.txt").open("a") as file:
            file.write(f"{epoch} ")
dist.destroy_process_group()
"""
LOSS = 8 / 2**8


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project" / "package").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("package/train.py").write_text(SCRIPT)
    Path("package/history.txt").write_text("earlier ")
    torch.save({"weight": torch.tensor([[8.0]])}, "pretrained.pt")


def read_project():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def describe_study(command="package/train.py", grid=None, **experiment):
    experiment = {"ddp": command, "fleet": "2 1s", "metric": "val loss", **experiment}
    return {"experiment": experiment, "grid": grid or {}}


@pytest.mark.parametrize(
    ("command", "engine"),
    [
        ("package/train.py", "processes"),
        pytest.param("package.train", "processes", marks=pytest.mark.wide),
        pytest.param("package.train", "ray", marks=pytest.mark.wide),
    ],
)
def test_each_run_begins_afresh_and_leaves_the_project_as_it_was(command, engine, tmp_path):
    before, folder = read_project(), tmp_path / "study"
    table = describe_study(command, {"algorithm": ["ddp", "allreduce"]})
    rows = offbeat.study(table, folder, jobs=1, engine=engine).rows
    assert [(row["error"], row["val_loss"], row["step"]) for row in rows] == [(None, LOSS, 8)] * 2
    assert read_project() == before
    histories = [path.read_text() for path in folder.glob("runs/*/files/package/history.txt")]
    assert histories == ["earlier 0 1 2 3 "] * 2

    data = collect_data([folder])
    assert "The script loads pretrained.pt" in " ".join(data["warnings"])
    line = SCRIPT.splitlines().index("    dist.all_reduce(torch.ones(1))") + 1
    place, call, calls = data["machines"][0]["rows"][0][:3]
    assert (Path(place).name, call, calls) == (f"train.py:{line}", "all_reduce", 4)
    assert offbeat.study(table, folder).reused == 2


@pytest.mark.wide
def test_a_changed_module_repeats_its_runs():
    table = describe_study("package.train")
    offbeat.study(table)
    Path("package/train.py").write_text(SCRIPT.replace("0.5)", "0.75)"))
    assert offbeat.study(table).rows[0]["val_loss"] == 8 / 4**8


@pytest.mark.wide
@pytest.mark.parametrize("epoch", [2, 4], ids=["unfinished", "finished"])
def test_an_earlier_runs_checkpoint_is_not_resumed_silently(epoch):
    torch.save(({"weight": torch.tensor([[1.0]])}, epoch), "snapshot.pt")
    with pytest.raises(ConfigError, match=r"snapshot\.pt"):
        offbeat.study(describe_study())
    Path("snapshot.pt").unlink()
    assert offbeat.study(describe_study()).rows[0]["val_loss"] == LOSS


@pytest.mark.wide
def test_an_absolute_path_is_redirected_in_the_project_and_refused_outside(tmp_path):
    inside, outside = Path("last.pt").absolute(), tmp_path / "last.pt"
    assert offbeat.study(describe_study(f"package/train.py {inside}")).rows[0]["val_loss"] == LOSS
    with pytest.raises(ConfigError, match=f"writes to {outside}, which all runs would share"):
        offbeat.study(describe_study(f"package/train.py {outside}"))
    assert (inside.exists(), outside.exists()) == (False, False)


def run_command(*words):
    done = subprocess.run([sys.executable, "-m", "offbeat", *words], capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.wide
@pytest.mark.parametrize("metric", [[], ["--metric", "accuracy"]], ids=["none", "no match"])
def test_advise_shows_candidates_after_one_run(metric):
    code, output = run_command("advise", "2 1s", "--ddp", "package/train.py", *metric)
    assert code == 2
    assert f"\n    epoch 3: val loss {LOSS}\n" in output
    assert "--metric 'val loss'" in output
    assert len(list(Path("runs").glob("*/runs/*/output.log"))) == 1


@pytest.mark.wide
@pytest.mark.parametrize("is_reduced", [False, True], ids=["of rank 0", "of all ranks"])
def test_advise_refuses_the_loss_of_one_batch(is_reduced):
    script = SCRIPT.replace(
        "(ddp(inputs).square().mean() / 2)",
        "(loss := ddp(inputs).square().mean() / (3 + 4 * dist.get_rank()))",
    )
    if is_reduced:
        script = script.replace("torch.ones(1)", "loss := loss.detach()")
    Path("package/train.py").write_text(script.replace("abs(model.weight.item())", "loss:.5f"))
    code, output = run_command(
        "advise", "2 1s", "--ddp", "package/train.py", "--metric", "val loss"
    )
    assert code == 2
    assert "the loss of a single training batch" in " ".join(output.split())


@pytest.mark.wide
def test_the_advised_line_repeats_the_advised_run():
    fleet = "2 1s stragglers=1x4"
    code, output = run_command("advise", fleet, "--ddp", "package.train", "--metric", "val loss")
    assert code == 0, output
    assert "failed" not in output
    line = next(line for line in output.splitlines() if line.startswith("  offbeat launch "))
    assert "--balance batch-size" in line
    table = collect_data([Path("runs/package.train-advice")])["methods"]
    code, output = run_command(*shlex.split(line)[1:], "--out", "again")
    assert code == 0, output
    (run,) = collect_runs([Path("again")]).runs
    advised = dict(zip([name for name, _ in table["columns"]], table["rows"][0], strict=True))
    assert run.row["time_s"] == pytest.approx(float(advised["seconds"]), rel=1e-3)
    assert run.row["val_loss"] == pytest.approx(float(advised["val_loss"]), rel=1e-3)


@pytest.mark.wide
def test_a_study_of_a_script_that_is_not_ported_ends_after_one_run():
    table = {"experiment": {"script": "package/train.py", "fleet": "2 1s"}, "seeds": 3}
    with pytest.raises(ConfigError, match=r"pass --ddp package/train\.py"):
        offbeat.study(table, jobs=1)
    assert len(list(Path("runs").glob("*/runs/*/output.log"))) == 1


@pytest.mark.wide
def test_a_race_ends_a_real_run_that_cannot_win(tmp_path):
    slow = "torch.ones(1))\n    time.sleep(8 * ('SLOW' in sys.argv))\n"
    script = SCRIPT.replace("torch.ones(1))\n", slow).replace("import os,", "import time, os,")
    Path("package/train.py").write_text(script)
    study = Study.made(describe_study("package/train.py snapshot.pt SLOW"), ())
    (cell,), _ = study.plan({})
    job = _make_job(study, cell, tmp_path, keeps_folder=True)
    (text,) = run_script_cells([job], 1, 300, lambda: TimeToBeat(time_s=0.5, steps=8))
    line = decode_line(text)
    assert line["error"].startswith("dropped after ")
    assert line["dropped_s"] > 0.5
    assert line["recorded"]["fleet"]["workers"] == 2
