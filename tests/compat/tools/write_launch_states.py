"""Store what ``offbeat launch`` has saved after 20 steps, and the script's own state dicts.

Run it with the release that writes the states, and with tests/support on PYTHONPATH. The result is
``tests/compat/launch_states/VERSION``, with a folder for each method.
"""

import shutil
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

import recovering_script
from machines import Machines

METHODS = ["allreduce", "async-allreduce", "async-diloco"]


def make_options(method):
    return {"method": method, "steps": 20, "batch_s": 0, "model": "batch-norm"}


def store_run(method, folder, destination):
    machines = Machines(folder)
    machines.script = recovering_script.__file__
    machines.configure("a", **make_options(method))
    machines.start("a", f"--out={folder / 'a'}")
    try:
        machines.wait_for_exit("a")
    finally:
        machines.kill("a")
    shutil.copytree(folder / "a/state", destination / "state")
    shutil.copyfile(folder / "a-end.pt", destination / "expected.pt")


if __name__ == "__main__":
    release = Path(__file__).parents[1] / "launch_states" / version("offbeat")
    for method in METHODS:
        with TemporaryDirectory() as temporary:
            store_run(method, Path(temporary), release / method)
