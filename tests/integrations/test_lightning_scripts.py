"""``DistributedStrategy`` with moving averages, several optimisers, stages and other sizes."""

from contextlib import closing
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from forks import TRAINERS
from frameworks import pretend_torchrun
from gossip_ranks import flatten, make_problem
from ranks import RankPool
from strict_group import open_strict_world
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the trainer's own
]
N = 2
STEPS = 4  # per epoch
DILOCO = "diloco(allreduce=ring)"
DECAY = 0.8
assert_close = partial(np.testing.assert_allclose, rtol=0, atol=1e-10)


@pytest.fixture(scope="module")
def pool():
    pytest.importorskip("lightning")
    with closing(RankPool(N, TRAINERS)) as ranks:
        yield ranks


def make_loader(shard):
    _, inputs, targets = make_problem()
    return DataLoader(TensorDataset(inputs[shard], targets[shard]), 12 // STEPS)


def make_optimizers(network, uses_muon):
    if not uses_muon:
        return [torch.optim.AdamW(network.parameters(), lr=0.02)]
    weights, biases = ([p for p in network.parameters() if p.ndim == ndim] for ndim in (2, 1))
    return [torch.optim.Muon(weights, lr=0.02), torch.optim.AdamW(biases, lr=0.02)]


def make_module(method, local_steps=3, uses_muon=False):
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.network = make_problem()[0]
            self.automatic_optimization = not uses_muon
            self.method = method
            self.validated = []
            self.kept = None

        def training_step(self, batch, index):
            loss = nn.functional.mse_loss(self.network(batch[0]), batch[1])
            if uses_muon:
                self.zero_grad()
                self.manual_backward(loss)
                for optimizer in self.optimizers():
                    optimizer.step()
            return loss

        def validation_step(self, batch, index):
            self.validated.append(flatten(self))

        def configure_optimizers(self):
            plain = make_optimizers(self, uses_muon)
            if self.kept or self.method is None:
                return self.kept or plain
            steps = 1 if self.method.endswith("allreduce") else local_steps
            graph = "ring" if self.method.startswith("choco") else None
            return [
                offbeat.DistributedOptimizer(self, one, self.method, graph, local_steps=steps)
                for one in plain
            ]

    return Module()


def fit(module, shard, epochs=2, resume=None, save=None, **settings):
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from offbeat.integrations.lightning import DistributedStrategy

    settings.setdefault("strategy", DistributedStrategy() if module.method else "ddp")
    settings.setdefault("accelerator", "cpu")
    if save:
        saving = ModelCheckpoint(save, "{epoch}", save_top_k=-1, save_on_train_epoch_end=False)
        settings["callbacks"] = [*settings.get("callbacks", []), saving]
    with pretend_torchrun():
        trainer = Trainer(
            devices=dist.get_world_size(),
            max_epochs=epochs,
            limit_val_batches=1,
            use_distributed_sampler=False,
            logger=False,
            enable_checkpointing=any(
                isinstance(one, ModelCheckpoint) for one in settings.get("callbacks", [])
            ),
            enable_progress_bar=False,
            enable_model_summary=False,
            **settings,
        )
        trainer.fit(module, make_loader(shard), make_loader(shard), ckpt_path=resume)
    return flatten(module)


def train_diloco_by_hand(epochs=2, uses_muon=False, start=None):
    """Return the mean model at the start and after each step."""
    networks = [make_problem()[0] for _ in range(N)]
    optimizers = [make_optimizers(network, uses_muon) for network in networks]
    means = [flatten(networks[0]) if start is None else start]
    anchor = torch.tensor(means[0])
    outer = torch.optim.SGD([anchor], 0.7, 0.9, nesterov=True)
    for step, batches in enumerate([*zip(*map(make_loader, range(N)), strict=True)] * epochs):
        for network, own, (x, y) in zip(networks, optimizers, batches, strict=True):
            if step % 3 == 0:
                nn.utils.vector_to_parameters(anchor.clone(), network.parameters())
            network.zero_grad()
            nn.functional.mse_loss(network(x), y).backward()
            for optimizer in own:
                optimizer.step()
        means.append(np.mean([flatten(network) for network in networks], axis=0))
        if step % 3 == 2:
            anchor.grad = anchor - torch.tensor(means[-1])
            outer.step()
            means[-1] = anchor.numpy().copy()
    return means


def compute_moving_average(models):
    average, *others = models
    for model in others:
        average = DECAY * average + (1 - DECAY) * model
    return average


def make_callback(kind):
    from lightning.pytorch import Callback, callbacks

    class Swap(Callback):
        def on_fit_start(self, trainer, module):
            self.average = [p.detach().clone() for p in module.parameters()]

        def on_train_batch_end(self, trainer, module, *rest):
            for average, p in zip(self.average, module.parameters(), strict=True):
                average.lerp_(p.detach(), 1 - DECAY)

        def on_validation_start(self, trainer, module):
            if kind != "swap on rank 0" or trainer.is_global_zero:
                for index, p in enumerate(module.parameters()):
                    self.average[index], p.data = p.data, self.average[index]

    class Shrink(Callback):
        def on_validation_epoch_end(self, trainer, module):
            module.network[0].weight.data.mul_(0.5)

    if kind == "WeightAveraging":
        return callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(DECAY))
    if kind == "SWA":
        return callbacks.StochasticWeightAveraging(0.02, swa_epoch_start=1)
    end = "on_validation_epoch_end" if kind == "swap back early" else "on_validation_end"
    setattr(Swap, end, Swap.on_validation_start)
    return Shrink() if kind == "lasting edit" else Swap()


