"""``offbeat launch --fleet`` on this host, with real processes."""

import json
import os
import re
import signal
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from fleets import count_starts, launch_fleet, write_script
from typer.testing import CliRunner

from offbeat import ConfigError
from offbeat.core import system
from offbeat.core.errors import StorageError
from offbeat.runtime.cli.commands import app
from offbeat.runtime.distributed.peers.disk.saved_state import write_state_file
from offbeat.runtime.distributed.peers.disk.state_files import SavePoint
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.engines.ray.job import JOB_CONFIG
from offbeat.runtime.launch.fleet import shipping
from offbeat.runtime.launch.fleet.driver import FleetDriver, Phase, make_thread_variables
from offbeat.runtime.launch.fleet.folder import FleetFolder
from offbeat.runtime.launch.fleet.grace import choose_grace_s
from offbeat.runtime.launch.fleet.plan import FleetPlan, parse_engine
from offbeat.runtime.launch.fleet.states import FleetStates
from offbeat.runtime.report import report
from offbeat.runtime.run.loop_folder import ACTIVITIES

EXAMPLES = Path(__file__).parents[3] / "examples" / "porting"
RAY = "--engine", "ray"


def read_models(folder):
    return [path.read_text() for path in folder.glob("model-*")]


@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        ((), 2),
        pytest.param(RAY, 2, marks=pytest.mark.wide),
        pytest.param(("--nproc-per-node", 2), 4, marks=pytest.mark.wide),
    ],
)
def test_the_machines_train_one_model_and_leave_one_run(tmp_path, options, ranks):
    with launch_fleet(tmp_path, "--fleet", 2, *options, steps=30) as run:
        run.check_end(0)
    assert read_models(tmp_path) == read_models(tmp_path)[:1] * ranks
    assert "hello from 0" in run.output
    assert f"hello from {ranks - 1}" not in run.output
    assert f"hello from {ranks - 1}" in (run.out / "logs" / "w1.log").read_text()
    summary, rows = run.summary, run.read_rows()
    assert [row["step"] for row in rows] == list(range(1, 31))
    assert summary["loss"] < rows[0]["loss"] / 5
    assert summary["rank"] == (ranks - 1) / 2
    for worker in summary["workers"]:
        assert worker["batches"] == 30
        assert sum(worker[f"{key}_s"] for key in ACTIVITIES) == pytest.approx(summary["time_s"])
    assert "communicating" in {row[1] for row in run.read_rows("timeline.jsonl")}


@pytest.mark.wide
def test_all_begin_together_also_if_one_starts_later_than_the_others_would_wait(tmp_path):
    (tmp_path / "late-2").touch()
    with launch_fleet(tmp_path, "--fleet", 3, "--timeout-s", 3, steps=10) as run:
        run.check_end(0)
    assert [worker["batches"] for worker in run.summary["workers"]] == [10] * 3


@pytest.mark.parametrize("options", [(), pytest.param(RAY, marks=pytest.mark.soak)])
def test_an_error_of_one_script_is_shown_and_ends_all(tmp_path, options):
    with launch_fleet(tmp_path, "--fleet", 2, *options) as run:
        run.wait_for(run.read_rows)
        (tmp_path / "fail-1").touch()
        run.check_end(1)
    assert re.search(r"\[w1\] .*AssertionError: a mistake in the script", run.output)
    assert count_starts(tmp_path) == [1, 1]
    assert run.summary["reason"] == "failed"


@pytest.mark.wide
def test_an_error_is_retried_on_request(tmp_path):
    (tmp_path / "fail-0").touch()
    with launch_fleet(tmp_path, "--fleet", 1, "--max-restarts", 1) as run:
        run.check_end(1)
    assert count_starts(tmp_path) == [2]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize(
    "options", [pytest.param((), marks=pytest.mark.wide), pytest.param(RAY, marks=pytest.mark.soak)]
)
def test_a_signal_leaves_no_process(tmp_path, options, number):
    with launch_fleet(tmp_path, "--fleet", 2, *options) as run:
        run.wait_for(run.read_rows)
        assert "sleep" in [one.name() for one in run.list_processes()]
        (os.killpg if number == signal.SIGINT else os.kill)(run.process.pid, number)
        run.check_end(-number if number == signal.SIGKILL else 130)
    assert number == signal.SIGKILL or run.summary["reason"] == "interrupted"


