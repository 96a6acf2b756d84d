"""Store scripts in mid-training, and what the release computes when it continues them.

Run it with ``run_in_release.py``. It writes the state dicts of the three presets to
``optimizer_states/VERSION-presets.pt``. To ``launch_states/VERSION`` it adds their saved states,
and those of two runs that ``request_stop()`` has finished. For a new format before its release,
run it directly with tests/support on PYTHONPATH, and pass a VERSION such as 0.8.0.dev.
"""

import io
import json
import os
import shutil
import sys
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

import preset_scripts
import torch
from gossip_ranks import N
from machines import Machines
from ranks import RankPool

COMPAT = Path(__file__).parents[1]
STOPPED_RUNS = {
    "stopped": {"function": "stopping_scripts.train"},
    "stopped-with-clock": {
        "function": "closure_scripts.train",
        "schedule": "closure",
        "steps": 30,
        "stop_step": 3,
    },
}


def store_state_dicts(path):
    pool, stored = RankPool(N), {}
    try:
        for preset in preset_scripts.PRESETS:
            files = pool.run(preset_scripts.store_state_dicts, preset)
            states = [torch.load(io.BytesIO(data), weights_only=True) for data in files]
            continued = pool.run(preset_scripts.continue_state_dicts, preset, states)
            stored[preset] = states, continued
    finally:
        pool.close()
    torch.save(stored, path)


def launch(folder, names, **options):
    """Run ``offbeat launch`` on each machine, and return the first one's last report."""
    machines = Machines(folder)
    machines.script = __file__
    machines.configure(names, **options)
    try:
        for name in names:
            machines.start(name, f"--out={folder / name}")
        machines.wait_for_exit(names)
    finally:
        machines.kill(list(machines.processes))
    return json.loads((folder / f"{names[0]}.jsonl").read_text().splitlines()[-1])


def store_launch(destination, names, options, later=None):
    """Store the machines' states, and the last report, also of a launch with ``later`` options."""
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        expected = launch(folder, names, **options)
        for name in names:
            shutil.copytree(folder / name / "state", destination / name / "state")
        if later is not None:
            expected = launch(folder, names, **options | later)
    (destination / "expected.json").write_text(json.dumps(expected) + "\n")


def main(release=None):
    release = release or version("offbeat")
    path = COMPAT / "optimizer_states" / f"{release}-presets.pt"
    if path.exists():
        sys.exit(f"{path} exists, and fixtures are never replaced.")
    store_state_dicts(path)
    folder = COMPAT / "launch_states" / release
    for preset, names in preset_scripts.MACHINES.items():
        options = {"function": "preset_scripts.train_launched", "preset": preset}
        options["steps"] = preset_scripts.STORED_STEP
        store_launch(folder / preset, names, options, {"steps": preset_scripts.LAST_STEP})
    for name, options in STOPPED_RUNS.items():
        store_launch(folder / name, "a", options)


def run_machine(folder, name, options):
    os.chdir(folder)
    torch.distributed.init_process_group("gloo")
    module, function = options.pop("function").split(".")
    getattr(import_module(module), function)(name, **options)


if __name__ == "__main__":
    if len(sys.argv) > 2:  # this file is also the script of each machine
        run_machine(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]))
    else:
        main(*sys.argv[1:])