def fit_with_callback(rank, method, kind, save=None, resume=None):
    module = make_module(method)
    final = fit(module, rank, callbacks=[make_callback(kind)], save=save, resume=resume)
    return final, module.validated[-1]


SWAPS = ["swap", "swap back early", "swap on rank 0"]


@pytest.mark.parametrize("kind", [*SWAPS, "WeightAveraging", "SWA", "lasting edit"])
def test_allreduce_equals_ddp_with_a_callback_that_changes_the_weights(kind, pool):
    expected = pool.run(fit_with_callback, None, kind)
    for method in ("allreduce", "async-allreduce"):  # ranks with their own loaders keep lock step
        assert_close(pool.run(fit_with_callback, method, kind), expected)


@pytest.mark.parametrize("kind", [*SWAPS, "WeightAveraging"])
def test_diloco_validates_the_moving_average_of_the_mean_and_resumes(kind, pool, tmp_path):
    means = train_diloco_by_hand()
    is_lightnings = kind == "WeightAveraging"
    average = compute_moving_average(means[is_lightnings:])
    finals, validated = zip(*pool.run(fit_with_callback, DILOCO, kind, tmp_path), strict=True)
    assert_close(finals, [average if is_lightnings else means[-1]] * N)
    if kind != "swap on rank 0":
        assert_close(validated, [average] * N)
    resumed = pool.run(fit_with_callback, DILOCO, kind, None, tmp_path / "epoch=0.ckpt")
    assert_close(resumed[0][0], finals[0])


def test_diloco_ends_with_the_swa_of_the_mean(pool):
    means = train_diloco_by_hand()
    for final, _ in pool.run(fit_with_callback, DILOCO, "SWA"):
        assert_close(final, (means[0] + means[STEPS]) / 2)


def fit_with_hook(rank, hook, folder, edits=False, resume=None):
    from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

    def look(trainer, module, *rest):
        seen[trainer.global_step] = flatten(module)
        if edits:
            module.network[0].weight.data[0, 0] = 7

    seen = {}
    callbacks = [ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=True)]
    callbacks += [LambdaCallback(**{hook: look})] if hook and (edits or rank == 0) else []
    return seen, fit(make_module(DILOCO), rank, callbacks=callbacks, resume=resume)


@pytest.mark.parametrize("hook", ["on_train_epoch_end", "on_train_end", "on_save_checkpoint"])
def test_a_hook_sees_the_mean_and_its_edits_last(hook, pool, tmp_path):
    means = train_diloco_by_hand()
    seen, final = pool.run(fit_with_hook, hook, tmp_path)[0]
    assert 2 * STEPS in seen
    assert_close(list(seen.values()), [means[step] for step in seen])
    np.testing.assert_equal(final, pool.run(fit_with_hook, None, tmp_path)[0][1])
    assert pool.run(fit_with_hook, hook, tmp_path, True)[0][1][0] == 7


def reload_in_hook(rank):
    from lightning.pytorch.callbacks import LambdaCallback

    def reload(trainer, module):
        trainer.optimizers[0].load_state_dict(trainer.optimizers[0].state_dict())

    return fit(make_module(DILOCO), rank, callbacks=[LambdaCallback(on_train_epoch_end=reload)])


def test_a_hook_that_sees_the_mean_may_load_the_optimiser(pool):
    assert_close(pool.run(reload_in_hook)[0], train_diloco_by_hand()[2 * STEPS])


def test_a_checkpoint_has_the_edits_at_the_end_of_its_epoch(pool, tmp_path):
    run = partial(pool.run, fit_with_hook, "on_train_epoch_end", tmp_path, True)
    np.testing.assert_equal(run()[0][1], run(tmp_path / f"step={STEPS}.ckpt")[0][1])


@pytest.mark.parametrize("method", ["allreduce", DILOCO])
def test_clipping_with_a_loss_scale_equals_clipping_without(method, pool):
    def fit_clipped(rank, scales):
        from lightning.pytorch.plugins import MixedPrecision

        plugins = [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))] if scales else []
        return fit(make_module(method), rank, gradient_clip_val=0.5, plugins=plugins)

    assert_close(pool.run(fit_clipped, True), pool.run(fit_clipped, False))


def fit_with_muon(rank, method, save=None, resume=None):
    return fit(make_module(method, uses_muon=True), rank, save=save, resume=resume)


