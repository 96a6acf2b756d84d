"""A Hugging Face Trainer whose ranks gossip: a tiny language model on this file's own bytes.

    torchrun --nproc-per-node 4 examples/trainer_gossip.py

To continue, pass a checkpoint such as runs/trainer-gossip/checkpoint-30. The marked lines are the
only changes to an ordinary script.
"""

import sys
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

from offbeat.integrations.transformers import GossipTrainer

LENGTH = 16  # bytes per sample

torch.manual_seed(0)
text = torch.tensor(list(Path(__file__).read_bytes()))
data = [{"input_ids": row, "labels": row} for row in text.unfold(0, LENGTH, LENGTH)]
train_set, test_set = torch.utils.data.random_split(data, [0.8, 0.2])
config = GPT2Config(vocab_size=256, n_positions=LENGTH, n_embd=32, n_layer=1, n_head=2)
arguments = TrainingArguments(
    "runs/trainer-gossip",
    max_steps=60,
    learning_rate=1e-2,
    eval_strategy="steps",
    eval_steps=30,
    save_steps=30,
    report_to="none",
    disable_tqdm=True,
    use_cpu=not torch.cuda.is_available(),
    average_tokens_across_devices=False,  # <- offbeat: or all ranks would meet in every step
)
trainer = GossipTrainer(  # <- offbeat
    GPT2LMHeadModel(config),
    arguments,
    train_dataset=train_set,
    eval_dataset=test_set,
    algorithm="dsgd",  # <- offbeat
    topology="ring",  # <- offbeat
    local_steps=4,  # <- offbeat
)
trainer.train(resume_from_checkpoint=sys.argv[1] if len(sys.argv) > 1 else None)
trainer.save_model()
trainer.accelerator.print(f"held-out loss {trainer.evaluate()['eval_loss']:.6f}")
trainer.accelerator.end_training()
