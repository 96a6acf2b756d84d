"""``DistributedStrategy`` with an asynchronous method and a straggler."""

import csv
import signal
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from forks import TRAINERS
from frameworks import collect_warnings, pretend_torchrun, straggle
from gossip_ranks import flatten
from ranks import RankPool
from torch import nn
from torch.utils.data import DataLoader

import offbeat

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the trainer's own
]
N = 3
SAMPLES = 136  # 23 batches per rank, of which the last are shorter
STEPS = 12  # per epoch, of two batches each
LR = 0.02
METHOD = None


@pytest.fixture(autouse=True, params=["async-diloco", "async-allreduce"])
def asynchronous_method(request, monkeypatch):
    """The ranks receive this module's variables with each function."""
    monkeypatch.setitem(globals(), "METHOD", request.param)


@pytest.fixture(scope="module")
def pool():
    pytest.importorskip("lightning")
    with closing(RankPool(N, TRAINERS)) as ranks:
        yield ranks


def fit(folder, resume=None, members=(), callbacks=(), loader=(), lock_step=False, **settings):
    """``members`` are added to the module. ``callbacks`` has their arguments by class name."""
    import lightning.pytorch as pl
    from lightning.pytorch.utilities.exceptions import SIGTERMException
    from torchmetrics import SumMetric

    from offbeat.integrations.lightning import DistributedStrategy

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)
            self.total = SumMetric()

        def in_step(self, batch, index):
            straggle()

        def training_step(self, batch, index):
            self.in_step(batch, index)
            rate = self.trainer.optimizers[0].param_groups[0]["lr"]
            batches.append(
                SimpleNamespace(step=self.global_step, rate=rate, samples=batch.tolist())
            )
            inputs = batch[:, None] / SAMPLES
            return nn.functional.mse_loss(self.layer(inputs), inputs)

        def validation_step(self, batch, index):
            validated.append(self.global_step)
            self.log("constant", 1.0, sync_dist=True)

        def configure_optimizers(self):
            inner = torch.optim.SGD(self.parameters(), LR)
            steps = 4 if "diloco" in method else 1
            optimizer = offbeat.DistributedOptimizer(self, inner, method, local_steps=steps)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    torch.manual_seed(0)
    batches, validated = [], []
    method = settings.pop("method", METHOD)
    module = type("Custom", (Module,), dict(members))()
    if settings.pop("scales", False):  # Lightning makes a scaler only for a GPU
        scaler = torch.amp.GradScaler("cpu")
        settings["plugins"] = pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)
    data = list(range(SAMPLES))
    with pretend_torchrun(), collect_warnings() as warnings:
        trainer = pl.Trainer(
            strategy=DistributedStrategy(lock_step=lock_step),
            accelerator="cpu",
            devices=N,
            logger=pl.loggers.CSVLogger(folder, "", ""),
            log_every_n_steps=1,
            limit_val_batches=1,
            num_sanity_val_steps=0,
            callbacks=[getattr(pl.callbacks, name)(**one) for name, one in dict(callbacks).items()],
            **{"max_epochs": 2, "accumulate_grad_batches": 2} | settings,
        )
        loaders = DataLoader(data, 2, **dict(loader)), DataLoader(data)
        try:
            trainer.fit(module, *loaders, ckpt_path=resume)
        except SIGTERMException:
            return trainer.global_step
    return SimpleNamespace(
        batches=batches,
        step=trainer.global_step,
        validated=validated,
        metrics={name: float(value) for name, value in trainer.callback_metrics.items()},
        model=flatten(module),
        warnings=warnings,
    )


def run(pool, folder, **settings):
    ranks = pool.run(lambda _: fit(folder, **settings))
    assert len({(one.step, one.model.tobytes(), *one.validated) for one in ranks}) == 1
    return ranks


def list_batches(ranks, end=2 * STEPS):
    return [batch for one in ranks for batch in one.batches if batch.step < end]


