"""Data grouped by user (tables, LEAF, the hub), and how workers' losses are weighted."""

import io
import json
from pathlib import Path
from tempfile import mkdtemp

import numpy as np
import pandas as pd
import pytest
import torch
from mock_hub import MockHub, serve_hub
from PIL import Image

import offbeat
from offbeat import ConfigError
from offbeat.runtime.experiment import files
from offbeat.workers.data import hub
from offbeat.workers.data.datasets import load, read
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.tasks import TASKS, TorchTask, logistic


def held(task):
    """The classes of each worker's samples, sorted."""
    return [
        sorted(task.shards.labels[task.shards.draws.share(w)].tolist()) for w in range(task.workers)
    ]


def test_a_partition_column_is_not_a_feature(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("site,a,kind\n" + "rome,1,x\nbonn,2,y\nrome,3,y\noslo,4,x\n" * 2)
    task = TASKS.parse(f"logistic('{path}', target='kind', partition='column(site)', workers=3)")
    assert task.dim == 1
    assert held(task) == [[1, 1], [0, 0], [0, 0, 1, 1]]  # bonn, oslo, rome
    two = logistic(str(path), target="kind", partition="column(site)", workers=2, holdout=0.25)
    assert two.sizes.sum() == 6
    with pytest.raises(ConfigError, match=r"4 workers but only 3 values .* use workers=3"):
        logistic(str(path), target="kind", partition="column(site)", workers=4)
    with pytest.raises(ConfigError, match='no column is called "sit"; did you mean "site"'):
        logistic(str(path), target="kind", partition="column(sit)", workers=2)
    for other in ("logistic(digits, {})", "mixtures({})", "lm({})"):
        with pytest.raises(ConfigError, match=r'column "site"'):
            TASKS.parse(other.format("partition='column(site)'"))


def test_a_torch_task_is_partitioned_by_given_users():
    data = torch.utils.data.TensorDataset(torch.eye(6), torch.arange(6) % 2)
    module, loss = torch.nn.Linear(6, 2), torch.nn.functional.cross_entropy
    users = ["b", "a", "b", "c", "c", "b"]
    task = TorchTask(module, loss, data, workers=3, partition="column", labels=users)
    assert np.split(task.data_division.order, np.cumsum(task.sizes)[:-1])[1].tolist() == [0, 2, 5]


def leaf(**users):
    counts = [len(mine["y"]) for mine in users.values()]
    return json.dumps({"users": [*users], "num_samples": counts, "user_data": users})


def test_leaf_images_are_partitioned_by_writer(tmp_path):
    one = leaf(f01={"x": [[0, 0.5], [1, 1]], "y": [3, 61]}, f00={"x": [[0.25, 0]], "y": [3]})
    (tmp_path / "all_data_0.json").write_text(one)
    (tmp_path / "all_data_1.json").write_text(leaf(f02={"x": [[0, 1]] * 3, "y": [7] * 3}))
    features, labels, users = read(str(tmp_path), column="user")
    np.testing.assert_array_equal(features[:3], [[0, 0.5], [1, 1], [0.25, 0]])
    assert labels.tolist() == [0, 2, 0, 1, 1, 1]
    assert users.tolist() == ["f01", "f01", "f00", "f02", "f02", "f02"]
    task = logistic(str(tmp_path), partition="column(user)", workers=3)
    assert task.sizes.tolist() == [1, 2, 3]


def test_leaf_texts_are_one_hot_encoded_by_role(tmp_path, monkeypatch):
    """Each character of a sample is one of C features that are 1."""
    text = leaf(romeo={"x": ["to b", "o be"], "y": ["e", " "]}, nurse={"x": ["ay  "], "y": ["m"]})
    (tmp_path / "a.json").write_text(text)
    features, labels = load(str(tmp_path / "a.json"))
    assert labels.tolist() == [1, 0, 2]
    where = features.reshape(3, 4, 7)
    assert (where.sum(axis=2) == 1).all()
    assert "".join(" abeoty"[at] for at in where[1].argmax(axis=1)) == "o be"
    monkeypatch.setattr("offbeat.workers.data.datasets.SPARSE_BYTES", 0)
    monkeypatch.setattr("offbeat.workers.data.datasets.SPARSE_SHARE", 1)
    sparse = logistic(str(tmp_path / "a.json"), partition="column(user)", workers=2)
    np.testing.assert_array_equal(sparse.shards.features.toarray(), features[[2, 0, 1]])


@pytest.mark.wide
def test_the_example_of_shakespeare_learns_by_roles(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "leaf/data/shakespeare/data/train"
    folder.mkdir(parents=True)
    line = "to be or not to be that is the question"
    said = {"x": [line[at : at + 8] for at in range(30)], "y": [line[at + 8] for at in range(30)]}
    (folder / "a.json").write_text(leaf(hamlet=said, ghost=said, yorick=said))
    example = Path(offbeat.__file__).parents[3] / "examples/shakespeare.py"
    task = TASKS.parse(f"torch('{example}', partition='column', workers=3, batch=4)")
    assert task.sizes.tolist() == [30, 30, 30]
    assert task.held().shape == (3, 3)
    start = task.initial(0)
    gradient = task.gradient(start[None], np.array([1]), np.array([0]))[1][0]
    assert gradient.shape == (task.dim,)
    assert task.evaluate(start)["loss"] == pytest.approx(np.log(len(set(line))), rel=0.05)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"users": []}', "missing required field `num_samples`"),
        (leaf(a={"x": [[1.0]], "y": [1, 2]}), "a has 1 x, 2 y, not 2"),
        (leaf(a={"x": [[1.0], [1.0, 2.0]], "y": [1, 2]}), "inhomogeneous"),
        (leaf(a={"x": ["ab", "abc"], "y": [1, 2]}), "texts of several lengths"),
        (leaf(a={"x": ["01.jpg", "02.jpg"], "y": [1, 2]}), "names of images"),
        (leaf(a={"x": [[1.0]], "y": [1]}).replace('["a"]', "[]"), "list different users"),
    ],
)
def test_invalid_leaf_files_are_refused(tmp_path, text, said):
    (tmp_path / "a.json").write_text(text)
    with pytest.raises(ConfigError, match=rf"a\.json: .*LEAF.*{said}"):
        load(str(tmp_path / "a.json"))


