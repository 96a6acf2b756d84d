"""``offbeat launch --hosts --ddp``, over a real sshd and on localhost."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import namespaces
import psutil
import pytest
import torch
from cluster import wait_for
from fleets import FleetRun
from ssh_hosts import SSHD, start_ssh_hosts

SCRIPT = """
import os, sys, time
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

case, restarts = sys.argv[1], int(os.environ["TORCHELASTIC_RESTART_COUNT"])
assert (case, os.environ["RANK"]) != ("fails early", "1"), "no data"
dist.init_process_group("gloo")
rank = dist.get_rank()
print("starts rank {RANK} as {LOCAL_RANK} of {LOCAL_WORLD_SIZE}\\n".format_map(os.environ), end="")
torch.manual_seed(0)
if os.environ["LOCAL_RANK"] == "0":  # as for a download
    torch.save(torch.randn(96, 4), "data.pt")
dist.barrier()
data = torch.load("data.pt")
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.05)
for epoch in range(10**6 if case == "endless" else 3):
    loader.sampler.set_epoch(epoch)
    for inputs in loader:
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        time.sleep(0.01)
    assert (case, rank, epoch, restarts) != ("fails once", 1, 1, 0), "no disk"
    if rank == 0:
        print("val loss", (model.module.weight - 1).square().sum().item(), flush=True)
if rank == 0:
    time.sleep(3)  # the others have ended by then