def test_a_script_without_the_optimizer_is_told_so(tmp_path):
    (tmp_path / "plain.py").write_text("import sys; print(sys.argv[1:])")
    with launch_fleet(tmp_path, "--fleet", 1, script="plain.py", arguments=["--lr", "--"]) as run:
        run.check_end(2)
    assert "['--lr', '--']" in run.output
    assert "without creating a DistributedOptimizer" in run.output


def read_loaded_steps(run):
    logs = [path.read_text() for path in sorted(run.out.glob("logs/*"))]
    return [re.findall(r"has loaded its state of step (\d+)", text)[-1:] for text in logs]


@pytest.mark.wide
def test_the_same_command_continues_after_a_kill_and_on_other_machines(tmp_path):
    with launch_fleet(tmp_path, "--fleet", 2, "--save-every-s", 0.5) as run:
        run.wait_for(lambda: len(run.read_rows()) > 40)
        run.process.kill()
        run.check_end(-signal.SIGKILL)
    earlier, step = run.read_rows(), FleetStates(run.out, "").find_newest().point.step
    with launch_fleet(tmp_path, "--fleet", 3, steps=step + 10) as run:
        run.check_end(0)
    assert f"the run continues at step {step}." in run.output
    assert read_loaded_steps(run) == [[str(step)]] * 3
    assert read_models(tmp_path) == read_models(tmp_path)[:1] * 3
    rows = run.read_rows()
    assert rows[: len(earlier)] == earlier
    assert [row["step"] for row in rows[len(earlier) :]] == list(range(step + 1, step + 11))
    assert rows[len(earlier)]["time_s"] > earlier[-1]["time_s"]
    assert rows[len(earlier)]["loss"] < earlier[0]["loss"] / 5
    assert len(list(run.out.rglob("state.bin"))) == 1
    assert report.write([run.out], tmp_path / "report.html").exists()
    with launch_fleet(tmp_path, "--fleet", 3) as run:
        run.check_end(2)
    assert "which is finished" in run.output


@pytest.mark.wide
def test_a_script_that_fails_after_its_training_need_not_train_again(tmp_path):
    (tmp_path / "model-0.txt").mkdir()
    with launch_fleet(tmp_path, "--fleet", 1, steps=20) as run:
        run.check_end(1)
    (tmp_path / "model-0.txt").rmdir()
    with launch_fleet(tmp_path, "--fleet", 1, steps=20) as run:
        run.check_end(0)
    assert (run.summary["reason"], run.summary["step"]) == ("finished", 20)
    assert run.summary["workers"][0]["batches"] == 20
    assert json.loads(read_models(tmp_path)[0])[0][0] == pytest.approx([1] * 8, abs=0.4)


@pytest.mark.wide
def test_a_paused_run_continues(tmp_path):
    (tmp_path / "pause").touch()
    with launch_fleet(tmp_path, "--fleet", 2, steps=20) as run:
        run.check_end(0)
    assert run.summary["reason"] == "paused"
    (tmp_path / "pause").unlink()
    with launch_fleet(tmp_path, "--fleet", 2, steps=20) as run:
        run.check_end(0)
    assert [worker["batches"] for worker in run.summary["workers"]] == [20, 20]


@pytest.mark.wide
def test_a_save_that_outlasts_the_grace_time_is_reported(tmp_path):
    (tmp_path / "slow-save").touch()
    with launch_fleet(tmp_path, "--fleet", 1, "--grace-s", 3) as run:
        run.wait_for(run.read_rows)
        run.process.terminate()
        run.check_end(StorageError.exit_code)
    assert "Raise --grace-s" in run.output
    assert FleetStates(run.out, "").find_newest().point.step >= run.summary["step"] - 1


def write_state(states, machine, step):
    folder = states.find_folder(machine)
    folder.mkdir(parents=True)
    write_state_file(folder / "state.bin", np.zeros(8, np.uint8), point=SavePoint(0, step, step))
    return folder / "state.bin"


def test_all_machines_resume_from_the_newest_state_that_is_not_damaged(tmp_path):
    states = FleetStates(tmp_path, "")
    paths = [write_state(states, f"w{index}", step) for index, step in enumerate([5, 9, 7])]
    paths[1].write_bytes(paths[1].read_bytes()[:-1] + b"x")
    assert states.prepare_resume(["w0", "w1"]).point.step == 7
    assert [path.read_bytes() for path in paths] == [paths[2].read_bytes()] * 3
    paths[2].write_bytes(paths[2].read_bytes()[:-1])  # and so its links
    with pytest.raises(StorageError, match="no other state"):
        states.prepare_resume(["w0", "w1"])


