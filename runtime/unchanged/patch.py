"""``offbeat.patch_ddp``, and the seams in torch at which an unchanged script is taken over.

The classes are patched in place, since scripts test DDP's type, and ``torch.compile`` does too.
"""

import gc
import multiprocessing
import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial, update_wrapper
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from offbeat.algorithms.base import ALGORITHMS, is_torch_ddp
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.comm.groups import wait_for_gloo_threads
from offbeat.runtime.distributed.peers.launch_settings import (
    DEFAULT_METHOD,
    LaunchSettings,
    read_launch_settings,
)
from offbeat.runtime.distributed.place import before_wrapping
from offbeat.runtime.distributed.settings import DEFAULT_LOCAL_STEPS, MethodArguments, Options
from offbeat.runtime.distributed.torch_internals import (
    check_seams,
    list_tensors,
    watch_loader_passes,
    wrap_attribute,
    wrap_ddp_forward,
)
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.fitting import DEFAULT_TOPOLOGY, get_own_topology, needs_topology
from offbeat.runtime.experiment.unchanged import check_method, parse_balance
from offbeat.runtime.unchanged.loss_graph import UNSCALED_LOSS
from offbeat.runtime.unchanged.records import ScriptRecords
from offbeat.runtime.unchanged.script import UnchangedScript
from offbeat.runtime.unchanged.supervision import Supervision
from offbeat.runtime.unchanged.takeover import Takeover
from offbeat.runtime.unchanged.training import Choice
from offbeat.topologies.convert import TopologyLike

_scripts: list[UnchangedScript] = []  # the one that the seams call


def patch_ddp(
    method: Algorithm | Gossip | str | Mapping[str, Any] = DEFAULT_METHOD,
    topology: TopologyLike | str | Mapping[str, Any] | None = None,
    *,
    local_steps: int = DEFAULT_LOCAL_STEPS,
    balance: str | None = None,
    seed: int = 0,
) -> None:
    """Train a DistributedDataParallel script with another method, and with no further change.

        offbeat.patch_ddp("allreduce(compressor=int4)", balance="batch-size")

    Call it on every rank, before the model is wrapped. The script keeps its launcher, such as
    torchrun, Slurm, Ray Train, ``mp.spawn`` or Lightning's, and the method uses its process group.
    Every rank takes every step. Under ``offbeat launch --ddp``, that command's options come first.

    Args:
        method: "allreduce" with any compressor, "asgrad", "delayed-nesterov-auto", a gossip method
            such as "motef-auto", "async-allreduce", "async-diloco", or "ddp" with one of PyTorch's
            hooks.
        topology: A gossip method's graph; by default its own, or else a ring.
        local_steps: The steps between two rounds of delayed Nesterov or DiLoCo.
        balance: With "batch-size", a slow rank gets a smaller part of each step's samples. A batch
            grows by at most half, which "batch-size(max_growth=2)" changes.
        seed: The seed of random graphs and compressors.

    Raises:
        ConfigError: An argument is invalid, or a model is wrapped already. A script that the method
            cannot take over raises it by its first step.
    """
    launch = read_launch_settings()
    if launch is not None and launch.kind.wraps_optimizer:
        raise ConfigError("patch_ddp(): start this script with --ddp in place of --script.")
    take_over(launch, method, topology, local_steps, balance, seed)
    if launch is None:
        call = partial(patch_ddp, method, topology, balance=balance, seed=seed)
        if local_steps is not DEFAULT_LOCAL_STEPS:
            call = partial(call, local_steps=local_steps)
        # A spawned process gets a copy of these settings, and does not run the script's main part.
        multiprocessing.current_process()._config["offbeat"] = _CallWhenLoaded(call)  # type: ignore[attr-defined]


class _CallWhenLoaded:
    """Calls a function in the process that unpickles it."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __reduce__(self) -> tuple[Callable[[], None], tuple[()]]:
        return self._function, ()


def take_over(
    launch: LaunchSettings | None,
    method: Any = DEFAULT_METHOD,
    topology: Any = None,
    local_steps: int = DEFAULT_LOCAL_STEPS,
    balance: str | None = None,
    seed: int = 0,
) -> UnchangedScript:
    """Have the script run with these arguments of ``patch_ddp``, unless ``launch`` has others."""
    if launch is not None:
        if launch.algorithm:
            method, topology, local_steps = launch.algorithm, None, DEFAULT_LOCAL_STEPS
        topology, local_steps = launch.topology or topology, launch.local_steps or local_steps
        balance = launch.balance or balance
    growth = parse_balance(balance)
    check_method(method, is_balanced=growth is not None)
    built = make_part(ALGORITHMS, method)
    if topology is None and needs_topology(built) and not get_own_topology(built):
        topology = DEFAULT_TOPOLOGY
    options = Options(local_steps, seed, draws_own_batches=True, resizes_batches=growth is not None)
    choice = Choice(MethodArguments(method, topology, options), growth)
    if _scripts and _scripts[0].takeover.has_wrappers:
        if _scripts[0].takeover.choice == choice:  # as in a function that runs once for each fold
            return _scripts[0]
        raise ConfigError("patch_ddp(): a model is wrapped already. Call it once, before that.")
    if launch is not None and not launch.needs_all_machines and is_torch_ddp(method):
        raise ConfigError(
            "--min-replicas: ddp is PyTorch's own, which needs all ranks. Use allreduce."
        )
    if _scripts:
        records, supervision = _scripts[0].takeover.records, _scripts[0].supervision
    else:
        records, supervision = ScriptRecords(launch), Supervision(launch) if launch else None
    _scripts[:] = [UnchangedScript(Takeover(choice, records), supervision)]
    _patch_torch()
    for one in gc.get_objects():
        if issubclass(type(one), Optimizer) and hasattr(one, "_zero_grad_profile_name"):
            _add_optimizer(one)
        elif issubclass(type(one), DistributedDataParallel):
            _scripts[0].takeover.note_foreign_wrapper(one)
    return _scripts[0]


def get_script() -> UnchangedScript:
    """Return what follows the script, after ``take_over``."""
    return _scripts[0]


def _forward_to(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls a method of the current script, and is never compiled."""
    return torch.compiler.disable(lambda *given, **named: method(_scripts[0], *given, **named))


