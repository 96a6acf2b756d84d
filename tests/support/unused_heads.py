"""A model whose parameters lack a gradient in different ways, and plain PyTorch loops for it."""

import torch
from adaptive_reference import RING, N
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

SPARE = slice(0, 3)  # of the flat parameters
DSGT = "dsgt(order=combine-then-adapt)"


class Heads(nn.Module):
    """``spare`` is never used, and ``rare`` only on shard 0. ``a`` starts with a zero gradient."""

    def __init__(self):
        super().__init__()
        values = torch.randn(3, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
        self.spare, self.rare, self.a = (nn.Parameter(row.clone()) for row in values)
        self.b = nn.Parameter(torch.zeros_like(self.a))

    def forward(self, inputs):
        outputs = inputs @ (self.a * self.b)
        return outputs + inputs @ self.rare if inputs[0, 0] > 0 else outputs


def make_data():
    inputs = torch.rand(N, 6, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    inputs[1:, :, 0] *= -1
    return inputs, inputs.sum(-1)


def make_adamw(parameters):
    return torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.3)


def read(model):
    return parameters_to_vector(model.parameters()).detach()


def backward(model, shards):
    inputs, targets = (one.to(model.a.device) for one in make_data())
    model.zero_grad()
    losses = [nn.functional.mse_loss(model(inputs[shard]), targets[shard]) for shard in shards]
    torch.stack(losses).mean().backward()


def train_plainly(make_optimizer, shards_of_steps):
    model = Heads()
    optimizer = make_optimizer(model.parameters())
    for shards in shards_of_steps:
        backward(model, shards)
        optimizer.step()
    return read(model).numpy()


def track_plainly(rounds):
    """Return the models of ``DSGT``. The gradient of ``rare`` travels one hop in each round."""
    models = [Heads() for _ in range(N)]
    optimizers = [make_adamw(model.parameters()) for model in models]
    v = previous = torch.zeros(N, 12, dtype=torch.float64)
    for k in range(rounds):
        g = torch.zeros_like(v)
        for node, model in enumerate(models):
            backward(model, [node])
            for p, piece in zip(model.parameters(), g[node].split(3), strict=True):
                piece += 0 if p.grad is None else p.grad
        v, previous = RING @ v + g - previous, g
        x = RING @ torch.stack([read(model) for model in models])
        for node, model in enumerate(models):
            vector_to_parameters(x[node], model.parameters())
            _, rare, model.a.grad, model.b.grad = v[node].clone().split(3)
            model.rare.grad = rare if min(node, N - node) <= k else None
            optimizers[node].step()
    return torch.stack([read(model) for model in models]).numpy()
