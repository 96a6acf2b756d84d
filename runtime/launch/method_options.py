"""The options of ``offbeat launch`` that replace a script's method and its settings."""

from collections.abc import Mapping
from pathlib import Path

from offbeat.algorithms.base import ALGORITHMS, is_torch_ddp
from offbeat.core.errors import ConfigError
from offbeat.core.registry import FILE_REFERENCE, parse_call
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.distributed.peers.launch_settings import (
    DEFAULT_METHOD,
    NO_BALANCE,
)
from offbeat.runtime.experiment.unchanged import (
    BATCH_SIZE,
    check_method,
    parse_balance,
)
from offbeat.topologies import TOPOLOGIES

METHOD_OPTIONS = ("algorithm", "topology", "balance", "local_steps")


def list_method_files(options: Mapping[str, object]) -> list[Path]:
    """Return the Python files that the options name, as in "rule.py:MyRule"."""
    texts = (str(options.get(key) or "") for key in METHOD_OPTIONS)
    names = [name for text in texts for name, _ in FILE_REFERENCE.findall(text)]
    return [Path(name.strip()).expanduser().absolute() for name in names]


def check_method_options(options: Mapping[str, object]) -> None:
    """Raise ConfigError for a misspelt value, before any script has loaded its data."""
    algorithm, topology, balance, steps = (str(options.get(key, "")) for key in METHOD_OPTIONS)
    for path in list_method_files(options):
        if not path.is_file():
            raise ConfigError(
                f"there is no file {path}, which the method or its graph is to be in."
            )
    if algorithm and ".py:" not in algorithm:
        ALGORITHMS.parse(algorithm)
    if topology and ".py:" not in topology:
        TOPOLOGIES[parse_call(topology, "topology")[0]]  # its options depend on the machines
    if options.get("kind") is ScriptKind.UNCHANGED:
        check_method(algorithm or DEFAULT_METHOD, balance not in ("", NO_BALANCE))
        parse_balance(balance)
        if options.get("min_replicas") and is_torch_ddp(algorithm):
            raise ConfigError(
                "--min-replicas: ddp is PyTorch's own, which needs all ranks. Use allreduce."
            )
    elif balance.startswith(BATCH_SIZE):
        raise ConfigError(f"balance: {BATCH_SIZE} is for --ddp. With --script, use micro-batches.")
    elif balance not in ("", "micro-batches", NO_BALANCE):
        raise ConfigError(f'balance must be micro-batches or {NO_BALANCE}, not "{balance}".')
    if steps and not (steps.isdecimal() and int(steps) > 0):
        raise ConfigError(f'local_steps must be a whole number of at least 1, not "{steps}".')
