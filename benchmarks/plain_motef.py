"""MoTEF with the top 1% for two ranks, in place and on ``isend``: a baseline for speed only.

It validates nothing, and its iterates are not compared with offbeat's.
"""

import torch
import torch.distributed as dist
from torch import nn

LEARNING_RATE, GAMMA, LAM = 1e-3, 0.1, 0.1
SAMPLE = 20_000


class PlainMotef:
    """An optimiser. Per channel it keeps its public copy, and the other rank's minus that."""

    def __init__(self, model: nn.Module) -> None:
        self.parameters = list(model.parameters())
        self.x = nn.utils.parameters_to_vector(self.parameters).detach().clone()
        nn.utils.vector_to_parameters(self.x, self.parameters)  # they are now views of x
        self.m, self.v, self.gradient, self.scratch = (torch.zeros_like(self.x) for _ in range(4))
        self.public = {"x": self.x.clone(), "v": torch.zeros_like(self.x)}
        self.gap = {"x": torch.zeros_like(self.x), "v": torch.zeros_like(self.x)}
        self.in_flight: dict[str, tuple] = {}

    def step(self) -> None:
        gradients = [parameter.grad.reshape(-1) for parameter in self.parameters]
        change = torch.cat(gradients, out=self.gradient).sub_(self.m)
        self.m.add_(change, alpha=LAM)
        self.v.add_(self.receive_gap("v"), alpha=GAMMA / 2).add_(change, alpha=LAM)
        self.publish("v", self.v)
        self.x.add_(self.receive_gap("x"), alpha=GAMMA / 2).add_(self.v, alpha=-LEARNING_RATE)
        self.publish("x", self.x)

    def zero_grad(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def publish(self, channel: str, value: torch.Tensor) -> None:
        difference = torch.sub(value, self.public[channel], out=self.scratch)
        indices = select_largest(difference, len(value) // 100)
        message = indices.int(), difference[indices]
        self.public[channel].index_add_(0, *message)
        self.gap[channel].index_add_(0, *message, alpha=-1)
        other = 1 - dist.get_rank()
        inbox = [torch.empty_like(part) for part in message]
        transfers = [dist.irecv(part, other) for part in inbox]
        transfers += [dist.isend(part, other) for part in message]
        self.in_flight[channel] = transfers, inbox, message

    def receive_gap(self, channel: str) -> torch.Tensor:
        if channel in self.in_flight:
            transfers, inbox, _ = self.in_flight.pop(channel)
            for transfer in transfers:
                transfer.wait()
            self.gap[channel].index_add_(0, *inbox)
        return self.gap[channel]


def select_largest(x: torch.Tensor, k: int) -> torch.Tensor:
    """Return the indices of the k largest magnitudes, searching above a sample's threshold."""
    sample = x[:: len(x) // SAMPLE].abs()
    threshold = float(sample.topk(len(sample) // 70).values[-1])
    values = x.numpy()
    candidates = torch.from_numpy(((values > threshold) | (values < -threshold)).nonzero()[0])
    if len(candidates) < k:
        return x.abs().topk(k, sorted=False).indices
    return candidates[x[candidates].abs().topk(k, sorted=False).indices]
