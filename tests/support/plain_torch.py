"""Training loops in plain PyTorch, to compare runs with. Only the batches come from offbeat."""

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import default_collate
from torch_models import build


class Worker:
    """One worker's own copy of a model, with its optimiser and scheduler."""

    def __init__(self, kind, task, index, optimizer=None, scheduler=None):
        self.model, self.loss, self.data = build(kind)
        self.task, self.index = task, index
        parts = [self.model, *([self.loss] if isinstance(self.loss, nn.Module) else [])]
        self.parameters = [p for part in parts for p in part.parameters() if p.requires_grad]
        self.optimizer = optimizer and optimizer(self.parameters)
        self.scheduler = scheduler and scheduler(self.optimizer)

    def get(self):
        return parameters_to_vector(self.parameters).detach().clone()

    def set(self, x):
        with torch.no_grad():
            pieces = x.split([p.numel() for p in self.parameters])
            for parameter, piece in zip(self.parameters, pieces, strict=True):
                parameter.copy_(piece.view(parameter.shape))

    def backward(self, draw):
        job = np.array([self.index]), np.array([draw])
        batch = default_collate([self.data[row] for row in self.task.rows(*job)[0]])
        torch.manual_seed(self.task.numbers(*job)[0])
        for parameter in self.parameters:
            parameter.grad = None
        if self.loss is None:
            self.model(**batch)["loss"].backward()
        else:
            self.loss(self.model(batch[0]), batch[1]).backward()

    def gradient(self, x, draw):
        self.set(x)
        self.backward(draw)
        grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in self.parameters]
        return parameters_to_vector(grads)

    def train(self, x, draws):
        self.set(x)
        for draw in draws:
            self.backward(draw)
            self.optimizer.step()
            if self.scheduler:
                self.scheduler.step()
        return self.get()


def mean_buffers(workers):
    buffers = [dict(worker.model.named_buffers()) for worker in workers]
    stacked = {name: torch.stack([one[name] for one in buffers]) for name in buffers[0]}
    return {
        name: values.mean(0) if values.is_floating_point() else values.max(0).values
        for name, values in stacked.items()
    }


def load_float_buffers(worker, buffers):
    for name, buffer in worker.model.named_buffers():
        if buffer.is_floating_point():
            buffer.copy_(buffers[name])


def ring_mean(rows):
    return (rows + rows.roll(1, 0) + rows.roll(-1, 0)) / 3


def dsgd(workers, rounds, average_buffers=False):
    x = torch.stack([worker.get() for worker in workers])
    for k in range(rounds):
        x = ring_mean(x)
        if average_buffers:
            n = len(workers)
            means = [mean_buffers([workers[(i + j) % n] for j in (-1, 0, 1)]) for i in range(n)]
            for worker, mean in zip(workers, means, strict=True):
                load_float_buffers(worker, mean)
        x = torch.stack([worker.train(x[i], [k + 1]) for i, worker in enumerate(workers)])
    return x.mean(0)


def diloco(workers, rounds, steps, average_buffers=True):
    x = nn.Parameter(workers[0].get())
    outer = torch.optim.SGD([x], lr=0.7, momentum=0.9, nesterov=True)
    for k in range(rounds):
        mean = mean_buffers(workers)
        for worker in workers if average_buffers else ():
            load_float_buffers(worker, mean)
        draws = range(k * steps, (k + 1) * steps)
        ends = torch.stack([worker.train(x.detach(), draws) for worker in workers])
        x.grad = x.detach() - ends.mean(0)
        outer.step()
    return x.detach()


def motef(workers, rounds, rates, gamma, lam, weight_decay):
    def gradients(x, draw):
        each = [worker.gradient(x[i], draw) for i, worker in enumerate(workers)]
        return torch.stack(each) + weight_decay * x

    x = torch.stack([worker.get() for worker in workers])
    m = v = gradients(x, 0)
    for k in range(rounds):
        x = x + gamma * (ring_mean(x) - x) - rates(k) * v
        new = (1 - lam) * m + lam * gradients(x, k + 1)
        mixed = ring_mean(v) - v if k else 0  # the first v is not sent
        v, m = v + gamma * mixed + new - m, new
    return x.mean(0)


def asynchronous_sgd(workers, trace, rates, weight_decay):
    """Follow a run's arrivals, each given as a worker, its job number and its model's step."""
    versions = [workers[0].get()]
    for step, (worker, job, read) in enumerate(trace[:, 1:4].astype(int).tolist()):
        gradient = workers[worker].gradient(versions[read], job) + weight_decay * versions[read]
        versions.append(versions[-1] - rates(step) * gradient)
    return versions[-1]


def delayed_nesterov(workers, trace, steps):
    versions, n = [workers[0].get()], len(workers)
    momentum = total = 0
    for step, (worker, job, read) in enumerate(trace[:, 1:4].astype(int).tolist(), start=1):
        draws = range(job * steps, (job + 1) * steps)
        update = versions[read] - workers[worker].train(versions[read], draws)
        total, move = total + update, update / n
        if step % n == 0:
            momentum, total = 0.9 * momentum + total / n, 0
            move = move + 0.9 * momentum
        versions.append(versions[-1] - 0.7 * move)
    return versions[-1]
