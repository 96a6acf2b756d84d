"""Fine-tune DistilGPT-2 with LoRA by asynchronous Local-SGD, on four workers of unequal speed.

    pip install transformers peft
    python examples/lora_language_model.py [TEXT_FILE]

Without a file it trains on the texts of Python's help(). The last tenth is held out.
"""

import sys
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import offbeat

NAME = "distilbert/distilgpt2"
LENGTH = 64  # tokens in a sample

text = Path(sys.argv[1]).read_text() if len(sys.argv) > 1 else "\n".join(topics.values())
tokens = torch.tensor(AutoTokenizer.from_pretrained(NAME)(text, verbose=False).input_ids)
windows = tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
samples = [{"input_ids": window, "labels": window} for window in windows]
split = len(samples) * 9 // 10

torch.manual_seed(0)
model = AutoModelForCausalLM.from_pretrained(NAME, use_cache=False).train()
model.activation_checkpointing_enable()  # gradient_checkpointing_enable() in older versions
model = get_peft_model(model, LoraConfig(r=8, target_modules=["c_attn"], fan_in_fan_out=True))

# With loss=None, the model gets each batch as keyword arguments and returns its own loss.
task = offbeat.TorchTask(
    model, None, samples[:split], test=samples[split:], metrics=["perplexity"], batch=4
)
result = offbeat.run(
    task,
    "delayed-nesterov",
    "4 1..4",
    work="local-steps(steps=5)",
    optimizer=partial(torch.optim.AdamW, lr=2e-3),
    stop={"steps": 24},
    evaluate={"steps": 8, "samples": 32},
)
for row in result.metrics:
    print(f"step {row['step']:2}: perplexity on 32 held-out samples {row['test_perplexity']:.1f}")
print(f"on all {len(samples) - split} held-out samples: {result.final['test_perplexity']:.1f}")
result.model().save_pretrained("runs/lora-adapter")
