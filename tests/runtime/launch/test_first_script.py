"""What a new user's first script, and its first mistakes, lead to."""

import logging
from pathlib import Path

import pytest
from fleets import launch_fleet

from offbeat import ConfigError, Fleet
from offbeat.algorithms.base import ALGORITHMS
from offbeat.runtime.cli.new import new
from offbeat.runtime.studies.study import Study
from offbeat.topologies.contract import TOPOLOGIES

PRELUDE = """
import torch
from torch.utils.data import DataLoader
import offbeat

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(model.weight, 8.0)
sgd = torch.optim.SGD(model.parameters(), 0.5)


def step(optimizer):
    optimizer.zero_grad()
    (model.weight.square().sum() / 2).backward()
    optimizer.step()
"""
UNPORTED = """
wrapped = torch.nn.parallel.DistributedDataParallel(model)
for _ in range(3):
    try:
        step(sgd)
    except Exception:
        print("swallowed")
    finally:
        print("the weight is", model.weight.item())
"""
CATCHES_EVERYTHING = """
try:
    sgd.step(lambda: model.weight.sum().backward())
except BaseException:
    print("the weight is", model.weight.item())
"""
ONLY_SECOND_PROCESS = """
if torch.distributed.get_rank() == 1:
    step(sgd)
torch.distributed.barrier()
"""
STEPS_WITHOUT_GRADIENTS = """
from torch.distributed.checkpoint.state_dict import get_state_dict

sgd.step()
adam = torch.optim.Adam(model.parameters())
assert get_state_dict(model, adam)[1]["state"]
optimizer = offbeat.DistributedOptimizer(model, sgd, "allreduce")
for _ in optimizer.batches(lambda: None):
    step(optimizer)
optimizer.close()
step(sgd)
print("the weight is", model.weight.item())
"""
NEW_LOADERS = """
def train(last_epoch, state=None):
    optimizer = offbeat.DistributedOptimizer(model, sgd, "allreduce")
    if state is not None:
        optimizer.load_state_dict(state)
    for epoch in range(optimizer.run_step // 2, last_epoch):
        loader = DataLoader(range(offbeat.get_rank(), 8, 2), batch_size=2)
        for _ in optimizer.epoch(loader):
            step(optimizer)
    state = optimizer.gather_state_dict()
    optimizer.close()
    print("trained to step", optimizer.run_step)
    return state


train(12, train(6))
"""
HUGGING_FACE = """
from transformers import TrainingArguments
from offbeat.integrations.transformers import DistributedTrainer


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = model

    def forward(self, labels):
        return {"loss": self.inner.weight.square().sum() / 2}


data = [{"labels": 0.0}] * 12
arguments = TrainingArguments(
    "out", max_steps=6, eval_strategy="steps", eval_steps=2, per_device_train_batch_size=1,
    max_grad_norm=0, lr_scheduler_type="constant", save_strategy="no", report_to="none",
    use_cpu=True,
)
DistributedTrainer(
    Model(), arguments, train_dataset=data, eval_dataset=data, optimizers=(sgd, None),
    algorithm="allreduce",
).train()
"""
LIGHTNING = """
import lightning.pytorch as pl
from offbeat.integrations.lightning import DistributedStrategy


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.inner = model

    def training_step(self, batch, index):
        return self.inner.weight.square().sum() / 2

    def validation_step(self, batch, index):
        self.log("eval_loss", self.training_step(batch, index), batch_size=1)

    def configure_optimizers(self):
        return offbeat.DistributedOptimizer(self, sgd, "allreduce")


trainer = pl.Trainer(
    strategy=DistributedStrategy(), accelerator="cpu", devices=1, max_epochs=3, logger=False,
    enable_checkpointing=False,
)
trainer.fit(Module(), DataLoader(range(4)), DataLoader(range(4)))
"""


def run_script(folder, body, *options, code=0):
    (folder / "train.py").write_text(PRELUDE + body)
    with launch_fleet(
        folder, "--fleet", "2 100ms", *options, script="train.py", arguments=[]
    ) as run:
        run.check_end(code)
    return run


@pytest.mark.parametrize(
    "body",
    [UNPORTED, pytest.param(CATCHES_EVERYTHING, marks=pytest.mark.wide)],
    ids=["except Exception", "except BaseException"],
)
def test_an_unported_script_stops_before_its_first_step(body, tmp_path):
    output = run_script(tmp_path, body, code=ConfigError.exit_code).output
    assert output.count("pass --ddp train.py in place of --script") == 1
    assert output.count("the weight is") == output.count("the weight is 8.0") == 1
    assert "swallowed" not in output


@pytest.mark.wide
def test_every_process_of_an_unported_script_is_watched(tmp_path):
    run = run_script(
        tmp_path, ONLY_SECOND_PROCESS, "--nproc-per-node=2", code=ConfigError.exit_code
    )
    assert "pass --ddp train.py" in run.output


@pytest.mark.wide
def test_steps_without_gradients_may_precede_the_wrapper_and_any_may_follow(tmp_path):
    assert "the weight is 2.0" in run_script(tmp_path, STEPS_WITHOUT_GRADIENTS).output


