"""``DistributedStrategy`` with the real trainer, against plain PyTorch and a plain loop."""

from pathlib import Path

import pytest
import torch
from forks import TRAINERS
from frameworks import pretend_torchrun
from portable_weights import seed_linear_layers
from ranks import RankPool
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat

pytestmark = [
    pytest.mark.wide,
    pytest.mark.trainers,
    pytest.mark.filterwarnings("default"),  # the trainer's own
]
N = 4
EPOCHS = 3
BATCH = 4


@pytest.fixture(scope="module")
def pool():
    pytest.importorskip("lightning")
    ranks = RankPool(N, TRAINERS)
    yield ranks
    ranks.close()


def make_network():
    network = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 1))
    return seed_linear_layers(network.double(), 0)


def make_loader(rank):
    generator = torch.Generator().manual_seed(rank)
    inputs = torch.randn(4 * BATCH, 3, generator=generator, dtype=torch.float64)
    return DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True) + rank), BATCH)


def make_optimizer(network, method):
    inner = torch.optim.SGD(network.parameters(), lr=0.05, momentum=0.9)
    if method is None:
        return inner
    inner = None if method.startswith("motef") else inner
    topology = None if method == "allreduce" else "ring"
    return offbeat.DistributedOptimizer(network, inner, method, topology)


def fit(rank, folder, method, resume=None, **settings):
    """Return the model after ``fit``, and those that the validations saw."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from offbeat.integrations.lightning import DistributedStrategy

    validated = []

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.network = make_network()

        def training_step(self, batch, index):
            assert self.trainer.strategy.model is self  # no wrapper
            return nn.functional.mse_loss(self.network(batch[0]), batch[1])

        def validation_step(self, batch, index):
            validated.append({k: v.clone() for k, v in self.network.state_dict().items()})

        def configure_optimizers(self):
            return make_optimizer(self.network, method)

    with pretend_torchrun():
        saving = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=False)
        trainer = Trainer(
            strategy=DistributedStrategy(),
            accelerator="cpu",
            devices=N,
            max_epochs=EPOCHS,
            limit_val_batches=1,
            use_distributed_sampler=False,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            callbacks=[saving],
            **settings,
        )
        module = Module()
        trainer.fit(module, make_loader(rank), make_loader(rank), ckpt_path=resume)
        trainer.save_checkpoint(folder / "final.ckpt")
    return module.network.state_dict(), validated


def fit_with(rank, folder, method, settings):
    return fit(rank, folder, method, **settings)


def average(networks):
    states = [network.state_dict() for network in networks]
    return {
        name: torch.stack([state[name] for state in states]).double().mean(0).to(value.dtype)
        for name, value in states[0].items()
    }


def load_rank_states(path):
    """Return all tensors of each rank in a checkpoint."""
    return [
        [one["buffers"], own["state"], own["offbeat"].get("parameters")]
        for one in torch.load(path, weights_only=True)["offbeat_ranks"]
        for own in one["optimizer_states"]
    ]


def test_dsgd_equals_plain_pytorch_with_local_gradients(pool, tmp_path):
    networks = [make_network() for _ in range(N)]
    optimizers = [make_optimizer(network, None) for network in networks]
    for _ in range(EPOCHS):
        for batches in zip(*map(make_loader, range(N)), strict=True):
            for network, optimizer, (x, y) in zip(networks, optimizers, batches, strict=True):
                optimizer.zero_grad()
                nn.functional.mse_loss(network(x), y).backward()
                optimizer.step()
            for copies in zip(*(network.parameters() for network in networks), strict=True):
                x = torch.stack(copies).detach()
                for p, mixed in zip(copies, (x + x.roll(1, 0) + x.roll(-1, 0)) / 3, strict=True):
                    p.data.copy_(mixed)

    expected = average(networks)
    for final, validated in pool.run(fit, tmp_path, "dsgd"):
        torch.testing.assert_close(dict(final), expected, rtol=0, atol=1e-12)
        torch.testing.assert_close(validated[-1], expected, rtol=0, atol=1e-12)
    for name in (f"epoch={EPOCHS - 1}.ckpt", "final.ckpt"):
        saved = torch.load(tmp_path / name, weights_only=True)["state_dict"]
        saved = {key.removeprefix("network."): value for key, value in saved.items()}
        torch.testing.assert_close(saved, expected, rtol=0, atol=1e-12)
        states = load_rank_states(tmp_path / name)
        for network, optimizer, state in zip(networks, optimizers, states, strict=True):
            own = [
                dict(network.named_buffers("network")),
                optimizer.state_dict()["state"],
                nn.utils.parameters_to_vector(network.parameters()),
            ]
            torch.testing.assert_close(state, own, rtol=0, atol=1e-12)


@pytest.mark.parametrize("checkpoint", ["epoch=0.ckpt", "final.ckpt"])
@pytest.mark.parametrize(
    "method",
    ["dsgd(order=combine-then-adapt)", "motef(lr=0.05, compressor='topk(0.25)')", "allreduce"],
)
def test_fit_resumes_bitwise(method, checkpoint, pool, tmp_path):
    whole = pool.run(fit, tmp_path / "whole", method)
    resumed = pool.run(fit, tmp_path / "resumed", method, tmp_path / "whole" / checkpoint)
    torch.testing.assert_close(resumed[0][0], whole[0][0], rtol=0, atol=0)
    states = [load_rank_states(tmp_path / run / "final.ckpt") for run in ("resumed", "whole")]
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_allreduce_accumulates_locally_and_clips_the_mean(pool, tmp_path):
    network = make_network()
    optimizer = make_optimizer(network, None)
    for _ in range(EPOCHS):
        for step, batches in enumerate(zip(*map(make_loader, range(N)), strict=True)):
            for x, y in batches:
                (nn.functional.mse_loss(network(x), y) / (2 * N)).backward()
            if step % 2:
                nn.utils.clip_grad_norm_(network.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()

    settings = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5}
    final, _ = pool.run(fit_with, tmp_path, "allreduce", settings)[0]
    for name, p in network.named_parameters():
        torch.testing.assert_close(final[name], p, rtol=0, atol=1e-12)
    states = torch.load(tmp_path / "final.ckpt")["offbeat_ranks"]
    sent = sum(one["optimizer_states"][0]["offbeat"]["bytes"] for one in states)
    assert sent == 2 * EPOCHS * 2 * (N - 1) * sum(p.nbytes for p in network.parameters())


def test_a_plain_optimizer_is_refused(pool, tmp_path):
    def fit_alone(rank):
        with pytest.raises(offbeat.ConfigError, match="returned SGD, so each rank would train"):
            fit(rank, tmp_path, None)

    pool.run(fit_alone)


def test_a_checkpoint_of_release_0_3_0_resumes(pool, tmp_path):
    method = "dsgd(order=combine-then-adapt)"
    stored = Path(__file__).with_name("lightning-0.3.0.ckpt")  # the first epoch of this run
    whole = pool.run(fit, tmp_path / "whole", method)[0]
    resumed = pool.run(fit, tmp_path / "resumed", method, stored)[0]
    assert len(resumed[1]) < len(whole[1])
    torch.testing.assert_close(resumed[0], whole[0], rtol=0, atol=1e-12)


def test_options_of_the_ddp_wrapper_are_kept_and_unknown_ones_are_refused():
    pytest.importorskip("lightning")
    from offbeat.integrations.lightning import DistributedStrategy

    options = {"find_unused_parameters": True}
    assert DistributedStrategy(**options)._ddp_kwargs == options
    with pytest.raises(offbeat.ConfigError, match="local_steps is not an option"):
        DistributedStrategy(local_steps=4)
