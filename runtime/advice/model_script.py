"""The ported script that trains a task, so that a model races as a user's script does.

``write_script`` saves the job's settings beside a script that calls ``main``.
"""

import argparse
import hashlib
import pickle
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Any

import cloudpickle
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import DataLoader

from offbeat.core.atomic_files import write_atomically
from offbeat.runtime.distributed.data.sampler import SharedBatchSampler
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.distributed.place import get_rank
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.experiment.training import has_shuffled_data
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.contract import TEST, TRAIN, VALIDATION
from offbeat.workers.tasks.torch.deferred_checks import defer_model_checks

JOB = "job.pickle"
SCRIPT = "from offbeat.runtime.advice.model_script import main\n\nmain(__file__)\n"
EVALUATIONS = 8  # of a run, after that of the untrained model
EVALUATED_SAMPLES = 2048


def write_script(folder: Path, job: Mapping[str, Any]) -> list[str]:
    """Write the script of a ``job``, and return its path and its arguments with placeholders.

    The job has the ``experiment`` of DDP, its ``steps``, and the ``clip`` of its gradients.
    """
    folder.mkdir(parents=True, exist_ok=True)
    pickled = cloudpickle.dumps(dict(job))
    write_atomically(folder / JOB, pickled)
    write_atomically(folder / "train.py", SCRIPT.encode())
    digest = hashlib.sha256(pickled).hexdigest()[:8]  # so that a study repeats a changed job
    return [str(folder / "train.py"), "--job", digest, "--seed", "{seed}", "--steps", "{length}"]


class ModuleTraining:
    """The module, the batches and the held-out loss of a ``TorchTask``, for one rank."""

    def __init__(self, task: TorchTask, rank: int, seed: int) -> None:
        self._task, self._rank, self._seed = task, rank, seed
        self._numbers = np.random.default_rng([seed, rank])
        roots = list(task.torch_model.roots().values())
        self.model = roots[0] if len(roots) == 1 else nn.ModuleList(roots)
        self.parameters = task.torch_model.trainable_parameters()
        self._split = next(
            one for one in (VALIDATION, TEST, TRAIN) if one in task.task_data.evaluated
        )
        self.metric = f"{self._split}_loss"

    def make_loader(self) -> DataLoader[Any]:
        """Return a loader of each step's rows: of all data if that is shuffled, or of a shard."""
        shards, size = self._task.data_division.shards, self._task.resizable_batch
        if size is not None and has_shuffled_data(self._task):
            rows: Any = np.concatenate(list(shards))
            sampler = SharedBatchSampler(rows, size, seed=self._seed)
            return DataLoader(rows, batch_sampler=sampler, collate_fn=np.array)
        rows = shards[self._rank]
        size = min(size or len(rows), len(rows))
        return DataLoader(rows, size, shuffle=True, drop_last=True, collate_fn=np.array)

    def compute_loss(self, rows: NDArray) -> Tensor:
        """Return this rank's loss on these rows of the training data."""
        task = self._task
        batches = task.task_data.load_job(rows, int(self._numbers.integers(2**31)))
        loss = torch.stack([task.torch_model.training_loss(*batch) for batch in batches]).mean()
        weights = task.worker_weights
        return loss if weights is None else loss * float(weights[self._rank])

    def evaluate(self) -> float:
        """Return the loss on a fixed subset of the validation, the test or the training data."""
        task = self._task
        samples = task.task_data.evaluated[self._split]
        rows = np.random.default_rng(0).permutation(len(samples))[:EVALUATED_SAMPLES]
        chunks = np.array_split(rows, max(1, len(rows) // (task.resizable_batch or len(rows))))
        with torch.no_grad(), task.torch_model.evaluation_mode(False):
            losses = [float(task.torch_model.plain_loss(*samples.batch(one))) for one in chunks]
        return float(np.average(losses, weights=list(map(len, chunks))))


class VectorTraining:
    """The same for any other task, whose model is one vector and which has its own gradients."""

    metric = "train_loss"

    def __init__(self, task: Task, rank: int, seed: int) -> None:
        self._task, self._rank = task, rank
        self._x = nn.Parameter(torch.tensor(np.array(task.initial(seed))))
        self.model = nn.ParameterDict({"x": self._x})
        self.parameters = {"x": self._x}

    def make_loader(self) -> Callable[[], int]:
        """Return a function that numbers the batches."""
        return count().__next__

    def compute_loss(self, draw: int) -> Tensor:
        """Return a value whose gradient is the task's."""
        x = self._x.detach().numpy()[None]
        _, gradients = self._task.gradient(x, np.array([self._rank]), np.array([draw]))
        return self._x @ torch.from_numpy(gradients[0])

    def evaluate(self) -> float:
        """Return the task's loss."""
        return self._task.evaluate(self._x.detach().numpy())["loss"]


def _bind_schedule(experiment: Experiment, steps: int, lr: float) -> Callable[[int], float]:
    """Return the factor of the learning rate in each of DDP's ``steps``."""
    if (schedule := experiment.scheduler) is None:
        return lambda step: 1.0
    gradients = getattr(experiment.task, "gradients_per_epoch", None)
    per_epoch = gradients and gradients / experiment.task.workers
    if schedule.open_ended:
        total = steps / per_epoch if per_epoch and schedule.unit == "epochs" else steps
        schedule = schedule.ending_at(total)
    return schedule.bind(per_epoch, lr).factor


def main(script: str) -> None:
    """Train this rank on the job that lies beside the ``script``."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--job", help="the digest of its settings")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--lr", type=float)
    args = parser.parse_args()
    job = pickle.loads(Path(script).with_name(JOB).read_bytes())
    seed = job["experiment"].get("seed", 0) + args.seed
    with defer_model_checks():  # advise has done them, and their steps are no part of training
        (experiment,) = from_table(job["experiment"] | {"seed": seed})

    torch.distributed.init_process_group("gloo")
    task, rank = experiment.task, get_rank()
    torch.manual_seed(seed * task.workers + rank)
    kind: Any = ModuleTraining if isinstance(task, TorchTask) else VectorTraining
    training = kind(task, rank, seed)
    assert experiment.optimizer is not None
    inner = experiment.optimizer.build(training.model, training.parameters)
    lr = inner.param_groups[-1]["lr"]
    for group in inner.param_groups:
        group["lr"] *= (args.lr or lr) / lr
        if experiment.weight_decay:
            group["weight_decay"] = experiment.weight_decay
    optimizer = DistributedOptimizer(
        training.model, inner, "allreduce", seed=seed, max_grad_norm=job["clip"]
    )
    factor = _bind_schedule(experiment, job["steps"], lr)
    scheduler = torch.optim.lr_scheduler.LambdaLR(  # a longer run stretches the schedule
        optimizer, lambda step: factor(min(step * job["steps"] // args.steps, job["steps"] - 1))
    )

    def evaluate() -> None:
        with optimizer.averaged():
            optimizer.record(**{training.metric: training.evaluate()})

    loader = training.make_loader()
    for step in range(optimizer.run_step, args.steps):
        if step % -(-args.steps // EVALUATIONS) == 0:
            evaluate()
        for batch in optimizer.batches(loader):
            optimizer.zero_grad()
            training.compute_loss(batch).backward()
            optimizer.step()
        scheduler.step()
    evaluate()
    optimizer.close()
