"""Optimisers with master weights, and scripts for ``launch_functions`` that use them."""

import torch
from torch import nn

import offbeat


class MasterAdamW(torch.optim.Optimizer):
    """Steps a float32 copy of each weight, and overwrites the weight."""

    key = "master_param"

    def __init__(self, parameters, lr, weight_decay=0.0):
        settings = {"lr": lr, "betas": (0.9, 0.999), "eps": 1e-8, "weight_decay": weight_decay}
        super().__init__(parameters, settings)

    def get_master(self, p):
        dtype = torch.promote_types(p.dtype, torch.float32)
        return self.state[p].setdefault(self.key, p.detach().to(dtype, copy=True))

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            first, second = group["betas"]
            for p in group["params"]:
                if p.grad is None:
                    continue
                state, master = self.state[p], self.get_master(p)
                gradient = p.grad.to(master.dtype)
                count = state["step"] = state.get("step", 0) + 1
                mean = state.setdefault("mean", 0 * gradient).lerp_(gradient, 1 - first)
                square = state.setdefault("square", 0 * gradient).lerp_(gradient**2, 1 - second)
                size = (square / (1 - second**count)).sqrt() + group["eps"]
                master.mul_(1 - group["lr"] * group["weight_decay"])
                p.copy_(master.sub_(group["lr"] * mean / (1 - first**count) / size))


class EagerAdamW(MasterAdamW):
    """Copies the weights before the wrapper has replaced them by the first rank's."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        for p in self.param_groups[0]["params"]:
            self.get_master(p)


class OtherKeyAdamW(MasterAdamW):
    key = "exact"


class FlatAdamW(MasterAdamW):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.flat = nn.utils.parameters_to_vector(self.param_groups[0]["params"]).detach().float()

    def get_master(self, p):
        own = self.param_groups[0]["params"]
        pieces = dict(zip(own, self.flat.split([one.numel() for one in own]), strict=True))
        return pieces[p].view_as(p)


class ScaledAdamW(OtherKeyAdamW):
    def step(self):
        super().step()
        for state in self.state.values():
            state["master_param"] = (64 * state["exact"]).half()


class NestedAdamW(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        copies = [p.detach().float() for p in self.param_groups[0]["params"]]
        self.inner = torch.optim.AdamW(copies, lr)

    @torch.no_grad()
    def step(self):
        own, copies = self.param_groups[0]["params"], self.inner.param_groups[0]["params"]
        for p, copy in zip(own, copies, strict=True):
            copy.grad = p.grad.float()
        self.inner.step()
        for p, copy in zip(own, copies, strict=True):
            p.copy_(copy)


class StrictAdamW(torch.optim.AdamW):
    """Has no master weights. Like Transformer Engine's, it fails on an unknown entry."""

    def step(self):
        super().step()

    def check_entries(self, saved):
        for state in saved["state"].values():
            assert state.keys() == {"step", "exp_avg", "exp_avg_sq"}
        return saved

    def state_dict(self):
        return self.check_entries(super().state_dict())

    def load_state_dict(self, saved):
        super().load_state_dict(self.check_entries(saved))


class AveragingAdamW(torch.optim.AdamW):
    """Keeps a float32 average of the weights, which equals them after the first step."""

    def step(self):
        super().step()
        for p, state in self.state.items():
            state.setdefault("average", p.detach().float()).lerp_(p.detach().float(), 0.1)


def train_machine(name, kind, method, pause_at=None):
    """Push weights of 1 by a constant gradient for 24 steps, and save them with their masters."""
    model = nn.Linear(8, 1, bias=False, dtype=torch.bfloat16)
    nn.init.ones_(model.weight)
    inner = globals()[kind](model.parameters(), 0.003)
    optimizer = offbeat.DistributedOptimizer(model, inner, method)
    for step in range(optimizer.run_step, 24):
        for _ in optimizer.batches(lambda: 0):
            optimizer.zero_grad()
            model.weight.sum().backward()
            optimizer.step()
        if step == pause_at:
            optimizer.request_stop(resumable=True)
        if optimizer.should_stop:
            break
    optimizer.close()
    torch.save(inner.get_master(model.weight), f"{name}.pt")
