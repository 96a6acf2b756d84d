"""Which faster ways of computing a model give its true gradient, and which one a run uses.

Each shortcut is tried at perturbed parameters against the reference: the real module with
ordinary autograd. The choice is a rule, never a timing, so it is the same on every run.
"""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property
from logging import getLogger
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from offbeat.core.errors import ConfigError
from offbeat.core.tensors import has_float64
from offbeat.workers.tasks.torch.device import is_out_of_memory
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.samples import Batch, drawn, leaves, stacked
from offbeat.workers.tasks.torch.validation import CLOSE, Trial, walk_graph

log = getLogger("offbeat")

# Sizes of a job in multiply-adds of its forward pass.
MAX_VMAP_WORK = 2e7  # beyond, calls are no longer what takes the time
MIN_THREAD_WORK = 5e6  # below, threads mostly wait for the interpreter lock
MIN_SPLIT_WORK = 2e7  # below, one job gains nothing from several cores
MAX_THREAD_BYTES = 2**26  # of a model of which several are trained at a time
MAX_VMAP_BYTES = 2**31  # on a device, of the jobs of all workers in one call, as estimated
ROUNDING = 1e-5  # relative difference of the same kernels with other threads, or on a GPU
# Rounding puts a few activations on the other side of a ReLU's kink, which moves the gradient of
# a ResNet-20 on 8 samples by up to 2%. Mistaking the memory format would move it by about 100%.
ACROSS_KINKS = 0.2
CHECKPOINTING = "activation checkpointing is in use"


class OperationCounter(TorchFunctionMode):
    """Estimates the multiply-adds and activation bytes within the block, and notes convolutions."""

    def __init__(self) -> None:
        super().__init__()
        self.work = 0
        self.nbytes = 0
        self.convolves = False

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: dict[str, object] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        if name != "__get__":  # an attribute, such as weight.T, is no activation
            outputs = result if isinstance(result, tuple) else (result,)
            dense = [one for one in outputs if isinstance(one, Tensor) and not one.is_sparse]
            self.nbytes += sum(one.numel() * one.element_size() for one in dense)
        if not isinstance(result, Tensor):
            return result
        if name.startswith("conv") and len(args) > 1 and isinstance(args[1], Tensor):
            self.convolves = True
            self.work += result.numel() * args[1][0].numel()
        elif name in ("linear", "matmul", "__matmul__", "mm", "bmm") and args:
            self.work += result.numel() * args[0].shape[-1]
        elif name == "addmm":
            self.work += result.numel() * args[1].shape[-1]
        else:
            self.work += result.numel()
        return result


