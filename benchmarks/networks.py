"""Compare whole runs of PyTorch networks at default settings with hand-written loops.

    python benchmarks/networks.py [--quick] [--models mlp cnn] [--methods dsgd fedavg]

Sixteen workers train on Fashion-MNIST with batch size 32. A run is timed from the creation of its
task to its result, so trials and evaluations count. Each loop computes the same number of gradients
and runs at its best thread count. It evaluates ten times, on few enough test images that this costs
at most a tenth of its training. Ratios above 1 favour offbeat.

* "same method": the method in plain PyTorch, without clocks, byte counts or checks.
* "one model": SGD on a single model with no mixing, compared with dsgd.
* "pfl": Apple's federated-learning simulator, for FedAvg. It needs ``pip install pfl``.
"""

import copy
import importlib.util
import os
import statistics
import time
from collections import deque
from functools import partial

import numpy as np
import torch
from common import SAVE, ResultsTable, arguments, finish, where
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import offbeat
from offbeat.workers.data.images import load_images
from offbeat.workers.tasks.convnets import build_cnn, build_resnet

N, BATCH, LOCAL_STEPS, LR = 16, 32, 5, 0.01
MAX_TEST_SAMPLES = 1000
SHAPE = (1, 28, 28)
# Name -> the network, gradients per worker in a run, and the target ratio to the same method.
MODELS = {
    "mlp": (
        lambda: nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10)),
        300,
        1.0,
    ),
    "cnn": (partial(build_cnn, SHAPE, 10, "batch"), 80, 1.0),
    "resnet8": (partial(build_resnet, SHAPE, 10, 8, "batch"), 20, 1.3),
    "resnet20": (partial(build_resnet, SHAPE, 10, 20, "batch"), 15, 1.3),
}


class Loop:
    """The code that the hand-written loops share."""

    def __init__(self, model, train, test, gradients):
        self.model = copy.deepcopy(model)
        self.parameters = list(self.model.parameters())
        self.train, self.test = train.tensors, test.tensors
        self.shards = torch.randperm(len(train)).view(N, -1)
        self.every, self.count = gradients // 10, 0

    def vector(self):
        return parameters_to_vector(self.parameters).detach()

    def load(self, x):
        with torch.no_grad():
            pieces = x.split([p.numel() for p in self.parameters])
            for parameter, piece in zip(self.parameters, pieces, strict=True):
                parameter.copy_(piece.view_as(parameter))

    def backward(self, worker):
        rows = self.shards[worker, torch.randint(self.shards.shape[1], (BATCH,))]
        self.model.zero_grad()
        cross_entropy(self.model(self.train[0][rows]), self.train[1][rows]).backward()
        self.count += 1
        if self.count % self.every == 0:
            self.evaluate()

    def gradient(self, x, worker):
        self.load(x)
        self.backward(worker)
        return parameters_to_vector([p.grad for p in self.parameters])

    def local_steps(self, x, worker, optimizer):
        self.load(x)
        for _ in range(LOCAL_STEPS):
            self.backward(worker)
            optimizer.step()
        return x - self.vector()

    @torch.no_grad()
    def evaluate(self):
        self.model.eval()
        outputs = torch.cat([self.model(images) for images in self.test[0].split(100)])
        self.model.train()
        return cross_entropy(outputs, self.test[1]), (outputs.argmax(1) == self.test[1]).sum()


def ring():
    eye = torch.eye(N)
    return (eye + eye.roll(1, 0) + eye.roll(-1, 0)) / 3


def one_model(loop, rounds):
    optimizer = torch.optim.SGD(loop.parameters, LR)
    for step in range(rounds * N):
        loop.backward(step % N)
        optimizer.step()


def dsgd(loop, rounds):
    x, weights = loop.vector().repeat(N, 1), ring()
    for _ in range(rounds):
        x = weights @ x
        for i in range(N):
            x[i] -= LR * loop.gradient(x[i], i)


