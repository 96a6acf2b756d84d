"""The callbacks with the real Hugging Face and Lightning trainers."""

import numpy as np
import pytest
import torch
from loops import serving
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import offbeat
from offbeat.runtime.join.run import Run

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the trainers' own
]
X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
EVERY_ROUND = {"evaluate": {"steps": 1}}


class Model(nn.Module):
    """Records the rows and the loss of each batch."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear, self.rows, self.losses = nn.Linear(4, 2), [], []

    def forward(self, labels):
        loss = cross_entropy(self.linear(X[labels]), Y[labels])
        self.rows.append(labels.tolist())
        self.losses.append(loss.item())
        return {"loss": loss}


def run_hugging_face(folder, model, address=None, **settings):
    transformers = pytest.importorskip("transformers")
    from offbeat.integrations.transformers import TransformersCallback

    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "use_cpu": True}
    arguments = transformers.TrainingArguments(
        folder, max_steps=20, learning_rate=0.05, per_device_train_batch_size=4, **quiet, **settings
    )
    callbacks = [TransformersCallback(address, patience_s=20.0)] if address else []
    data = [{"labels": row} for row in range(len(X))]
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
    trainer.train()
    assert "training_step" not in vars(trainer)


def run_lightning(folder, model, address=None, skip=(), manual=False, **settings):
    lightning = pytest.importorskip("lightning.pytorch")
    from offbeat.integrations.lightning import LightningCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.automatic_optimization = model, not manual

        def training_step(self, batch, index):
            loss = self.model(batch)["loss"]
            if index in skip:
                model.losses[-1] = np.nan
                return None
            if manual:
                self.zero_grad()
                self.manual_backward(loss)
                for optimizer in self.optimizers():
                    optimizer.step()
            return loss

        def configure_optimizers(self):
            groups = [[p] for p in self.parameters()] if manual else [self.parameters()]
            return [torch.optim.SGD(group, 0.1) for group in groups]

    torch.manual_seed(42)
    lightning.Trainer(
        callbacks=[LightningCallback(address, patience_s=20.0)] if address else [],
        **{"accelerator": "cpu", "max_epochs": 5, "logger": False, "enable_checkpointing": False},
        **{"enable_progress_bar": False, "enable_model_summary": False, **settings},
    ).fit(Module(), DataLoader(range(len(X)), 4, shuffle=True))


@pytest.mark.parametrize(
    ("trainer", "batches_per_step", "settings"),
    [
        (run_hugging_face, 1, {}),  # logs every 500 steps
        (run_hugging_face, 4, {"gradient_accumulation_steps": 4, "logging_steps": 3}),
        (run_hugging_face, 2, {"gradient_accumulation_steps": 2, "logging_strategy": "no"}),
        (run_lightning, 4, {"accumulate_grad_batches": 4}),
        (run_lightning, 1, {"skip": (2, 11)}),
        (run_lightning, 1, {"manual": True}),
    ],
)
def test_each_round_records_the_mean_loss_of_its_batches(
    trainer, batches_per_step, settings, tmp_path
):
    model = Model()
    with serving("external(10)", "local-sgd(lr=1.0)", "1 real", **EVERY_ROUND) as (address, ended):
        trainer(tmp_path, model, address, **settings)
    rounds = np.reshape(model.losses[: 15 * batches_per_step], (3, -1))
    np.testing.assert_allclose(ended["result"].column("loss")[1:], np.nanmean(rounds, 1), rtol=1e-5)


@pytest.mark.parametrize("trainer", [run_hugging_face, run_lightning])
def test_workers_with_one_seed_train_on_different_batches(trainer, tmp_path, monkeypatch):
    plain, workers = Model(), [Model() for _ in range(3)]
    trainer(tmp_path, plain)
    for index, model in enumerate(workers):  # one after the other: trainers share global state
        monkeypatch.setattr(Run, "worker", index)
        with serving("external(10)", "local-sgd", "1 real", stop={"steps": 4}) as (address, _):
            trainer(tmp_path, model, address)
    assert workers[0].rows[:20] == plain.rows[:20]
    assert len({tuple(batch) for model in workers for batch in model.rows[:20]}) == 60
    for model in workers:
        assert sorted(np.ravel(model.rows[:16])) == list(range(len(X)))  # still whole epochs


@pytest.mark.parametrize("trainer", [run_hugging_face, run_lightning])
def test_a_trainer_that_fails_leaves_the_run(trainer, tmp_path):
    broken = Model()
    broken.forward = lambda labels: 1 / 0
    with serving("external(10)", "local-sgd", "1 real") as (address, ended):
        with pytest.raises(ZeroDivisionError):
            trainer(tmp_path, broken, address)
        trainer(tmp_path, Model(), address)
    assert isinstance(ended["result"], offbeat.Result)
    assert "its loop ended: ZeroDivisionError" in [one.get("why") for one in ended["result"].events]
