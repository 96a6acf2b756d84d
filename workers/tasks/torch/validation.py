"""Validates a user's module, loss and data set on a few samples before the run.

The checks cover one batch's shapes, outputs and loss, which buffers change, and whether a job gives
the same result after other jobs and evaluations. They cannot detect state that matters only later
(such as a counter that takes effect in the tenth epoch), files that change on disk, or differences
in another machine's environment.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.tensors import to_device
from offbeat.workers.tasks.torch.custom_metrics import CustomMetrics, describe_error
from offbeat.workers.tasks.torch.samples import Batch, WholeBatch, drawn, generators, leaves, mapped
from offbeat.workers.tasks.torch.scores import Hits, known, known_of_logits, said

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.autograd.graph import Node

    from offbeat.workers.tasks.torch.model import TorchModel


FEW = 8  # the maximum number of samples in a trial batch
RANDOM_BATCHES = 16  # on which a check runs if its result may depend on the batch
DTYPES = ("torch.float32", "torch.float64")
CLOSE = 1e-3  # relative difference up to which two results count as equal apart from rounding
DETERMINISM_ADVICE = (
    "A job's result must depend only on the seed, the worker and the job. Draw from the global "
    "generators of torch, NumPy or Python, which are seeded for each job, and keep counters and "
    "caches that matter in buffers (register_buffer)."
)


class Calls(NamedTuple):
    """The record of one trial job, for comparison with its repetition.

    Attributes:
        batch: The tensors of its batch.
        fetched: The global generators' states after the batch was loaded.
        numbers: Its loss, followed by its gradient.
        drawn: The generators' states after the backward pass.
    """

    batch: list[Tensor]
    fetched: tuple[object, ...]
    numbers: Tensor
    drawn: tuple[object, ...]


class Trial(NamedTuple):
    """A model and a few samples on which to run checks.

    Args:
        model: The module with its loss.
        initial: The initial parameters ``[d]``.
        load_batch: Returns the inputs and targets of the given rows of the data set.
        rows: A few rows, spread over the data set.
        job_rows: The rows of two jobs, each a training batch of at most ``FEW`` other samples.
    """

    model: TorchModel
    initial: NDArray
    load_batch: Callable[[NDArray], Batch]
    rows: NDArray
    job_rows: tuple[NDArray, NDArray]

    @property
    def x(self) -> Tensor:
        """The initial parameters on the model's device. They must not be modified."""
        return to_device(self.initial, self.model.device)

    def perturb(self, index: int = 0) -> Tensor:
        """Return perturbed parameters, which expose code that reads the module's original ones."""
        import torch

        noise = rng(0, "trial", index).standard_normal(len(self.x), np.float32)
        scale = 0.1 * float(self.x.std(correction=0)) + 0.01
        return self.x + scale * torch.from_numpy(noise).to(self.x)

    @contextmanager
    def seeding(self) -> Iterator[Callable[[int], None]]:
        """Within the block the global generators can be seeded, and warnings are not shown."""
        with warnings.catch_warnings(), generators(self.model.device) as seed:
            warnings.simplefilter("ignore")  # torch warns of shapes, which we check ourselves
            seed(0)
            yield seed


class BatchFindings(NamedTuple):
    """What the check of one batch found out.

    Args:
        hits: Computes which samples are classified correctly; None if that is unknown.
        sample_bytes: The size of one sample's outputs and targets.
        whole_batch: Whether the module is passed dict batches whole.
        mixes_samples: Whether, in evaluation, a sample's outputs depend on the rest of its batch.
    """

    hits: Hits | None = None
    sample_bytes: int = 0
    whole_batch: bool = False
    mixes_samples: bool = False


def choose_trial_rows(samples: int, batch: int | str) -> tuple[NDArray, tuple[NDArray, NDArray]]:
    """Return ``Trial.rows`` and ``Trial.job_rows``, never many more than a training batch."""
    few = FEW if isinstance(batch, str) else min(FEW, batch)
    spread = np.linspace(0, samples - 1, 3 * max(few, 2)).astype(int)
    return spread[0::3].copy(), (spread[1::3][:few].copy(), spread[2::3][:few].copy())


