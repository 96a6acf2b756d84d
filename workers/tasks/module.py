"""Any torch module as a task."""

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from itertools import zip_longest
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.base.errors import ConfigError
from offbeat.runtime.base.randomness import Streams, rng
from offbeat.runtime.base.registry import Count, Fraction, Seed, validated
from offbeat.runtime.base.tensors import fetch, load, memory
from offbeat.workers.partition import divided, held, held_out
from offbeat.workers.tasks import device as devices
from offbeat.workers.tasks.contract import Task, alone, ours
from offbeat.workers.tasks.samples import Samples, generators, mapped, stacked
from offbeat.workers.tasks.scores import Hits
from offbeat.workers.tasks.shards import BatchSize, Draws, Mean, Sampling, factors, scaled
from offbeat.workers.tasks.trials import UNMAPPED, trainable, tried

log = logging.getLogger("offbeat")
VMAP_FROM = 16  # jobs from which one vmapped call beats a loop (it costs a fixed millisecond)
EVALUATED = 1024  # samples evaluated at a time
UNCOMPILED = (
    f"TorchTask: compile takes {VMAP_FROM} workers or more, batches of one size, and a module "
    "that can be vmapped"
)


class TorchTask(Task):
    """f_i(x) = mean loss of a module with parameters x over worker i's samples.

    The trainable parameters, in the module's order, are one flat vector; frozen ones stay.  Many
    jobs at once are one call of ``vmap(grad)``; a module that cannot be vmapped, for example one
    with dropout, is looped over (said once in the log), and so are few jobs.  The two agree to
    rounding, not to the bit.

    Module, loss and data set are the user's: before the run they are tried on a few samples, see
    ``offbeat.workers.tasks.trials``.  They may draw from the global generators of torch, numpy and
    Python, which are seeded for each job and put back behind it; what keeps a state of its own is
    refused.  A module is given a copy of x, which it may change.

    Args:
        module: maps a batch of inputs to outputs; its present parameters are the start.  Its
            buffers stay as they are, so BatchNorm with running statistics is refused.
        loss: ``loss(outputs, targets)``, a scalar mean over the batch.
        dataset: map-style, of (input, target) pairs; a ``TensorDataset`` is fastest.
        workers: n.
        partition: how the samples are divided; by target where those are whole numbers or one-hot.
        mean: f is the mean over "workers", whatever they have, or over all "samples".
        batch: samples a job, or "full".
        sampling: "replacement" or "passes".
        holdout: fraction held out, at random, on which accuracy is measured.
        labels: ``[N]``, the samples' classes for the partition, where targets are none; or their
            users, for partition="column".
        accuracy: ``accuracy(outputs, targets)``, whether each sample is right; None: as the loss
            says, where it is a cross-entropy or a binary one of one output.
        target: which part of a sample is the target where samples are dicts (a key) or longer
            than pairs (a position); the module is given the others, by name or in order.
        collate: makes a batch of a list of samples; None: torch's ``default_collate``.
        seed: of division, sampling and what the user's code draws.
        device: where gradients are computed, and a ``TensorDataset`` is kept.
        compile: whether gradients of all workers at once, as in a round of gossip, go through
            ``torch.compile``.  The first call takes up to minutes; results agree to rounding.
            Refused for fewer than 16 workers, or a module that cannot be vmapped.

    Raises:
        ConfigError: no such device, running statistics, no data, parameters of several types; or
            what the trial found.
    """

    @validated("TorchTask")
    def __init__(
        self,
        module: Any,
        loss: Callable[[Any, Any], Any],
        dataset: Any,
        *,
        workers: Count = 10,
        partition: str = "iid",
        mean: Mean = "workers",
        batch: BatchSize = 32,
        sampling: Sampling = "replacement",
        holdout: Fraction = 0.0,
        labels: Any = None,
        accuracy: Callable[[Any, Any], Any] | None = None,
        target: int | str | None = None,
        collate: Callable[[Any], Any] | None = None,
        seed: Seed = 0,
        device: str = "cpu",
        compile: bool = False,
    ) -> None:
        import torch

        self._torch, self.workers, self.module = torch, workers, module
        self._loss, self._data = loss, Samples(dataset, target, collate)
        # Of lm, whose samples are numbers, nothing is a user's; it draws and changes nothing.
        self._own = ours(module) and ours(loss) and isinstance(dataset, range)
        trainable(module)
        module.train()
        self._vmaps = self._data.stacks and batch != "full"
        self.to(device)
        named = trainable(module)
        twice = sum(1 for _ in module.named_parameters(remove_duplicate=False))
        self._tied = twice > sum(1 for _ in module.parameters())  # to look for them takes long
        self.tensor_names, self._shapes = list(named), [p.shape for p in named.values()]
        self.tensors = [p.numel() for p in named.values()]
        self.dim = sum(self.tensors)
        self.matrices = self._between()  # of linear layers: (first entry, rows, columns)
        flat = torch.cat([p.detach().reshape(-1) for p in named.values()])
        self._initial = flat.cpu().numpy()
        kept, away = held_out(len(self._data), holdout, seed)
        self._labels = partial(self._classes, labels)
        parts = divided(partition, kept, workers, seed, self._labels)
        self._order, self._away = np.concatenate(parts), away
        self._draws = Draws(parts, batch=batch, sampling=sampling, seed=seed)
        self.sizes = self._draws.sizes
        self._factors = factors(self.sizes, mean)
        self._streams = Streams(seed, "dropout", workers)  # what the user's code draws
        self._grad = torch.func.grad_and_value(self._value)
        self._hits: Hits | None = None
        self._compiles = False  # in the trial
        if not self._own:
            self._hits, self._vmaps = tried(self, accuracy)
            if holdout and self._hits is None:
                raise ConfigError(
                    f"TorchTask: accuracy is what is measured on holdout={holdout}, and what is "
                    "right under this loss is not known; give accuracy=, or no holdout"
                )
        if compile and not (self._vmaps and workers >= VMAP_FROM):
            raise ConfigError(UNCOMPILED)
        self._compiles = compile

    def to(self, device: str) -> "TorchTask":
        """Compute on ``device`` from now on; answers the task itself."""
        self.device = devices.found(device)
        self.module = self.module.to(self.device)
        self._data.to(self.device)
        return self

    @property
    def shapes(self) -> list[tuple[str, tuple[int, ...]]]:
        """Names and shapes of the parameters that x is made of, in order."""
        return [*zip(self.tensor_names, map(tuple, self._shapes), strict=True)]

    @property
    def apart(self) -> bool:
        """Whether models are tensors of a device, not numpy's."""
        return str(self.device) != "cpu"

    def load(self, x: NDArray) -> Any:
        """``x`` as a tensor of the device; on the CPU the same memory, which nothing changes."""
        return load(x, self.device)

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """A buffer from which ``load`` is fast."""
        buffer: NDArray[np.uint8] = memory(nbytes, self._torch.uint8, self.device).numpy()
        return buffer

    def _between(self) -> list[tuple[int, int, int]]:
        linear = {
            f"{name}.weight".removeprefix(".")
            for name, part in self.module.named_modules()
            if isinstance(part, self._torch.nn.Linear)
        }
        firsts = np.cumsum([0, *self.tensors]).tolist()
        layout = zip(firsts, self.tensor_names, self._shapes, strict=False)
        return [(first, *shape) for first, name, shape in layout if name in linear]

    def _classes(self, given: Any) -> NDArray:
        """``[N]``, what partitions by class go by."""
        if given is not None:
            array = np.asarray(given)
            if array.shape != (len(self._data),):
                raise ConfigError(
                    f"TorchTask: labels are of shape {list(array.shape)}; one for each of the "
                    f"{len(self._data)} samples is wanted"
                )
            return array
        with self._seeding() as seed:
            seed(0)
            labels = self._data.labels()
        if labels is None:
            raise ConfigError(
                "TorchTask: this partition divides by class, and the targets are no classes: "
                'neither whole numbers nor one-hot; give labels=, one a sample, or take "iid"'
            )
        return labels

    def held(self) -> NDArray[np.int64]:
        """``[n, C]``: how many samples of each class a worker has."""
        return held(self._labels()[self._order], self.sizes)

    def _samples(self, rows: NDArray) -> tuple[Any, Any]:
        """Inputs and targets of dataset rows ``[B]``, on the device."""
        return self._data.batch(rows)

    def _seeding(self) -> AbstractContextManager[Callable[[int], None]]:
        """See ``generators``; nothing, where no code is a user's."""
        return nullcontext(lambda number: None) if self._own else generators(self.device)

    def _private(self, x: Any) -> Any:
        """``x [...]`` as the module is given it, which may change it: a copy."""
        return x.detach() if self._own else x.detach().clone()

    def _pieces(self, flat: Any) -> list[Any]:
        """Views of ``flat [d]``, one a parameter, in their shapes."""
        pieces = zip(self._torch.split(flat, self.tensors), self._shapes, strict=True)
        return [piece.view(shape) for piece, shape in pieces]

    def _outputs(self, pieces: list[Any], inputs: Any) -> Any:
        """The module's answer with parameters ``pieces``."""
        args, named = self._data.called(inputs)
        parameters = dict(zip(self.tensor_names, pieces, strict=True))
        call = self._torch.func.functional_call
        return call(self.module, parameters, args, named, tie_weights=self._tied)

    def _value(self, flat: Any, inputs: Any, targets: Any) -> Any:
        return self._loss(self._outputs(self._pieces(flat), inputs), targets)

    def initial(self, seed: int) -> NDArray:
        """The module's parameters as they were given, for every seed."""
        return self._initial.copy()

    @alone
    def gradient(self, x: Any, worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        """Losses ``[k]`` and gradients ``[k, d]``; see ``Task``.

        Where ``x`` is a tensor of the device, they are, too.
        """
        if isinstance(x, np.ndarray):
            losses, gradients = self.gradient(self.load(x), worker, draw)
            return fetch(losses), fetch(gradients)
        return self._scaled(worker, *self._computed(x, worker, draw))

    def _scaled(self, worker: NDArray, *parts: Any) -> Any:
        """Tensors ``[k, ...]``, as much as f_i counts."""
        if self._factors is None:
            return parts
        return scaled(self.load(self._factors[worker]).to(parts[0].dtype), *parts)

    def _computed(self, x: Any, worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        rows = self.rows(worker, draw)
        numbers = [] if self._own else self.numbers(worker, draw)
        with self._seeding() as seed:
            if self._compiles and len(x) == self.workers:
                try:
                    return self.together(x, rows, numbers, seed, _compiled())
                except Exception as error:  # torch's have no common class
                    why = str(error).strip().partition("\n")[0]
                    raise ConfigError(f"TorchTask: leave compile out; it failed: {why}") from error
            if len(x) >= VMAP_FROM and self._vmaps:
                try:
                    return self.together(x, rows, numbers, seed)
                except (RuntimeError, ValueError) as error:  # a real mistake is back in the loop
                    self._vmaps = False
                    log.warning(UNMAPPED, error)
            parts = []
            for one, mine, number in zip_longest(x, rows, numbers):
                seed(number)
                parts.append(self._one(one, *self._samples(mine)))
        values, each = zip(*parts, strict=True)
        gradients = self._torch.stack(each) if len(each) > 1 else each[0][None]  # not copied
        return self._torch.stack(values), gradients

    def rows(self, worker: NDArray, draw: NDArray) -> Any:
        """Dataset rows ``[k, B]`` of each job."""
        if self._draws.batch == "full":
            return [self._order[self._draws.share(at)] for at in worker.tolist()]
        return self._order[self._draws.rows(worker, draw)]

    def numbers(self, worker: NDArray, draw: NDArray) -> list[int]:
        """Seeds ``[k]`` of what the user's code draws in each job."""
        seeds: list[int] = (self._streams.bits(worker, draw, 1)[:, 0] >> 1).tolist()
        return seeds

    def together(
        self, x: Any, rows: NDArray, numbers: list[int], seed: Any, call: Any = None
    ) -> tuple[Any, Any]:
        """Losses and gradients of jobs on dataset ``rows [k, B]``, in one call.

        ``call`` takes the place of ``_mapped``, compiled.

        Raises:
            RuntimeError, ValueError: the module cannot be vmapped, or cannot be computed.
        """
        if self._own or self._data.direct:
            inputs, targets = self._samples(rows)
        else:
            batches = []
            for mine, number in zip(rows, numbers, strict=True):
                seed(number)
                batches.append(self._samples(mine))
            inputs, targets = stacked(batches)
        gradients, losses = (call or TorchTask._mapped)(self, self._private(x), inputs, targets)
        return losses.detach().reshape(len(x)).to(x.dtype), gradients.detach()

    def _mapped(self, x: Any, inputs: Any, targets: Any) -> Any:
        return self._torch.func.vmap(self._grad)(x, inputs, targets)

    def _one(self, x: Any, inputs: Any, targets: Any) -> tuple[Any, Any]:
        """A loss and a gradient ``[d]``."""
        pieces = [piece.requires_grad_() for piece in self._pieces(self._private(x))]
        value = self._loss(self._outputs(pieces, inputs), targets)
        pieces_of = self._torch.autograd.grad(value, pieces, allow_unused=True)
        return value.detach().reshape(()).to(x.dtype), self._flat(pieces, pieces_of)

    def _flat(self, pieces: list[Any], slopes: Any) -> Any:
        """Gradients ``[d]`` of the pieces; zero where the loss does not depend on one."""
        gradients = [
            self._torch.zeros_like(piece) if gradient is None else gradient
            for piece, gradient in zip(pieces, slopes, strict=True)
        ]
        dense = (g if g.layout == self._torch.strided else g.to_dense() for g in gradients)
        return self._torch.cat([gradient.reshape(-1) for gradient in dense])

    @alone
    def full(self, x: Any, worker: NDArray) -> tuple[Any, Any]:
        """See ``Task``; in evaluation mode, as ``evaluate``."""
        if isinstance(x, np.ndarray):
            losses, gradients = self.full(self.load(x), worker)
            return fetch(losses), fetch(gradients)
        with self.evaluating() as seed:
            shares = [self._order[self._draws.share(at)] for at in worker.tolist()]
            answers = [self._over(one, mine, seed) for one, mine in zip(x, shares, strict=True)]
        values, gradients = zip(*answers, strict=True)
        means = self._torch.tensor(values, dtype=x.dtype, device=x.device)
        return self._scaled(worker, means, self._torch.stack(gradients))

    def _over(
        self, flat: Any, mine: NDArray, seed: Callable[[int], None], marks: list[Any] | None = None
    ) -> tuple[float, Any]:
        """Mean loss and gradient ``[d]`` over rows ``mine``; ``marks`` gets what is right."""
        total, gradient = 0.0, self._torch.zeros_like(flat)
        for rows in chunks(mine):
            seed(int(rows[0]))
            inputs, targets = self._samples(rows)
            pieces = [piece.requires_grad_() for piece in self._pieces(self._private(flat))]
            outputs = self._outputs(pieces, inputs)
            value = self._loss(outputs, targets) * (len(rows) / len(mine))
            gradients = self._torch.autograd.grad(value, pieces, allow_unused=True)
            gradient += self._flat(pieces, gradients)
            total += float(value.detach())
            if self._hits is not None and marks is not None:
                marks.append(self._hits(outputs, targets))
        return total, gradient

    @alone
    def hessian(self, x: Any, v: Any, worker: NDArray, draw: NDArray) -> Any:
        """See ``Task``; the gradient of <gradient, v>."""
        from torch.nn.attention import SDPBackend, sdpa_kernel

        if isinstance(x, np.ndarray):
            return fetch(self.hessian(self.load(x), self.load(v), worker, draw))
        grad, products = self._torch.func.grad, []
        numbers = [0] * len(x) if self._own else self.numbers(worker, draw)
        with self._seeding() as seed, sdpa_kernel(SDPBackend.MATH):  # others know no derivative
            for one, u, mine, number in zip(x, v, self.rows(worker, draw), numbers, strict=True):
                seed(number)
                inputs, targets = self._samples(mine)
                slope = grad(partial(self._value, inputs=inputs, targets=targets))
                along = grad(lambda at, slope=slope, u=u: slope(at) @ u)
                products.append(along(self._private(one)))
        return self._scaled(worker, self._torch.stack(products))[0]

    @contextmanager
    def evaluating(self) -> Iterator[Callable[[int], None]]:
        """The module in evaluation mode; what is drawn is seeded as told, and then forgotten."""
        self.module.eval()
        try:
            with self._seeding() as seed:
                yield seed
        finally:
            self.module.train()

    def _marks(
        self, flat: Any, mine: NDArray, seed: Callable[[int], None], shake: Any = None
    ) -> list[Any]:
        """Whether each of the samples ``mine`` is right, their inputs changed by ``shake``."""
        marks = []
        for rows in chunks(mine):
            assert self._hits is not None
            seed(int(rows[0]))
            inputs, targets = self._samples(rows)
            inputs = mapped(shake, inputs) if shake else inputs
            with self._torch.no_grad():
                outputs = self._outputs(self._pieces(self._private(flat)), inputs)
                marks.append(self._hits(outputs, targets))
        return marks

    @alone
    def right(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray | None:
        """See ``Task``."""
        if self._hits is None:
            return None
        generator = rng(draw, "inputs")

        def shaken(part: Any) -> Any:
            if not part.is_floating_point():
                raise ConfigError("TorchTask: noise can be added to inputs of floats alone")
            added = generator.standard_normal(part.shape, np.float32)
            return part + noise * self._torch.from_numpy(added).to(part)

        held = self._away if len(self._away) else self._order
        rows = held if worker is None else self._order[self._draws.share(worker)]
        with self.evaluating() as seed:
            marks = self._marks(self.load(x), rows, seed, shaken if noise else None)
        known = [fetch(mark.reshape(-1)) for mark in marks if mark is not None]
        return np.concatenate(known) if len(known) == len(marks) else None

    @alone
    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Facts in evaluation mode: loss and grad_norm of f, over all workers' samples; accuracy.

        accuracy, where it is known what is right, is the share of targets that are: of the
        samples held out where there are any, else of all workers' samples.
        """
        flat, draws = self.load(x), self._draws
        total, gradient, marks = 0.0, self._torch.zeros_like(flat), list[Any]()
        with self.evaluating() as seed:
            for worker in range(self.workers):
                mine = self._order[draws.share(worker)]
                seen = None if len(self._away) else marks
                value, slope = self._over(flat, mine, seed, seen)
                c = 1 if self._factors is None else float(self._factors[worker])
                gradient += c * slope / self.workers
                total += c * value / self.workers
            marks += self._marks(flat, self._away, seed)
        facts = {"loss": total, "grad_norm": float(gradient.norm())}
        count = 0 if any(right is None for right in marks) else sum(r.numel() for r in marks)
        if count:
            facts["accuracy"] = sum(float(right.sum()) for right in marks) / count
        return facts


def chunks(rows: NDArray) -> list[NDArray]:
    """``rows``, so many as are evaluated at a time."""
    return [rows[first : first + EVALUATED] for first in range(0, len(rows), EVALUATED)]


@cache
def _compiled() -> Any:
    """``TorchTask._mapped``, whole or not at all: what fell back would round differently."""
    import torch

    return torch.compile(TorchTask._mapped, fullgraph=True, dynamic=False)
