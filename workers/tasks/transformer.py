"""A decoder-only transformer. Importing this module imports torch."""

import torch
from torch import Tensor, nn
from torch.nn import functional


class Block(nn.Module):
    """A pre-norm transformer block: causal self-attention and an MLP, each with a residual."""

    def __init__(self, width: int, heads: int, head: int) -> None:
        super().__init__()
        self.heads = heads
        self.before = nn.LayerNorm(width)
        self.between = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * heads * head, bias=False)
        self.out = nn.Linear(heads * head, width, bias=False)
        self.up = nn.Linear(width, 4 * width)
        self.down = nn.Linear(4 * width, width)

    def forward(self, h: Tensor) -> Tensor:
        """Map activations ``[batch, length, width]`` to the same shape."""
        b, length, _ = h.shape
        q, k, v = self.qkv(self.before(h)).view(b, length, 3, self.heads, -1).unbind(2)
        mixed = functional.scaled_dot_product_attention(
            q.transpose(1, 2), k.transpose(1, 2), v.transpose(1, 2), is_causal=True
        )
        h = h + self.out(mixed.transpose(1, 2).reshape(b, length, -1))
        inner: Tensor = self.down(functional.gelu(self.up(self.between(h))))
        return h + inner


class Transformer(nn.Module):
    """A causal language model whose input and output embeddings are tied.

    Args:
        vocabulary: Number of distinct tokens.
        length: Maximum sequence length.
        layers: Number of blocks.
        width: Size of the residual stream.
        heads: Number of attention heads.
        head: Size of each head.
        seed: Seeds the N(0, 0.02^2) weights. Residual projections are scaled by (2 layers)^-1/2.
    """

    def __init__(
        self,
        vocabulary: int,
        length: int,
        layers: int,
        width: int,
        heads: int,
        head: int,
        seed: int = 0,
    ) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.places = nn.Parameter(torch.empty(length, width))
        self.blocks = nn.ModuleList(Block(width, heads, head) for _ in range(layers))
        self.last = nn.LayerNorm(width)
        generator = torch.Generator().manual_seed(seed)
        for name, parameter in self.named_parameters():
            is_residual = name.endswith(("out.weight", "down.weight"))
            scale = (2 * layers) ** -0.5 if is_residual else 1.0
            if parameter.ndim == 2:
                nn.init.normal_(parameter, std=0.02 * scale, generator=generator)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the next-token logits ``[b, L, vocabulary]`` for ``tokens [b, L]``."""
        h = self.tokens(tokens) + self.places[: tokens.shape[1]]
        for block in self.blocks:
            h = block(h)
        return functional.linear(self.last(h), self.tokens.weight)


def next_token_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy in nats per token."""
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten())
