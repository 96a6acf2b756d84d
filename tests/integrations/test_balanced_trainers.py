"""With ``balance``, the Hugging Face Trainer and Lightning equal their own DDP runs."""

from collections import Counter
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from forks import TRAINERS
from frameworks import collect_warnings, pretend_torchrun
from gossip_ranks import flatten
from ranks import RankPool
from torch import nn
from torch.utils.data import DataLoader

import offbeat
from offbeat.runtime.distributed.steppers.step_timer import SpanTimer

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the libraries' own
]
N = 3
SAMPLES = 127  # both trainers fill the last of 22 batches per rank, and the last step is short
TOKENS = 6
BALANCED = {"algorithm": "allreduce", "balance": "micro-batches"}


@pytest.fixture(scope="module")
def pool():
    pytest.importorskip("transformers")
    pytest.importorskip("lightning")
    with closing(RankPool(N, TRAINERS)) as ranks:
        yield ranks


class Texts:
    """Sequences with unequal numbers of labelled tokens."""

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        tokens = torch.randint(9, (TOKENS,), generator=torch.Generator().manual_seed(index))
        labels = tokens.roll(1)
        labels[1 + index % TOKENS :] = -100
        return {"input_ids": tokens, "labels": labels}


class Straggler:
    """Gives each micro-batch a time, and counts them. The slow rank changes after five steps."""

    def __init__(self):
        self.now_s = 0.0
        self.counts = Counter()

    def timing(self):
        return patch.object(SpanTimer, "_read_clock", lambda _: self.now_s)

    def spend(self, step):
        self.now_s += 4 if dist.get_rank() == step // 5 % N else 1
        self.counts[step] += 1


def make_network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(9, 4), nn.Tanh(), nn.Linear(4, 9)).double()


def compute_loss(network, input_ids, labels, reduction="mean"):
    logits = network(input_ids).flatten(0, 1)
    return nn.functional.cross_entropy(logits, labels.flatten(), reduction=reduction)


def assert_equal_runs(found, expected):
    for one, reference in zip(found, expected, strict=True):
        np.testing.assert_allclose(one.model, reference.model, rtol=0, atol=1e-9)
        assert one.step == reference.step
    assert any(len({one.counts[step] for one in found}) > 1 for step in found[0].counts)


# -- The Hugging Face Trainer ----------------------------------------------------------------------


def train(folder, method, resume=None, counts_tokens=True, in_step=None, **settings):
    from transformers import Trainer, TrainingArguments

    from offbeat.integrations.transformers import DistributedTrainer

    class Model(nn.Module):
        accepts_loss_kwargs = counts_tokens

        def __init__(self):
            super().__init__()
            self.network = make_network()

        def forward(self, input_ids, labels, num_items_in_batch=None):
            straggler.spend(trainer.state.global_step)
            if in_step is not None:
                in_step()
            if num_items_in_batch is None:
                return {"loss": compute_loss(self.network, input_ids, labels)}
            total = compute_loss(self.network, input_ids, labels, "sum")
            return {"loss": total / num_items_in_batch}

    straggler = Straggler()
    settings = {"gradient_accumulation_steps": 4, "max_grad_norm": 0.2} | settings
    with pretend_torchrun(), collect_warnings() as warnings, straggler.timing():
        arguments = TrainingArguments(
            folder,
            num_train_epochs=3,
            per_device_train_batch_size=2,
            learning_rate=0.05,
            logging_steps=3,
            save_steps=8,
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
            **settings,
        )
        trainer_class = DistributedTrainer if method else Trainer
        trainer = trainer_class(Model(), arguments, train_dataset=Texts(), **method)
        trainer.train(resume and str(resume))
    return SimpleNamespace(
        model=flatten(trainer.model),
        step=trainer.state.global_step,
        counts=straggler.counts,
        losses=[log["loss"] for log in trainer.state.log_history if "loss" in log],
        warnings=warnings,
    )


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"counts_tokens": False},
        {"average_tokens_across_devices": False},
        {"dataloader_drop_last": True, "gradient_accumulation_steps": 3},
    ],
    ids=str,
)
def test_the_trainer_equals_its_ddp_run_also_after_a_resume(settings, pool, tmp_path):
    expected = pool.run(lambda _: train(tmp_path / "ddp", {}, **settings))
    found = pool.run(lambda _: train(tmp_path / "balanced", BALANCED, **settings))
    assert_equal_runs(found, expected)
    assert found[0].losses == pytest.approx(expected[0].losses, rel=1e-3)
    assert all(text.startswith("balance: rank") for text in found[0].warnings)
    saved = tmp_path / "balanced" / "checkpoint-8"
    resumed = pool.run(lambda _: train(tmp_path / "resumed", BALANCED, saved, **settings))
    assert_equal_runs(resumed, expected)
    assert min(resumed[0].counts) == 8


