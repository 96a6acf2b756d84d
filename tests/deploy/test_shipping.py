"""Recipes ship and start a user's task file or training script, or say why they cannot."""

import re
import shutil
import tomllib
from importlib.metadata import version
from pathlib import Path

import deploying
import numpy as np
import pandas
import pytest
import task_files
import yaml

from offbeat import ConfigError
from offbeat.deploy import render
from offbeat.deploy.plan import plan
from offbeat.deploy.resources import MIN_MEMORY_MB
from offbeat.deploy.scripts import Script
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.experiment.memory import estimate_experiment_memory
from offbeat.workers.data import hub

TASK = 'task = "torch:model.py"\nalgorithm = "pure"\nfleet = {workers = 3}\n'
LOOPS = 'task = "external(4)"\nwork = "own-loop"\nfleet = {workers = 3}\n'
OWN_LOOPS = {
    "server": LOOPS + 'algorithm = "diloco"\n',
    "peers": LOOPS + 'algorithm = "dsgd"\ntopology = "ring"\n',
}
RAY = 'engine = {name = "ray", address = "auto", num_cpus = 1}\n'
INCLUDE = [word for name in task_files.DATA for word in ("--include", name)]
PLACES = {
    "slurm": "files",
    "compose": "/files",
    "kubernetes": "/files",
    "systemd": "/etc/offbeat/run/files",
    "ssh": "~/offbeat-run/files",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    task_files.write(tmp_path)
    Path("train.py").write_text("import layers\nimport yaml\n\nopen('data.csv')\n")


def deploy(recipe, text, *options):
    return deploying.deploy(Path.cwd(), recipe, "server", *options, text=text)


def list_shipped(out):
    return sorted(path.name for path in out.glob("files/*/*"))


@pytest.mark.each(5)
@pytest.mark.parametrize("recipe", PLACES)
def test_workers_are_given_the_shipped_task_file(recipe):
    out = deploy(recipe, TASK, *INCLUDE)
    assert list_shipped(out) == ["data.csv", "layers.py", "model.py", "scale.txt"]
    (shipped,) = out.glob("files/*/model.py")
    (join,) = {
        tuple(deploying.parses(words)["task"])
        for words in deploying.command_lines(out)
        if words[0] == "join"
    }
    assert list(map(str, join)) == [f"{PLACES[recipe]}/{shipped.parent.name}/model.py"]


@pytest.mark.each(10)
@pytest.mark.parametrize("shape", OWN_LOOPS)
@pytest.mark.parametrize("recipe", PLACES)
def test_nodes_launch_the_shipped_script(recipe, shape, capsys):
    arguments = "--script-args", "{address} --scale=scale.txt --lr 0.1"
    out = deploy(
        recipe, OWN_LOOPS[shape], "--script", "train.py", "--nproc-per-node", "2", *arguments
    )
    assert list_shipped(out) == ["layers.py", "scale.txt", "train.py"]
    assert "the script names data.csv; to ship what it reads" in capsys.readouterr().out
    script, scale = (
        f"{PLACES[recipe]}/{next(out.glob(f'files/*/{name}')).parent.name}/{name}"
        for name in ("train.py", "scale.txt")
    )
    commands = deploying.command_lines(out)
    assert {words[0] for words in commands} - {"keys", "serve", "status"} == {"launch"}
    for given in (deploying.parses(words) for words in commands if words[0] == "launch"):
        assert (str(given["script"]), given["nproc_per_node"]) == (script, 2)
        assert list(given["arguments"]) == ["{address}", f"--scale={scale}", "--lr", "0.1"]
        assert bool(given["hosts"]) == (shape == "peers")


@pytest.mark.wide
def test_each_process_of_a_script_gets_a_gpu_and_three_cores_and_the_network_one():
    options = "--script", "train.py", "--nproc-per-node", "2", "--device", "cuda"
    slurm, compose, kubernetes = (
        deploy(recipe, OWN_LOOPS["server"], *options) for recipe in deploying.BY_COUNT
    )
    assert "#SBATCH --gpus-per-task=2\n" in (slurm / "offbeat.sbatch").read_text()
    assert "#SBATCH --cpus-per-task=7\n" in (slurm / "offbeat.sbatch").read_text()
    assert (kubernetes / "offbeat.yaml").read_text().count("nvidia.com/gpu: 2") == 1
    assert 'requests: {cpu: "7"' in (kubernetes / "offbeat.yaml").read_text()
    worker = yaml.safe_load((compose / "compose.yaml").read_text())["services"]["w1"]
    assert worker["deploy"]["resources"]["reservations"]["devices"][0]["device_ids"] == ["2", "3"]


def test_a_rayjob_ships_its_loop_and_has_an_unprivileged_submitter():
    text = RAY + OWN_LOOPS["server"].replace("own-loop", "own-loop(loop='train:main')")
    out = deploy("kuberay", text)
    (shipped,) = out.glob("files/*/train.py")
    assert f"ENV PYTHONPATH=/files/{shipped.parent.name}\n" in (out / "Dockerfile").read_text()
    *_, job = yaml.safe_load_all((out / "rayjob.yaml").read_text())
    submitter = job["spec"]["submitterPodTemplate"]["spec"]
    head = job["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]["spec"]
    assert submitter["restartPolicy"] == "Never"
    assert submitter["securityContext"] == head["securityContext"]
    for key in ("securityContext", "image"):
        assert submitter["containers"][0][key] == head["containers"][0][key]


def test_an_image_installs_offbeat_by_path_and_pins_what_the_code_imports():
    text = OWN_LOOPS["server"] + 'record = {track = ["tensorboard"]}\n'
    out = deploy("compose", text, "--script", "train.py")
    torch = version("torch").partition("+")[0]
    listed = (out / "wheels" / "requirements.txt").read_text().split()
    assert listed.pop().startswith("tensorboard>=")
    assert listed == [f"torch=={torch}", f"PyYAML=={version('pyyaml')}"]
    dockerfile = (out / "Dockerfile").read_text()
    installs = re.findall("pip install (.*)", dockerfile)
    assert "/wheels/*.whl" in installs[-1]
    assert not any("offbeat" in line for line in installs)


@pytest.mark.wide
def test_gpu_units_load_the_memory_driver_first():
    units = deploying.deploy(Path.cwd(), "systemd", "server") / "units"
    wanted = "Wants=modprobe@nvidia_uvm.service\nAfter=modprobe@nvidia_uvm.service\n"
    assert wanted in (units / "offbeat-run-worker@.service").read_text()
    assert wanted not in (units / "offbeat-run-server.service").read_text()


@pytest.mark.parametrize(
    ("recipe", "text", "options", "message"),
    [
        ("slurm", TASK, [], r"fails with only the files .*data.csv.* --include PATH"),
        ("kuberay", RAY + TASK, [], "fails with only the files"),
        ("slurm", TASK, ["--include", "none"], "--include: there is no file or folder none"),
        ("slurm", TASK, ["--include", __file__], "is not in the folder of a task file"),
        ("slurm", TASK, ["--script", "train.py"], '--script needs work = "own-loop'),
        ("slurm", TASK, ["--nproc-per-node", "2"], "apply to a training script"),
        ("slurm", OWN_LOOPS["server"], [], "--script train.py"),
        ("ssh", OWN_LOOPS["peers"], [], "--script train.py"),
        ("slurm", OWN_LOOPS["server"], ["--script", "none.py"], "there is no file none.py"),
        ("ssh", OWN_LOOPS["server"], ["--script", "train.py", "--script-args", "$x"], "to quote"),
        (
            "ssh",
            OWN_LOOPS["server"],
            ["--script", "train.py", *INCLUDE],
            "to the working directory",
        ),
        ("kuberay", RAY + OWN_LOOPS["server"], [], "Ray starts a function, not a script"),
        ("slurm", TASK.replace("torch:model.py", "external(4)"), [], "only training loops"),
        ("slurm", deploying.PEERS, ["--server-memory", "8G"], "a gossip run has no server"),
    ],
    ids=lambda value: "" if "\n" in str(value) else None,
)
@pytest.mark.each(6)
def test_a_job_that_could_only_fail_is_not_written(recipe, text, options, message):
    with pytest.raises(ConfigError, match=message):
        deploy(recipe, text, *options)
    assert not Path(recipe).exists()


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('HERE / "data.csv"', '"data.csv"', "open them relative to the file"),
        ("/ 24", "* torch.tensor(np.random.default_rng().random((48, 2), 'f'))", "Seed any random"),
    ],
)
@pytest.mark.wide
def test_a_task_that_depends_on_its_process_is_refused(old, new, message):
    Path("model.py").write_text(task_files.MODEL.replace(old, new))
    with pytest.raises(ConfigError, match=message):
        deploy("slurm", TASK, *INCLUDE)