def assert_follows_the_run(batches):
    for epoch in range(2):
        used = [sample for one in batches if one.step // STEPS == epoch for sample in one.samples]
        assert sorted(used) == list(range(SAMPLES))
    for one in batches:
        assert one.rate == pytest.approx(LR * 0.9**one.step)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"precision": "bf16-mixed", "gradient_clip_val": 0.5},
        {"scales": True},
        {"max_time": {"hours": 1}},
        {"callbacks": {"ModelCheckpoint": {"train_time_interval": timedelta(hours=1)}}},
    ],
    ids="-".join,
)
def test_fast_ranks_take_more_batches(settings, pool, tmp_path):
    ranks = run(pool, tmp_path, **settings)
    assert_follows_the_run(list_batches(ranks))
    assert 2 * len(ranks[0].batches) < len(ranks[1].batches)
    assert ranks[0].validated == [STEPS, 2 * STEPS]
    assert not ranks[0].warnings


def test_training_follows_the_run_after_a_search_for_the_rate(pool, tmp_path):
    search = {"LearningRateFinder": {"num_training_steps": 3, "update_attr": False}}
    ranks = run(pool, tmp_path, callbacks=search, default_root_dir=tmp_path)
    assert ranks[0].validated[-2:] == [STEPS, 2 * STEPS]
    assert len(ranks[0].batches) < len(ranks[1].batches)


def test_metrics_cover_all_ranks_also_if_one_never_logs_them(pool, tmp_path):
    def in_step(self, batch, index):
        straggle()
        self.log("rank", float(self.global_rank), sync_dist=True, reduce_fx="max")
        self.log("sample", batch.float().mean(), on_epoch=True, sync_dist=True)
        if index == 4:
            self.log("rare", 5.0, on_epoch=True, sync_dist=True)
            self.total.update(1)
            self.log("total", self.total, on_step=False, on_epoch=True)

    saving = {"ModelCheckpoint": {"monitor": "rare", "every_n_train_steps": STEPS - 1}}
    ranks = run(pool, tmp_path, members={"in_step": in_step}, callbacks=saving)
    assert 2 * len(ranks[0].batches) < len(ranks[1].batches)
    for one in ranks:
        found = [one.metrics[name] for name in ("sample_epoch", "rare_epoch", "total")]
        assert found == pytest.approx([(SAMPLES - 1) / 2, 5, N])
    rows = csv.DictReader((tmp_path / "metrics.csv").read_text().splitlines())
    logged = [(int(row["step"]), float(row["rank"])) for row in rows if row["rank"]]
    assert logged == [(step, N - 1) for step in range(2 * STEPS)]


def test_hooks_pass_through_every_batch_index(pool, tmp_path):
    def check(self):
        assert (sorted(self.started), self.ended) == (list(range(23)), list(range(23)))

    members = {"started": set(), "ended": [], "on_train_end": check}
    members["on_train_batch_start"] = lambda self, batch, index: self.started.add(index)
    members["on_train_batch_end"] = lambda self, outputs, batch, index: self.ended.append(index)
    ranks = run(pool, tmp_path, members=members, max_epochs=1)
    assert "on_train_batch_end follows" in ranks[0].warnings[0]


