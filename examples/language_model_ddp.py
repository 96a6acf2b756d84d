"""A plain DDP script, in which a small transformer learns four kinds of text.

torchrun --nproc-per-node 4 examples/language_model_ddp.py

The text comes with Python and PyTorch. Every step has 32 windows of 32 bytes, however many workers
share them. ``benchmarks/time_to_loss.py`` runs this script unchanged, and ``language_model.py`` is
its port.
"""

import argparse
import math
import sysconfig
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy, scaled_dot_product_attention
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

CONTEXT, WIDTH, HEADS, LAYERS, SYMBOLS = 32, 64, 4, 2, 128
STEP_WINDOWS = 32
KIND_BYTES = 330_000
HELD_OUT_WINDOWS = 128  # of each kind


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


def draw_windows(windows, count, seed):
    """Return so many of the windows. None is repeated before all have been used."""
    generator = torch.Generator().manual_seed(seed)
    passes = math.ceil(count / len(windows))
    order = torch.cat([torch.randperm(len(windows), generator=generator) for _ in range(passes)])
    return windows[order[:count]]


def make_loader(train, steps, has_own_text, seed):
    """Return a loader of so many batches: of all kinds of text, or of this rank's part of one."""
    rank, workers = dist.get_rank(), dist.get_world_size()
    windows, batch = train.flatten(0, 1), STEP_WINDOWS // workers
    if has_own_text:
        own = windows.tensor_split(workers)[rank]
        return DataLoader(draw_windows(own, steps * batch, 1000 * seed + rank), batch)
    shared = draw_windows(windows, steps * STEP_WINDOWS, seed)
    return DataLoader(shared, batch, sampler=DistributedSampler(shared, seed=seed))


def scale_rate(step, steps):
    """Return the factor of a warm-up in a tenth of the steps, and of a cosine decay."""
    cosine = 0.5 * (1 + math.cos(math.pi * min(step / steps, 1)))
    return min(10 * (step + 1) / steps, 0.05 + 0.95 * cosine)


def main():
    """Train this rank."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--own-text", action="store_true", help="give each rank one kind of text")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    dist.init_process_group("gloo")
    if STEP_WINDOWS % dist.get_world_size():
        parser.error(f"the number of workers must divide {STEP_WINDOWS}.")
    windows = load_windows()
    held_out, train = windows[:, :HELD_OUT_WINDOWS].flatten(0, 1), windows[:, HELD_OUT_WINDOWS:]
    torch.manual_seed(args.seed)
    model = DistributedDataParallel(Transformer())
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95), fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda s: scale_rate(s, args.steps))

    for batch in make_loader(train, args.steps, args.own_text, args.seed):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
        scheduler.step()
    if dist.get_rank() == 0:
        with torch.no_grad():
            print(f"val loss {model.module(held_out).item():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
