"""Runs a user's training script as a node of a run, for ``offbeat launch``.

    python -m offbeat.runtime.launch.script SCRIPT ARGUMENT...

The script runs as it would under ``python``, with three differences. SIGTERM leaves the run in an
orderly way, so that a gossip node saves. A job that exceeds ``job_timeout_s`` ends the process. And
offbeat's errors end it with their exit codes, which tell a supervisor whether a restart could help.
"""

import io
import os
import runpy
import signal
import sys
import zipfile
from types import FrameType, ModuleType

from offbeat.core.errors import OffbeatError
from offbeat.runtime.engines.zmq.replacement import allow_replacement

INTERRUPTED = 130


def _exit_once(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_IGN)  # Slurm, torchrun and a supervisor all send it
    raise SystemExit(INTERRUPTED)


def _run_as_main(script: str) -> None:
    """Run a file as the module ``__main__``, which stays until the interpreter shuts down.

    ``runpy`` would leave the script's globals to the garbage collector, which closes the layers of
    an open file in any order, and so loses what is still in its buffer.
    """
    if zipfile.is_zipfile(script) or script.endswith(".pyc"):
        runpy.run_path(script, run_name="__main__")
        return
    with io.open_code(script) as file:
        code = compile(file.read(), script, "exec")
    module = sys.modules["__main__"] = ModuleType("__main__")
    module.__file__ = sys.argv[0] = script
    exec(code, vars(module))


def run_script() -> None:
    """Run the script in ``sys.argv`` as ``__main__``, and end with the code of offbeat's errors."""
    script = os.path.abspath(sys.argv[0])
    sys.path.insert(0, os.path.dirname(os.path.realpath(script)))
    try:
        _run_as_main(script)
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