torch.save(model.module.state_dict(), f"model-{rank}.pt")
dist.destroy_process_group()
"""
pytestmark = pytest.mark.wide


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """Return the weights with which four ranks end under torchrun."""
    folder = tmp_path_factory.mktemp("torchrun")
    (folder / "train.py").write_text(SCRIPT)
    options = "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=4"
    subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", *options, "train.py", "trains"],
        cwd=folder,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
        check=True,
    )
    return torch.load(folder / "model-0.pt")


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    if namespaces.WHY or not SSHD:
        pytest.skip(namespaces.WHY or "not installed: sshd (Debian: apt install openssh-server)")
    with start_ssh_hosts(tmp_path / "hosts", monkeypatch) as started:
        yield started


@pytest.fixture
def launch(tmp_path):
    project, runs = tmp_path / "my project", []
    project.mkdir()
    (project / "train.py").write_text(SCRIPT)

    def launch(hosts, case, *options, script="train.py"):
        words = ["--hosts", hosts, "--ddp", script, *options, "--", case]
        runs.append(FleetRun(project, words, is_cold=True))
        return runs[-1]

    yield launch
    for process in runs[0].list_processes():  # which only a failed test leaves
        with suppress(psutil.NoSuchProcess):
            process.kill()
    for run in runs:
        run.process.wait()


def check_weights(run, expected):
    paths = sorted(run.out.glob("files/*/model-*.pt"))
    assert [path.name for path in paths] == [f"model-{rank}.pt" for rank in range(4)]
    for path in paths:
        torch.testing.assert_close(torch.load(path), expected)


def read_logs(run):
    return "".join(path.read_text() for path in sorted(run.out.glob("logs/*.log")))


def wait_for_training(run):
    run.wait_for(lambda: "val loss" in run.output)


@pytest.mark.parametrize("method", ["allreduce", "ddp"])
def test_three_hosts_end_at_the_weights_of_torchrun(expected, hosts, launch, method):
    run = launch("gpu1:2,gpu2,gpu3", "trains", "--algorithm", method, "--metric", "val loss")
    run.check_end(0)
    check_weights(run, expected)
    places = re.findall(r"starts rank \d as (\d of \d)", read_logs(run))
    assert places == ["0 of 2", "1 of 2", "0 of 1", "0 of 1"]
    assert ("not encrypted" in run.output) == (method == "ddp")
    printed = list(map(float, re.findall(r"^val loss (\S+)$", run.output, re.MULTILINE)))
    rows = run.read_rows("evaluations.jsonl")
    assert [(row["step"], *row["values"].values()) for row in rows] == list(
        zip([6, 12, 18], printed, strict=True)
    )
    assert run.summary["reason"] == "finished"
    wait_for(lambda: not any(host.count_user_processes() for host in hosts.values()))


@pytest.mark.parametrize(("method", "lost"), [("allreduce", "gpu1"), ("ddp", "gpu3")])
def test_a_lost_host_ends_all_ranks_and_is_named(hosts, launch, method, lost):
    run = launch("gpu[1-3]", "endless", "--algorithm", method)
    wait_for_training(run)
    hosts.pop(lost).kill()
    run.check_end(5)
    assert f"the run has failed, because {lost} was lost" in run.output
    assert read_logs(run).count("starts rank") == 3
    assert torch.load(run.out / "last_state.pt")["step"] >= 8
    for name in hosts:
        assert re.search(f"offbeat: .*{lost}", (run.out / "logs" / f"{name}.log").read_text())
    wait_for(lambda: not any(host.count_user_processes() for host in hosts.values()))


def test_a_host_that_falls_silent_is_named_too(hosts, launch):
    run = launch("gpu1,gpu2", "endless", "--timeout-s", 5)
    wait_for_training(run)
    for way in "in", "out":
        hosts["gpu2"].network.fault(way)
    run.check_end(5)
    assert "offbeat: gpu2 is lost" in run.output
    assert "the run has failed, because gpu2 was lost" in run.output
    assert next(hosts["gpu2"].home.rglob("gpu2.exit")).read_text() == "5\n"


def test_a_module_with_two_processes_for_each_machine_restarts_all_ranks(expected, launch):
    options = "--nproc-per-node", 2, "--max-restarts", 1
    run = launch("localhost:4", "fails once", *options, script="train")
    run.check_end(0)
    check_weights(run, expected)
    assert sorted(re.findall(r"starts rank (\d)", read_logs(run))) == sorted(2 * "0123")
    assert run.summary["step"] == 18


@pytest.mark.parametrize(("case", "error"), [("fails early", "no data"), ("fails once", "no disk")])
def test_an_error_on_one_rank_is_shown_and_decides_the_exit_code(launch, case, error):
    run = launch("localhost:2", case)
    run.check_end(1)
    assert re.search(rf"\[localhost-1\] .*AssertionError: {error}", run.output)
    assert "because localhost-1 has ended with exit code 1" in run.output
    assert read_logs(run).count("Traceback") == 1


def test_the_same_command_attaches_and_after_ctrl_c_runs_the_script_again(launch):
    run = launch("localhost:2", "endless")
    wait_for_training(run)
    run.process.kill()
    run.process.wait()

    run = launch("localhost:2", "endless")
    wait_for_training(run)
    assert "attaching" in run.output
    os.killpg(run.process.pid, signal.SIGINT)
    run.check_end(130)
    assert read_logs(run).count("starts rank") == 2

    (run.folder / "train.py").write_text(SCRIPT.replace("10**6", "1"))
    run = launch("localhost:2", "endless")
    run.check_end(0)
    assert read_logs(run).count("starts rank") == 4
    assert run.summary["step"] == run.read_rows()[-1]["step"] == 12


# -- Checkpoints and losses ------------------------------------------------------------------------

RESUMING = """
import glob, os, shutil, sys, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, first, last = dist.get_rank(), 0, int(sys.argv[1])
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)
for folder in sorted(glob.glob("step-*"))[-1:]:
    first = torch.load(f"{folder}/rank-{rank}.pt")
    model.load_state_dict(torch.load(f"{folder}/model.pt"))
    optimizer.load_state_dict(torch.load(f"{folder}/optimizer.pt"))
print(f"rank {rank} begins at {first}", flush=True)
for step in range(first + 1, last + 1):
    optimizer.zero_grad()
    (model(torch.full([2, 4], (rank + step % 3) / 4)) - 3).square().mean().backward()
    optimizer.step()
    time.sleep(0.05)
    if step % 40 == 0:
        os.makedirs(folder := f"step-{step:05}", exist_ok=True)
        torch.save(step, f"{folder}/rank-{rank}.pt")
        if rank == 0:
            torch.save(model.state_dict(), f"{folder}/model.pt")
            torch.save(optimizer.state_dict(), f"{folder}/optimizer.pt")
