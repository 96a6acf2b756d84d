"""Stops a script under ``--script`` at its first optimiser step, unless it has been ported."""

import sys
from pathlib import Path
from typing import Any

from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.model.optimizer_set import has_gradient
from offbeat.runtime.distributed.peers.disk.attempts import FINAL_CODE, write_line
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.place import before_wrapping
from offbeat.runtime.launch.modules import MODULE_FLAG

PROBLEM = (
    "{script} takes an optimiser step without offbeat.DistributedOptimizer, so every machine would "
    "train alone. To run a DDP script as it is, pass --ddp {script} in place of {option}. Or port "
    'it: optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce"), before any step.'
)


def stop_if_unported(launch: LaunchSettings) -> None:
    """Watch the steps of all torch optimisers, until the script in ``sys.argv`` wraps one."""
    script, option = sys.argv[0], "--script"
    if script == MODULE_FLAG:
        script, option = sys.argv[1], "--module"
    problem = PROBLEM.format(script=script, option=option)

    def check_step(optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        has_closure = any(map(callable, [*arguments[1:], *named.values()]))
        if not (has_closure or has_gradient(optimizer)):
            return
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

    before_wrapping.append(register_optimizer_step_pre_hook(check_step).remove)
