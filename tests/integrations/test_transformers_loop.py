"""``DistributedTrainer`` with an asynchronous method and a straggler."""

from contextlib import closing
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from forks import TRAINERS
from frameworks import collect_warnings, pretend_torchrun, straggle
from gossip_ranks import flatten
from ranks import RankPool
from torch import nn
from torch.utils.data import IterableDataset

import offbeat
from offbeat.runtime.distributed.comm.status import StatusBoard

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the libraries' own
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
    pytest.importorskip("transformers")
    with closing(RankPool(N, TRAINERS)) as ranks:
        yield ranks


class Samples:
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {"input_ids": torch.tensor([index]), "labels": torch.tensor([index / SAMPLES])}


class Stream(IterableDataset):
    def __iter__(self):
        return (Samples()[index] for index in range(SAMPLES))


def train(rank, folder, resume=None, hooks=(), in_step=None, options=(), **settings):
    from transformers import TrainerCallback, TrainingArguments

    from offbeat.integrations.transformers import DistributedTrainer

    class Model(nn.Linear):
        def forward(self, input_ids, labels, num_items_in_batch=None, **rest):
            errors = (super().forward(input_ids / SAMPLES).float() - labels).square()
            return {"loss": errors.sum() / (num_items_in_batch or len(errors))}

    class Recording(DistributedTrainer):
        def training_step(self, model, inputs, *rest):
            (in_step or (lambda _: straggle()))(self)
            loss = super().training_step(model, inputs, *rest)
            step, rate = self.state.global_step, self.optimizer.param_groups[0]["lr"]
            samples = inputs["input_ids"].flatten().tolist()
            batches.append(SimpleNamespace(step=step, rate=rate, samples=samples, loss=float(loss)))
            return loss

    torch.manual_seed(0)
    batches, callback = [], TrainerCallback()
    vars(callback).update(hooks)
    options = {"algorithm": METHOD, "train_dataset": Samples(), **dict(options)}
    options["local_steps"] = 4 if "diloco" in options["algorithm"] else 1
    with pretend_torchrun(), collect_warnings() as warnings:
        arguments = TrainingArguments(
            folder,
            num_train_epochs=2,
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2,
            learning_rate=LR,
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
            **settings,
        )
        trainer = Recording(Model(1, 1), arguments, eval_dataset=Samples(), **options)
        trainer.add_callback(callback)
        trainer.train(resume and str(resume))
    model = flatten(trainer.model)
    return SimpleNamespace(
        batches=batches, state=vars(trainer.state), model=model, warnings=warnings
    )


def run(pool, folder, **settings):
    ranks = pool.run(lambda rank: train(rank, folder, **settings))
    assert len({(one.state["global_step"], one.model.tobytes()) for one in ranks}) == 1
    return ranks


def list_batches(ranks, start=0, end=2 * STEPS):
    return [batch for one in ranks for batch in one.batches if start <= batch.step < end]