def check_module(module: object) -> None:
    """Raise ConfigError unless ``module`` is an initialised module on one device."""
    import torch

    if not isinstance(module, torch.nn.Module):
        raise ConfigError(
            f"TorchTask: the model must be a torch.nn.Module, not {type(module).__name__}. The "
            "arguments are (model, loss, dataset)."
        )
    if any(isinstance(p, torch.nn.parameter.UninitializedParameter) for p in module.parameters()):
        raise ConfigError(
            "TorchTask: the module is lazy, and its parameters are not initialised yet. Run one "
            "batch through it first: module(inputs)."
        )
    parallel = torch.nn.DataParallel, torch.nn.parallel.DistributedDataParallel
    if isinstance(module, parallel):
        raise ConfigError(
            f"TorchTask: the model is a {type(module).__name__}, but each job runs on one device. "
            "Pass its .module instead."
        )


def check_parameters(named: Mapping[str, Tensor]) -> None:
    """Raise ConfigError unless there are trainable parameters, all float32 or all float64."""
    if not named:
        raise ConfigError(
            "TorchTask: the model has no trainable parameters. Set requires_grad=True on at "
            "least one."
        )
    examples = {str(p.dtype): name for name, p in named.items()}
    if len(examples) > 1:
        listed = ", ".join(f"{name} is {dtype}" for dtype, name in examples.items())
        raise ConfigError(
            f"TorchTask: the trainable parameters must have one dtype, but {listed}. Convert "
            "them, for example with model.float()."
        )
    (dtype,) = examples
    if dtype not in DTYPES:
        raise ConfigError(
            f"TorchTask: the module's parameters are {dtype}; keep them in torch.float32, and "
            'pass autocast="bfloat16" to compute in lower precision'
        )


def find_stateful_buffers(trial: Trial) -> list[str]:
    """Return the buffers of all submodules that change one of them in training.

    All of a submodule's buffers count, since a counter may be the only one that changes at first.
    The buffers get their values back.
    """
    import torch

    from offbeat.workers.tasks.torch.model import describe_resized_buffer

    model = trial.model
    names = [name for name, buffer in model.named_buffers().items() if not buffer.is_sparse]
    if not names:
        return []
    originals = [(part, dict(part._buffers.items())) for part in model.submodules().values()]
    buffers = model.named_buffers()
    before = {name: buffers[name].detach().clone() for name in names}
    try:
        with trial.seeding(), model.loaded(trial.perturb(), guard_constants=False):
            inputs, targets = _load_trial_batch(trial)
            _compute_loss(model, inputs, targets)[1].backward()
        after = {name: buffer.detach().clone() for name, buffer in model.named_buffers().items()}
    finally:
        for name in names:
            if buffers[name].shape == before[name].shape:
                buffers[name].data.copy_(before[name])
            else:
                buffers[name].data = before[name]
        for part, original_buffers in originals:
            for key, buffer in original_buffers.items():
                if part._buffers[key] is not buffer:
                    part._buffers[key] = buffer
    persistent = {
        prefix + key
        for prefix, part in model.submodules().items()
        for key, _ in part._buffers.items()
        if key not in getattr(part, "_non_persistent_buffers_set", ())
    }
    owners = set()
    for name, buffer in after.items():
        if name not in before or buffer.shape != before[name].shape:
            if name in persistent and name in before:
                raise ConfigError(describe_resized_buffer(name))
        elif not torch.equal(buffer.nan_to_num(), before[name].nan_to_num()):
            owners.add(name.rpartition(".")[0])
    return [name for name in names if name.rpartition(".")[0] in owners]


