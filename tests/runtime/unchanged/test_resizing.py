"""The balance "batch-size" takes DDP's steps, with smaller batches on a straggler."""

import pytest
from unchanged import LAUNCHERS, assert_same_weights, run_launch, run_torchrun

FLEET = "3 50ms stragglers=1x4"


def assert_same_steps(run, reference):
    """Compare two runs' weights and their steps' sizes, and return the first's sizes by rank."""
    for own, expected in zip(run.ranks, reference.ranks, strict=True):
        assert_same_weights(own["model"], expected["model"])
    sizes, usual = ([rank["seen"] for rank in one.ranks] for one in (run, reference))
    assert list(map(sum, zip(*sizes, strict=True))) == list(map(sum, zip(*usual, strict=True)))
    return sizes


@pytest.mark.each(7)
@pytest.mark.parametrize(
    "habits",
    [
        "workers=2 epochs=5 clip",
        "workers=1 rank_zero_alone log_loss",
        "read_ahead accumulate=3 sgd",
        "by_length two_forwards two_optimizers",
        "scaler overflow clip",
        "batch=15 closure sgd",
        "compile",
    ],
)
def test_an_emulated_straggler_gets_fewer_of_each_steps_samples(tmp_path, habits):
    run = run_launch(tmp_path, habits, FLEET, balance="batch-size")
    sizes = assert_same_steps(run, run_torchrun(tmp_path, habits, 3))
    assert min(map(sum, sizes)) < 0.7 * max(map(sum, sizes))
    assert max(map(max, sizes)) <= 24
    if "batch=15" not in habits:  # an epoch's last batch has 7 samples, and grows to 10
        assert all(size % 2 == 0 for own in sizes for size in own if size > 10)
    assert "takes 4.0 times as long for a sample" in run.output


@pytest.mark.wide
def test_a_real_straggler_gets_fewer_under_torchrun(tmp_path):
    run = run_torchrun(tmp_path, "workers=2 sleep=0.01", 3, balance="batch-size")
    slow, *fast = assert_same_steps(run, run_torchrun(tmp_path, "workers=2", 3))
    assert sum(slow) < 0.8 * min(map(sum, fast))


@pytest.mark.wide
def test_the_emulated_time_follows_the_batches_sizes(tmp_path):
    fleet, habits = "4 50ms stragglers=1x4", "batch=26 epochs=40"
    summary = run_launch(tmp_path, habits, fleet, balance="batch-size").summary
    ddp = run_launch(tmp_path, habits, fleet, method="ddp").summary
    assert ddp["time_s"] == pytest.approx(40 * 125 / 26 * 0.2, rel=0.01)
    assert 2.7 < ddp["time_s"] / summary["time_s"] < 3.25  # the sum of the speeds, over 4 / 4


@pytest.mark.wide
def test_equal_ranks_keep_their_batches(tmp_path):
    run = run_launch(tmp_path, "dropout batch_norm", "2 50ms", balance="batch-size")
    assert_same_weights(run.ranks, run_torchrun(tmp_path, "dropout batch_norm").ranks)


@pytest.mark.wide
def test_the_growth_of_a_batch_is_bounded(tmp_path):
    run = run_launch(tmp_path, "", FLEET, balance="batch-size(max_growth=1.15)")
    assert max(max(rank["seen"]) for rank in run.ranks) == 18


@pytest.mark.wide
def test_a_batch_that_has_outgrown_the_memory_is_explained(tmp_path):
    run = run_launch(tmp_path, "memory", FLEET, balance="batch-size")
    logs = "".join(path.read_text() for path in (run.folder / "run" / "logs").iterdir())
    assert run.code
    assert "balance has raised this rank's batch from 16 to" in logs


@pytest.mark.wide
@pytest.mark.parametrize("method", ["asgrad", "delayed-nesterov-auto", "motef-auto"])
def test_a_core_method_trains_on_resized_batches(tmp_path, method):
    resized = run_launch(tmp_path, "epochs=6", FLEET, method=method, balance="batch-size")
    plain = run_launch(tmp_path, "epochs=6", FLEET, method=method)
    assert resized.ranks[0]["loss"] == pytest.approx(plain.ranks[0]["loss"], abs=0.05)
    assert resized.summary["time_s"] < 0.6 * plain.summary["time_s"]


@pytest.mark.each(8)
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize(
    ("habits", "reason"),
    [
        ("no_loader", "do not come from a DataLoader"),
        ("features", "exchanges features within a batch"),
        ("own_sampler", "StridedSampler may group its samples, or save its position"),
        ("own_data", "each rank reads its whole data set"),
        ("sync_batch_norm", "the model has SyncBatchNorm"),
    ],
)
def test_batches_that_must_keep_their_size_are_refused(tmp_path, launcher, habits, reason):
    if habits == "sync_batch_norm" and launcher == "patch_ddp":
        pytest.skip("torch runs SyncBatchNorm only on a GPU")
    run = LAUNCHERS[launcher](tmp_path, habits, balance="batch-size")
    assert run.code
    assert reason in run.output
    assert "port the script to offbeat.DistributedOptimizer" in run.output
    assert not list(run.out.iterdir())
