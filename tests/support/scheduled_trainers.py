"""Both trainers with a schedule. Without a ``method``, they run without offbeat."""

import lightning
import torch
import transformers
from scheduled_scripts import act, list_settings, make_data, report
from torch import nn
from torch.optim import lr_scheduler as lrs
from torch.utils.data import DataLoader

from offbeat import DistributedOptimizer
from offbeat.integrations.lightning import DistributedStrategy
from offbeat.integrations.transformers import DistributedTrainer

BATCH, EPOCH = 4, 3


def run_hugging_face(
    name,
    method=None,
    lr=0.02,
    decay=0.01,
    epochs=4,
    steps=-1,
    plateau=False,
    event=None,
    stop_step=None,
):
    class Model(nn.Linear):
        def forward(self, inputs, labels):
            if self.training:
                report(
                    name, step=trainer.state.global_step, settings=list_settings(trainer.optimizer)
                )
            else:
                act(name, event, "in validation", trainer.state.global_step, None)
            return {"loss": self.training * super().forward(inputs).square().mean() + 1}

    class Stopper(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == stop_step

    arguments = transformers.TrainingArguments(
        "out",
        learning_rate=lr,
        weight_decay=decay,
        num_train_epochs=epochs,
        max_steps=steps,
        per_device_train_batch_size=BATCH,
        lr_scheduler_type="reduce_lr_on_plateau" if plateau else "cosine",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5} if plateau else {},
        eval_strategy="epoch",
        prediction_loss_only=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"inputs": row, "labels": 0} for row in make_data()[: BATCH * EPOCH]]
    options = {"train_dataset": data, "eval_dataset": data, "callbacks": [Stopper()]}
    if method:
        trainer = DistributedTrainer(Model(3, 1), arguments, algorithm=method, **options)
    else:
        trainer = transformers.Trainer(Model(3, 1), arguments, **options)
    trainer.train()
    report(name, steps=trainer.state.global_step, epoch=trainer.state.epoch)


def run_lightning(
    name,
    method=None,
    lr=0.02,
    decay=0.01,
    epochs=4,
    steps=-1,
    plateau=False,
    event=None,
    stop_step=None,
):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(3, 1)

        def training_step(self, batch, index):
            settings = [*list_settings(trainer.optimizers[0]), self.current_epoch, index]
            report(name, step=self.global_step, settings=settings)
            trainer.should_stop |= self.global_step + 1 == stop_step
            return self.layer(batch).square().mean()

        def validation_step(self, *_):
            act(name, event, "in validation", self.global_step, None)
            self.log("loss", 1.0)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr, weight_decay=decay)
            optimizer = DistributedOptimizer(self, optimizer, method) if method else optimizer
            if plateau:
                scheduler = lrs.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
                return [optimizer], [{"scheduler": scheduler, "monitor": "loss"}]
            scheduler = lrs.OneCycleLR(optimizer, lr, steps if steps > 0 else epochs * EPOCH)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        strategy=DistributedStrategy() if method else "auto",
        max_epochs=-1 if steps > 0 else epochs,
        max_steps=steps,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), *(DataLoader(make_data()[: BATCH * EPOCH], BATCH) for _ in range(2)))
    report(name, steps=trainer.global_step, epoch=trainer.current_epoch)
