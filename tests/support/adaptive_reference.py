"""A transformer, and gradient tracking and a delayed server with AdamW in plain PyTorch."""

import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector

N = 4
TOKENS = 11
CLIP = 0.5
GAMMA = 0.4
KEPT = 200  # entries of a compressed message
EYE = torch.eye(N, dtype=torch.float64)
RING = (EYE + EYE.roll(1, 0) + EYE.roll(-1, 0)) / 3
COMPRESSED = f"gamma={GAMMA}, compressor='topk({KEPT})'"
TRACKING = {
    "motef": f"motef(lr=1, {COMPRESSED})",
    "motef-vr": f"motef-vr({COMPRESSED})",
    "beer": f"beer({COMPRESSED})",
    "dsgt": "dsgt(order=combine-then-adapt)",
}


def make_transformer():
    torch.manual_seed(0)
    block = nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True, norm_first=True)
    layers = nn.Embedding(TOKENS, 8), block, nn.Flatten(), nn.Linear(40, TOKENS)
    return nn.Sequential(*layers).double()


def make_text():
    text = torch.randint(TOKENS, (N, 6, 6), generator=torch.Generator().manual_seed(1))
    return text[..., :-1], text[..., -1]


def make_adamw(parameters, beta1=0.8):
    parameters = list(parameters)
    groups = [
        {"params": [p for p in parameters if p.ndim > 1], "weight_decay": 0.1},
        {"params": [p for p in parameters if p.ndim == 1], "weight_decay": 0.0, "lr": 0.02},
    ]
    return torch.optim.AdamW(groups, lr=0.01, betas=(beta1, 0.95), eps=1e-4)


def decay_rate(step):
    return 0.9**step


def compute_clipped_gradient(model, shard):
    inputs, targets = make_text()
    model.zero_grad()
    nn.functional.cross_entropy(model(inputs[shard]), targets[shard]).backward()
    assert clip_grad_norm_(model.parameters(), CLIP) > CLIP


class Learner:
    """A model with its AdamW."""

    def __init__(self, beta1):
        self.model = make_transformer()
        self.parameters = list(self.model.parameters())
        self.optimizer = make_adamw(self.parameters, beta1)
        self.rates = [group["lr"] for group in self.optimizer.param_groups]

    def read(self):
        return parameters_to_vector(self.parameters).detach()

    def compute_gradient(self, x, shard):
        nn.utils.vector_to_parameters(x.clone(), self.parameters)
        compute_clipped_gradient(self.model, shard)
        return parameters_to_vector(p.grad for p in self.parameters)

    def step(self, x, gradient, factor):
        nn.utils.vector_to_parameters(x.clone(), self.parameters)
        pieces = gradient.split([p.numel() for p in self.parameters])
        for p, piece in zip(self.parameters, pieces, strict=True):
            p.grad = piece.view_as(p).clone()
        for group, rate in zip(self.optimizer.param_groups, self.rates, strict=True):
            group["lr"] = factor * rate
        self.optimizer.step()
        return self.read()


def keep_largest(rows):
    threshold = rows.abs().sort(descending=True).values[:, KEPT - 1 : KEPT]
    return rows * (rows.abs() >= threshold)


def track_plainly(name, rounds):
    """Return the nodes' models. MoTEF has the momentum of 0.8 in place of AdamW."""
    lam, beta1 = (0.2, 0.0) if name.startswith("motef") else (1.0, 0.8)
    gamma, compress = (1.0, torch.clone) if name == "dsgt" else (GAMMA, keep_largest)
    nodes = [Learner(beta1) for _ in range(N)]

    def compute_gradients(x):
        return torch.stack([node.compute_gradient(x[i], i) for i, node in enumerate(nodes)])

    x = known_x = torch.stack([node.read() for node in nodes])
    m = v = (1.0 if name == "motef-vr" else lam) * compute_gradients(x)
    known_v = v if name == "dsgt" else torch.zeros_like(v)
    for k in range(rounds):
        before = x
        x = x + gamma * (RING - EYE) @ known_x
        x = torch.stack([node.step(x[i], v[i], decay_rate(k)) for i, node in enumerate(nodes)])
        known_x = known_x + compress(x - known_x)
        g = compute_gradients(x)
        new_m = g + (1 - lam) * (m - (compute_gradients(before) if name == "motef-vr" else g))
        v = v + gamma * (RING - EYE) @ known_v + new_m - m
        m = new_m
        known_v = known_v + compress(v - known_v)
    return x.numpy()


def serve_plainly(arrivals, scale_rate=lambda worker, delay: 1.0, batch=1):
    """Return the server's model. An arrival is a worker and the step of its job's model."""
    server = Learner(0.8)
    models = [server.read()]
    gradients = []
    for worker, model_step in arrivals:
        step = len(models) - 1
        factor = scale_rate(worker, step - model_step)
        if factor is not None:  # else the gradient is discarded
            gradients.append(server.compute_gradient(models[model_step], worker))
        if len(gradients) == batch:
            mean = sum(gradients) / batch
            models.append(server.step(models[-1], mean, factor * decay_rate(step)))
            gradients = []
    return models[-1].numpy()
