"""Stops a script under ``--script`` at its first optimiser step, unless it has been ported."""

import ast
import linecache
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.model.optimizer_set import has_gradient
from offbeat.runtime.distributed.peers.disk.attempts import FINAL_CODE, write_line
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.place import before_wrapping
from offbeat.runtime.launch.modules import MODULE_FLAG

WRAPPERS = ("DistributedOptimizer", "DistributedTrainer", "DistributedStrategy")
PROBLEM = (
    "{script} takes an optimiser step without offbeat.DistributedOptimizer, so every machine would "
    "train alone. To run a DDP script as it is, pass --ddp {script} in place of {option}. Or port "
    'it: optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce").'
)


@cache
def _names_wrapper(file: str) -> bool:
    """Return whether the code in a file uses one of the ``WRAPPERS``."""
    source = "".join(linecache.getlines(file))
    if "offbeat" not in source:  # torch has a DistributedOptimizer too, which Lightning uses
        return False
    nodes = ast.walk(ast.parse(source))
    return any(getattr(node, "attr", getattr(node, "id", "")) in WRAPPERS for node in nodes)


def _is_called_by_port() -> bool:
    """Return whether a file of the user that has led to this call uses a wrapper."""
    return any(
        _names_wrapper(frame.f_code.co_filename)
        for frame, _ in traceback.walk_stack(sys._getframe())
        if not frame.f_globals.get("__name__", "").startswith("offbeat.")
    )


@contextmanager
def refusing_unported(launch: LaunchSettings) -> Iterator[None]:
    """Watch the steps of all torch optimisers, until the script in ``sys.argv`` wraps one.

    A ported script may step another optimiser first, as for a warm-up. It fails only if it then
    ends without a wrapper.
    """
    script, option = sys.argv[0], "--script"
    if script == MODULE_FLAG:
        script, option = sys.argv[1], "--module"
    problem = PROBLEM.format(script=script, option=option)
    has_trained_alone = False

    def stop() -> None:
        if launch.timing is not None:
            from offbeat.runtime.distributed.peers.fleet.timed import end_early

            end_early(launch, problem)
        sys.stderr.write(f"offbeat: {problem}\n")
        # The supervisor then fails even if the script catches SystemExit.
        write_line(Path(launch.scratch, FINAL_CODE), ConfigError.exit_code)
        try:
            raise ConfigError(problem)
        except ConfigError as error:  # which the script's "except Exception" would swallow
            raise SystemExit(error.exit_code) from error

    def check_step(optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        nonlocal has_trained_alone
        has_closure = any(map(callable, [*arguments[1:], *named.values()]))
        if has_trained_alone or not (has_closure or has_gradient(optimizer)):
            return
        if not _is_called_by_port():
            stop()
        has_trained_alone = True

    def note_wrapper() -> None:
        nonlocal has_trained_alone
        has_trained_alone = False
        hook.remove()

    hook = register_optimizer_step_pre_hook(check_step)
    before_wrapping.append(note_wrapper)
    try:
        yield
    except SystemExit as error:
        if has_trained_alone and not error.code:
            stop()
        raise
    if has_trained_alone:
        stop()
