"""A Hugging Face Trainer as one worker of a run: a tiny language model on this file's own bytes.

Start the server in one terminal, and the trainer in two others:

    offbeat serve examples/served/own_loop.toml --set task=external(21984) --out runs/trainer
    python examples/trainer_callback.py tcp://127.0.0.1:5555

The callback is the only change to an ordinary script.
"""

import sys
import tempfile
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from offbeat.integrations.transformers import TransformersCallback

LENGTH = 32  # bytes per sample


def train(address, **options):
    """Train until the run is over.

    Args:
        address: The server's address.
        options: Further arguments of ``offbeat.join``.
    """
    text = torch.frombuffer(bytearray(Path(__file__).read_bytes()), dtype=torch.uint8).long()
    samples = text[: len(text) // LENGTH * LENGTH].reshape(-1, LENGTH)
    data = [{"input_ids": row, "labels": row} for row in samples]
    config = GPT2Config(vocab_size=256, n_positions=LENGTH, n_embd=32, n_layer=1, n_head=2)
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            max_steps=100_000,
            logging_steps=1,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
        )
        callback = TransformersCallback(address, **options)  # <- offbeat
        trainer = Trainer(
            GPT2LMHeadModel(config), arguments, train_dataset=data, callbacks=[callback]
        )
        trainer.train()
    return trainer


if __name__ == "__main__":
    steps = train(sys.argv[1]).state.global_step
    print(f"{steps} steps")
