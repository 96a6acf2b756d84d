"""Optimisers that a script may bring, whose names and options do not show what they do."""

import torch


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters, lr=0.003, betas=(0.9, 0.99), weight_decay=0.1):
        super().__init__(parameters, {"lr": lr, "betas": betas, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                average = self.state[p].setdefault("exp_avg", torch.zeros_like(p))
                direction = average.lerp(p.grad, 1 - group["betas"][0]).sign()
                p -= group["lr"] * (direction + group["weight_decay"] * p)
                average.lerp_(p.grad, 1 - group["betas"][1])


class HeavyBall(torch.optim.Optimizer):
    """SGD with decoupled weight decay, whose momentum has the name ``key``."""

    key = "momentum"

    def __init__(self, parameters, lr=0.01):
        super().__init__(parameters, {"lr": lr, self.key: 0.8, "weight_decay": 0.1})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                velocity = self.state[p].setdefault("velocity", torch.zeros_like(p))
                velocity.mul_(group[self.key]).add_(p.grad)
                p -= group["lr"] * (velocity + group["weight_decay"] * p)


class UnusualName(HeavyBall):
    key = "friction"


class Opaque(HeavyBall):
    """No second instance of it can be made."""

    def __init__(self, parameters, secret):
        super().__init__(parameters)


class Fading(torch.optim.Optimizer):
    """Adam with decoupled weight decay, eps under the root, and a schedule by its own steps."""

    def __init__(self, parameters, total, lr=0.01, betas=(0.9, 0.99), eps=1e-8, weight_decay=0.1):
        options = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(parameters, options)
        self.total = total

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                state, (first, second) = self.state[p], group["betas"]
                m, v = (state.setdefault(key, torch.zeros_like(p)) for key in "mv")
                state["step"] = step = state.get("step", 0) + 1
                mean = m.lerp_(p.grad, 1 - first) / (1 - first**step)
                square = v.lerp_(p.grad.square(), 1 - second) / (1 - second**step)
                lr = group["lr"] * max(0.0, 1 - (step - 1) / self.total)
                p -= lr * (mean / (square + group["eps"]).sqrt() + group["weight_decay"] * p)


def as_observer(hook):
    """Make a step hook pass for offbeat's own, so that AsGrad keeps its short steps."""
    hook.__module__ = "offbeat.observer"
    return hook