def digits(count):
    """Images as the hub's parquet has them: PNG in a struct."""
    rows = []
    for number in range(count):
        file = io.BytesIO()
        Image.fromarray(np.full((2, 2), 51 * (number % 6), np.uint8)).save(file, "PNG")
        image = {"bytes": file.getvalue(), "path": None}
        rows.append(
            {"image": image, "writer": f"w{number % 3}", "page": number, "label": number % 2}
        )
    return pd.DataFrame(rows)


def writers():
    """FEMNIST as the hub has it."""
    return digits(6).rename(columns={"writer": "writer_id", "page": "hsf_id", "label": "character"})


def roles():
    """Shakespeare as the hub has it."""
    lines = [("A_ROMEO", "to b", "e"), ("A_ROMEO", "o be", " "), ("A_NURSE", "ay  ", "m")]
    return pd.DataFrame(lines, columns=["character_id", "x", "y"])


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Serve a few data sets from a stand-in for the hub, and yield its requests."""
    six, three = digits(6).to_parquet(), digits(3).to_parquet()
    with serve_hub(monkeypatch, tmp_path) as server:
        server.data = {
            "flwrlabs/femnist": {"default": {"train": [writers().to_parquet()]}},
            "flwrlabs/shakespeare": {"default": {"train": [roles().to_parquet()]}},
            "ab/digits": {"all": {"train": [six, three], "test": [three]}},
            "ab/two": {"x": {"test": []}, "y": {"train": []}},
        }
        yield server.requests


def test_hub_data_are_downloaded_once_and_recorded_by_digest(site, tmp_path):
    """An image alone is the features; the run's folder has the digest of what was fetched."""
    text = "logistic('hf:ab/digits', target='label', partition='column(writer)', workers=3)"
    task = TASKS.parse(text)
    assert task.sizes.tolist() == [3, 3, 3]
    assert task.dim == 4
    assert abs(task.shards.features).max() == 1.0
    asked = len(site)
    made = offbeat.run(task, "shuffled(lr=0.1)", "3 1..3", stop={"steps": 3})
    assert TASKS.parse(text).dim == 4
    assert len(site) == asked == 5
    table = made.experiment.table()
    assert table["task"]["data"] == "hf:ab/digits"
    there = [tmp_path / f".cache/offbeat/hf/ab--digits/000{number}.parquet" for number in (0, 1)]
    assert made.experiment.files() == there
    files.check_digests(table)
    there[1].write_bytes(there[0].read_bytes())
    with pytest.raises(ConfigError, match=r"hf:ab/digits.* has other contents"):
        files.check_digests(table)


def test_a_concurrent_download_by_another_process_is_reused(site, monkeypatch):
    def quicker(dir):
        (dir / "ab--digits").mkdir()
        (dir / "ab--digits" / "theirs").touch()
        return mkdtemp(dir=dir)

    monkeypatch.setattr(hub, "mkdtemp", quicker)
    hub.fetch("hf:ab/digits")
    cache = Path(hub.place("hf:ab/digits")).expanduser()
    assert [path.name for path in cache.parent.glob("*/*")] == ["theirs"]