@pytest.mark.parametrize(
    ("variables", "given_s", "grace_s", "warns", "threads"),
    [
        ({}, None, 90, True, "2"),
        ({"RAY_JOB_STOP_WAIT_TIME_S": "200", "OMP_NUM_THREADS": "1"}, None, 180, False, "1"),
        ({"RAY_JOB_STOP_WAIT_TIME_S": "200"}, 300, 300, True, "2"),
    ],
)
def test_a_ray_job_follows_its_own_variables_and_not_those_of_ray(
    monkeypatch, caplog, variables, given_s, grace_s, warns, threads
):
    job = json.dumps({"runtime_env": {"env_vars": variables}})
    for name, value in {"OMP_NUM_THREADS": "1", JOB_CONFIG: job, **variables}.items():
        monkeypatch.setenv(name, value)
    plan = FleetPlan(parse_fleet("1"), "1", parse_engine("ray(num_cpus=2)"), Path(), [], Path())
    assert make_thread_variables(plan, 8) == {"OMP_NUM_THREADS": threads}
    assert choose_grace_s(given_s) == grace_s
    assert ("ray job stop kills" in caplog.text) == warns


def test_shipping_keeps_empty_folders_and_obeys_rayignore(tmp_path):
    script = write_script(tmp_path)
    for name in "out/.gitkeep", "data/a.csv", "logs/a", "sub/a.pt", "sub/b.pt", "sub/own":
        (script.parent / name).parent.mkdir(exist_ok=True)
        (script.parent / name).touch()
    (script.parent / ".rayignore").write_text("# large\ndata/\nlogs/*\n*.pt\n!b.pt\n")
    (script.parent / "sub" / ".rayignore").write_text("/own\n")
    shipping.unpack_files(
        shipping.pack_script_folder(script, script.parent), copy := tmp_path / "copy"
    )
    found = sorted(str(path.relative_to(copy)) for path in copy.rglob("*"))
    assert found == ["logs", "out", "sizes.py", "sub", "sub/b.pt", "train.py"]


class KillingDriver(FleetDriver):
    """Kills the first machine twice in one batch. Once that is back, it loses the last for good."""

    kills = 0
    last_step = 0

    def _tick(self):
        super()._tick()
        if self.records.step and not self.last_step:
            self.last_step = 10**9
            Path("hold-0").touch()
        if Path("held").exists():
            self.machines.kill_script(0)
            self.kills += 1
            Path("held").rename("hold-0" if self.kills < 2 else "released")
        if self.kills == 2 and self.phases[0] is not Phase.JOINED:
            self.last_step = self.records.step + 100
        elif self.kills == 2 and self.records.step > self.last_step:
            self.kills += 1
            Path("late-2").touch()
            self.machines.kill_script(2)
            Path("stop").touch()