def test_workers_see_what_a_hook_changes_in_the_dataset(pool, tmp_path):
    def replace_samples(self):
        self.trainer.train_dataloader.dataset[:] = [self.current_epoch] * SAMPLES

    pool.run(lambda _: setattr(torch.multiprocessing.current_process(), "daemon", False))
    loader = {"num_workers": 1, "multiprocessing_context": "fork"}
    ranks = run(pool, tmp_path, members={"on_train_epoch_start": replace_samples}, loader=loader)
    assert all(set(one.samples) == {one.step // STEPS} for one in list_batches(ranks))


@pytest.mark.parametrize(
    ("step", "saving", "settings"),
    [
        (7, {"every_n_train_steps": 7}, {}),
        (STEPS, {"every_n_train_steps": STEPS}, {}),
        (STEPS, {}, {}),
        (STEPS, {}, {"max_steps": 2 * STEPS, "max_epochs": -1}),
        (STEPS, {"save_on_train_epoch_end": False}, {}),
        (5, {}, {"val_check_interval": 10}),
        (5, {}, {"val_check_interval": 11}),
    ],
    ids=str,
)
def test_it_resumes_with_the_unused_samples(step, saving, settings, pool, tmp_path):
    saving = {"ModelCheckpoint": {"filename": "{step}", "save_top_k": -1, **saving}}
    first = run(pool, tmp_path, callbacks=saving, **settings)
    second = run(pool, tmp_path, resume=tmp_path / f"checkpoints/step={step}.ckpt", **settings)
    assert second[0].step == 2 * STEPS
    trained = step + settings.get("val_check_interval", 0) % 2  # an accumulation is never split
    assert_follows_the_run(list_batches(first, trained) + list_batches(second))


def stop_at_step_5(self, *rest):
    self.trainer.should_stop = self.global_step == 5


@pytest.mark.parametrize(
    ("steps", "settings"),
    [
        (15, {"max_steps": 15}),
        (6, {"limit_train_batches": 6}),
        (5, {"members": {"on_train_batch_end": stop_at_step_5}}),
        (6, {"members": {"on_train_batch_start": lambda self, _, index: -(index == 6)}}),
        (8, {"callbacks": {"EarlyStopping": {"monitor": "constant"}}, "val_check_interval": 4}),
    ],
)
def test_it_ends_at_the_step_of_ddp(steps, settings, pool, tmp_path):
    ranks = run(pool, tmp_path, **settings)
    assert ranks[0].step == steps
    assert {one.step for one in list_batches(ranks)} == set(range(steps))


def test_the_clock_saves_and_stops_all_ranks_together(pool, tmp_path):
    saving = {"ModelCheckpoint": {"train_time_interval": timedelta(seconds=0.4)}}
    run(pool, tmp_path, max_time={"seconds": 2}, max_epochs=-1, callbacks=saving)
    assert list(tmp_path.glob("checkpoints/*.ckpt"))


def test_sigterm_on_one_rank_ends_all_at_the_same_step(pool, tmp_path):
    def in_step(self, batch, index):
        straggle()
        if self.global_rank == 1 and index > 2:
            signal.raise_signal(signal.SIGTERM)

    (step,) = set(pool.run(lambda _: fit(tmp_path, members={"in_step": in_step})))
    assert step < 2 * STEPS
    pool.restart()


def test_a_collective_in_a_later_step_is_an_error_that_names_the_fix(pool, tmp_path):
    def fail(rank):
        members = {"in_step": lambda self, batch, index: index == 9 and self.all_gather(batch)}
        with pytest.raises(offbeat.ConfigError) as caught:
            fit(tmp_path, members=members)
        return getattr(caught.value, "__notes__", None)

    assert "lock_step=True" in str(pool.run(fail))
    pool.restart()


def set_rate(self, batch, index):
    self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9


def step_manually(self, batch, index):
    self.manual_backward(self.layer(batch[:, None] / SAMPLES).sum())
    self.optimizers().step()


GATHERING = {"in_step": lambda self, batch, index: self.all_gather(batch)}
MANUAL = {"automatic_optimization": False, "in_step": step_manually}


@pytest.mark.parametrize(
    ("reason", "settings"),
    [
        ("collective call", {"members": GATHERING, "accumulate_grad_batches": 1}),
        ("sets the learning rate", {"members": {"in_step": set_rate}, "gradient_clip_val": 0.5}),
        ("manual optimisation", {"members": MANUAL, "accumulate_grad_batches": 1}),
        ("custom sampler", {"loader": {"sampler": range(100)}}),
    ],
)
def test_what_needs_lock_step_gets_it_with_a_warning(reason, settings, pool, tmp_path):
    ranks = run(pool, tmp_path, max_steps=3, **settings)
    assert reason in ranks[0].warnings[0]
    expected = run(pool, tmp_path, max_steps=3, lock_step=True, **settings)
    assert reason not in str(expected[0].warnings)
    assert [len(one.batches) for one in ranks] == [len(one.batches) for one in expected]
    # The ranks divide each step's samples in another way.
    np.testing.assert_allclose(ranks[0].model, expected[0].model, atol=5e-3)


@pytest.mark.parametrize("asynchronous_method", ["async-allreduce"], indirect=True)
def test_gradient_clip_val_clips_the_mean(pool, tmp_path):
    settings = {"gradient_clip_val": 0.05, "members": {"in_step": lambda *_: None}}
    ours = run(pool, tmp_path, lock_step=True, **settings)[0]
    theirs = run(pool, tmp_path, method="allreduce", **settings)[0]
    assert ours.model == pytest.approx(theirs.model, abs=1e-6)