def test_named_data_sets_know_their_label_and_user_columns(site, tmp_path):
    """The user column may be called by the hub's name for it, or by LEAF's."""
    for by in ("user", "writer_id"):
        task = logistic("femnist", partition=f"column({by})", workers=3)
        assert (task.sizes.tolist(), task.dim) == ([2, 2, 2], 4)
    assert files.find_file_options({"task": {"name": "mlp", "data": "femnist"}}).keys() == {
        "femnist"
    }
    task = logistic("shakespeare", partition="column(user)", workers=2)
    assert task.sizes.tolist() == [1, 2]
    assert task.shards.features.sum(axis=1).tolist() == [
        4,
        4,
        4,
    ]  # one feature per character and position
    assert load("shakespeare")[1].tolist() == [1, 0, 2]
    with pytest.raises(ConfigError, match='no data set or file "mnst"; did you mean "mnist"'):
        load("mnst")


def test_download_errors_are_reported_clearly(site, tmp_path, monkeypatch):
    assert len(load("hf:ab/digits/all/test", target="label")[1]) == 3
    for name, said in {
        "ab/none": "HTTP 404: it has no such data set",
        "ab/two": "which subset.*known: x, y",
        "ab/two/x": 'has no split "train"; known: test',
        "ab/digits/al": 'no subset "al"; did you mean "all"',
        "mnist": "write hf:owner/name",
    }.items():
        with pytest.raises(ConfigError, match=said):
            load(f"hf:{name}", target="label")
    with MockHub() as closed:
        monkeypatch.setenv("HF_ENDPOINT", closed.address)
    with pytest.raises(ConfigError, match=r"cannot be downloaded .*refused.*with a network"):
        load("hf:ab/digits", target="label")
    assert len(load("hf:ab/digits/all/test", target="label")[1]) == 3
    assert [path.name for path in (tmp_path / ".cache/offbeat/hf").iterdir()] == [
        "ab--digits--all--test"
    ]


def test_held_counts_each_workers_classes(tmp_path):
    task = logistic("digits", workers=7, partition="classes(2)")
    by_hand = [np.bincount(classes, minlength=10).tolist() for classes in held(task)]
    assert task.held().tolist() == by_hand


def by_sample(workers, mean):
    return logistic(
        "iris", workers=workers, partition="quantity(0.5)", mean=mean, batch="full", dtype="float64"
    )


def test_mean_over_samples_equals_a_single_worker_with_all_data():
    """This holds for the loss and the mean gradient; the mean over workers differs."""
    x = np.random.default_rng(0).standard_normal(12)
    whole = by_sample(1, "workers").evaluate(x)["loss"]
    for mean, same in (("samples", True), ("workers", False)):
        task = by_sample(7, mean)
        assert task.sizes.max() > 3 * task.sizes.min()
        parts = [task.gradient(x[None], np.array([w]), np.array([0])) for w in range(7)]
        loss = task.evaluate(x)["loss"]
        assert loss == pytest.approx(np.mean([part[0][0] for part in parts]), rel=1e-12)
        assert (loss == pytest.approx(whole, rel=1e-12)) is same
        gradient = np.mean([part[1][0] for part in parts], axis=0)
        assert task.evaluate(x)["grad_norm"] == pytest.approx(np.linalg.norm(gradient), rel=1e-12)


def test_a_torch_task_has_the_same_mean_over_samples():
    features, labels = load("iris")
    data = torch.utils.data.TensorDataset(torch.tensor(features), torch.tensor(labels))
    loss = torch.nn.functional.cross_entropy
    torch.manual_seed(0)
    module = torch.nn.Linear(4, 3)
    options = {"partition": "quantity(0.5)", "batch": "full"}
    one = TorchTask(module, loss, data, workers=1, **options)
    task = TorchTask(module, loss, data, workers=5, mean="samples", **options)
    x, workers = task.initial(0), np.arange(5)
    losses, gradients = task.gradient(np.tile(x, (5, 1)), workers, 0 * workers)
    assert task.evaluate(x) == pytest.approx(one.evaluate(x), rel=1e-5)
    assert losses.mean() == pytest.approx(one.evaluate(x)["loss"], rel=1e-5)
    there = one.gradient(x[None], workers[:1], workers[:1])[1][0]
    np.testing.assert_allclose(gradients.mean(axis=0), there, rtol=1e-4, atol=1e-6)


def test_quantity_skew_has_the_dirichlet_variance():
    """Var of a share is (1/n)(1 - 1/n) / (n alpha + 1), and a worker has one sample at least."""
    labels, n = np.zeros(100_000), 50
    for alpha in (0.1, 1.0, 10.0):
        sizes = np.array(
            [
                [len(part) for part in PARTITIONS.parse(f"quantity({alpha})")(labels, n, seed)]
                for seed in range(20)
            ]
        )
        expected = (1 / n) * (1 - 1 / n) / (n * alpha + 1)
        assert (sizes / len(labels)).var() == pytest.approx(expected, rel=0.25)
        assert sizes.min() >= 1
