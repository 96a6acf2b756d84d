"""What goes wrong only if all machines of a fleet share one computer. The GPUs are simulated."""

import json
import textwrap
from pathlib import Path

import pytest
import simulated_device
from fleets import launch_fleet

from offbeat.runtime.cli.new import SCRIPT as STARTER

PRELUDE = f"""
import fcntl, json, os, sys, threading, time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import offbeat

sys.path.append({str(Path(simulated_device.__file__).parent)!r})


def wrap(model, method="allreduce", **options):
    adam = torch.optim.AdamW(model.parameters())
    return offbeat.DistributedOptimizer(model, adam, method, **options)


def train(model, optimizer, steps, loader=(torch.ones(2, 8),), in_batch=lambda: None):
    for _ in range(steps):
        for inputs in optimizer.batches(loader):
            optimizer.zero_grad()
            loss = model(inputs.to(next(model.parameters()).device)).square().mean()
            loss.backward()
            in_batch()
            optimizer.step()
    optimizer.close()


def compute(seconds):
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        pass


def build_index(worker):
    compute(12)


if __name__ == "__main__":
    torch.distributed.init_process_group("gloo")
    rank = offbeat.get_rank()
"""
pytestmark = pytest.mark.wide


def run_script(folder, body, fleet, *options, code=0):
    (folder / "train.py").write_text(PRELUDE + textwrap.indent(textwrap.dedent(body), "    "))
    with launch_fleet(folder, "--fleet", fleet, *options, script="train.py", arguments=[]) as run:
        run.check_end(code)
    return run


def test_only_the_first_machine_of_a_host_downloads_the_data(tmp_path):
    body = """
        if int(os.environ["LOCAL_RANK"]) == 0 and not Path("data").exists():
            Path(f"download-{rank}").touch()
            time.sleep(3)
            Path("data").touch()
        model = torch.nn.Linear(8, 1)
        train(model, wrap(model), 1)
    """
    run_script(tmp_path, body, "3 20ms")
    assert [path.name for path in tmp_path.glob("download-*")] == ["download-0"]


def test_the_others_start_at_last_if_the_first_waits_for_them(tmp_path):
    body = """
        Path(f"here-{rank}").touch()
        while not Path("here-1").exists():
            time.sleep(0.1)
        model = torch.nn.Linear(8, 1)
        train(model, wrap(model), 1)
    """
    assert run_script(tmp_path, body, "2 20ms", "--hang-timeout-s", 8).summary["step"] == 1


@pytest.mark.parametrize("has_guard", [True, False])
def test_spawned_loader_workers_need_the_main_guard_which_the_starter_has(has_guard, tmp_path):
    workers = "num_workers=1, multiprocessing_context='spawn', batch_sampler="
    text = STARTER.replace("batch_sampler=", workers)
    text = text if has_guard else text.replace('__name__ == "__main__"', "True")
    (tmp_path / "train.py").write_text(text)
    arguments = ["allreduce", "--steps", 2]
    with launch_fleet(tmp_path, "--fleet", "1 20ms", script="train.py", arguments=arguments) as run:
        run.check_end(0 if has_guard else 1)
    assert ('Move the training under: if __name__ == "__main__"' in run.output) != has_guard


def test_the_clock_starts_after_the_first_copy_of_the_model(tmp_path):
    body = """
        torch.manual_seed(rank)
        model = torch.nn.Linear(8, 25_000)
        train(model, wrap(model), 1)
    """
    rows = run_script(tmp_path, body, "2 10ms bandwidth=1MB/s").read_rows("timeline.jsonl")
    assert sorted(row for row in rows if row[1] == "computing") == [
        [index, "computing", 0, 0.01] for index in (0, 1)
    ]


def test_the_clock_stands_between_two_optimisers(tmp_path):
    body = """
        model = torch.nn.Linear(8, 1)
        train(model, wrap(model), 10)
        compute(1 + rank)
        train(model, wrap(model), 10)
    """
    summary = run_script(tmp_path, body, "2 100ms").summary
    assert (summary["step"], summary["time_s"]) == (20, pytest.approx(2))