class Shortcuts:
    """The trials of one model; each is made when it is first needed.

    Args:
        trial: The model and a few samples.
        stacks: Whether batches of equally many samples have one shape.
    """

    def __init__(self, trial: Trial, stacks: bool) -> None:
        self._trial = trial
        self._model: TorchModel = trial.model
        self._stacks = stacks
        self._vmap_loops = False  # whether vmap has no batched form of some operation

    def _batches(self) -> list[Batch]:
        trial = self._trial
        return [trial.load_batch(rows) for rows in (trial.rows, trial.rows[::-1].copy())]

    def _compute_gradient(
        self, model: TorchModel, x: Tensor, batch: Batch, channels_last: bool = False
    ) -> Tensor:
        with model.loaded(x.clone(), None, channels_last):
            model.backward([batch])
            return model.read_gradient()

    def _passes(self, name: str, trial: Callable[[Callable[[int], None]], bool]) -> bool:
        """Return whether a trial succeeds. The reference works, so an exception means no."""
        # The rounding errors of autocast would hide a wrong gradient.
        autocast = self._model.autocast
        self._model.autocast = None
        try:
            with self._trial.seeding() as seed:
                passed = trial(seed)
        except Exception as error:
            if is_out_of_memory(error):  # it says nothing about the model, and may not recur
                raise
            log.info("this model cannot use %s: %s", name, error)
            return False
        finally:
            self._model.autocast = autocast
        if not passed:
            log.info("this model cannot use %s: it would give other results", name)
        return passed

    @cached_property
    def _operations(self) -> OperationCounter:
        model = self._model
        counter = OperationCounter()
        with self._trial.seeding(), model.loaded(self._trial.x.clone()), torch.no_grad():
            batch = self._batches()[0]
            with counter:
                model.forward(*batch)
        return counter

    @property
    def sample_work(self) -> float:
        """The multiply-adds of one sample's forward pass."""
        return max(self._operations.work / len(self._trial.rows), len(self._trial.x))

    def fits_vmap(self, batch: int, workers: int) -> bool:
        """Return whether the jobs of all workers are small enough for one call on a device.

        A job is taken to need its activations and their gradients, and three times the model. The
        limit is fixed, so that the choice does not depend on the device or on its free memory.
        """
        if self._model.device.type == "cpu":
            return True
        activations = self._operations.nbytes * batch / len(self._trial.rows)
        return workers * (2 * activations + 3 * self._trial.initial.nbytes) <= MAX_VMAP_BYTES

    @cached_property
    def _has_hooks(self) -> bool:
        """Whether the user has hooks, which may act only in some steps and may share state."""
        for parameter in self._model.parameters():
            if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
                return True
        kinds = ("forward_hooks", "forward_pre_hooks", "backward_hooks", "backward_pre_hooks")
        tables = [getattr(torch.nn.modules.module, f"_global_{kind}") for kind in kinds]
        for part in self._model.submodules().values():
            tables += [getattr(part, f"_{kind}") for kind in kinds]
        # Pruning, weight_norm and spectral_norm are hooks of torch's own.
        return any(
            not type(hook).__module__.startswith("torch.nn.utils.")
            for table in tables
            for hook in table.values()
        )

    @cached_property
    def recomputes(self) -> bool:
        """Whether the model uses activation checkpointing, reentrant or not."""
        model = self._model
        with self._trial.seeding(), model.loaded(self._trial.x.clone()):
            inputs, targets = self._batches()[0]
            try:
                with torch.autograd.graph.disable_saved_tensors_hooks(CHECKPOINTING):
                    loss = model.compute_loss(model.forward(inputs, targets), targets)
            except RuntimeError as error:
                if CHECKPOINTING not in str(error):
                    raise
                return True
            return any("CheckpointFunction" in node.name() for node in walk_graph(loss))

    @cached_property
    def vmap(self) -> bool:
        """Whether several jobs in one ``vmap`` call give what they give one by one."""
        model = self._model
        if not self._stacks or model.layout or model.objective or self._loss_learns():
            return False
        if self._has_hooks or self.recomputes:
            return False

        def trial(seed: Callable[[int], None]) -> bool:
            points = torch.stack([self._trial.perturb(index) for index in (0, 1)])
            seed(0)
            inputs, targets = stacked(self._batches())
            # vmap refuses torch's random draws by itself, but not those of NumPy or Python.
            before = drawn()
            differentiate = torch.func.vmap(torch.func.grad_and_value(model.functional_loss))
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                gradients, _ = differentiate(points.clone(), inputs, targets)
            self._vmap_loops = any("performance drop" in str(warning.message) for warning in caught)
            if drawn() != before:
                return False
            seed(0)
            for gradient, x, batch in zip(gradients, points, self._batches(), strict=True):
                expected = self._compute_gradient(model, x, batch)
                margin = ROUNDING * float(expected.norm())
                pairs = zip(model.split(gradient), model.split(expected), strict=True)
                if not all(
                    _is_close(found, reference, CLOSE, margin) for found, reference in pairs
                ):
                    return False
            # A penalty on the module's own parameters is missed, however small it is now.
            with model.loaded(points[0].clone()):
                model.functional_loss(points[1].clone().requires_grad_(), *batch).backward()
                return all(parameter.grad is None for parameter in model.parameters())

        return self._passes("vmap", trial)

    def _loss_learns(self) -> bool:
        return len(self._model.names) > sum(
            p.requires_grad for p in self._model.module.parameters()
        )

    @cached_property
    def pure_loss(self) -> bool:
        """Whether the loss follows from outputs and targets, whatever the module did since."""
        model = self._model

        def trial(seed: Callable[[int], None]) -> bool:
            first = self._batches()[0]
            with model.loaded(self._trial.perturb()), model.evaluation_mode(), torch.no_grad():
                outputs = model.forward(*first)
                seed(0)
                expected = model.compute_loss(outputs, first[1])
                model.forward(*self._trial.load_batch(self._trial.rows[-1:].repeat(2)))
                seed(0)
                return _is_close(model.compute_loss(outputs, first[1]), expected, ROUNDING)

        return self._passes("joined outputs in evaluation", trial)

    @cached_property
    def threads(self) -> bool:
        """Whether copies of the model draw nothing, share nothing, and give the same gradient."""
        model = self._model
        if self._has_hooks or model.device.type != "cpu":
            return False
        if any(hasattr(part, "_orig_mod") for part in model.submodules().values()):
            return False  # torch.compile would compile each copy again
        if self.recomputes:
            return False  # it sets the global random generator in the backward pass

        def trial(seed: Callable[[int], None]) -> bool:
            x = self._trial.perturb(0)
            other = self._trial.perturb(1)
            seed(0)
            batch = self._batches()[0]
            before = drawn()
            expected = self._compute_gradient(model, x, batch)
            if drawn() != before:
                return False
            seed(0)
            (inputs, targets), second = self._batches()
            replica = model.replicate()
            # Another job's forward pass comes between this job's and its loss, as in threads.
            with replica.loaded(x.clone()), model.loaded(other):
                outputs = replica.forward(inputs, targets)
                model.forward(*second)
                replica.compute_loss(outputs, targets).backward()
                untouched = all(parameter.grad is None for parameter in model.parameters())
                return untouched and _is_close(replica.read_gradient(), expected, ROUNDING)

        return self._passes("threads", trial)

    @cached_property
    def channels_last(self) -> bool:
        """Whether the model has 2-d convolutions, and works the same with channels-last weights."""
        model = self._model
        if self._trial.x.dtype != torch.float32 or not self._operations.convolves:
            return False
        if self._has_hooks or not any(len(shape) == 4 for shape in model.shapes):
            return False

        def compute(seed: Callable[[int], None], channels_last: bool) -> list[Tensor]:
            seed(0)
            first, second = self._batches()
            with model.loaded(self._trial.perturb(), None, channels_last):
                outputs = model.forward(*first)
                model.compute_loss(outputs, first[1]).backward()
                with model.evaluation_mode(), torch.no_grad():
                    results = leaves([outputs, model.forward(*second)])
                return [model.read_gradient(), *(result.detach() for result in results)]

        def trial(seed: Callable[[int], None]) -> bool:
            gradients, *outputs = zip(compute(seed, True), compute(seed, False), strict=True)
            same_outputs = all(_is_close(found, expected, CLOSE) for found, expected in outputs)
            return same_outputs and _is_close(gradients[0], gradients[1], ACROSS_KINKS)

        return self._passes("channels-last memory", trial)

    def choose(
        self, given: Execution, batch: int, workers: int, cores: int, may_vmap: bool
    ) -> Execution:
        """Return ``given`` with every setting filled in.

        Args:
            given: What the user or the run folder specifies.
            batch: Samples per gradient.
            workers: The number of workers.
            cores: The cores that the computing process may use.
            may_vmap: Whether the run computes enough gradients at a time for ``vmap``.

        Raises:
            ConfigError: A setting is given that this model cannot use.
        """
        if given.path == "legacy":
            return replace(given, channels_last=False)
        self._check(given)
        work = self.sample_work * batch
        convolves = self._operations.convolves
        path = given.path
        if path is None and self._model.device.type != "cpu":
            vmaps = may_vmap and self.fits_vmap(batch, workers) and self.vmap
            path = "vmap" if vmaps else "serial"
        elif path is None:
            small = work <= MAX_VMAP_WORK and not convolves
            parallel = (convolves or work >= MIN_THREAD_WORK) and workers > 1
            if small and may_vmap and self.vmap and not self._vmap_loops:
                path = "vmap"
            elif parallel and self._trial.x.nbytes <= MAX_THREAD_BYTES and self.threads:
                path = "threads"
            else:
                path = "serial"
        if work < MIN_SPLIT_WORK:
            threads = 1
        else:
            threads = max(1, cores // workers) if path == "threads" else cores
        channels_last = given.channels_last
        if channels_last is None:
            on_cpu = self._model.device.type == "cpu"
            channels_last = on_cpu and path != "vmap" and self.channels_last
        return Execution(path=path, channels_last=channels_last, threads=given.threads or threads)

    def _check(self, given: Execution) -> None:
        if given.path in ("vmap", "threads") and not getattr(self, given.path):
            raise ConfigError(
                f'execution.path = "{given.path}" would not give this model\'s true gradient; '
                'hooks, dropout and activation checkpointing are common causes. Use "serial".'
            )
        if given.channels_last and not self.channels_last:
            raise ConfigError(
                "execution.channels_last = true needs a float32 model with 2-d convolutions that "
                "has no hooks and does not call .view() on their outputs. Set it to false."
            )


def _is_close(found: Tensor, expected: Tensor, tolerance: float, margin: float = 1e-12) -> bool:
    if has_float64(found.device):
        found = found.double()
        expected = expected.double()
    return bool((found - expected).norm() <= tolerance * expected.norm() + margin)
