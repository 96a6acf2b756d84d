"""Accelerate and ``DistributedTrainer`` on real ranks, against their own DDP and a plain loop."""

from contextlib import closing
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
from forks import TRAINERS
from frameworks import pretend_torchrun
from gossip_ranks import flatten, make_problem
from ranks import RankPool
from torch import nn

import offbeat

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the libraries' own
]
N = 2
STEPS = 8  # of two batches each
LOCAL_STEPS = 3
LR = 0.02
MAX_NORM = 0.5
OVERLAPPED = "choco(compressor='topk(0.25)', order=overlapped)"
assert_close = partial(np.testing.assert_allclose, rtol=0, atol=1e-6)


@pytest.fixture(scope="module")
def pool():
    pytest.importorskip("accelerate")
    pytest.importorskip("transformers")
    with closing(RankPool(N, TRAINERS)) as ranks:
        yield ranks


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = make_problem()[0].float()
        self.evaluated = []
        self.dtypes = set()

    def forward(self, inputs, labels):
        outputs = self.network(inputs)
        self.dtypes.add(outputs.dtype)
        if not self.training:
            self.evaluated.append(flatten(self))
        return {"loss": nn.functional.mse_loss(outputs.float(), labels)}


def make_samples():
    inputs, targets = (one.flatten(0, 1).float() for one in make_problem()[1:])
    return [{"inputs": x, "labels": y} for x, y in zip(inputs, targets, strict=True)]


def describe_method(method):
    graph = None if "allreduce" in method else "ring"
    steps = 1 if method == "allreduce" else LOCAL_STEPS
    return {"algorithm": method, "topology": graph, "local_steps": steps}


def train_dsgd_by_hand():
    """Return the mean model after each step. Two nodes on a ring mix to their mean."""
    models = [Regressor() for _ in range(N)]
    optimizers = [torch.optim.Adam(model.parameters(), LR) for model in models]
    means = []
    for step in range(STEPS):
        for rank, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            optimizer.zero_grad()
            for sample in make_samples()[rank::N][2 * step : 2 * step + 2]:
                (model(**sample)["loss"] / 2).backward()
            nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
            optimizer.param_groups[0]["lr"] = LR * (1 - step / STEPS)
            optimizer.step()
        means.append(np.mean([flatten(model) for model in models], axis=0))
        for model in models if (step + 1) % LOCAL_STEPS == 0 else ():
            nn.utils.vector_to_parameters(torch.tensor(means[-1]), model.parameters())
    return means


def load_exported(folder):
    from safetensors.torch import load_model

    load_model(model := Regressor(), folder / "model.safetensors")
    return flatten(model)


def count_all_reduces(wrapper, model):
    return wrapper.bytes_sent / flatten(model).nbytes


# -- Accelerate ----------------------------------------------------------------------------------


