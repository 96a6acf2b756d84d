"""A Hugging Face Trainer: a tiny language model on the bytes of a text.

torchrun --nproc-per-node 2 SCRIPT OUT [CHECKPOINT]
"""

import inspect
import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

LENGTH = 16  # bytes per sample

torch.manual_seed(0)
rows = torch.tensor(list(inspect.getsource(inspect).encode())).unfold(0, LENGTH, LENGTH)
data = [{"input_ids": row, "labels": row} for row in rows[:600]]
no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
config = GPT2Config(
    vocab_size=256, n_positions=LENGTH, n_embd=32, n_layer=1, n_head=2, **no_dropout
)
arguments = TrainingArguments(
    sys.argv[1],
    max_steps=24,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    learning_rate=1e-2,
    lr_scheduler_type="cosine_with_min_lr",
    lr_scheduler_kwargs={"min_lr": 1e-3},
    save_steps=12,
    report_to="none",
    disable_tqdm=True,
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(
    GPT2LMHeadModel(config),
    arguments,
    train_dataset=data[:512],
    eval_dataset=data[512:],
)
trainer.train(resume_from_checkpoint=sys.argv[2] if len(sys.argv) > 2 else None)
step, rate = trainer.state.global_step, trainer.lr_scheduler.get_last_lr()[0]
loss = trainer.evaluate()["eval_loss"]
trainer.accelerator.print(f"step {step}, lr {rate:.6g}, loss {loss:.3f}")
trainer.accelerator.end_training()