def test_the_clock_waits_for_a_loaders_worker_that_is_no_child_of_the_script(tmp_path):
    body = """
        model = torch.nn.Linear(8, 1)
        workers = dict(num_workers=1, multiprocessing_context="forkserver")
        loader = DataLoader(torch.ones(99, 8), **workers, worker_init_fn=build_index)
        train(model, wrap(model), 10, loader if rank else torch.ones(99, 1, 8))
    """
    summary = run_script(tmp_path, body, "2 20ms").summary
    assert (summary["stalls"], summary["time_s"]) == (0, pytest.approx(0.2))


def test_machines_that_measure_their_batches_never_use_the_gpu_at_once(tmp_path):
    body = """
        from simulated_device import simulate

        def use_gpu():
            with open("gpu", "w") as gpu:
                fcntl.flock(gpu, fcntl.LOCK_EX | fcntl.LOCK_NB)
                time.sleep(0.1)

        with simulate("cuda"):
            model = torch.nn.Linear(8, 1).to("cuda:0")
            train(model, wrap(model, "dsgd", topology="ring"), 4, in_batch=use_gpu)
    """
    run = run_script(tmp_path, body, "3 stragglers=1x4")
    assert run.summary["step"] == 4
    assert "cannot be repeated exactly, because the fleet has no speeds" in run.output


def test_only_the_scripts_thread_uses_apples_gpu(tmp_path):
    body = """
        from offbeat.runtime.distributed.steppers.gradients import GradientAverager
        from simulated_device import simulate
        from transfers import list_tensors

        with simulate("mps") as device:
            run_on_device, threads = device.compute, {}

            def note_thread(function, name, args, kwargs):
                result = run_on_device(function, name, args, kwargs)
                if any(map(device.is_on_device, list_tensors((args, result)))):
                    threads.setdefault(method, set()).add(threading.current_thread().name)
                return result

            def complete(*arguments, inner=GradientAverager._complete):
                with device:  # torch hides the simulation from the end of a backward pass
                    return inner(*arguments)

            device.compute, GradientAverager._complete = note_thread, complete
            for method in (
                "allreduce(compressor=int4)",
                "async-allreduce(compressor=int4)",
                "async-diloco",
                "shuffled-auto",
                "delayed-nesterov-auto",
                "motef-auto",
            ):
                model = torch.nn.Linear(8, 4096).to("mps")
                graph = "complete" if "motef" in method else None
                train(model, wrap(model, method, topology=graph), 6)
        Path(f"threads-{rank}").write_text(json.dumps(threads, default=sorted))
    """
    run_script(tmp_path, body, "2 20ms stragglers=1x2")
    for rank in 0, 1:
        threads = json.loads((tmp_path / f"threads-{rank}").read_text())
        assert list(threads.values()) == [["MainThread"]] * 6, threads


def test_an_older_ray_does_not_hide_the_gpu(tmp_path, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "1")  # what those versions always do
    body = """
        Path("gpus").write_text(os.environ.get("CUDA_VISIBLE_DEVICES", "all"))
        model = torch.nn.Linear(8, 1)
        train(model, wrap(model), 1)
    """
    run_script(tmp_path, body, "1 20ms", "--engine", "ray")
    assert (tmp_path / "gpus").read_text() == "all"


def test_the_check_of_memory_counts_about_what_gossip_takes(tmp_path):
    """The reference is the growth of a machine's peak, for a model of 16 MB."""
    body = """
        import psutil
        from offbeat.runtime.distributed.peers.fleet.driven import estimate_host_bytes

        small = torch.nn.Linear(8, 1)
        train(small, wrap(small), 1)
        before = psutil.Process().memory_full_info().uss
        model = torch.nn.Linear(8, 2**22 // 9)
        optimizer, peaks = wrap(model, "motef-auto", topology="ring"), []
        estimate = estimate_host_bytes(optimizer._replica.setup)
        note_peak = lambda: peaks.append(psutil.Process().memory_full_info().uss - before)
        train(model, optimizer, 4, in_batch=note_peak)
        Path(f"ratio-{rank}").write_text(str(estimate / max(peaks)))
    """
    run_script(tmp_path, body, "3 20ms")
    assert 0.5 < float((tmp_path / "ratio-0").read_text()) < 1.5
