"""``deploy`` and ``doctor`` for a script with ``DistributedOptimizer``."""

import re
import shlex
import subprocess
import sysconfig
from pathlib import Path

import deploying
import pytest
import yaml
from typer.testing import CliRunner

from offbeat import ConfigError
from offbeat.deploy import doctor, render
from offbeat.deploy.script_plan import plan_script
from offbeat.deploy.scripts import parse_script
from offbeat.runtime.cli.commands import app
from offbeat.runtime.launch.fleet.plan import parse_engine
from offbeat.runtime.network.hosts import from_table, read_hosts


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import layers\n")
    Path("layers.py").write_text("WIDTH = 1\n")
    Path("hosts.toml").write_text(deploying.HOSTS + "nproc_per_node = 4\n")


def deploy(recipe, *options):
    nodes = "hosts.toml" if recipe in deploying.BY_HOSTS else "3"
    words = ["deploy", recipe, "train.py", "--nodes", nodes, "--out", "out", *options]
    CliRunner().invoke(app, words, catch_exceptions=False, standalone_mode=False)
    return Path("out")


@pytest.mark.each(3)
@pytest.mark.parametrize("recipe", deploying.BY_HOSTS + deploying.BY_COUNT)
def test_every_machine_launches_the_script_with_the_host_file(recipe):
    out = deploy(recipe, "--set", "timeout_s=20", "--script-args", "--lr 0.1")
    assert sorted(path.name for path in out.glob("files/*/*")) == ["layers.py", "train.py"]
    launches = [deploying.parses(one) for one in deploying.command_lines(out) if one[0] == "launch"]
    assert launches
    for given in launches:
        assert given["address"].endswith("hosts.toml")
        assert (given["run"], given["min_replicas"], given["timeout_s"]) == ("train", 2, 20)
        assert list(given["arguments"]) == ["--lr", "0.1"]
    if recipe in deploying.BY_HOSTS:
        assert read_hosts(out / "hosts.toml").hosts[-1].nproc_per_node == 4


