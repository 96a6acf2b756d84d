"""Applies --algorithm, --topology and --balance of ``offbeat launch`` to a script's arguments."""

import inspect
from collections.abc import Mapping
from typing import NamedTuple

from offbeat.algorithms.base import ALGORITHMS, get_method_name, is_torch_ddp
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.ddp_hooks import find_hook
from offbeat.core.errors import ConfigError
from offbeat.core.registry import parse_call
from offbeat.runtime.distributed.peers.launch_settings import NO_BALANCE, LaunchSettings
from offbeat.runtime.distributed.settings import (
    DEFAULT_LOCAL_STEPS,
    MethodArguments,
    Options,
    find_max_grad_norm,
    make_topology,
)
from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.fitting import (
    DEFAULT_TOPOLOGY,
    Method,
    get_own_topology,
    needs_topology,
)
from offbeat.topologies.matchings import find_pairing_obstacle


class ChosenMethod(NamedTuple):
    """The result of the overrides.

    Attributes:
        arguments: The arguments with which the script runs.
        notes: A message for each change.
        dropped: The script's settings that it runs without, such as "local_steps=4".
    """

    arguments: MethodArguments
    notes: list[str]
    dropped: list[str]


def apply_launch_options(
    launch: LaunchSettings, script: MethodArguments, nodes: int, has_optimizer: bool
) -> ChosenMethod:
    """Return the script's arguments after the overrides. A new method keeps the clipping."""
    algorithm, topology, options = script
    notes, dropped = [], []
    for name, new, old in (
        ("algorithm", launch.algorithm, algorithm),
        ("topology", launch.topology, topology),
        ("balance", launch.balance, options.balance),
    ):
        if new and not (new == NO_BALANCE and old is None):
            shown = f"{name}={old!r}" if isinstance(old, str | None) else name
            notes.append(f"--{name} {new} replaces the script's {shown}.")
    topology = launch.topology or topology
    if launch.balance == NO_BALANCE and options.balance is not None:
        dropped.append(f"balance={options.balance!r}")
    if launch.balance:
        options = options._replace(balance=None if launch.balance == NO_BALANCE else launch.balance)
    if launch.local_steps:
        notes.append(f"--local-steps {launch.local_steps} replaces the script's local_steps.")
        if options.local_steps not in (DEFAULT_LOCAL_STEPS, launch.local_steps):
            dropped.append(f"local_steps={options.local_steps}")
        options = options._replace(local_steps=launch.local_steps)
    if not launch.algorithm:
        return ChosenMethod(MethodArguments(algorithm, topology, options), notes, dropped)

    method: Method = ALGORITHMS.parse(launch.algorithm)
    name, positional, named = parse_call(launch.algorithm, "algorithm")
    has_own_rate = method.spec is not None and "lr" in method.spec.options
    if not has_optimizer and has_own_rate and not (positional or "lr" in named):
        raise ConfigError(
            "--algorithm: the script passes no optimiser, so its learning rate would be replaced "
            f'too. Give that rate, as in --algorithm "{name}(lr=0.1)".'
        )
    previous: Method = make_part(ALGORITHMS, algorithm)
    if (max_norm := find_max_grad_norm(previous, options)) is not None:
        options = options._replace(max_grad_norm=None)
        if (new_norm := find_max_grad_norm(method, options)) is None:
            notes.append(f"{name} keeps the script's max_grad_norm={max_norm}.")
            options = options._replace(max_grad_norm=max_norm)
        elif new_norm != max_norm:
            dropped.append(f"max_grad_norm={max_norm}")
    if lost := _list_lost_options(algorithm, previous, method):
        notes.append(
            f"{name} runs without these options of the script's method: {', '.join(lost)}."
        )
        dropped += lost
    if options.local_steps == 1 and not _takes_local_steps(previous):  # the only possible value
        options = options._replace(local_steps=DEFAULT_LOCAL_STEPS)
    is_ddp = is_torch_ddp(launch.algorithm) or find_hook(method) is not None
    for key in _list_unusable_options(method, previous, options, is_ddp):
        notes.append(f"{name} cannot use {key}={getattr(options, key)!r}, and runs without it.")
        if getattr(options, key) == getattr(script.options, key):  # else it came from a flag
            dropped.append(f"{key}={getattr(options, key)!r}")
        options = options._replace(**{key: Options._field_defaults[key]})

    takes_graph = needs_topology(method)
    if isinstance(method, Gossip) and method._exchanges_in_pairs and not launch.topology:
        graph = make_topology(topology, nodes, options.seed)
        takes_graph = graph is None or find_pairing_obstacle(graph) is None
    if topology is not None and not takes_graph:
        notes.append(f"{name} cannot use the given topology, and runs without it.")
        if not launch.topology:
            dropped.append(f"topology={topology!r}" if isinstance(topology, str) else "topology")
        topology = None
    if topology is None and needs_topology(method) and not get_own_topology(method):
        notes.append(f"{name} runs on a {DEFAULT_TOPOLOGY}. Pass --topology for another graph.")
        topology = DEFAULT_TOPOLOGY
    return ChosenMethod(MethodArguments(launch.algorithm, topology, options), notes, dropped)


def _list_lost_options(given: object, previous: Method, method: Method) -> list[str]:
    """Return the options that the script has set for its ``previous`` method, and ``method`` lacks.

    ``given`` is how the script has written that method. It may name a preset with other defaults.
    """
    if previous.spec is None:  # an object without options that could be listed
        return []
    name = previous.spec.name
    if isinstance(given, str | Mapping):
        name = parse_call(given, "algorithm")[0] if isinstance(given, str) else given["name"]
    defaults = inspect.signature(ALGORITHMS[name]).parameters
    kept = {} if method.spec is None else method.spec.options
    # An option such as lr or momentum means something else in each method.
    is_same = get_method_name(method) == get_method_name(previous)
    lost = []
    for key, value in previous.spec.options.items():
        is_set = key not in defaults or str(value) != str(defaults[key].default)
        is_kept = (is_same or key == "compressor") and str(kept.get(key)) == str(value)
        is_clipping = key == "max_grad_norm" and training.has_gradient_rounds(previous)
        if is_set and not (is_kept or is_clipping):
            lost.append(f"{key}={value!r}" if isinstance(value, str) else f"{key}={value}")
    return lost


def _takes_local_steps(method: Method) -> bool:
    if training.has_gradient_jobs(method):
        return False
    return training.find_optimizer_use(method) not in ("mean", "tracked", None)


def _list_unusable_options(
    method: Method, previous: Method, options: Options, is_ddp: bool
) -> list[str]:
    """Return the options that were set for the ``previous`` method, and that this one lacks."""
    name = get_method_name(method)
    is_diloco = isinstance(method, Gossip) and name.endswith("diloco")
    can_offload = (
        is_diloco or training.has_gradient_rounds(method) or training.has_replicated_server(method)
    )
    is_same = name == get_method_name(previous)
    can_balance = training.can_divide_steps(method) or training.has_gradient_jobs(method)
    is_usable = {
        "local_steps": _takes_local_steps(method),
        "fragments": is_same or is_diloco,
        "offload": is_same or (options.offload and can_offload),
        "balance": can_balance and not is_ddp,
    }
    given = [key for key in is_usable if getattr(options, key) != Options._field_defaults[key]]
    return [key for key in given if not is_usable[key]]
