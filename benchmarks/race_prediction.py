"""The simulator's times for the runs of ``race.py``, from a calibration on the same link."""

import tempfile
from pathlib import Path
from typing import Any

import torch.distributed as dist
from race_training import (
    MOMENTUM,
    SLOWDOWN,
    SNAPSHOT_STEPS,
    Run,
    build_task,
    run_processes,
)

import offbeat

CALIBRATION_S = 3.0


def describe_experiment(run: Run) -> dict[str, Any]:
    """Return a contender as settings of ``offbeat.run``. DDP is the method ``allreduce``."""
    contender = run.contender
    settings: dict[str, Any] = {"algorithm": (contender.method or "allreduce").format(lr=run.lr)}
    if contender.method is not None and contender.topology is not None:
        settings["topology"] = contender.topology
    if not contender.has_own_step:
        settings["optimizer"] = f"SGD(lr={run.lr}, momentum={MOMENTUM})"
    if contender.local_steps > 1:
        settings["work"] = f"local-steps(steps={contender.local_steps})"
    return settings


def calibrate_rank(rank: int, folder: Path, run: Run) -> None:
    """Measure equal processes over gloo; the straggler is added in the simulator."""
    offbeat.calibrate(
        build_task(run.seed),
        **describe_experiment(run),
        engine="torch",
        seconds=CALIBRATION_S,
        out=folder / "fleet.toml",
        progress=False,
    )
    dist.barrier()


def calibrate_fleet(run: Run, folder: Path) -> str:
    """Return the fleet that predicts the runs of a contender."""
    run_processes(calibrate_rank, folder, run)
    return f"{folder / 'fleet.toml'}" + (f" stragglers=1x{SLOWDOWN}" if run.has_straggler else "")


def simulate_time_s(run: Run, fleet: str, target: float) -> float:
    """Return the simulated seconds until the mean model has the ``target`` test accuracy."""
    local_steps = run.contender.local_steps
    result = offbeat.run(
        build_task(run.seed),
        fleet=fleet,
        **describe_experiment(run),
        balance="batch" if run.contender.is_balanced else None,
        stop={"steps": run.steps // local_steps, "test_accuracy": target},
        evaluate={"steps": SNAPSHOT_STEPS // local_steps, "samples": 10_000},
        seed=run.seed,
        progress=False,
    )
    return float(result.time_to("test_accuracy", target))


def predict_times(runs: list[Run], target: float) -> list[float]:
    """Return the predicted seconds of runs that differ only in their seeds."""
    with tempfile.TemporaryDirectory() as name:
        fleet = calibrate_fleet(runs[0], Path(name))
        return [simulate_time_s(run, fleet, target) for run in runs]
