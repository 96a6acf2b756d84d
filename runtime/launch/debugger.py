"""``breakpoint()`` in a launched script, where at most one process has the user's terminal."""

import os
import sys

from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings

SKIPPED = (
    "offbeat: breakpoint() is skipped, because this process has no input. To debug, launch with "
    "--fleet and without --engine, and stop where offbeat.get_rank() is 0."
)
# Ray puts its debugger into PYTHONBREAKPOINT in every driver and actor. A launched script inherits
# that, but is not a process of Ray.
RAY_DEBUGGER_PREFIX = "ray.util.rpdb."


def install_breakpoint_hook(launch: LaunchSettings, local_rank: int) -> None:
    """Make ``breakpoint()`` open pdb if this process has input, and otherwise go on.

    Without input, pdb would end the script. The user's debugger in PYTHONBREAKPOINT is left alone.
    """
    is_first_call = True

    def enter_debugger(*, header: str | None = None) -> None:
        import pdb

        nonlocal is_first_call
        should_explain, is_first_call = is_first_call, False
        if (launch.has_driver and local_rank) or os.path.samestat(os.fstat(0), os.stat(os.devnull)):
            if should_explain:
                print(SKIPPED, file=sys.stderr)
            return
        debugger = pdb.Pdb(nosigint=True)  # the supervisor handles Ctrl-C
        if should_explain:
            debugger.message(
                f"offbeat: only {launch.name} is paused, so the other machines may train on. After "
                f"{launch.hang_timeout_s:g} s in a batch it is restarted; raise --hang-timeout-s "
                "for more time."
            )
        if header is not None:
            debugger.message(header)
        debugger.set_trace(sys._getframe(1))

    configured_hook = os.environ.get("PYTHONBREAKPOINT")
    if not configured_hook or configured_hook.startswith(RAY_DEBUGGER_PREFIX):
        sys.breakpointhook = enter_debugger
