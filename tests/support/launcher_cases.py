"""Users' scripts that run unchanged under torchrun and offbeat launch: FOLDER CASE...

Each case writes FOLDER/CASE/result-RANK.json, and notes its batches in FOLDER/CASE/batches-RANK.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import offbeat
from offbeat.runtime.distributed.place import find_place

SAMPLES, BATCH, TOKENS = 96, 4, 6
RATE, CLIP, DECAY = 0.02, 0.3, 0.995
EPOCHS = 3
ASYNC = "async-allreduce"
DILOCO = {"algorithm": "async-diloco", "local_steps": 3}
WARM = {"algorithm": "async-diloco(warmup_steps=4)", "local_steps": 3}
NESTEROV = {"algorithm": "delayed-nesterov-auto", "local_steps": 3}
BALANCE = {"balance": "micro-batches", "accumulate": 4}
LOOP_CASES = {
    "allreduce": {"algorithm": "allreduce", "accumulate": 2},
    "allreduce, balance": {"algorithm": "allreduce", **BALANCE},
    "allreduce, epoch": {"algorithm": "allreduce", "uses_epoch": True},
    "allreduce, int8": {"algorithm": "allreduce(compressor=int8)", "has_norm": True},
    "async-allreduce": {"algorithm": ASYNC, "has_norm": True},
    "async-allreduce, balance": {"algorithm": ASYNC, **BALANCE},
    "async-allreduce, epoch": {"algorithm": ASYNC, "uses_epoch": True},
    "async-diloco": {**DILOCO, "has_norm": True},
    "async-diloco, epoch": {**DILOCO, "uses_epoch": True},
    "async-diloco, warm-up": WARM,
    "async-diloco, fragments": {**DILOCO, "fragments": 3},
    "shuffled": {"algorithm": "shuffled-auto", "has_norm": True},
    "shuffled, balance": {"algorithm": "shuffled-auto(compressor=int4)", **BALANCE},
    "asgrad, balance": {"algorithm": "asgrad(compressor=int4)", **BALANCE},
    "pure, epoch": {"algorithm": "pure", "uses_epoch": True},
    "random": {"algorithm": "random"},
    "delayed-nesterov": {**NESTEROV, "has_norm": True},
    "dylu, epoch": {"algorithm": "dylu(compressor=int4)", "local_steps": 3, "uses_epoch": True},
    "stages of server methods": {**NESTEROV, "then": {"algorithm": "shuffled"}},
    "stages": {"algorithm": "allreduce", "has_norm": True, "then": DILOCO},
}
TRAINER_CASES = {
    f"{framework}, {name}": {"framework": framework, **options}
    for framework in ("Trainer", "Lightning")
    for name, options in {
        "allreduce": {"algorithm": "allreduce", "accumulate": 2},
        "allreduce, balance": {"algorithm": "allreduce", **BALANCE},
        "async-allreduce": {"algorithm": ASYNC, "has_norm": True},
        # A machine reserves three rounds, and takes them before the evaluation that ends the epoch.
        # With three local steps, even the slow one would have half of an epoch's 24 batches.
        "async-diloco": {**DILOCO, "local_steps": 2, "has_norm": True},
        "shuffled": {"algorithm": "shuffled-auto", "has_norm": True},
        "asgrad": {"algorithm": "asgrad", "has_norm": True},
        "delayed-nesterov": NESTEROV,
    }.items()
}
CASES = LOOP_CASES | TRAINER_CASES


class Texts:
    """Sequences with unequal numbers of labelled tokens. The label follows from the token."""

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        tokens = torch.randint(9, (TOKENS,), generator=torch.Generator().manual_seed(index))
        labels = (tokens + 1) % 9
        labels[1 + index % TOKENS :] = -100
        return {"input_ids": tokens, "labels": labels, "index": index}


def make_network(has_norm=False):
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(TOKENS) if has_norm else nn.Identity()
    return nn.Sequential(nn.Embedding(9, 8), norm, nn.Tanh(), nn.Linear(8, 9)).double()


def compute_loss(network, input_ids, labels, reduction="mean", **_):
    device = next(network.parameters()).device
    logits, labels = network(input_ids.to(device)).flatten(0, 1), labels.to(device)
    return nn.functional.cross_entropy(logits, labels.flatten(), reduction=reduction)


def make_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, DECAY)


def flatten(tensors):
    tensors = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in tensors]
    return [x for one in tensors if one.is_floating_point() for x in one.flatten().tolist()]


def note(folder, kind, **fields):
    with (folder / f"{kind}-{find_place()[0]}").open("a") as file:
        file.write(json.dumps(fields) + "\n")


def note_batch(folder, step, indices, rate):
    """The second rank is slower.

    On a busy machine a round takes 50 ms, which hides a batch of 30 ms if every step ends a round.
    So with balance and with fragments, a slow batch takes 100 ms.
    """
    has_short_rounds = "balance" in folder.name or "fragments" in folder.name
    slowdown = (10 if has_short_rounds else 3) if find_place()[0] == 1 else 1
    time.sleep((0.5 if (folder / "slow").exists() else 0.01) * slowdown)
    note(folder, "batches", step=step, indices=indices.tolist(), rate=rate)


def run_loop(
    folder,
    has_norm=False,
    accumulate=1,
    uses_epoch=False,
    clips=True,
    then=None,
    epochs=EPOCHS,
    wrap=None,
    **method,
):
    network, data = make_network(has_norm), Texts()
    model = wrap(network) if wrap else network
    inner, scheduler = make_optimizer(network)
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))

    def train(group):
        divider = optimizer._replica.stepper.divider
        planned = divider.counts[divider.node] if divider and divider.counts else accumulate
        note(folder, "shares", length=len(group), planned=planned)
        optimizer.zero_grad()
        for number, batch in enumerate(group, 1):
            note_batch(folder, scheduler.last_epoch, batch["index"], inner.param_groups[0]["lr"])
            with torch.enable_grad() if number == len(group) else optimizer.no_sync():
                (compute_loss(model, **batch) / accumulate).backward()
        if clips and not optimizer.is_asynchronous:
            nn.utils.clip_grad_norm_(network.parameters(), CLIP)
        optimizer.step()

    for stage in filter(None, [method, then]):
        optimizer = offbeat.DistributedOptimizer(model, inner, **stage)
        optimizer.register_state(scheduler=scheduler)
        for _ in range(epochs):
            if uses_epoch:
                for batch in optimizer.epoch(loader, scheduler=scheduler):
                    train([batch])
                continue
            for _ in range(len(loader) // accumulate):
                for group in optimizer.batches(loader, accumulate=accumulate):
                    train(group)
                scheduler.step()
    with optimizer.averaged():
        averaged = flatten(network.state_dict().values())
    optimizer.close()
    return network, {"step": scheduler.last_epoch, "averaged": averaged}


def run_trainer(folder, has_norm=False, accumulate=1, epochs=EPOCHS, **method):
    from transformers import EarlyStoppingCallback, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    from offbeat.integrations.transformers import GossipTrainer

    class Model(nn.Module):
        accepts_loss_kwargs = True

        def __init__(self):
            super().__init__()
            self.network = make_network(has_norm)

        def forward(self, input_ids, labels, index, num_items_in_batch=None):
            if self.training:
                note_batch(folder, trainer.state.global_step, index, inner.param_groups[0]["lr"])
            total = compute_loss(self.network, input_ids, labels, "sum")
            return {"loss": total / num_items_in_batch}

    class NotingTrainer(GossipTrainer):
        def _save(self, output_dir, **options):
            if self.args.should_save:
                note(folder, "writes", name=Path(output_dir).name)
            super()._save(output_dir, **options)

    arguments = TrainingArguments(
        str(folder / "out"),
        num_train_epochs=epochs,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=accumulate,
        max_grad_norm=CLIP,
        logging_steps=3,
        eval_strategy="steps",
        eval_steps=6,
        save_steps=6,
        save_total_limit=3,
        metric_for_best_model="loss",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    model = Model()
    inner, scheduler = make_optimizer(model)
    # No evaluation after the first counts as better, so it counts all the others.
    counter = EarlyStoppingCallback(10**6, early_stopping_threshold=10**6)
    data = {"train_dataset": Texts(), "eval_dataset": Texts(), "callbacks": [counter]}
    trainer = NotingTrainer(model, arguments, optimizers=(inner, scheduler), **data, **method)
    (folder / "out").mkdir(exist_ok=True)
    trainer.train(get_last_checkpoint(folder / "out") if "RESUMES" in os.environ else None)
    trainer.save_model(str(folder / "out" / "final"))
    history = trainer.state.log_history
    return model.network, {
        "step": trainer.state.global_step,
        "schedule": scheduler.last_epoch,
        "evaluations": counter.early_stopping_patience_counter + 1,
        "losses": {log["step"]: log["eval_loss"] for log in history if "eval_loss" in log},
    }


def run_lightning(folder, has_norm=False, accumulate=1, epochs=EPOCHS, balance=None, **method):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.io import TorchCheckpointIO

    from offbeat.integrations.lightning import GossipStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = make_network(has_norm)
            self.unused = nn.Linear(2, 2)

        def training_step(self, batch, _):
            rate = self.trainer.optimizers[0].param_groups[0]["lr"]
            note_batch(folder, self.global_step, batch["index"], rate)
            loss = compute_loss(self.network, **batch)
            self.log("loss", loss, on_epoch=True, sync_dist=True)
            return loss

        def validation_step(self, batch, _):
            self.log("val_loss", compute_loss(self.network, **batch), sync_dist=True)

        def configure_optimizers(self):
            inner, _ = make_optimizer(self)
            optimizer = offbeat.DistributedOptimizer(self, inner, **method)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, DECAY)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Losses(lightning.Callback):
        def __init__(self):
            self.by_step = {}

        def on_validation_end(self, trainer, _):
            self.by_step[trainer.global_step] = float(trainer.callback_metrics["val_loss"])

        def state_dict(self):
            return {"by step": self.by_step}

        def load_state_dict(self, state):
            self.by_step = dict(state["by step"])

    class NotingIO(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, path, storage_options=None):
            note(folder, "writes", name=Path(path).name)
            super().save_checkpoint(checkpoint, path, storage_options)

    module, losses = Module(), Losses()
    saver = ModelCheckpoint(folder / "out", "{step}", "val_loss", save_top_k=2, save_last="link")
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy=GossipStrategy(balance=balance, find_unused_parameters=True),
        max_epochs=epochs,
        accumulate_grad_batches=accumulate,
        gradient_clip_val=CLIP,
        precision="64-true",
        num_sanity_val_steps=0,
        callbacks=[losses, saver],
        plugins=[NotingIO()],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    last = folder / "out" / "last.ckpt"
    loaders = DataLoader(Texts(), BATCH, shuffle=True), DataLoader(Texts(), 16)
    trainer.fit(module, *loaders, ckpt_path=last if "RESUMES" in os.environ else None)
    trainer.save_checkpoint(folder / "out" / "final")
    return module.network, {
        "step": trainer.global_step,
        "schedule": trainer.lr_scheduler_configs[0].scheduler.last_epoch,
        "evaluations": len(losses.by_step),
        "losses": losses.by_step,
    }


@torch.no_grad()
def write_result(folder, network, result):
    (batch,) = DataLoader(Texts(), SAMPLES)
    result["model"] = flatten(network.state_dict().values())
    result["loss"] = compute_loss(network.eval(), **batch).item()
    (folder / f"result-{find_place()[0]}.json").write_text(json.dumps(result))


def main(root, names):
    dist.init_process_group("gloo")
    for name in names:
        folder = root / name
        folder.mkdir(exist_ok=True)
        options = CASES[name] | json.loads(os.environ.get("CASE_OPTIONS", "{}"))
        run = {"Trainer": run_trainer, "Lightning": run_lightning, None: run_loop}
        write_result(folder, *run[options.pop("framework", None)](folder, **options))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