@pytest.mark.parametrize("recipe", ["ssh", "slurm"])
def test_an_unchanged_script_keeps_all_gpus_and_is_never_restarted(recipe):
    out = deploy(recipe, "--ddp", "--set", "algorithm=motef-pairs", "--set", "max_restarts=2")
    launches = [deploying.parses(one) for one in deploying.command_lines(out) if one[0] == "launch"]
    assert launches
    for given in launches:
        assert given["ddp"].endswith("train.py")
        assert (given["algorithm"], given["max_restarts"]) == ("motef-pairs", 2)
        assert (given["script"], given["min_replicas"], given["device"]) == (None, None, "cpu")
    lost_peer = [out / "keep.sh", "sh", "-c", "echo started; exit 5"]
    done = subprocess.run(lost_peer, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (5, "started\n")
    if recipe == "slurm":
        text = (out / "offbeat.sbatch").read_text()
        assert text.startswith("#!/bin/bash\n# train")
        assert re.findall(r"--(?:no-)?(?:requeue|kill|signal=B)(?!-)", text) == ["--no-requeue"]


def pretend_versions(monkeypatch, **versions):
    installed = render.version
    monkeypatch.setattr(render, "version", lambda name: versions.get(name) or installed(name))


@pytest.mark.parametrize(
    ("torch", "cuda", "index"),
    [
        ("2.9.1+cpu", "12.0", ["--index-url", "https://download.pytorch.org/whl/cu126"]),
        ("2.14.1", "12.0", ["--index-url", "https://download.pytorch.org/whl/cu126"]),
        ("2.15.0", "13.0", []),
    ],
)
def test_the_gpu_image_installs_a_build_that_its_torch_has(torch, cuda, index, monkeypatch):
    pretend_versions(monkeypatch, torch=torch)
    text = (deploy("kubernetes", "--device", "cuda") / "Dockerfile").read_text()
    assert f'NVIDIA_REQUIRE_CUDA="cuda>={cuda}"' in text
    assert set(re.findall(r"FROM python:([\d.]+)-", text)) == {sysconfig.get_python_version()}
    variable = re.findall("ENV (TORCH_INDEX=.*)", text)[-1]
    arguments = re.findall("RUN pip install --no-cache-dir (.*torch==.*)", text)[-1]
    expanded = subprocess.check_output(["sh", "-c", f"{variable}; echo {arguments}"], text=True)
    assert expanded.split() == [*index, f"torch=={torch.removesuffix('+cpu')}"]


def test_a_ray_job_has_the_token_the_drain_time_and_the_volume_that_it_needs(monkeypatch):
    pretend_versions(monkeypatch, ray="2.61.0")
    out = deploy("kuberay", "--grace-s", "600", "--memory", "64Gi", "--server-memory", "4Gi")
    _, claim, _, job = yaml.safe_load_all((out / "rayjob.yaml").read_text())
    assert claim["spec"]["resources"]["requests"]["storage"] == "130Gi"
    cluster = job["spec"]["rayClusterSpec"]
    assert cluster["authOptions"] == {"mode": "token"}
    for group in cluster["headGroupSpec"], *cluster["workerGroupSpecs"]:
        variables = group["template"]["spec"]["containers"][0]["env"]
        assert {"name": "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S", "value": "595"} in variables


def test_a_ray_job_launches_the_script_with_one_machine_in_each_pod(monkeypatch):
    pretend_versions(monkeypatch, ray="2.60.0")
    options = "--device", "cuda", "--nproc-per-node", "2", "--cpus", "3.5", "--set", "timeout_s=20"
    out = deploy("kuberay", *options, "--script-args", "--lr 0.1")
    config, *_, job = yaml.safe_load_all((out / "rayjob.yaml").read_text())
    words = shlex.split(config["data"]["entry.sh"].splitlines()[-1])[2:]
    given = deploying.parses(words)
    assert (given["fleet"], given["timeout_s"], given["nproc_per_node"]) == ("3", 20, 2)
    assert words[-3:] == ["--", "--lr", "0.1"]
    assert Path(f"{out}{given['script']}").with_name("layers.py").exists()
    engine = parse_engine(given["engine"])
    assert (engine.address, engine.num_cpus, engine.num_gpus) == ("auto", 4, 2)
    (group,) = job["spec"]["rayClusterSpec"]["workerGroupSpecs"]
    assert group["replicas"] == 3
    assert group["template"]["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] == 2
    assert "ray[default]" in (out / "wheels" / "requirements.txt").read_text()
    assert job["spec"]["rayClusterSpec"]["authOptions"] == {"mode": "token"}
    assert (
        "authOptions"
        not in (deploy("kuberay", "--no-token-auth", "--overwrite") / "rayjob.yaml").read_text()
    )


def test_a_ray_job_retries_in_the_same_folder_and_can_require_a_token():
    out = deploy("kuberay", "--token-auth", "--grace-s", "200")
    config, *_, job = yaml.safe_load_all((out / "rayjob.yaml").read_text())
    given = deploying.parses(shlex.split(config["data"]["entry.sh"].splitlines()[-1])[2:])
    assert (str(given["out"]), given["grace_s"]) == ("/run-folder/train", 200)
    variables = yaml.safe_load(job["spec"]["runtimeEnvYAML"])["env_vars"]
    assert variables == {"RAY_JOB_STOP_WAIT_TIME_S": "400"}
    assert job["spec"]["rayClusterSpec"]["authOptions"] == {"mode": "token"}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["slurm", "--script", "train.py"], "needs an experiment file"),
        (["slurm", "--set", "lr=1"], "--script-args"),
        (["slurm", "--set", "min_replicas=4"], "number of machines is 3"),
        (["slurm", "--set", "timeout_s=1;ls"], "not a valid number"),
        (["slurm", "--ddp", "--set", "min_replicas=2"], 'no setting "min_replicas"'),
        (["slurm", "--ddp", "--set", "algorithm=alreduce"], 'did you mean "allreduce"'),
        (["slurm", "--ddp", "--device=cuda", "--per-machine=3"], "Pass --nproc-per-node 3"),
    ],
)
def test_what_cannot_work_is_refused(words, message):
    with pytest.raises(ConfigError, match=message):
        deploy(*words)