@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", DILOCO])
def test_muon_and_adamw_share_their_rounds_and_resume(method, pool, tmp_path):
    whole = pool.run(fit_with_muon, method, tmp_path)
    if method == DILOCO:
        assert_close(whole, [train_diloco_by_hand(uses_muon=True)[-1]] * N)
    else:
        assert_close(whole, pool.run(fit_with_muon, None))
    np.testing.assert_equal(pool.run(fit_with_muon, method, None, tmp_path / "epoch=0.ckpt"), whole)


def test_the_ddp_strategy_is_refused(pool):
    def fit_under_ddp(rank):
        with pytest.raises(offbeat.ConfigError, match="with Lightning use DistributedStrategy"):
            fit(make_module(DILOCO), rank, strategy="ddp")

    pool.run(fit_under_ddp)


def fit_twice(rank, first, second, keeps_optimizer=False):
    module = make_module(first)
    fit(module, rank, 1)
    if rank == 0:  # it would wait for the others, if the model still communicated
        module.network(torch.ones(5).double()).sum().backward()
    module.method = second
    module.kept = module.trainer.optimizers if keeps_optimizer else None
    return fit(module, rank, 1)


def test_a_second_fit_starts_from_the_mean_with_any_strategy(pool):
    expected = train_diloco_by_hand(1, start=train_diloco_by_hand(1)[-1])[-1]
    assert_close(pool.run(fit_twice, DILOCO, DILOCO), [expected] * N)
    with_ddp = pool.run(fit_twice, None, None)
    assert_close(pool.run(fit_twice, "allreduce", None), with_ddp)
    assert_close(pool.run(fit_twice, None, "allreduce"), with_ddp)


def test_a_second_fit_may_keep_the_wrapper(pool):
    assert_close(*(pool.run(fit_twice, method, method, True) for method in ("allreduce", None)))


def fit_on_equal_data(rank, method, save=None, resume=None):
    """The result does not depend on the number of ranks. Each validation ends a round."""
    return fit(make_module(method, STEPS), 0, 3, save=save, resume=resume)


def test_methods_that_all_reduce_resume_on_fewer_and_more_ranks(pool, tmp_path):
    def resume_gossip(rank):
        with pytest.raises(offbeat.ConfigError, match="the world size was 2"):
            fit_on_equal_data(rank, "choco", None, tmp_path / "epoch=0.ckpt")

    with closing(RankPool(3, TRAINERS)) as larger:
        for index, method in enumerate(["allreduce", DILOCO, "async-diloco", "async-allreduce"]):
            two, three = tmp_path / f"two-{index}", tmp_path / f"three-{index}"
            whole = pool.run(fit_on_equal_data, method, two)
            grown = larger.run(fit_on_equal_data, method, three, two / "epoch=0.ckpt")
            assert_close(grown, [whole[0]] * 3)
            assert_close(pool.run(fit_on_equal_data, method, None, three / "epoch=1.ckpt"), whole)
        pool.run(fit_on_equal_data, "choco", tmp_path)
        larger.run(resume_gossip)


def test_only_allreduce_resumes_from_a_checkpoint_of_ddp(pool, tmp_path):
    def resume(rank):
        with pytest.raises(offbeat.ConfigError, match="of another strategy"):
            fit_on_equal_data(rank, DILOCO, None, tmp_path / "epoch=0.ckpt")
        return fit_on_equal_data(rank, "allreduce", None, tmp_path / "epoch=0.ckpt")

    whole = pool.run(fit_on_equal_data, None, tmp_path)
    assert_close(pool.run(resume), whole)
    assert_close(
        pool.run(fit_on_equal_data, "async-allreduce", None, tmp_path / "epoch=0.ckpt"), whole
    )


def fit_strictly(rank, folder):
    from lightning.pytorch.accelerators import CPUAccelerator

    class SimulatedGPU(CPUAccelerator):
        def setup_device(self, device):
            torch.cuda.set_device(device)

        @staticmethod
        def get_parallel_devices(devices):
            return [torch.device("cuda", index) for index in range(devices)]

    methods = ["allreduce", "choco(compressor='topk(0.25)')", DILOCO, "async-diloco"]
    expected = [fit(make_module(method, STEPS), rank) for method in methods]
    random_states = {"get_rng_state_all": list, "set_rng_state_all": len}
    with open_strict_world(), patch.multiple(torch.cuda, **random_states):
        for index, method in enumerate(methods):
            own = folder / str(index)
            for options in ({"save": own}, {"resume": own / "epoch=0.ckpt"}):
                found = fit(make_module(method, STEPS), rank, accelerator=SimulatedGPU(), **options)
                assert_close(found, expected[index])
        return dist.group.WORLD.largest_bytes


def test_fit_keeps_the_rules_of_nccl_and_gathers_checkpoints_on_the_host(pool, tmp_path):
    largest_bytes = pool.run(fit_strictly, tmp_path)[0]
    pool.restart()
    assert largest_bytes < (tmp_path / "2" / "epoch=0.ckpt").stat().st_size / (2 * N)
