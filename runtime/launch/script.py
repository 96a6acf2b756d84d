"""Runs a user's training script as a node of a run, for ``offbeat launch``.

    python -m offbeat.runtime.launch.script (SCRIPT | -m MODULE) ARGUMENT...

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
from contextlib import AbstractContextManager, nullcontext
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import CodeType, FrameType, ModuleType

from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.runtime.engines.zmq.replacement import allow_replacement
from offbeat.runtime.launch.modules import MODULE_FLAG

INTERRUPTED = 130


def _exit_once(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_IGN)  # Slurm, torchrun and a supervisor all send it
    raise SystemExit(INTERRUPTED)


def _run_as_main(code: CodeType, module: ModuleType) -> None:
    """Run code in a module that becomes ``__main__``, which stays until the interpreter shuts down.

    ``runpy`` would leave the script's globals to the garbage collector, which closes the layers of
    an open file in any order, and so loses what is still in its buffer.
    """
    module.__name__ = "__main__"
    # A spawned loader worker pickles the script's classes as members of __mp_main__.
    sys.modules["__main__"] = sys.modules["__mp_main__"] = module
    sys.argv[0] = str(module.__file__)
    exec(code, vars(module))


def _run_file(script: str) -> None:
    if zipfile.is_zipfile(script) or script.endswith(".pyc"):
        runpy.run_path(script, run_name="__main__")
        return
    with io.open_code(script) as file:
        code = compile(file.read(), script, "exec")
    module = ModuleType("__main__")
    module.__file__ = script
    _run_as_main(code, module)


def _run_module(name: str) -> None:
    spec = find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = find_spec(f"{name}.__main__")
    get_code = getattr(spec.loader, "get_code", None) if spec else None
    if spec is None or get_code is None or (code := get_code(spec.name)) is None:
        raise ConfigError(f'--module: this machine has no Python code for "{name}". Install it.')
    _run_as_main(code, module_from_spec(spec))


def find_import_folder() -> Path:
    """Return the folder that ``python`` puts first on the path of the script in ``sys.argv``."""
    return Path.cwd() if sys.argv[0] == MODULE_FLAG else Path(sys.argv[0]).resolve().parent


def run_script(context: AbstractContextManager[None]) -> None:
    """Run the script in ``sys.argv`` as ``__main__``, and end with the code of offbeat's errors."""
    sys.path.insert(0, str(find_import_folder()))
    try:
        with context:
            if sys.argv[0] == MODULE_FLAG:
                _run_module(sys.argv.pop(1))
            else:
                _run_file(os.path.abspath(sys.argv[0]))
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
    run_script(nullcontext())


if __name__ == "__main__":
    main()
