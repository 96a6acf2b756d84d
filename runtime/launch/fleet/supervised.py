"""The process that supervises the script of one machine of a fleet.

    python -m offbeat.runtime.launch.fleet.supervised START_METHOD MAX_RESTARTS SCRIPT ARGUMENT...

It leads a process group, which is killed when its standard input is closed.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from offbeat.core import system
from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.peers.disk.attempts import CURRENT_BATCH
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings, read_launch_settings
from offbeat.runtime.distributed.reporting.journal import Died, Journal
from offbeat.runtime.launch.start_method import StartMethod
from offbeat.runtime.launch.supervisor import Supervisor, choose_max_restarts, describe_exit

KILLED = "killed"  # the file exists if the driver has killed the script
INPUT_VARIABLE = "OFFBEAT_INPUT"  # the descriptor that becomes the script's standard input
# It is nobody's child, so it also works if Ray kills an actor together with its children.
GUARD = 'exec 3<&0; (read -r _ <&3; kill -s KILL -- "-$1"; rm -rf "$2") >/dev/null 2>&1 &'


class FleetSupervisor(Supervisor):
    """Without ``max_restarts``, it restarts only a script that was killed or has hung."""

    def __init__(
        self,
        arguments: Sequence[str],
        launch: LaunchSettings,
        max_restarts: int | None,
        start_method: StartMethod,
    ) -> None:
        limit = choose_max_restarts(max_restarts, launch)
        super().__init__(arguments, launch, limit, start_method)
        self._journal = Journal()  # a forked script must find the module's own journal closed
        self._journal.open(Path(launch.scratch))
        self._restarts_errors = max_restarts is not None
        self._kills = self._last_code = 0

    def _is_final(self, code: int) -> bool:
        is_own_error = code not in (system.KILLED_CODE, ComputeError.exit_code)
        return super()._is_final(code) or (is_own_error and not self._restarts_errors)

    def _run_once(self, restarts: int) -> int:
        scratch = Path(self._launch.scratch)
        if restarts:
            why = f"its script has ended with {describe_exit(self._last_code)}"
            self._journal.note(Died, why, True)
        while True:
            self._last_code = super()._run_once(restarts + self._kills)
            is_killed = (scratch / KILLED).exists() and self._launch.kind.keeps_state
            if self._is_stopping or not self._last_code or not is_killed:
                return self._last_code
            for path in [scratch / KILLED, *scratch.rglob(CURRENT_BATCH)]:  # no batch is to blame
                path.unlink()
            self._kills += 1
            self._journal.note(Died, "the driver has killed its script")


def main() -> None:
    """Supervise the script in ``sys.argv``. MAX_RESTARTS may be empty."""
    launch = read_launch_settings()
    assert launch is not None
    guard = ["/bin/sh", "-c", GUARD, "offbeat-guard", str(os.getpid()), launch.scratch]
    subprocess.run(guard, check=True, process_group=0)
    script_input = int(os.environ.pop(INPUT_VARIABLE))
    os.dup2(script_input, 0)
    os.close(script_input)
    start_method, restarts, *command = sys.argv[1:]
    max_restarts = int(restarts) if restarts else None
    code = FleetSupervisor(command, launch, max_restarts, StartMethod(start_method)).run()
    if code < 0:
        print(f"the script has ended with {describe_exit(code)}", file=sys.stderr)
    os._exit(1 if code < 0 else code)  # it has nothing to flush, and torch is slow to unload


if __name__ == "__main__":
    main()