@pytest.mark.wide
def test_changed_data_are_shipped_in_a_new_folder_and_keys_are_not_shipped():
    Path("train.py").write_text("import pathlib\npathlib.Path(__file__).with_name('data.csv')\n")
    options = "--script", "train.py", "--include", "data.csv", "--overwrite"
    deploy("ssh", OWN_LOOPS["server"], *options)
    Path("data.csv").write_text("1,2,0\n")
    out = deploy("ssh", OWN_LOOPS["server"], *options)
    assert len(list(out.glob("files/*/data.csv"))) == 2
    Path("w0.key_secret").touch()
    with pytest.raises(ConfigError, match="is a secret key"):
        deploy("ssh", OWN_LOOPS["server"], *options, "--include", "w0.key_secret")


@pytest.mark.parametrize("name", ["mnist", "femnist"])
@pytest.mark.each(2)
def test_a_named_data_set_keeps_its_columns(name, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    known = hub.KNOWN[name]
    cache = Path(hub.place(name)).expanduser()
    cache.mkdir(parents=True)
    columns = {
        known.target: np.arange(30) % 2,
        "image": [*np.random.default_rng(0).random((30, 4))],
    }
    columns |= {known.user: np.arange(30) % 3} if known.user else {}
    pandas.DataFrame(columns).to_parquet(cache / "0000.parquet")
    out = deploy("slurm", TASK.replace("torch:model.py", f"mlp({name})"))
    here = read(Path("run.toml"))[0].task
    shutil.rmtree(cache)
    there = read(out / "experiment.toml")[0].task
    assert there.evaluate(there.initial(0)) == here.evaluate(here.initial(0))


@pytest.mark.wide
def test_settings_can_be_overridden():
    out = deploy("slurm", deploying.SERVER, "--set", "fleet.workers=5")
    assert tomllib.loads((out / "experiment.toml").read_text())["fleet"]["workers"] == 5
    assert "#SBATCH --ntasks=6\n" in (out / "offbeat.sbatch").read_text()


@pytest.mark.wide
def test_only_the_servers_memory_grows_with_the_workers():
    file = Path("large.toml")
    file.write_text(OWN_LOOPS["server"].replace("external(4)", "external(135000000)"))
    script = Script("train.py")
    few, many = (plan(file, script=script, overrides=[f"fleet.workers={n}"]) for n in (2, 64))
    assert few.memory_mb == many.memory_mb
    (experiment,) = read(file, {"fleet.workers": 64, "engine": "zmq"})
    for role, requested_mb in (("worker", many.memory_mb), ("server", many.server_mb)):
        estimate_mb = estimate_experiment_memory(experiment, role) / 2**20
        assert estimate_mb < requested_mb < 1.5 * estimate_mb + MIN_MEMORY_MB
    requests = re.findall(r"--mem=(\d+)M", render.slurm(many)["offbeat.sbatch"])
    assert requests == [str(many.server_mb), str(many.memory_mb)]


@pytest.mark.parametrize("recipe", ["slurm", "systemd", "compose", "kubernetes"])
@pytest.mark.each(4)
def test_flags_override_the_memory(recipe):
    Path("hosts.toml").write_text(deploying.HOSTS.replace('"cuda"', '"cpu"'))
    out = deploy(recipe, deploying.SERVER, "--memory", "1000M", "--server-memory", "3Gi")
    text = "".join(path.read_text() for path in out.rglob("*") if path.is_file())
    limits = re.findall(r"(?:--mem=|MemoryMax=|mem_limit: |memory: )(\d+)", text)
    assert set(limits) == {"1000", "3072"}