def test_the_doctor_compares_the_modules_and_counts_machines_and_gpus():
    script = Path("train.py")
    host = {"name": "a", "address": "127.0.0.1", "device": "cuda", "nproc_per_node": 99}
    hosts = from_table({"hosts": [host]})

    def look():
        findings = doctor.look(hosts, hosts.hosts[0], experiment=script, bind=False)
        return {one.check: one.state for one in findings}

    assert look() == {"versions": "good", "experiment": "good", "machines": "note", "gpus": "wrong"}
    before = doctor.fingerprint(script)
    Path("layers.py").write_text("WIDTH = 22\n")
    assert doctor.fingerprint(script) != before
    script.write_text("def")
    assert look()["experiment"] == "wrong"


def read_recipe(recipe, *options):
    out = deploy(recipe, "--overwrite", *options)
    return "".join(path.read_text() for path in out.rglob("*") if path.is_file())


def test_an_explicit_value_that_equals_the_default_is_not_raised():
    job = "--device", "cuda", "--nproc-per-node", "2", "--memory", "64Gi", "--cpus", "1"
    for recipe in "kubernetes", "kuberay":
        pods = read_recipe(recipe, *job, "--storage", "10Gi")
        assert "storage: 10Gi" in pods
        assert 'cpu: "7"' not in pods
    assert "--cpus-per-task=1\n" in read_recipe("slurm", *job)


def test_the_functions_of_the_recipes_tell_explicit_values_from_their_defaults():
    script = parse_script(Path("train.py"), "", 2)
    deployment = plan_script(script, nodes=2, run=None, include=(), overrides=(), memory="64Gi")

    def read_manifest(**options):
        return render.kubernetes(deployment, image="offbeat:test", **options)["offbeat.yaml"]

    assert "storage: 130Gi" in read_manifest()
    assert 'cpu: "2"' in read_manifest()
    assert "storage: 10Gi" in read_manifest(storage="10Gi")
    assert 'cpu: "1"' in read_manifest(cpus=1)


def test_cores_storage_and_the_time_to_save_grow_with_the_job():
    job = "--device", "cuda", "--nproc-per-node", "2", "--memory", "64Gi"
    pods = read_recipe("kubernetes", *job)
    for text in 'cpu: "7"', "storage: 130Gi", "PeriodSeconds: 388", "--no-install-recommends g++":
        assert text in pods
    assert "storage: 20Gi" in read_recipe("kubernetes", *job, "--storage", "20Gi")
    tasks = read_recipe("slurm", *job)  # its three machines write to one volume
    for text in "--cpus-per-task=7", "USR1@1044", "patience_s=1024":
        assert text in tasks
    assert "USR1@300" in read_recipe("slurm", *job, "--time", "20")
    with pytest.raises(ConfigError, match="no time to train"):
        deploy("slurm", "--time", "5", "--grace-s", "300")


@pytest.mark.parametrize(
    ("recipe", "text"),
    [
        ("slurm", "patience_s=480"),
        ("ssh", "patience_s=500"),
        ("systemd", "TimeoutStopSec=500"),
        ("compose", "stop_grace_period: 500s"),
        ("kubernetes", "terminationGracePeriodSeconds: 500"),
        ("kuberay", "terminationGracePeriodSeconds: 500"),
    ],
)
def test_the_time_to_save_can_be_set(recipe, text):
    assert text in read_recipe(recipe, "--grace-s", "500")