def assert_follows_the_run(batches):
    for epoch in range(2):
        used = [sample for one in batches if one.step // STEPS == epoch for sample in one.samples]
        assert sorted(used) == list(range(SAMPLES))
    for one in batches:
        assert one.rate == pytest.approx(LR * (1 - one.step / (2 * STEPS)))


@pytest.mark.parametrize(
    "settings",
    [{}, {"bf16": True}, {"options": {"algorithm": "async-diloco(warmup_steps=2)"}}],
    ids=str,
)
def test_fast_ranks_take_more_batches_although_each_step_logs(settings, pool, tmp_path):
    ranks = run(pool, tmp_path, logging_steps=1, include_num_input_tokens_seen="all", **settings)
    assert_follows_the_run(list_batches(ranks))
    assert 2 * len(ranks[0].batches) < len(ranks[1].batches)
    assert not ranks[0].warnings
    mean = sum(one.loss for one in list_batches(ranks)) / (2 * STEPS * N)
    for one in ranks:
        *logs, last = one.state["log_history"]
        assert [log["step"] for log in logs if log["loss"] > 0] == list(range(1, 2 * STEPS + 1))
        assert last["train_loss"] == pytest.approx(mean)
        assert (last["epoch"], last["num_input_tokens_seen"]) == (2, 2 * SAMPLES)


def test_a_log_at_an_evaluation_has_the_mean_of_all_batches_since_the_last(pool, tmp_path):
    def train_with_a_slow_store(rank):
        with patch.object(StatusBoard, "publish_soon"):  # which it would leave for later
            return train(rank, tmp_path, logging_steps=6, eval_strategy="steps")

    ranks = pool.run(train_with_a_slow_store)
    sums = [sum(one.loss for one in list_batches(ranks, at, at + 6)) for at in (0, 6, 12, 18)]
    for one in ranks:
        logged = [log["loss"] for log in one.state["log_history"] if "loss" in log]
        assert logged == pytest.approx(np.divide(sums, 6 * N))


@pytest.mark.parametrize(
    ("step", "lock_step", "workers"),
    [(7, False, 0), (STEPS, False, 0), (17, True, 0), (7, False, 1)],
)
def test_it_resumes_with_the_unused_samples(step, lock_step, workers, pool, tmp_path):
    pool.run(lambda _: setattr(torch.multiprocessing.current_process(), "daemon", False))
    settings = {"dataloader_num_workers": workers}
    if workers:
        settings["dataloader_multiprocessing_context"] = "fork"
    first = run(pool, tmp_path, save_steps=step, options={"lock_step": lock_step}, **settings)
    second = run(pool, tmp_path, resume=tmp_path / f"checkpoint-{step}", **settings)
    if lock_step:  # Accelerate has padded the first epoch
        batches = list_batches(first, STEPS, step) + list_batches(second)
        assert sorted(sample for one in batches for sample in one.samples) == list(range(SAMPLES))
    else:
        assert_follows_the_run(list_batches(first, end=step) + list_batches(second))


def set_flags(names, steps, args, state, control, **rest):
    if state.global_step == steps[dist.get_rank()]:
        vars(control).update(dict.fromkeys(names, True))


@pytest.mark.parametrize("event", ["on_step_end", "on_log", "on_evaluate"])
def test_a_stop_on_all_ranks_is_immediate(event, pool, tmp_path):
    hooks = {event: partial(set_flags, ["should_training_stop"], [5] * N)}
    ranks = run(pool, tmp_path, hooks=hooks, logging_steps=5, eval_strategy="steps")
    assert ranks[0].state["global_step"] == 5
    assert len(list_batches(ranks)) == 5 * 2 * N


def test_one_rank_can_stop_and_save_the_run(pool, tmp_path):
    hook = partial(set_flags, ["should_training_stop", "should_save"], [None, 3, None])
    step = run(pool, tmp_path, hooks={"on_step_end": hook})[0].state["global_step"]
    assert 3 <= step < 2 * STEPS
    assert run(pool, tmp_path, resume=tmp_path / f"checkpoint-{step}")[0].state["epoch"] == 2


def test_ranks_that_ask_at_different_steps_save_together(pool, tmp_path):
    run(pool, tmp_path, hooks={"on_step_end": partial(set_flags, ["should_save"], [3, 7, 5])})
    assert {one.name for one in tmp_path.iterdir()} == {"checkpoint-7", "checkpoint-24"}


def test_a_step_that_communicates_gives_lock_step_and_the_trainers_own_result(pool, tmp_path):
    settings = {"in_step": lambda _: dist.barrier(), "max_grad_norm": 0.5, "max_steps": 3}
    ranks = run(pool, tmp_path, **settings)
    assert "makes a collective call" in ranks[0].warnings[0]
    expected = run(pool, tmp_path, options={"lock_step": True}, **settings)
    np.testing.assert_allclose(ranks[0].model, expected[0].model, atol=1e-6)


def test_a_stream_gives_lock_step(pool, tmp_path):
    ranks = run(pool, tmp_path, options={"train_dataset": Stream()}, max_steps=4)
    assert "is a stream" in ranks[0].warnings[0]
    assert [len(one.batches) for one in ranks] == [8] * N


def test_a_collective_in_a_later_step_is_an_error_that_names_the_fix(pool, tmp_path):
    def fail(rank):
        with pytest.raises(offbeat.ConfigError) as caught:
            train(rank, tmp_path, in_step=lambda one: one.state.global_step == 5 and dist.barrier())
        return getattr(caught.value, "__notes__", None)

    assert "lock_step=True" in str(pool.run(fail))
    pool.restart()


@pytest.mark.parametrize("asynchronous_method", ["async-allreduce"], indirect=True)
def test_max_grad_norm_clips_the_mean(pool, tmp_path):
    settings = {"max_grad_norm": 0.05, "optim": "sgd", "in_step": bool}
    ours = run(pool, tmp_path, options={"lock_step": True}, **settings)[0]
    theirs = run(pool, tmp_path, options={"algorithm": "allreduce"}, **settings)[0]
    np.testing.assert_allclose(ours.model, theirs.model, rtol=0, atol=1e-6)


def test_launch_names_the_version_that_it_needs(monkeypatch):
    transformers = pytest.importorskip("transformers")
    from offbeat.integrations.transformers import DistributedTrainer

    for name in "_run_epoch", "get_total_train_batch_size":  # 4.50 has neither
        monkeypatch.delattr(transformers.Trainer, name, raising=False)
    with pytest.raises(offbeat.ConfigError, match=r"transformers>=5\.3"):
        object.__new__(DistributedTrainer)._span_machines()
