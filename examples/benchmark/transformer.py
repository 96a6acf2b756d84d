"""The language model of the standard benchmark: one causal block on Python's help texts."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from offbeat.workers.tasks.lm import read_text

CHARACTERS = 96  # printable ASCII
CONTEXT = 16
WIDTH = 32
HEADS = 2
HELD_OUT_EVERY = 20  # windows


def normalize(x):
    """Apply LayerNorm without parameters."""
    return functional.layer_norm(x, [WIDTH])


class Transformer(nn.Module):
    """Predicts the next character. It has no biases, since each tensor costs a tiny model time."""

    def __init__(self):
        super().__init__()
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.embed = nn.Embedding(CHARACTERS, WIDTH)
        self.project_in = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.project_out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.expand = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.contract = nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.head = nn.Linear(WIDTH, CHARACTERS, bias=False)

    def forward(self, text):
        x = self.embed(text) + self.positions
        heads = self.project_in(normalize(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.project_out(attended.transpose(1, 2).flatten(2))
        x = x + self.contract(self.expand(normalize(x)).relu())
        return self.head(normalize(x))


def compute_loss(logits, targets):
    """Return the mean cross-entropy per character."""
    return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def make():
    """Return the model, the loss, and the training and held-out windows."""
    text = bytearray(b" ".join(read_text("topics").split()))
    tokens = (torch.frombuffer(text, dtype=torch.uint8).long() - ord(" ")).clamp(0, CHARACTERS - 1)
    windows = tokens.unfold(0, CONTEXT + 1, CONTEXT)
    is_held_out = torch.arange(len(windows)) % HELD_OUT_EVERY == 0
    train, test = (
        TensorDataset(part[:, :-1], part[:, 1:])
        for part in (windows[~is_held_out], windows[is_held_out])
    )
    return Transformer(), compute_loss, train, {"test": test}
