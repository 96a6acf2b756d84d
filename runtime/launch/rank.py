"""One process of a ``Supervisor``. The first also hosts the store of their process group.

python -m offbeat.runtime.launch.rank SUPERVISOR_PID LISTENER (SCRIPT | -m MODULE) ARGUMENT...
"""

import os
import pkgutil
import signal
import sys
import threading
from pathlib import Path

from offbeat.core import system
from offbeat.core.errors import FINAL_CODES, OffbeatError
from offbeat.core.streams import ignore_closed_pipes
from offbeat.runtime.distributed.peers.disk.attempts import FINAL_CODE, write_line
from offbeat.runtime.distributed.peers.launch_settings import read_launch_settings
from offbeat.runtime.distributed.peers.script.sigterm import reporting_sigterm
from offbeat.runtime.forking.preloading import get_preloaded, preload_modules
from offbeat.runtime.launch.debugger import install_breakpoint_hook
from offbeat.runtime.launch.early_variables import EarlyVariables
from offbeat.runtime.launch.script import find_import_folder, run_script
from offbeat.runtime.launch.script_log import log_failure, watch_files

_stores: list[object] = []  # exit handlers still use it


def _end_forks_with_this_process() -> None:
    """A loader's workers inherit its connections, and would hide its death from the peers."""
    pid, main_thread = os.getpid(), threading.get_ident()

    def watch_parent() -> None:
        if os.getppid() == pid and threading.get_ident() == main_thread:
            system.exit_with_parent(pid)

    system.call_after_fork(watch_parent)


def _forget_shadowed_modules(script: Path, import_folder: Path) -> None:
    """Let the script import a module beside it that has the name of a preloaded one."""
    for found in pkgutil.iter_modules([str(import_folder)]):
        loaded_file = getattr(sys.modules.get(found.name), "__file__", None)
        if loaded_file is None or found.name in ("__main__", script.stem):
            continue
        folder = Path(loaded_file).resolve().parents[1 if found.ispkg else 0]
        if folder != import_folder:
            for name in [name for name in sys.modules if name.partition(".")[0] == found.name]:
                del sys.modules[name]


def main() -> None:
    """Run the script in ``sys.argv`` as ``__main__``."""
    supervisor, listener = map(int, sys.argv[1:3])
    del sys.argv[:3]
    system.exit_with_parent(supervisor)
    launch = read_launch_settings()
    assert launch is not None
    if launch.kind.keeps_state:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the supervisor turns Ctrl-C into SIGTERM
    if not launch.has_driver:
        ignore_closed_pipes()
    _end_forks_with_this_process()
    rank = launch.process_index
    if get_preloaded() is not None:
        _forget_shadowed_modules(Path(sys.argv[0]).resolve(), find_import_folder())
    preload_modules(["torch.distributed"])
    from torch.distributed import TCPStore

    from offbeat.runtime.launch.unported import refusing_unported

    if rank == 0:
        address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        _stores.append(TCPStore(*address, is_master=True, master_listen_fd=listener))
    unchanged = None
    if launch.kind.has_global_ranks:
        from offbeat.runtime.launch.unchanged import UnchangedProcess

        unchanged = UnchangedProcess(launch)
    install_breakpoint_hook(launch, rank)
    if (preloaded := get_preloaded()) is not None:
        EarlyVariables(preloaded, Path(launch.scratch), rank).watch()
    watch_files([launch.scratch, launch.emulation])
    if launch.timing is not None:
        from offbeat.runtime.launch.timed_script import prepare_timing

        prepare_timing(launch)
    try:
        with reporting_sigterm(Path(launch.scratch)):
            run_script(refusing_unported(launch) if unchanged is None else unchanged.running())
    except Exception as error:
        log_failure(error)
        raise
    except SystemExit as error:
        log_failure(error)
        # A thread of torch can abort the interpreter while it shuts down, which hides this code.
        is_offbeats = launch.kind.wraps_optimizer or isinstance(error.__context__, OffbeatError)
        if is_offbeats and isinstance(error.code, int) and error.code in FINAL_CODES:
            write_line(Path(launch.scratch, FINAL_CODE), error.code)
        raise


if __name__ == "__main__":
    main()
