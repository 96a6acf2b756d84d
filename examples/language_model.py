"""A small transformer learns four kinds of text that come with Python and PyTorch.

torchrun --nproc-per-node 4 examples/language_model.py motef-pairs

``benchmarks/advised_times.py`` gives it to ``offbeat advise --script``. Every step has 32 windows
of 32 bytes, however many workers share them.
"""

import argparse
import math
import sysconfig
from contextlib import nullcontext
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy, scaled_dot_product_attention
from torch.utils.data import DataLoader

import offbeat

CONTEXT, WIDTH, HEADS, LAYERS, SYMBOLS = 32, 64, 4, 2, 128
STEP_WINDOWS = 32
KIND_BYTES = 330_000
HELD_OUT_WINDOWS = 128  # of each kind
EVALUATION_STEPS = 200


class Block(nn.Module):
    """Attention and a perceptron. Each head prefers near bytes by its own slope, as in ALiBi."""

    def __init__(self):
        super().__init__()
        distances = torch.arange(CONTEXT)[:, None] - torch.arange(CONTEXT)
        slopes = 2.0 ** -torch.arange(HEADS)[None, :, None, None]
        self.bias = (-slopes * distances).masked_fill(distances < 0, -math.inf)
        self.attend = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH, bias=False))
        self.project = nn.Linear(WIDTH, WIDTH, bias=False)
        self.transform = nn.Sequential(
            nn.LayerNorm(WIDTH),
            nn.Linear(WIDTH, 4 * WIDTH, bias=False),
            nn.GELU(),
            nn.Linear(4 * WIDTH, WIDTH, bias=False),
        )

    def forward(self, x):
        queries, keys, values = self.attend(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(queries, keys, values, self.bias)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.transform(x)


class Transformer(nn.Module):
    """A language model of 115,000 parameters, whose symbols are ASCII characters."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(SYMBOLS, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.predict = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, SYMBOLS))

    def forward(self, windows):
        """Return the loss of predicting each byte of the windows from those before it."""
        logits = self.predict(self.blocks(self.embed(windows[:, :-1])))
        return cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


def read_files(folder, pattern):
    """Return enough of the files' text, with single spaces between the words."""
    text = ""
    for path in sorted(folder.glob(pattern)):
        text += " ".join(path.read_text("utf-8").split())
        if len(text) > KIND_BYTES:
            break
    return text


def load_windows():
    """Return the shuffled windows of prose, Python, C++ and YAML, as ``[4, n, CONTEXT + 1]``."""
    from pydoc_data.topics import topics

    packages = Path(torch.__file__).parents[1]
    texts = [
        " ".join(" ".join(topics.values()).split()),
        read_files(Path(sysconfig.get_path("stdlib")), "[a-z]*.py"),
        read_files(packages / "torch/include/c10/core", "*.h"),
        read_files(packages / "torchgen/packaged/ATen/native", "*.yaml"),
    ]
    rows = [bytearray(text.encode("ascii", "ignore")[:KIND_BYTES]) for text in texts]
    symbols = torch.stack([torch.frombuffer(row, dtype=torch.uint8) for row in rows]).long()
    windows = symbols.unfold(1, CONTEXT + 1, CONTEXT + 1)
    return windows[:, torch.randperm(windows.shape[1], generator=torch.Generator().manual_seed(0))]


def make_loader(train, batch, has_own_text, seed):
    """Return a loader of all kinds of text, or of this rank's part of one kind."""
    if not has_own_text:
        windows = train.flatten(0, 1)
        sampler = offbeat.SharedBatchSampler(windows, batch, seed=seed)
        return DataLoader(windows, batch_sampler=sampler)
    rank = offbeat.get_rank()
    own = train.flatten(0, 1).tensor_split(offbeat.get_world_size())[rank]
    generator = torch.Generator().manual_seed(1000 * seed + rank)
    return DataLoader(own, batch, shuffle=True, drop_last=True, generator=generator)


def scale_rate(step, steps):
    """Return the factor of a warm-up in a tenth of the steps, and of a cosine decay."""
    cosine = 0.5 * (1 + math.cos(math.pi * min(step / steps, 1)))
    return min(10 * (step + 1) / steps, 0.05 + 0.95 * cosine)


def main():
    """Train this rank."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("algorithm", nargs="?", default="allreduce")
    parser.add_argument("--own-text", action="store_true", help="give each rank one kind of text")
    parser.add_argument("--accumulate", type=int, default=1, help="micro-batches per step")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    torch.distributed.init_process_group("gloo")
    batch, rest = divmod(STEP_WINDOWS, offbeat.get_world_size() * args.accumulate)
    if rest:
        parser.error(f"the number of workers times --accumulate must divide {STEP_WINDOWS}.")
    windows = load_windows()
    held_out, train = windows[:, :HELD_OUT_WINDOWS].flatten(0, 1), windows[:, HELD_OUT_WINDOWS:]
    loader = make_loader(train, batch, args.own_text, args.seed)
    torch.manual_seed(args.seed)
    model = Transformer()
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95), fused=True)
    optimizer = offbeat.DistributedOptimizer(model, optimizer, args.algorithm, seed=args.seed)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda s: scale_rate(s, args.steps))

    for step in range(optimizer.run_step, args.steps):
        for micro_batches in optimizer.batches(loader, accumulate=args.accumulate):
            optimizer.zero_grad()
            for index, micro_batch in enumerate(micro_batches):
                with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                    (model(micro_batch) / args.accumulate).backward()
            optimizer.step()
        scheduler.step()
        if (step + 1) % EVALUATION_STEPS == 0 or step + 1 == args.steps:
            with optimizer.averaged(), torch.no_grad():
                optimizer.record(val_loss=model(held_out))
    optimizer.close()
    if optimizer.is_main:
        print(f"held-out loss {model(held_out).item():.4f}")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