def check_training_batch(trial: Trial, accuracy: Hits | None) -> BatchFindings:
    """Check one batch, its outputs and its loss."""
    import torch

    model = trial.model
    count = len(trial.rows)
    with trial.seeding(), model.loaded(trial.x.clone()):
        inputs, targets = _load_trial_batch(trial)
        outputs, loss = _compute_loss(model, inputs, targets)
        _check_all_parameters_are_trained(model, loss)
        attempt("the backward pass fails", loss.backward)
        with torch.no_grad():
            tensors = torch.is_tensor(outputs) and torch.is_tensor(targets)
            if tensors and model.loss is not None:
                _check_mean_reduction(model.compute_loss, outputs.detach(), targets, float(loss))
            hits: Hits | None
            if accuracy is not None:
                hits = attempt(
                    "accuracy cannot be computed", said, accuracy, outputs, targets, count
                )
            elif tensors and model.loss is not None:
                hits = known(model.loss, outputs.float() if model.autocast else outputs, targets)
            else:
                hits = known_of_logits(outputs, targets) if model.loss is None else None
    nbytes = sum(leaf.nbytes for leaf in leaves([outputs, targets]) if not leaf.is_sparse)
    return BatchFindings(hits, nbytes // count, isinstance(inputs, WholeBatch))


def check_evaluation_set(trial: Trial, name: str) -> None:
    """Check that the model and the loss accept a batch of the "test" or "validation" set."""
    import torch

    model = trial.model
    with trial.seeding(), model.loaded(trial.x.clone()), model.evaluation_mode(), torch.no_grad():
        subject = f"the {name} samples cannot be collated into a batch"
        inputs, targets = attempt(subject, trial.load_batch, trial.rows)
        outputs = attempt(f"the model fails on the {name} set", model.forward, inputs, targets)
        attempt(f"the loss fails on the {name} set", model.compute_loss, outputs, targets)


def inspect_metrics(trial: Trial, metrics: CustomMetrics) -> None:
    """Try the custom metrics on one batch, as evaluation computes it."""
    import torch

    model = trial.model
    with trial.seeding(), model.loaded(trial.x.clone()), model.evaluation_mode(), torch.no_grad():
        inputs, targets = _load_trial_batch(trial)
        metrics.inspect(model.forward(inputs, targets), targets, len(trial.rows))


def check_no_sync_batchnorm(module: nn.Module) -> None:
    """Raise ConfigError for a ``SyncBatchNorm`` layer, which could not share its statistics."""
    import torch

    for name, part in module.named_modules():
        if isinstance(part, torch.nn.SyncBatchNorm) and part.training:
            raise ConfigError(
                f'TorchTask: "{name}" is a SyncBatchNorm, but workers compute independently, so '
                "each has only its own batch. Use BatchNorm, or GroupNorm if the batches are small "
                "or the workers' data differ."
            )


def check_denominators(trial: Trial, samples: int) -> None:
    """Raise ConfigError if no weights make accumulated batches equal to one large batch.

    That is so if several cross-entropies divide by different counts, and these vary with the batch.
    """
    from offbeat.workers.tasks.torch.denominators import Denominators

    model, seen = trial.model, set()
    shape = (RANDOM_BATCHES, len(trial.job_rows[0]))
    with trial.seeding(), model.loaded(trial.x.clone()):
        for rows in rng(0, "trial").integers(samples, size=shape):
            batch = trial.load_batch(rows)
            with Denominators() as denominators:
                model.plain_loss(*batch)
            if not denominators.values:
                return
            seen.add(frozenset(denominators.values))
    if len(seen) > 1 and max(map(len, seen)) > 1:
        raise ConfigError(
            "TorchTask: the loss has several cross-entropies that divide by different counts, "
            "which vary between batches, so accumulate would not give the gradient of one large "
            "batch. Use a larger batch instead, or divide all terms by one count."
        )


def has_batch_denominator(trial: Trial) -> bool:
    """Return False if the denominator that the loss shows does not grow with the batch.

    A loop that takes the mean over each sequence's tokens shows the same one for a sample and for
    that sample twice.
    """
    import torch

    from offbeat.workers.tasks.torch.joining import join_trees

    model = trial.model
    with trial.seeding(), model.loaded(trial.x.clone()), model.evaluation_mode(), torch.no_grad():
        for row in trial.rows:
            try:
                batch = trial.load_batch(np.array([row]))
                inputs, targets = join_trees([list(batch)] * 2, [1, 1], [1.0, 1.0])
                inputs = WholeBatch(inputs) if isinstance(batch[0], WholeBatch) else inputs
                once = model.compute_weighted_loss(*batch)[2]
                twice = model.compute_weighted_loss(inputs, targets)[2]
            except Exception:  # the model does not accept such a batch, so the test is inconclusive
                return True
            if once != 0:  # else this sample has no labels
                return once is None or twice != once
    return True


def mixes_samples(trial: Trial) -> bool:
    """Return whether, in eval mode, a sample's outputs depend on the others in its batch."""
    import torch

    model = trial.model
    for part in model.submodules().values():
        if isinstance(part, torch.nn.modules.batchnorm._BatchNorm) and part.running_mean is None:
            return True
    other_rows = np.resize(trial.job_rows[1], len(trial.rows))
    other_rows[0] = trial.rows[0]
    outputs = []
    with trial.seeding() as seed, model.loaded(trial.x.clone()), model.evaluation_mode():
        for rows in (trial.rows, other_rows):
            seed(0)
            with torch.no_grad():
                outputs.append(leaves(model.forward(*trial.load_batch(rows))))
    tolerance = CLOSE if model.autocast is None else 0.05  # other padding rounds differently
    return any(
        bool((one[0] - other[0]).norm() > tolerance * one[0].norm())
        for one, other in zip(*outputs, strict=False)
        if one.is_floating_point() and one.shape == other.shape and one.shape[:1] == rows.shape
    )


def check_augmentation(trial: Trial, augment: Callable[[Batch], Batch]) -> None:
    """Check that augmentation gives the same batch twice, and one that the model accepts."""
    model = trial.model
    batches = []
    with trial.seeding() as seed, model.loaded(trial.x.clone()):
        for _ in range(2):
            seed(0)
            batches.append(
                attempt("augment(inputs, generator) fails", augment, _load_trial_batch(trial))
            )
        if not all(map(_equal, leaves(batches[0]), leaves(batches[1]), strict=False)):
            raise ConfigError(
                f"TorchTask: augment gives another batch each time. {DETERMINISM_ADVICE}"
            )
        attempt("the model fails on what augment returns", model.forward, *batches[0])


def _load_trial_batch(trial: Trial) -> Batch:
    subject = f"{len(trial.rows)} samples cannot be collated into a batch"
    return attempt(subject, trial.load_batch, trial.rows)


def _compute_loss(model: TorchModel, inputs: Any, targets: Any) -> tuple[Any, Tensor]:
    """Return the outputs and the loss. A failure becomes a ConfigError that names the shapes."""
    import torch

    hint = ""
    if isinstance(inputs, WholeBatch):
        hint = (
            f"samples are dicts of {', '.join(map(str, inputs))}, which are all passed to the "
            "module; if it does not take the labels, specify the target's key, for example "
            f"target={str([*inputs][-1])!r}; "
        )
    elif isinstance(inputs, dict):
        hint = (
            f"the inputs are a dict of {', '.join(map(str, inputs))}; if the module takes others, "
            "pass a function as collate= that selects or renames them; "
        )
    sizes = ", ".join(_describe_tensor(leaf) for leaf in leaves(inputs))
    subject = f"{hint}the module cannot compute a batch of inputs {sizes}"
    outputs = attempt(subject, model.forward, inputs, targets)
    about = ", ".join(_describe_tensor(leaf) for leaf in [*leaves(outputs), *leaves(targets)])
    subject = f"the loss cannot be computed from outputs and targets {about}"
    if isinstance(outputs, Mapping):
        subject = f"for a model that returns its own loss, pass loss=None; {subject}"
    loss = attempt(subject, model.compute_loss, outputs, mapped(torch.clone, targets))
    if loss is None:
        raise ConfigError(
            "TorchTask: the loss function returned None. For a model that returns its own loss, "
            "pass loss=None, so that it gets the labels."
        )
    if not torch.is_tensor(loss) or loss.numel() != 1:
        shape = list(loss.shape) if torch.is_tensor(loss) else type(loss).__name__
        count = len(leaves(inputs)[0]) if leaves(inputs) else len(inputs)
        raise ConfigError(
            f"TorchTask: the loss of a batch of {count} is {shape}, not one number. Return its "
            "mean over the batch."
        )
    if not loss.requires_grad:
        raise ConfigError(
            "TorchTask: the loss does not depend on the module's parameters. Look for detach() or "
            "no_grad(); with reentrant activation checkpointing, an input must require gradients."
        )
    return outputs, loss


def walk_graph(loss: Tensor) -> Iterator[Node]:
    """Yield every node of the autograd graph that leads to ``loss``."""
    seen = set()
    pending = [loss.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
            yield node


def _check_all_parameters_are_trained(model: TorchModel, loss: Tensor) -> None:
    """Raise ConfigError if the loss depends on a learnable parameter that no worker would train."""
    import torch

    trained = {id(parameter) for parameter in model.parameters()}
    leaves = (getattr(node, "variable", None) for node in walk_graph(loss))
    foreign = [p for p in leaves if isinstance(p, torch.nn.Parameter) and id(p) not in trained]
    if foreign:
        raise ConfigError(
            f"TorchTask: the loss depends on {len(foreign)} parameter(s), such as "
            f"{_describe_tensor(foreign[0])}, that belong neither to the model nor to the loss "
            "module, so they would not be trained. To train them, make the loss an nn.Module that "
            "holds them. Otherwise call requires_grad_(False) on them."
        )


def _check_mean_reduction(loss: Hits, outputs: Tensor, targets: Tensor, value: float) -> None:
    """Reject a loss that sums over the batch, or that broadcasts outputs against all targets."""
    import torch

    def try_loss(outputs: Tensor, targets: Tensor) -> float:
        try:
            return float(loss(outputs.clone(), targets.clone()))
        except Exception:  # the loss does not accept such a batch, so the test is inconclusive
            return math.nan

    if not outputs.ndim or not targets.ndim:  # the model has already reduced the batch
        return
    doubled = try_loss(torch.cat([outputs, outputs]), torch.cat([targets, targets]))
    if value and math.isclose(doubled, 2 * value, rel_tol=1e-5):
        raise ConfigError(
            "TorchTask: the loss doubles when the batch is repeated, so it is a sum over the "
            'batch. Return the mean instead, with reduction="mean".'
        )
    if outputs.shape == targets.shape or outputs.numel() != targets.numel():
        return
    pairwise = np.array([[try_loss(z[None], y[None]) for y in targets] for z in outputs])
    all_pairs = pairwise.mean()
    matched_pairs = pairwise.diagonal().mean()
    actual = try_loss(outputs, targets)
    # With large targets the two means are close, and only full precision tells them apart.
    is_precise = outputs.dtype in (torch.float32, torch.float64)
    margins = [share * abs(all_pairs) for share in ((CLOSE, 1e-5) if is_precise else (CLOSE,))]
    if any(abs(actual - all_pairs) <= one < abs(actual - matched_pairs) for one in margins):
        raise ConfigError(
            f"TorchTask: outputs {list(outputs.shape)} and targets {list(targets.shape)} differ in "
            "shape, and the loss compares each output to every target. Give them the same shape."
        )


def find_optional_parameters(trial: Trial, samples: int) -> set[str]:
    """Return the parameters that get no gradient from some random batch of the ``samples``."""
    model = trial.model
    shape = (RANDOM_BATCHES, len(trial.job_rows[0]))
    optional: set[str] = set()
    with trial.seeding():
        for rows in rng(0, "trial").integers(samples, size=shape):
            with model.loaded(trial.x.clone()):
                subject = f"a job of {len(rows)} samples cannot be computed"
                attempt(subject, model.backward, [trial.load_batch(rows)])
                optional.update(_list_unused_parameters(model))
    return optional


def _list_unused_parameters(model: TorchModel) -> list[str]:
    return [name for name, p in zip(model.names, model.parameters(), strict=True) if p.grad is None]


def check_repeatability(trial: Trial) -> set[str]:
    """Compute jobs a, a, b, an evaluation, b, a and an evaluation; repeats must be equal.

    Returns:
        The names of the parameters that had no gradient in one of the jobs.
    """
    import torch

    model = trial.model
    rows = trial.job_rows
    few = len(rows[0])
    points = [trial.x, trial.perturb()]  # two models expose state that depends on the parameters
    frozen = {name: p for name, p in model.named_parameters().items() if not p.requires_grad}
    checksums = _compute_checksums(frozen)
    unused: set[str] = set()
    with trial.seeding() as seed:

        def job(index: int) -> Calls:
            seed(index + 1)
            batch = trial.load_batch(rows[index])
            tensors = [leaf.clone() for leaf in leaves(batch)]
            fetched = drawn()
            with model.loaded(points[index].clone()):
                subject = f"a job of {len(rows[index])} samples cannot be computed"
                loss = attempt(subject, model.backward, [batch])
                numbers = torch.cat([loss.reshape(1).to(trial.x), model.read_gradient()])
                unused.update(_list_unused_parameters(model))
            return Calls(tensors, fetched, numbers, drawn())

        def evaluate() -> Tensor:
            # Use a sample count coprime to a job's, so that a cyclic counter cannot line up again.
            count = next(c for c in range(2, few + 4) if math.gcd(c, few) == 1)
            seed(0)
            inputs, targets = trial.load_batch(np.resize(trial.rows, count))
            with model.loaded(trial.x.clone()), model.evaluation_mode(), torch.no_grad():
                return model.compute_loss(model.forward(inputs, targets), targets).reshape(1)

        first = job(0)
        again = job(0)
        other = job(1)
        before = attempt("the model cannot be evaluated in eval mode", evaluate)
        pairs = [(first, again), (other, job(1)), (first, job(0))]
        after = evaluate()
    for one, two in pairs:
        _check_same_results(one, two)
    if not _equal(before, after):
        raise ConfigError(
            f"TorchTask: repeating an evaluation gives another loss. {DETERMINISM_ADVICE}"
        )
    for name, now, was in zip(frozen, _compute_checksums(frozen), checksums, strict=True):
        if not _equal(now, was):
            raise ConfigError(
                f'TorchTask: the module changes its frozen parameter "{name}" as it computes, so '
                "a job would depend on those before it. Make it a buffer (register_buffer), which "
                "is kept per worker."
            )
    return unused


def _compute_checksums(tensors: Mapping[str, Tensor]) -> Sequence[Tensor]:
    """Return two sums of each tensor: a copy of a large frozen model would double its memory."""
    import torch

    values = (tensor.detach().float() for tensor in tensors.values())
    return [torch.stack([value.sum(), value.norm()]) for value in values]


def _check_same_results(one: Calls, two: Calls) -> None:
    """Raise ConfigError if a job and its repetition differ."""
    same_batch = len(one.batch) == len(two.batch) and all(
        a.shape == b.shape and _equal(a, b) for a, b in zip(one.batch, two.batch, strict=True)
    )
    if not same_batch:
        raise ConfigError(
            f"TorchTask: loading the same samples again gives other values. {DETERMINISM_ADVICE}"
        )
    if one.fetched != two.fetched:
        raise ConfigError(
            "TorchTask: the data set draws random numbers only when a sample is first loaded, and "
            f"caches the result. {DETERMINISM_ADVICE}"
        )
    if not _equal(one.numbers, two.numbers) or one.drawn != two.drawn:
        raise ConfigError(
            "TorchTask: the module and the loss give other results for the same inputs. "
            f"{DETERMINISM_ADVICE}"
        )


def _equal(one: Tensor, two: Tensor) -> bool:
    """Return whether they are bitwise equal on a CPU, or equal up to rounding elsewhere."""
    if not one.is_floating_point() or one.device.type == "cpu":
        both_nan = (one != one) & (two != two)
        return bool(((one == two) | both_nan).all())
    return bool((one - two).norm() <= CLOSE * one.norm()) or bool(one.isnan().any())


def attempt[Result](subject: str, call: Callable[..., Result], *args: object) -> Result:
    """Return ``call(*args)``. An exception becomes a ConfigError that begins with ``subject``."""
    try:
        return call(*args)
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(f"TorchTask: {subject} ({describe_error(error)})") from error


def _describe_tensor(tensor: Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