@cache
def _patch_torch() -> None:
    check_seams()
    script = UnchangedScript
    wrap_attribute(DistributedDataParallel, "__init__", _create_wrapper)
    wrap_attribute(DistributedDataParallel, "__setstate__", _copy_wrapper)
    wrap_attribute(DistributedDataParallel, "register_comm_hook", _register_hook)
    wrap_ddp_forward(_forward_to(script.before_forward), _forward_to(script.after_forward))
    wrap_attribute(torch.autograd, "backward", _forward_to(script.run_backward))
    wrap_attribute(Optimizer, "__init__", _create_optimizer)
    wrap_attribute(torch.amp.GradScaler, "step", _forward_to(script.run_scaler_step))
    wrap_attribute(torch.amp.GradScaler, "scale", torch.compiler.disable(_scale_loss))
    register_optimizer_step_pre_hook(_forward_to(script.check_step))
    watch_loader_passes(
        lambda *given: _scripts[0].loaders.begin_pass(*given),
        lambda *given: _scripts[0].loaders.fetch_batch(*given),
    )
    wrap_attribute(dist.distributed_c10d, "destroy_process_group", _destroy_group)
    dist.destroy_process_group = dist.distributed_c10d.destroy_process_group
    before_wrapping.append(_refuse_port)


def _create_wrapper(
    create: Any, wrapper: DistributedDataParallel, *given: Any, **named: Any
) -> None:
    # A script that is told to use the CPU often passes that as its GPU, which DDP rejects.
    if [*map(str, named.get("device_ids") or ())] == ["cpu"]:
        named |= {"device_ids": None, "output_device": None}
    _scripts[0].prepare_wrapping(given[0] if given else named["module"])
    with unobserved():
        create(wrapper, *given, **named)
        _scripts[0].takeover.add_wrapper(wrapper)


def _copy_wrapper(restore: Any, wrapper: DistributedDataParallel, state: object) -> None:
    restore(wrapper, state)
    _scripts[0].takeover.note_foreign_wrapper(wrapper)


def _register_hook(
    register: Any, wrapper: DistributedDataParallel, state: object, hook: Any
) -> None:
    register(wrapper, state, _scripts[0].takeover.add_hook(wrapper, hook))


def _create_optimizer(create: Any, optimizer: Optimizer, *given: Any, **named: Any) -> None:
    create(optimizer, *given, **named)
    _add_optimizer(optimizer)


def _add_optimizer(optimizer: Optimizer) -> None:
    kind = type(optimizer)
    if not hasattr(kind.step, "is_followed"):
        wrap_attribute(kind, "step", _forward_to(UnchangedScript.run_step))
        kind.step.is_followed = True  # type: ignore[attr-defined]
    if (own_step := vars(optimizer).get("step")) is not None:  # an older scheduler has stored it
        reference = weakref.ref(optimizer)
        run_step = partial(_run_stored_step, own_step, reference)
        vars(optimizer)["step"] = update_wrapper(run_step, own_step)
    _scripts[0].add_optimizer(optimizer)


def _run_stored_step(
    step: Callable[..., Any], reference: Callable[[], Any], *given: Any, **named: Any
) -> Any:
    run_step = _forward_to(UnchangedScript.run_step)
    return run_step(lambda _, *given, **named: step(*given, **named), reference(), *given, **named)


def _scale_loss(scale: Any, scaler: object, outputs: Any) -> Any:
    scaled = scale(scaler, outputs)
    if scaled is outputs:
        return scaled
    for loss, tensor in zip(list_tensors(outputs), list_tensors(scaled), strict=False):
        if tensor.grad_fn is not None:  # with their own models, ranks have their own scales
            tensor.grad_fn.metadata[UNSCALED_LOSS] = loss.detach()  # type: ignore[index]
    return scaled


def _destroy_group(destroy: Any, group: dist.ProcessGroup | None = None) -> None:
    if group in (None, dist.group.WORLD):
        _scripts[0].close_unless_failing()
    # They need the GIL. If the script frees its DDP next, that joins them while it holds the GIL.
    wait_for_gloo_threads()
    destroy(group)


def _refuse_port() -> NoReturn:
    raise ConfigError(
        "DistributedOptimizer: this script is ported, so it needs neither --ddp nor patch_ddp(). "
        "Start it with --script, or with torchrun."
    )
