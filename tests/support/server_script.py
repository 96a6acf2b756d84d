"""A script for AsGrad and delayed Nesterov under either launcher, and the papers' plain recursions.

    server_script.py FOLDER STAGES

STAGES is a JSON list of options. Each stage trains a new model, and adds a line to
FOLDER/RANK.jsonl. Every node has its own data, and the last is four times as slow.
"""

import json
import sys
import time
from collections import deque
from contextlib import nullcontext
from itertools import count, groupby

import torch
import torch.distributed as dist
from gossip_script import WIDTH, compute_loss, make_batch, read_weights, write_row

import offbeat
from offbeat.core.randomness import rng

LR, DECAY, CLIP = 0.02, 0.99, 3.0


def make_model():
    model = torch.nn.Linear(WIDTH, 2, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.AdamW(model.parameters(), LR)


def train(
    method, steps, wrap="", batch_s=0.002, meets_every=0, bad_batch=-1, decay=DECAY, **options
):
    """Return the final weights, the arrivals, and the step and batches of each own gradient."""
    size = dist.get_world_size() if wrap else 1
    node, n = offbeat.get_rank() // size, offbeat.get_world_size() // size
    model, _ = make_model()
    if wrap == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif wrap == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    adamw = getattr(torch.optim, options.pop("kind", "AdamW"))(model.parameters(), LR)
    optimizer = offbeat.DistributedOptimizer(model, adamw, method, **options)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, decay)
    optimizer.register_state(scheduler=scheduler)
    accumulate, draw = 4 if "balance" in options else 1, count().__next__
    own, evaluated, first_step = [], [], optimizer.run_step
    for step in range(first_step, steps):
        for numbers in optimizer.batches(draw, accumulate=accumulate):
            optimizer.zero_grad()
            for number in numbers:
                time.sleep(batch_s * (4 if node == n - 1 else 1))
                # Odd steps accumulate in no_sync, and even ones without.
                with optimizer.no_sync() if step % 2 and number != numbers[-1] else nullcontext():
                    loss = compute_loss(model, make_batch(node, number)) / accumulate
                    (loss * (torch.nan if (node, number) == (1, bad_batch) else 1)).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            optimizer.step()
            own.append((step, numbers))
        scheduler.step()
        if meets_every and (step + 1) % meets_every == 0:
            with optimizer.averaged():
                evaluated.append(read_weights(model))
    optimizer.synchronize()
    stats = optimizer.stats()
    optimizer.close()
    shown = {key: getattr(stats, key) for key in ("arrivals", "staleness", "update_shares")}
    return shown | {
        "final": read_weights(model),
        "own": own,
        "evaluated": evaluated,
        "first": first_step,
    }


def compute_gradient(weight, node, numbers):
    model, _ = make_model()
    model.weight.data.copy_(weight)
    torch.stack([compute_loss(model, make_batch(node, one)) for one in numbers]).mean().backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
    return model.weight.grad


class PlainFactor:
    """The factor of "asgrad": how many times as large a gradient is as the mean of n."""

    def __init__(self, n, beta=0.999):
        self.n, self.beta, self.gradients = n, beta**n, []
        self.value, self.single, self.mean = 1.0, 0.0, 0.0

    def add(self, gradient):
        self.gradients.append(gradient.flatten().clone())
        if len(self.gradients) == self.n:
            rows, self.gradients = torch.stack(self.gradients), []
            self.single = self.beta * self.single + rows.square().sum(1).mean().item()
            self.mean = self.beta * self.mean + rows.mean(0).square().sum().item()
            self.value = min((self.single / self.mean) ** 0.5, self.n)


def replay_asgrad(ends, method, has_meetings=False):
    """x_{t+1} = x_t - step(g_{i_t}(x_{pi_t})). It derives the delays pi_t from the order i_t."""
    n, (model, adamw) = len(ends), make_model()
    looks_ahead = is_auto = "lr=" not in method
    group, own = adamw.param_groups[0], [iter(end["own"]) for end in ends]
    group["betas"] = (0.9, 0.999)
    if looks_ahead:
        group["betas"] = (0.9 ** (1 / n), 0.999 ** (1 / n))
    picks = (i for k in count() for i in rng(0, "permutation", 0, k).permutation(n))
    if method.startswith("random"):
        picks = reversed(rng(0, "uniform", 0, 0).integers(n, size=1024))
    history, queues, furthest = [model.weight.data.clone()], [deque([0]) for _ in ends], 0
    factor = PlainFactor(n, group["betas"][1])
    for node, start, *_ in ends[0]["arrivals"]:
        assigned = queues[node].popleft()
        assert start >= assigned if has_meetings else start == assigned
        step, numbers = next(own[node])
        furthest = max(furthest, step)
        group["lr"] = LR * DECAY**furthest * (factor.value / n if is_auto else 1)
        group["weight_decay"] = 0.01 / factor.value
        last_step = history[start] - history[max(start - 1, 0)]
        at = history[start] + 2 * 0.9 * n * last_step if looks_ahead else history[start]
        model.weight.grad = compute_gradient(at, node, numbers)
        if is_auto:
            factor.add(model.weight.grad)
        adamw.step()
        queues[node if method.startswith("pure") else next(picks)].append(len(history))
        history.append(model.weight.data.clone())
    assert not any(map(list, own))
    return history[-1].flatten()


def apply_delayed_nesterov(state, t, updates, lr, beta, buffer, c):
    x, m, total = state
    for count_so_far, g in enumerate(updates, t + 1):
        total = total + g
        if count_so_far % buffer:
            x = x - lr * (c * beta * m + g / buffer)
        else:
            m, total = beta * m + total / buffer, 0 * total
            x = x - lr * ((1 - c * buffer + c) * beta * m + g / buffer)
    return torch.stack([x, m, total])


def replay_nesterov(ends, lr=0.7, beta=0.9, buffer=None, c=0.0, has_meetings=False, corrects=False):
    """Updates that arrive together have no order, so it takes the mean over their rotations."""
    workers, own = [make_model() for _ in ends], [iter(end["own"]) for end in ends]
    state, t = torch.zeros(3, 2, WIDTH, dtype=torch.float64), 0
    history, starts = {0: state[0]}, [0] * len(ends)
    controls = torch.zeros(len(ends), 2, WIDTH, dtype=torch.float64)
    common = {0: controls.mean(0)}
    for _, group in groupby(ends[0]["arrivals"], lambda one: one[3]):
        updates, window = [], list(group)
        for node, start, _, _, steps, _ in window:
            assert start >= starts[node] if has_meetings else start == starts[node]
            model, adamw = workers[node]
            model.weight.data.copy_(history[start])
            gradients = []
            for _ in range(steps):
                step, numbers = next(own[node])
                adamw.param_groups[0]["lr"] = LR * DECAY**step
                gradients.append(compute_gradient(model.weight.data, node, numbers))
                model.weight.grad = gradients[-1] + corrects * (common[start] - controls[node])
                adamw.step()
            controls[node] = (controls[node] + torch.stack(gradients).mean(0)) / 2
            updates.append(history[start] - model.weight.data)
            starts[node] = t + len(window)
        orders = [updates[k:] + updates[:k] for k in range(len(updates))]
        rule = lr, beta, buffer or len(ends), c
        state = torch.stack([apply_delayed_nesterov(state, t, one, *rule) for one in orders]).mean(
            0
        )
        t += len(updates)
        history[t], common[t] = state[0], controls.mean(0)
    assert not any(map(list, own))
    return state[0].flatten()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for stage, settings in enumerate(json.loads(sys.argv[-1])):
        write_row(stage, **train(**settings))
    dist.destroy_process_group()
