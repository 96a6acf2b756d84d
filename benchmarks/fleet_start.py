"""Measure how long ``offbeat launch --fleet`` takes to its first step, and its memory.

MoTEF trains a model of 4,810 parameters on a ring, with forked and with spawned workers, as plain
processes and as Ray actors. The memory is the sum of all processes' proportional set sizes
after the second step. It needs an idle Linux machine, and takes about seven minutes.
"""

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import product
from pathlib import Path

import psutil
from common import SAVE, ResultsTable, arguments, finish, where

SCRIPT = """
import time, torch, offbeat
torch.distributed.init_process_group("gloo")
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
adam = torch.optim.AdamW(model.parameters(), 0.01)
optimizer = offbeat.DistributedOptimizer(model, adam, "motef-auto", "ring")
loader = torch.randn(256, 64).split(16)
for step in range(2):
    for rows in optimizer.batches(loader):
        if step == 0:
            with open(f"began-{offbeat.get_rank()}", "w") as file:
                file.write(str(time.monotonic()))
        optimizer.zero_grad()
        model(rows).square().mean().backward()
        optimizer.step()
open("trained", "w").close()
time.sleep(1000)
"""
IMPORT = "import os, torch, torch._dynamo; os._exit(0)"
POLL_S = 0.1
LIMIT_S = 600.0


def time_import() -> float:
    start_s = time.monotonic()
    subprocess.run([sys.executable, "-c", IMPORT], check=True)
    return time.monotonic() - start_s


def measure_bytes(driver: psutil.Process) -> int:
    total = 0
    for process in [driver, *driver.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            total += process.memory_full_info().pss
    return total


def measure_start(workers: int, options: list[str]) -> tuple[float, float]:
    """Return the seconds until the last worker has its first batch, and the gigabytes."""
    with tempfile.TemporaryDirectory() as name, Path(name, "log").open("w") as log:
        folder = Path(name)
        (folder / "train.py").write_text(SCRIPT)
        command = [sys.executable, "-m", "offbeat", "launch", "--fleet", f"{workers} 100ms"]
        command += [*options, "--grace-s=1", "--script", "train.py"]  # the script ends in a sleep
        start_s = time.monotonic()
        driver = psutil.Popen(command, cwd=folder, stdout=log, stderr=log)
        try:
            while not (folder / "trained").exists():
                if driver.poll() is not None or time.monotonic() > start_s + LIMIT_S:
                    sys.exit((folder / "log").read_text())
                time.sleep(POLL_S)
            gigabytes = measure_bytes(driver) / 1e9
        finally:
            driver.terminate()
            driver.wait()
        began_s = max(float(path.read_text()) for path in folder.glob("began-*"))
    return began_s - start_s, gigabytes


def main() -> None:
    options = arguments(__doc__, "only forked workers", save=SAVE)
    os.environ["OMP_NUM_THREADS"] = "1"
    import_s = sorted(time_import() for _ in range(3))[1]
    print(f"{where()}\nImporting torch and torch._dynamo takes {import_s:.1f} s.")
    table = ResultsTable("Workers", "Engine", "`--start-method`", "To the first batch", "Memory")
    figures = {}
    methods = ["fork"] if options.quick else ["spawn", "fork"]
    for workers, engine, method in product([4, 16], ["processes", "ray"], methods):
        flags = [f"--start-method={method}", *(["--engine=ray"] if engine == "ray" else [])]
        seconds, gigabytes = figures[f"{workers} {engine} {method}"] = measure_start(workers, flags)
        table.add_row(workers, engine, method, f"{seconds:.1f} s", f"{gigabytes:.1f} GB")
    if options.save:
        table.save()
    seconds, gigabytes = figures["16 processes fork"]
    targets = {"within two imports": seconds <= 2 * import_s, "within 2 GB": gigabytes <= 2}
    finish(figures | {"import_s": import_s}, targets)


if __name__ == "__main__":
    main()