@pytest.mark.wide
@pytest.mark.parametrize(("wraps", "end"), [(True, ""), (False, ""), (False, "raise SystemExit")])
def test_a_port_may_step_first_but_fails_if_it_never_wraps(tmp_path, wraps, end):
    body = f"""
model.weight.sum().backward()
sgd.step()
if {wraps}:
    with offbeat.DistributedOptimizer(model, sgd, "allreduce") as optimizer:
        for _ in optimizer.batches(lambda: None):
            model.weight.sum().backward()
            optimizer.step()
print("it went on")
{end}
"""
    output = run_script(tmp_path, body, code=0 if wraps else ConfigError.exit_code).output
    assert "it went on" in output
    assert ("pass --ddp train.py" in output) != wraps


@pytest.mark.wide
def test_a_loader_that_each_epoch_makes_again_resumes_without_a_warning(tmp_path):
    output = run_script(tmp_path, NEW_LOADERS).output
    assert "trained to step 24" in output
    assert "loader:" not in output
    assert "train alone" not in output


@pytest.mark.wide
@pytest.mark.trainers
@pytest.mark.parametrize("body", [HUGGING_FACE, LIGHTNING], ids=["transformers", "lightning"])
def test_the_trainers_evaluations_are_exact_points(body, tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("lightning")
    run = run_script(tmp_path, body)
    points = {row["step"]: row for row in run.read_rows("evaluations.jsonl")}
    # Each step takes 100 ms, and halves the weight.
    assert {step: row["values"]["eval_loss"] for step, row in points.items()} == {
        step: pytest.approx((8 / 2**step) ** 2 / 2) for step in (2, 4, 6)
    }
    assert [row["time_s"] for row in points.values()] == pytest.approx([0.2, 0.4, 0.6], rel=0.01)


def test_a_well_known_name_of_a_graph_works():
    assert TOPOLOGIES["fully-connected"] is TOPOLOGIES["complete"]


def test_asgrad_may_be_spelled_as_in_its_paper():
    assert ALGORITHMS["AsGrad"] is ALGORITHMS["asgrad"]


@pytest.mark.parametrize(
    ("registry", "name", "meaning"),
    [
        (ALGORITHMS, "as-grad", "asgrad"),
        (ALGORITHMS, "gossip", "dsgd"),
        (TOPOLOGIES, "mesh", "grid"),
        (TOPOLOGIES, "small-world", "watts-strogatz"),
    ],
)
def test_a_name_with_several_meanings_points_to_ours(registry, name, meaning):
    with pytest.raises(ConfigError, match=f'did you mean "{meaning}"'):
        registry.parse(name)


@pytest.mark.parametrize(
    ("stragglers", "questions"), [("7x1", 1), ("1x7", 0), ("7x1.5", 0), ("7x10", 0), ("1x1", 0)]
)
def test_stragglers_that_are_not_slower_get_a_question(stragglers, questions, caplog):
    with caplog.at_level(logging.WARNING, "offbeat"):
        Fleet.parse(f"8 20ms stragglers={stragglers}")
    assert caplog.text.count("Did you mean 1x7") == len(caplog.records) == questions


def test_the_starters_study_has_four_methods_and_three_seeds(tmp_path):
    new("script", str(tmp_path / "my script"))
    tables = [cell.table for cell in Study.read(tmp_path / "my script-study.toml").plan({})[1]]
    assert {table["script"] for table in tables} == {str(tmp_path / "my script.py")}
    assert len({tuple(table["arguments"]) for table in tables}) == 12


def test_the_ddp_starter_does_not_import_offbeat_and_has_a_study_too(tmp_path):
    new("ddp", str(tmp_path / "my script"))
    assert "offbeat" not in (tmp_path / "my script.py").read_text()
    tables = [cell.table for cell in Study.read(tmp_path / "my script-study.toml").plan({})[1]]
    assert len({repr(table) for table in tables}) == 12


@pytest.mark.wide
def test_short_epochs_do_not_make_delayed_nesterov_wait_for_a_straggler(tmp_path):
    """An epoch ends only when its reserved batches are used, so a straggler must reserve few."""
    new("script", str(tmp_path / "train"))
    fleet, method = "4 20ms stragglers=1x4", "delayed-nesterov-auto"
    with launch_fleet(tmp_path, "--fleet", fleet, script="train.py", arguments=[method]) as run:
        run.check_end(0)
    # The fleet takes 16 batches in 16 * 20 ms / 3.25, and DDP in 4 * 80 ms.
    assert run.summary["time_s"] < 1.25 * 100 * 16 * 0.02 / 3.25


ON_SIMULATED_GPU = """
import sys
sys.path.append({support!r})
import torch
from strict_group import simulate_cuda, use_strict_backend
import starter

with simulate_cuda() as device, use_strict_backend("cuda") as strict:
    initialize = torch.distributed.init_process_group
    torch.distributed.init_process_group = lambda name: initialize({{"nccl": strict}}[name])
    starter.main()
    assert device.bytes_to_device > 100 * 32 * 64 * 4  # its batches
"""


@pytest.mark.wide
def test_the_starter_trains_on_a_gpu_if_there_is_one(tmp_path):
    new("script", str(tmp_path / "starter"))
    support = str(Path(__file__).parents[2] / "support")
    (tmp_path / "train.py").write_text(ON_SIMULATED_GPU.format(support=support))
    with launch_fleet(tmp_path, "--fleet", "2", script="train.py", arguments=[]) as run:
        run.check_end(0)
    assert run.summary["val_loss"] < 0.3