@pytest.mark.parametrize(
    ("engine", "method"),
    [
        pytest.param(None, "allreduce", marks=pytest.mark.wide),
        pytest.param("ray", "async-allreduce", marks=pytest.mark.soak),
    ],
)
def test_a_script_that_the_driver_kills_returns_without_blame(
    tmp_path, monkeypatch, engine, method
):
    monkeypatch.chdir(tmp_path)
    script, arguments, out = write_script(tmp_path), [".", method, "1000000"], tmp_path / "run"
    plan = FleetPlan(parse_fleet("3"), "3", parse_engine(engine), script, arguments, out, 1, 0)
    with closing(FleetFolder(plan)) as folder:
        assert KillingDriver(plan, folder).run() == 0
    assert count_starts(tmp_path)[:2] == [3, 1]
    assert read_models(tmp_path) == read_models(tmp_path)[:1] * 2
    assert "died twice" not in (out / "logs" / "w0.log").read_text()
    workers = json.loads((out / "summary.json").read_text())["workers"]
    assert [bool(worker["away_s"]) for worker in workers[:2]] == [True, False]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "package", "steps"),
    [("trainer", "transformers", 24), ("lightning", "lightning", 48), ("accelerate",) * 2 + (48,)],
)
def test_the_scripts_of_frameworks_run_unchanged(tmp_path, name, package, steps):
    pytest.importorskip(package)
    script = EXAMPLES / f"{name}_offbeat.py"
    with launch_fleet(tmp_path, "--fleet", 2, script=script, arguments=["saved"]) as run:
        run.check_end(0)
    assert run.summary["step"] == steps
    assert sum(worker["batches"] for worker in run.summary["workers"]) == 8 * steps
    assert list((tmp_path / "saved").glob(f"*{steps}*"))
    assert name == "accelerate" or run.summary["train_loss"] < run.read_rows()[0]["train_loss"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "pass --fleet 4"),
        ("--engine ray", "Add --fleet"),
        ("hosts.toml --grace-s 5", "is for --fleet"),
        ("hosts.toml --fleet 2", "place of a host file"),
        ("--fleet 2 --name a", "--name cannot"),
        ("--fleet 2 --keys keys", "--keys cannot"),
        ("--fleet 2 --bind tcp://127.0.0.1:1", "--bind cannot"),
        ("--fleet 2 --device cuda:0", "num_gpus=1"),
        ("--fleet 2 --min-replicas 3", "number of machines is 2"),
        ("--fleet 2 --engine zmq", "plain processes"),
        ("--fleet 2 --engine ray(2)", "workers_per_actor does not"),
        ("--fleet 2 --engine ray(device=cpu)", "device does not"),
        ("--fleet fleet.toml", "attack"),
        ("--fleet 1000", "GB of memory"),
        ("--fleet 100 --start-method spawn", "GB of memory"),
        ("tcp://127.0.0.1:1 --start-method fork", "--start-method is for a script with"),
        ("--fleet 2 --out old", "already holds a run"),
    ],
)
def test_what_cannot_work_is_refused_before_the_start(tmp_path, monkeypatch, words, message):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(system, "find_free_memory", lambda: 8 * 10**9)
    Path("fleet.toml").write_text('[fleet]\nworkers = 2\nattackers = [1]\nattack = "sign-flip"')
    Path("old").mkdir()
    Path("old/summary.json").touch()
    command = ["launch", *words.split(), "--script", str(write_script(tmp_path))]
    with pytest.raises(ConfigError, match=message):
        CliRunner().invoke(app, command, catch_exceptions=False, standalone_mode=False)
    assert not Path("runs").exists()


@pytest.mark.wide
def test_a_model_that_does_not_fit_is_refused_before_the_first_step(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(system, "find_free_memory", lambda: 250 * 10**6)
    Path("large.py").write_text(
        "import torch, offbeat\n"
        "torch.distributed.init_process_group('gloo')\n"
        "m = torch.nn.Linear(4000, 4000)\n"
        "offbeat.DistributedOptimizer(m, torch.optim.SGD(m.parameters()), 'allreduce').run_step\n"
    )
    command = ["launch", "--fleet", "1", "--script", "large.py"]
    with pytest.raises(ConfigError, match=r"at least 0\.3 GB"):
        CliRunner().invoke(app, command, catch_exceptions=False, standalone_mode=False)


def test_only_code_and_data_are_shipped(tmp_path, monkeypatch):
    script = write_script(tmp_path)
    for name in "data/a.csv", ".env", "venv/pyvenv.cfg", "runs/a/driver.lock", "keys/a.key_secret":
        (script.parent / name).parent.mkdir(parents=True, exist_ok=True)
        (script.parent / name).write_bytes(bytes(10_000))
    for name in "id_rsa", "credentials.json", "data/server.pem", "prod.env", "hf_token.txt":
        (script.parent / name).write_text("made up")
    (script.parent / "data" / "cycle").symlink_to(script.parent)
    assert sorted(shipping.pack_script_folder(script, script.parent)) == [
        "data",
        "data/a.csv",
        "keys",
        "runs",
        "sizes.py",
        "train.py",
    ]
    monkeypatch.setattr(shipping, "MAX_SHIPPED_BYTES", 10_100)
    with pytest.raises(ConfigError, match=r"such as .*a\.csv"):
        shipping.pack_script_folder(script, script.parent)


def test_a_script_that_tests_world_size_is_told_which_line_to_change(tmp_path):
    script = write_script(tmp_path)
    start = 'torch.distributed.init_process_group("gloo")'
    text = script.read_text().replace(start, f'if int(os.environ["WORLD_SIZE"]) > 1: {start}')
    script.write_text(text.replace("torch.distributed.get_world_size() > 1", "False"))
    with launch_fleet(tmp_path, "--fleet", 2, script=script) as run:
        run.check_end(2)
    assert "init_process_group() first, also if WORLD_SIZE is 1" in run.output