torch.save(model.state_dict(), f"final-{rank}.pt")
"""


@pytest.fixture
def resume(launch, tmp_path):
    (tmp_path / "my project" / "resuming.py").write_text(RESUMING)
    return lambda hosts, last, *options: launch(hosts, last, *options, script="resuming.py")


def test_a_checkpoint_outlives_ctrl_c_and_its_host_and_a_finished_run_is_kept(hosts, resume):
    run = resume("gpu1,gpu2", 10**6)
    run.wait_for((run.out / "files/gpu1/step-00040/optimizer.pt").exists)  # while it trains
    os.killpg(run.process.pid, signal.SIGINT)
    run.check_end(130)
    saved = int(max(run.out.glob("files/gpu1/step-*")).name[5:])

    hosts.pop("gpu1").kill()
    run = resume("gpu3,gpu2", saved + 10)
    run.check_end(0)
    assert f"rank 0 begins at {saved}" in read_logs(run)
    assert f"rank 1 begins at {saved}" in read_logs(run)
    assert [path.name for path in run.out.glob("files/gpu3/*")] == ["final-0.pt"]

    run = resume("gpu3,gpu2", saved + 20)
    run.check_end(2)
    assert "is finished" in run.output


def test_the_others_finish_without_the_first_host_and_its_model_is_fetched(hosts, resume):
    run = resume("gpu[1-3]", 200, "--min-replicas", 2)
    run.wait_for((run.out / "files/gpu1/step-00040").exists)
    hosts.pop("gpu1").kill()
    run.check_end(0)
    assert "the run has ended without gpu1" in run.output
    state = torch.load(run.out / "last_state.pt")
    final = torch.load(run.out / "files/gpu2/final-1.pt")
    assert state["step"] == run.summary["step"] == 200
    torch.testing.assert_close(state["model"]["weight"], final["module.weight"], rtol=0, atol=0)


def test_the_smaller_side_of_a_split_writes_no_model(hosts, resume):
    run = resume("gpu[1-3]", 200, "--min-replicas", 1, "--timeout-s", 5)
    run.wait_for((run.out / "files/gpu1/step-00040").exists)
    for way in "in", "out":
        hosts["gpu3"].network.fault(way)
    run.check_end(0)
    assert run.summary["lost_machines"] == ["gpu3"]
    assert next(hosts["gpu3"].home.rglob("gpu3.exit")).read_text() == "5\n"
    assert not list(hosts["gpu3"].home.rglob("final-*"))


# -- Scripts for GPUs ------------------------------------------------------------------------------

ACCELERATED = """
import torch
from accelerate import Accelerator

accelerator, model = Accelerator(), torch.nn.Linear(4, 1)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
for step in range(3):
    optimizer.zero_grad()
    accelerator.backward(model(torch.ones(2, 4, device=accelerator.device)).square().mean())
    optimizer.step()
print("trained on", accelerator.num_processes)
"""


@pytest.fixture
def accelerate(launch, tmp_path):
    pytest.importorskip("accelerate")
    (tmp_path / "my project" / "accelerated.py").write_text(ACCELERATED)
    return lambda hosts, *options: launch(hosts, "", *options, script="accelerated.py")


def test_a_script_of_accelerate_runs_on_localhost_without_a_gpu(accelerate):
    run = accelerate("localhost,localhost")
    run.check_end(0)
    assert read_logs(run).count("trained on 2") == 2


@pytest.mark.skipif(torch.cuda.is_available(), reason="the hosts have a GPU")
def test_accelerate_on_hosts_without_gpus_is_refused_with_a_remedy_that_works(hosts, accelerate):
    run = accelerate("gpu1,gpu2", "--algorithm", "ddp")
    run.check_end(2)
    run = accelerate("gpu1,gpu2", *re.search(r"(--env) (\w+=1)", run.output).groups())
    run.check_end(0)
    assert read_logs(run).count("trained on 2") == 2