def test_a_trainer_whose_micro_batches_communicate_takes_equal_shares(pool, tmp_path):
    def run(method):
        return pool.run(lambda _: train(tmp_path, method, in_step=dist.barrier))

    found = run(BALANCED)
    np.testing.assert_allclose(found[0].model, run({})[0].model, rtol=0, atol=1e-9)
    assert found[0].counts == found[1].counts
    assert "makes a collective call" in found[0].warnings[0]


def test_a_trainer_without_accumulation_warns(pool, tmp_path):
    found = pool.run(lambda _: train(tmp_path, BALANCED, gradient_accumulation_steps=1))
    (warning,) = found[0].warnings
    assert "nothing to divide" in warning


@pytest.mark.parametrize("counts_tokens", [True, False])
def test_with_async_allreduce_the_trainer_weights_each_micro_batch_alike(
    counts_tokens, pool, tmp_path
):
    def run(rank, method):
        with (
            patch("offbeat.runtime.allreduce.deadlines.FIRST_STEPS", 10**9),  # nobody is late
            patch.object(Texts, "__getitem__", lambda _, index: sample(index)),
        ):
            settings = {"dataloader_drop_last": True, "max_grad_norm": 0.0}
            return train(tmp_path, method, counts_tokens=counts_tokens, **settings)

    def sample(index):
        tokens = torch.randint(9, (TOKENS,), generator=torch.Generator().manual_seed(index))
        return {"input_ids": tokens, "labels": tokens.roll(1)}

    found = pool.run(run, BALANCED | {"algorithm": "async-allreduce"})
    expected = pool.run(run, {})
    np.testing.assert_allclose(found[0].model, expected[0].model, rtol=0, atol=1e-6)
    assert found[0].counts[4] == 1


# -- Lightning -------------------------------------------------------------------------------------


def fit(folder, where, resume=None, shuffle=True, **settings):
    """``balance`` goes ``where``: to the "optimizer" or the "strategy". None trains by DDP."""
    import lightning.pytorch as pl

    from offbeat.integrations.lightning import DistributedStrategy

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = make_network()

        def training_step(self, batch, index):
            straggler.spend(self.global_step)
            loss = compute_loss(self.network, **batch)
            self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True, batch_size=2)
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            if where is not None:
                balance = "micro-batches" if where == "optimizer" else None
                optimizer = offbeat.DistributedOptimizer(
                    self, optimizer, "allreduce", balance=balance
                )
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    straggler, module = Straggler(), Module()
    balance = "micro-batches" if where == "strategy" else None
    saving = pl.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=8, save_top_k=-1)
    with pretend_torchrun(), straggler.timing():
        trainer = pl.Trainer(
            strategy=DistributedStrategy(balance=balance) if where else "ddp",
            accelerator="cpu",
            devices=N,
            precision="64-true",
            logger=False,
            enable_progress_bar=False,
            callbacks=[saving],
            max_epochs=3,
            gradient_clip_val=0.2,
            **{"accumulate_grad_batches": 4} | settings,
        )
        trainer.fit(module, DataLoader(Texts(), 2, shuffle=shuffle), ckpt_path=resume)
    return SimpleNamespace(
        model=flatten(module),
        step=trainer.global_step,
        counts=straggler.counts,
        loss=float(trainer.callback_metrics["loss_epoch"]),
    )


@pytest.mark.parametrize(
    ("where", "settings"),
    [("optimizer", {}), ("strategy", {"accumulate_grad_batches": 2, "shuffle": False})],
    ids=str,
)
def test_lightning_equals_its_ddp_run_also_after_a_resume(where, settings, pool, tmp_path):
    expected = pool.run(lambda _: fit(tmp_path / "ddp", None, **settings))
    found = pool.run(lambda _: fit(tmp_path / "balanced", where, **settings))
    assert_equal_runs(found, expected)
    assert found[0].loss == pytest.approx(expected[0].loss)
    saved = tmp_path / "balanced" / "step=8.ckpt"
    resumed = pool.run(lambda _: fit(tmp_path / "resumed", where, saved, **settings))
    assert_equal_runs(resumed, expected)
    assert min(resumed[0].counts) == 8