def motef(loop, rounds, gamma=0.1, lam=0.1):
    def top(rows):
        kept = rows.abs().topk(rows.shape[1] // 10, sorted=False).indices
        return torch.zeros_like(rows).scatter_(1, kept, rows.gather(1, kept))

    x, mixing = loop.vector().repeat(N, 1), ring() - torch.eye(N)
    m = v = torch.stack([loop.gradient(x[i], i) for i in range(N)])
    h, g = x.clone(), torch.zeros_like(x)
    for _ in range(rounds):
        x = x + gamma * mixing @ h - LR * v
        h += top(x - h)
        new = (1 - lam) * m + lam * torch.stack([loop.gradient(x[i], i) for i in range(N)])
        v, m = v + gamma * mixing @ g + new - m, new
        g += top(v - g)


def shuffled(loop, rounds):
    x = loop.vector()
    jobs = deque([x] * N)
    for _ in range(rounds):
        for worker in torch.randperm(N).tolist():
            x = x - LR * loop.gradient(jobs.popleft(), worker)
            jobs.append(x)


def delayed_nesterov(loop, rounds):
    optimizers = [torch.optim.AdamW(loop.parameters) for _ in range(N)]
    x = loop.vector()
    jobs, momentum = deque([x] * N), 0
    for _ in range(rounds // LOCAL_STEPS):
        total = 0
        for worker in range(N):
            update = loop.local_steps(jobs.popleft(), worker, optimizers[worker]) / N
            total, x = total + update, x - 0.7 * update
            jobs.append(x)
        momentum = 0.9 * momentum + total
        x = x - 0.7 * 0.9 * momentum


def fedavg(loop, rounds):
    x, optimizer = loop.vector(), torch.optim.SGD(loop.parameters, LR)
    for _ in range(rounds // LOCAL_STEPS):
        x = x - sum(loop.local_steps(x, worker, optimizer) for worker in range(N)) / N


def fedavg_in_pfl(loop, rounds):
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.callback.central_evaluation import CentralEvaluationCallback
    from pfl.data import FederatedDataset
    from pfl.data.dataset import Dataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.metrics import Weighted
    from pfl.model.pytorch import PyTorchModel

    model, steps = loop.model, rounds // LOCAL_STEPS
    model.loss = lambda inputs, targets: cross_entropy(model.train()(inputs), targets)

    @torch.no_grad()
    def metrics(inputs, targets):
        loss = cross_entropy(model.eval()(inputs), targets, reduction="sum")
        return {"loss": Weighted(loss.item(), len(targets))}

    def user_data(user):
        rows = loop.shards[user, torch.randint(loop.shards.shape[1], (LOCAL_STEPS * BATCH,))]
        return Dataset([tensor[rows] for tensor in loop.train])

    model.metrics = metrics
    users = FederatedDataset(user_data, get_user_sampler("minimize_reuse", list(range(N))))
    evaluation = NNEvalHyperParams(local_batch_size=100)
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=steps,
            evaluation_frequency=steps + 1,
            train_cohort_size=N,
            val_cohort_size=None,
        ),
        backend=SimulatedBackend(users, None),
        model=PyTorchModel(model, torch.optim.SGD, torch.optim.SGD(model.parameters(), 1.0)),
        model_train_params=NNTrainHyperParams(
            local_learning_rate=LR, local_num_epochs=1, local_batch_size=BATCH
        ),
        model_eval_params=evaluation,
        callbacks=[CentralEvaluationCallback(Dataset(loop.test), evaluation, -(-steps // 10))],
        send_metrics_to_platform=False,
    )


WORK = f"local-steps(steps={LOCAL_STEPS})"
# Name -> the hand-written loop, and the options of offbeat.run.
METHODS = {
    "dsgd": (dsgd, {"algorithm": f"dsgd(lr={LR})", "topology": "ring"}),
    "motef": (motef, {"algorithm": f"motef(lr={LR})", "topology": "ring"}),
    "shuffled": (shuffled, {"algorithm": f"shuffled(lr={LR})"}),
    "delayed-nesterov": (
        delayed_nesterov,
        {"algorithm": "delayed-nesterov(lr=0.7)", "work": WORK, "optimizer": torch.optim.AdamW},
    ),
    "fedavg": (fedavg, {"algorithm": "local-sgd", "work": WORK, "optimizer": f"SGD(lr={LR})"}),
}


def time_offbeat(model, train, test, rounds, options):
    began_s = time.perf_counter()
    task = offbeat.TorchTask(model, cross_entropy, train, test=test, batch=BATCH)
    fleet, stop = f"{N} lognormal(1.0)", {"gradients": rounds * N}
    result = offbeat.run(task, fleet=fleet, stop=stop, progress=False, **options)
    assert result.final["gradients"] >= rounds * N
    return time.perf_counter() - began_s


def time_loop(method, model, train, test, rounds, threads):
    cores = torch.get_num_threads()
    torch.set_num_threads(threads)
    began_s = time.perf_counter()
    method(Loop(model, train, test, rounds * N), rounds)
    seconds = time.perf_counter() - began_s
    torch.set_num_threads(cores)
    return seconds


def find_best_threads(method, model, train, test, rounds):
    """Return the faster of one thread and all threads, judged by a short run."""
    few = TensorDataset(*test[:10])
    short = max(LOCAL_STEPS, rounds // 10)
    counts = sorted({1, torch.get_num_threads()})
    timings = {threads: time_loop(method, model, train, few, short, threads) for threads in counts}
    return min(timings, key=timings.get)


def main():
    args = arguments(
        __doc__,
        models={"nargs": "+", "choices": MODELS},
        methods={"nargs": "+", "choices": METHODS, "default": list(METHODS)},
        repeats={"type": int, "default": 3},
        save=SAVE,
    )
    train, test = (
        TensorDataset((torch.tensor(part.pixels) / 255 - 0.286) / 0.353, torch.tensor(part.labels))
        for part in load_images("fashion-mnist")
    )
    print(f"{where()}, torch {torch.__version__}, {torch.get_num_threads()} torch threads")
    if "OMP_NUM_THREADS" in os.environ:
        print("OMP_NUM_THREADS is set, and limits both sides")
    baselines = ["same method", "one model"] + (["pfl"] if importlib.util.find_spec("pfl") else [])
    table = ResultsTable("Model", "Method", "ms per gradient", *(f"vs. {one}" for one in baselines))
    figures, targets = {}, {}
    for name in args.models or (["mlp"] if args.quick else MODELS):
        build, rounds, aim = MODELS[name]
        torch.manual_seed(0)
        # A training sample costs three forward passes.
        samples = min(MAX_TEST_SAMPLES, 3 * rounds * N * BATCH // 100)
        parts = build(), train, TensorDataset(*test[:samples]), rounds
        best = {}
        time_loop(one_model, *parts[:3], 1, torch.get_num_threads())  # warm up
        for method in args.methods:
            loop, options = METHODS[method]
            peers = {"same method": loop}
            if method == "dsgd":
                peers["one model"] = one_model
            if method == "fedavg" and "pfl" in baselines:
                peers["pfl"] = fedavg_in_pfl
            best |= {f: find_best_threads(f, *parts) for f in peers.values() if f not in best}
            own, ratios = [], {peer: [] for peer in peers}
            for _ in range(1 if args.quick else args.repeats):
                own.append(time_offbeat(*parts, options))
                for peer, function in peers.items():
                    ratios[peer].append(time_loop(function, *parts, best[function]) / own[-1])
            medians = {peer: round(statistics.median(ratios[peer]), 2) for peer in peers}
            cells = [medians.get(peer, "") for peer in baselines]
            milliseconds = np.median(own) / (rounds * N) * 1e3
            table.add_row(name, method, f"{milliseconds:.2f}", *cells)
            figures[f"{name} {method}"] = medians
            if method != "fedavg":
                targets[f"{name} {method}"] = medians["same method"] >= aim
    if args.save:
        table.save()
    finish(figures, targets)


if __name__ == "__main__":
    main()
