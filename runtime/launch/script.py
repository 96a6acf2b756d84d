"""Runs a user's training script as a node of a run, for ``offbeat launch``.

    python -m offbeat.runtime.launch.script SCRIPT ARGUMENT...

The script runs as it would under ``python``, with three differences. SIGTERM leaves the run in an
orderly way, so that a gossip node saves. A job that exceeds ``job_timeout_s`` ends the process. And
offbeat's errors end it with their exit codes, which tell a supervisor whether a restart could help.
"""

import os
import runpy
import signal
import sys
from types import FrameType

from offbeat.core.errors import OffbeatError
from offbeat.runtime.engines.zmq.replacement import allow_replacement

INTERRUPTED = 130


def _exit_once(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_IGN)  # Slurm, torchrun and a supervisor all send it
    raise SystemExit(INTERRUPTED)


def run_script() -> None:
    """Run the script in ``sys.argv`` as ``__main__``, and end with the code of offbeat's errors."""
    script = os.path.abspath(sys.argv[0])
    sys.path.insert(0, os.path.dirname(os.path.realpath(script)))
    try:
        runpy.run_path(script, run_name="__main__")
    except OffbeatError as error:
        sys.last_value = error  # exit handlers must not wait for other machines
        sys.stderr.write(f"offbeat: {error}\n")  # in one piece, since ranks share the stream
        sys.exit(error.exit_code)
    except SystemExit as error:
        if error.code:
            sys.last_value = error
        raise


def main() -> None:
    """Run the script that follows in ``sys.argv``."""
    del sys.argv[0]
    signal.signal(signal.SIGTERM, _exit_once)
    allow_replacement(is_supervised=True)
    run_script()


if __name__ == "__main__":
    main()