def accelerate(rank, method, folder, precision="no", resumes=False):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(reset_partial_state=True)
    with pretend_torchrun():
        accelerator = Accelerator(
            cpu=True, gradient_accumulation_steps=2, mixed_precision=precision
        )
    if precision == "fp16":  # Accelerate makes a scaler only for a GPU
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
        accelerator.native_amp = True
    module = Regressor()
    model = accelerator.prepare_model(module, evaluation_mode=bool(method))
    wrapper = torch.optim.Adam(model.parameters(), LR)
    if method:
        wrapper = offbeat.DistributedOptimizer(model, wrapper, **describe_method(method))
    scheduler = torch.optim.lr_scheduler.LambdaLR(wrapper, lambda step: 1 - step / (N * STEPS))
    optimizer, scheduler = accelerator.prepare(wrapper, scheduler)
    if resumes:
        accelerator.load_state(folder, map_location="cpu")
    for index in range(STEPS if resumes else 0, 2 * STEPS):
        with accelerator.accumulate(wrapper if method else model):
            accelerator.backward(model(**make_samples()[rank::N][index])["loss"])
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if method and index + 1 == STEPS:
            with wrapper.averaged():
                accelerator.save_state(folder)
    dtypes = {"no": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
    assert module.dtypes == {dtypes[precision]}
    if method:
        assert method != "allreduce" or count_all_reduces(wrapper, model) == STEPS
        wrapper.close()
    return flatten(model)


@pytest.mark.parametrize("precision", ["no", "bf16", "fp16"])
def test_accelerate_with_allreduce_equals_ddp(precision, pool, tmp_path):
    assert_close(*(pool.run(accelerate, one, tmp_path, precision) for one in ("allreduce", None)))


def test_accelerate_with_dsgd_equals_a_plain_loop_and_exports_the_mean(pool, tmp_path):
    means = train_dsgd_by_hand()
    assert_close(pool.run(accelerate, "dsgd", tmp_path), [means[-1]] * N)
    assert_close(load_exported(tmp_path), means[3])


@pytest.mark.parametrize(
    ("method", "precision"),
    [("allreduce", "no"), (OVERLAPPED, "bf16"), ("diloco(allreduce=ring)", "fp16")],
)
def test_accelerate_resumes_bitwise(method, precision, pool, tmp_path):
    whole = pool.run(accelerate, method, tmp_path, precision)
    np.testing.assert_equal(pool.run(accelerate, method, tmp_path, precision, True), whole)


# -- The Trainer ---------------------------------------------------------------------------------


def make_trainer(method, folder, model, **settings):
    from transformers import Trainer, TrainingArguments

    from offbeat.integrations.transformers import DistributedTrainer

    with pretend_torchrun():
        arguments = TrainingArguments(
            folder,
            max_steps=STEPS,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=2,
            learning_rate=LR,
            max_grad_norm=MAX_NORM,
            eval_strategy="steps",
            eval_steps=4,
            save_steps=4,
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
            **settings,
        )
        create = partial(DistributedTrainer, **describe_method(method)) if method else Trainer
        samples = make_samples()
        trainer = create(model, arguments, train_dataset=samples, eval_dataset=samples[:4])
    trainer._get_train_sampler = lambda *_: torch.utils.data.SequentialSampler(samples)
    return trainer


def train(rank, method, folder, resume=None, settings=None):
    model = Regressor()
    trainer = make_trainer(method, folder, model, **settings or {})
    trainer.train(resume and str(resume))
    assert model.dtypes == {torch.bfloat16 if trainer.args.bf16 else torch.float32}
    if method == "allreduce" and not resume:
        assert count_all_reduces(trainer.optimizer.optimizer, model) == STEPS
    return [*model.evaluated, flatten(model)]


@pytest.mark.parametrize("settings", [{}, {"bf16": True}])
def test_the_trainer_with_allreduce_equals_ddp_and_resumes_from_it(settings, pool, tmp_path):
    expected = pool.run(train, None, tmp_path / "ddp", None, settings)
    assert_close(pool.run(train, "allreduce", tmp_path, None, settings), expected)
    resumed = pool.run(train, "allreduce", tmp_path, tmp_path / "ddp" / "checkpoint-4", settings)
    assert_close(resumed, [models[1:] for models in expected])


def test_the_trainer_with_dsgd_evaluates_and_saves_the_mean_of_a_plain_loop(pool, tmp_path):
    means = train_dsgd_by_hand()
    assert_close(pool.run(train, "dsgd", tmp_path), [[means[3], means[7], means[7]]] * N)
    assert_close(load_exported(tmp_path / "checkpoint-4"), means[3])


def test_the_trainer_loads_the_best_model_at_the_end(pool, tmp_path):
    finals = []
    for is_greater in (False, True):
        settings = {"load_best_model_at_end": True, "greater_is_better": is_greater}
        first, second = pool.run(train, "dsgd", tmp_path / str(is_greater), None, settings)
        np.testing.assert_equal(first, second)
        finals.append(first[-1].tolist())
    assert sorted(finals) == sorted(model.tolist() for model in first[:2])


@pytest.mark.parametrize("method", ["allreduce", OVERLAPPED, "diloco(allreduce=ring)"])
def test_the_trainer_resumes_bitwise(method, pool, tmp_path):
    whole = pool.run(train, method, tmp_path)
    resumed = pool.run(train, method, tmp_path / "resumed", tmp_path / "checkpoint-4")
    np.testing.assert_equal(resumed, [models[1:] for models in whole])


def train_with_callback(rank, folder, event, edits):
    from transformers import TrainerCallback

    def look(args, state, control, model, **rest):
        seen[state.global_step] = flatten(model)
        if edits:
            next(model.parameters()).data[0, 0] = 7

    seen, model = {}, Regressor()
    trainer = make_trainer("dsgd", folder, model)
    if edits or rank == 0:
        trainer.add_callback(callback := TrainerCallback())
        setattr(callback, event, look)
    trainer.train()
    return seen, flatten(model)


@pytest.mark.parametrize("event", ["on_save", "on_evaluate", "on_epoch_end"])
def test_a_callback_sees_the_mean_and_its_edits_last(event, pool, tmp_path):
    means = train_dsgd_by_hand()
    seen, final = pool.run(train_with_callback, tmp_path, event, False)[0]
    assert STEPS in seen
    assert_close(list(seen.values()), [means[step - 1] for step in seen])
    np.testing.assert_equal(final, pool.run(train, "dsgd", tmp_path)[0][-1])
    assert pool.run(train_with_callback, tmp_path, event, True)[0][1][0] == 7


def reload_in_callback(rank, folder):
    from transformers import TrainerCallback

    class Reload(TrainerCallback):
        def on_evaluate(self, args, state, control, optimizer, **rest):
            optimizer.load_state_dict(optimizer.state_dict())

    trainer = make_trainer("dsgd", folder, model := Regressor())
    trainer.add_callback(Reload())
    trainer.train()
    return flatten(model)


def test_a_callback_that_sees_the_mean_may_load_the_optimiser(pool, tmp_path):
    assert_close(pool.run(reload_in_callback, tmp_path)[0], train_dsgd_by_hand()[-1])


def resume_on_two_machines(rank, folder, layout):
    from transformers import TrainingArguments

    folder = folder if layout == "shared" else folder / str(rank)
    checkpoint = folder / "checkpoint-4"
    settings = {"save_on_each_node": True}
    with patch.object(TrainingArguments, "local_process_index", 0):
        whole = train(rank, "dsgd", folder, None, settings)
        if layout == "of 0.4.0" and rank:
            (checkpoint / "optimizer_1.pt").rename(checkpoint / "optimizer.pt")
        return whole[1:], train(rank, "dsgd", folder / "resumed", checkpoint, settings)


@pytest.mark.parametrize("layout", ["shared", "separate", "of 0.4.0"])
def test_the_trainer_resumes_with_save_on_each_node(layout, pool, tmp_path):
    for whole, resumed in pool.run(resume_on_two_machines, tmp_path, layout):
        np.testing.assert_equal(resumed, whole)


def train_in_stages(rank, method, folder):
    model = Regressor()
    trainer = make_trainer(method, folder, model)
    trainer.train()
    trainer.train()
    trainer.evaluate()
    if method is None:  # by now the plain Trainer has marked it, so the next would leave out DDP
        vars(model).pop("_is_accelerate_prepared", None)
    del trainer
    make_trainer(None, folder, model).train()
    return flatten(model)


def test_the_trainer_trains_again_and_hands_the_model_to_ddp(pool, tmp_path):
    expected = pool.run(train_in_stages, None, tmp_path)[0]
    assert_close(pool.run(train_in_stages, "allreduce", tmp_path), [expected] * N)


def test_the_trainer_refuses_a_method_without_an_optimizer(pool, tmp_path):
    def create(rank):
        with pytest.raises(offbeat.ConfigError, match="cedas makes its own step"):
            make_trainer("cedas", tmp_path, Regressor())

    pool.run(create)
