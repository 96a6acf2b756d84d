"""Compressed updates: EF21's claims, batch invariance, message contents and transfer time."""

import numpy as np
import pytest
from canonical import L, canonical
from servers import METHODS, WORKS, N, make

import offbeat
from offbeat import ConfigError, Diverged, Fleet
from offbeat.algorithms.compression import COMPRESSORS, decode
from offbeat.algorithms.server import Algorithm, pure
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import LARGE_MODEL_BYTES, Runner
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.run.records import get_column
from offbeat.runtime.server.virtual import VirtualScheduler
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.compressed import SENT, compressed
from offbeat.workers.work.contract import WORK

TOPK = "compressed(topk(0.2))"


def run(name, work, fleet=f"{N} lognormal(1.0)", task=None, steps=80, **more):
    task = task or quadratic(20, workers=N, noise=0.3, seed=2)
    return offbeat.run(task, make(name), fleet, work=work, stop={"steps": steps}, seed=4, **more)


@pytest.mark.each(3)
@pytest.mark.parametrize("name", [name for name in METHODS if not make(name).compatible_work])
def test_the_identity_compressor_changes_nothing(name):
    plain = WORKS.get(name, "gradient")
    ours = run(name, f"compressed(identity, {plain})")
    theirs = run(name, plain)
    np.testing.assert_array_equal(ours.x, theirs.x)
    np.testing.assert_array_equal(ours.trace, theirs.trace)
    assert ours.final["bytes"] == len(ours.trace) * len(
        COMPRESSORS["identity"]().compress(ours.x).encode()[0]
    )


# -- The mathematics -------------------------------------------------------------------------------


def test_ef21_matches_a_numpy_loop():
    """All workers take part in every round."""
    task = canonical()
    lr = 0.1 / L
    top = COMPRESSORS.parse("topk(4)")
    x = task.initial(0)
    h = np.zeros((task.workers, task.dim))
    for _ in range(50):
        everyone = np.repeat(x[None], task.workers, axis=0)
        g = task.gradient(everyone, np.arange(task.workers), np.zeros(task.workers, int))[1]
        h += top.compress(g - h).dense()
        x = x - lr * h.mean(axis=0)
    ours = offbeat.run(task, f"local-sgd(lr={lr})", work="compressed(topk(4))", stop={"steps": 50})
    np.testing.assert_allclose(ours.x, x, rtol=1e-12)


@pytest.mark.wide
def test_ef21_converges_where_top_k_alone_stalls():
    task = canonical()
    optimum = np.linalg.lstsq(task.a.reshape(-1, task.dim), task.b.reshape(-1), rcond=None)[0]

    def error(work, steps):
        result = offbeat.run(task, f"local-sgd(lr={0.1 / L})", work=work, stop={"steps": steps})
        return np.linalg.norm(result.x - optimum)

    assert error("compressed(topk(4))", 1000) < 1e-8
    stalled = [error("compressed(topk(4), feedback=false)", steps) for steps in (1000, 2000)]
    assert min(stalled) > 1.0
    assert error("compressed(contractive(qsgd(4)))", 2000) < 1e-8


@pytest.mark.parametrize("text", ["topk(0.2)", "randk(0.3)", "scaled-sign", "contractive(qsgd(2))"])
def test_the_ef21_state_approaches_a_constant_update_at_rate_alpha(text):
    """E ||h' - u||^2 <= (1 - alpha) ||h - u||^2 for a constant update u."""
    task = quadratic(30, workers=1, seed=1)
    x = np.zeros(30)
    jobs = 200
    work = compressed(text)
    u = task.gradient(x[None], np.array([0]), np.array([0]))[1][0]
    errors = [u @ u]
    kept = work.init_state(1, x)
    rates = []
    for draw in range(jobs):
        work.update(task, x[None], np.array([0]), np.array([draw]), np.array([1]), kept)
        difference = kept[SENT][0] - u
        errors.append(difference @ difference)
        if errors[-2] > 1e-20:
            rates.append(errors[-1] / errors[-2])
    alpha = work.compressor.alpha(30)
    assert np.mean(rates) <= 1 - alpha + 0.02
    assert errors[-1] <= errors[0] * (1 - alpha) ** (jobs / 2)


# -- Reproducibility -------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["topk(0.2)", "randk(0.2)", "qsgd(4), feedback=false"])
@pytest.mark.parametrize("inner", ["gradient", "local-steps(momentum(lr=0.1), steps=3)"])
def test_batched_jobs_are_bitwise_equal_to_single_ones(text, inner):
    task = quadratic(40, workers=5, noise=0.5)
    g = np.random.default_rng(0)
    compressor, _, rest = text.partition(", ")
    work = WORK.parse(f"compressed({compressor}, {inner}{', ' + rest if rest else ''})", seed=7)
    x = g.standard_normal((5, 40))
    worker = np.arange(5)
    draw = np.array([3, 0, 9, 9, 1])
    steps = np.array([2, 3, 1, 1, 2])
    kept = work.init_state(5, x[0])
    for rows in kept.values():
        rows += np.abs(g.standard_normal(rows.shape)).astype(rows.dtype)
    alone = {name: rows.copy() for name, rows in kept.items()}
    losses, updates, message = work.coded(task, x, worker, draw, steps, kept)
    frames = message.encode()
    assert [len(frame) for frame in frames] == message.sizes.tolist()
    for j in range(5):
        at = slice(j, j + 1)
        mine = {name: rows[at] for name, rows in alone.items()}
        before = mine[SENT].copy() if SENT in mine else 0.0
        loss, update, one = work.coded(task, x[at], worker[at], draw[at], steps[at], mine)
        assert loss == losses[at]
        np.testing.assert_array_equal(update, updates[at])
        assert one.encode() == frames[at]
        np.testing.assert_array_equal(before + decode(frames[at], 40).dense()[None], update)
        for name, rows in kept.items():
            np.testing.assert_array_equal(rows[at], mine[name])


def test_random_compression_depends_on_seed_worker_and_job():
    task = quadratic(40, workers=2)
    x = np.ones((1, 40))

    def support(seed, worker, draw):
        work = compressed("randk(0.2)", seed=seed)
        job = np.array([worker]), np.array([draw]), np.array([1])
        return tuple(np.flatnonzero(work.update(task, x, *job, work.init_state(1, x[0]))[1]))

    places = [(0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1)]
    assert len({support(*place) for place in places}) == 4
    assert support(0, 1, 5) == support(0, 1, 5)


# -- What a worker sends, and what it keeps --------------------------------------------------------


def test_a_result_carries_only_the_frame_and_the_inner_state():
    task = quadratic(1000, workers=2)
    work = WORK.parse("compressed(topk(0.01), local-steps(momentum, steps=2))")
    runner = Runner(task, work)
    x = task.initial(0)
    (answer,) = runner.compute([Job(0, 1, 0, x).set_input(1, 0, 2, work.init_state(1, x))])
    assert isinstance(answer.payload, bytes)
    assert len(answer.payload) < 150 < 8000
    assert set(answer.worker_state) == {"momentum", "steps"}
    h = runner._states[1][SENT][0]
    np.testing.assert_array_equal(h, decode([answer.payload]).dense())
    assert np.count_nonzero(h) == 10
    (answer,) = runner.compute([Job(1, 1, 1, x).set_input(1, 2, 2)])
    np.testing.assert_array_equal(runner._states[1][SENT][0], h + decode([answer.payload]).dense())


def workers(work, dim=20, bandwidth=None, n=1):
    task = quadratic(dim, workers=n, noise=0.1)
    fleet = Fleet(workers=n, bandwidth=bandwidth)
    options = {"work": WORK.parse(work), "stop": Stop(steps=1), "evaluate": Evaluate(steps=1)}
    return VirtualScheduler(Experiment(task=task, algorithm=pure(), fleet=fleet, **options))


@pytest.mark.parametrize("bandwidth", [None, 1e9])
@pytest.mark.parametrize("dim", [20, LARGE_MODEL_BYTES // 8])
def test_a_cancelled_job_does_not_change_the_feedback_state(dim, bandwidth):
    made = workers(TOPK, dim, bandwidth)
    x = made.task.initial(0)
    made.assign(0, x, 0)
    first = made.pop_event(np.inf)
    np.testing.assert_array_equal(made.store.rows[SENT][0], first.payload)
    held = first.payload.copy()
    made.assign(0, x, 0)
    job = made.running_jobs()[0]
    if dim == 20 or bandwidth:  # computed, but not yet delivered
        made._wait_for_result(job)
        assert not np.array_equal(job.payload, held)
    assert made.cancel(0) == 1
    np.testing.assert_array_equal(made.store.rows[SENT][0], held)
    made.assign(0, x, 0)
    again = made.pop_event(np.inf)
    np.testing.assert_array_equal(made.store.rows[SENT][0], again.payload)
    # The method may still hold a reference to it.
    np.testing.assert_array_equal(first.payload, held)


# -- Bytes and time --------------------------------------------------------------------------------


@pytest.mark.each(9)
@pytest.mark.parametrize("dim", [50, LARGE_MODEL_BYTES // 8 + 8])
@pytest.mark.parametrize(
    ("name", "speeds"),
    [("pure", "lognormal"), ("ringmaster", "lognormal"), ("random", "lognormal(mean=0.001)")],
)
@pytest.mark.parametrize("work", [TOPK, "compressed(bernoulli(0.5))"])
def test_an_update_takes_the_time_of_its_bytes(name, speeds, work, dim):
    """An update arrives at its job's end, plus the latency, plus its size over the bandwidth."""
    latency_s = 0.01
    bandwidth = 100.0 * dim
    sizes = {}
    fleet = f"{N} {speeds} latency_s={latency_s} bandwidth={bandwidth}"
    task = quadratic(dim, workers=N, noise=0.3, seed=2)
    made = WORK.parse(work, seed=4)
    coded = made.coded

    def record_sizes(task, x, worker, draw, steps, kept):
        found = coded(task, x, worker, draw, steps, kept)
        places = zip(worker.tolist(), draw.tolist(), found[2].sizes.tolist(), strict=True)
        sizes.update({(w, t): size for w, t, size in places})
        return found

    made.coded = record_sizes
    result = run(name, made, fleet, task, steps=40)
    time_s, end_s = (get_column(result.trace, key) for key in ("time_s", "end_s"))
    jobs = result.trace[:, 1:3].astype(int)
    nbytes = np.array([sizes[worker, number] for worker, number in jobs.tolist()])
    assert len(set(nbytes.tolist())) > 1
    assert (np.diff(time_s) >= 0).all()
    due_s = end_s + latency_s + nbytes / bandwidth
    late = time_s > due_s + 1e-9  # queued behind the worker's previous update
    np.testing.assert_allclose(time_s[~late], due_s[~late], rtol=1e-12)
    assert late.any() == (name == "random" and "bernoulli" in work)
    assert late.mean() < 0.5
    for at in np.flatnonzero(late):
        before = np.flatnonzero(jobs[:at, 0] == jobs[at, 0])[-1]
        assert time_s[at] == time_s[before]
    assert result.final["bytes"] == nbytes.sum()


def test_compression_raises_throughput_on_a_slow_link():
    task = quadratic(2000, workers=N)
    fleet = f"{N} 0.001 bandwidth=16000.0"
    done = {
        work: len(offbeat.run(task, "pure(lr=0.01)", fleet, work=work, stop={"seconds": 50}).trace)
        for work in ("gradient", "compressed(identity)", "compressed(topk(0.01))")
    }
    # A model or a dense gradient takes a second to transfer, and 1% of it almost no time.
    assert done["gradient"] == 8 * 24
    assert done["compressed(identity)"] == 8 * 24
    assert 8 * 47 <= done["compressed(topk(0.01))"] <= 8 * 49


# -- Resuming and errors ---------------------------------------------------------------------------


@pytest.mark.each(2)
@pytest.mark.parametrize("work", [TOPK, "compressed(randk(0.2), local-steps(momentum, steps=2))"])
def test_a_compressed_run_resumes_and_replays_exactly(work, tmp_path):
    fleet = f"{N} lognormal(1.0) bandwidth=3000.0"
    task = "quadratic(20, noise=0.3)"
    options = {"work": work, "seed": 3}
    whole = offbeat.run(task, "random(lr=0.02)", fleet, stop={"steps": 90}, **options)
    folder = tmp_path / "run"
    offbeat.run(task, "random(lr=0.02)", fleet, stop={"steps": 31}, folder=folder, **options)
    for steps in (32, 90):
        result = offbeat.resume(folder, overrides=[f"stop.steps={steps}"])
    np.testing.assert_array_equal(result.x, whole.x)
    np.testing.assert_array_equal(result.trace, whole.trace)
    assert result.final == whole.final
    assert result.experiment.work.seed == 3
    again = offbeat.replay(folder)
    np.testing.assert_array_equal(again.x, whole.x)
    assert again.final["bytes"] == whole.final["bytes"]


@pytest.mark.parametrize("work", [TOPK, "compressed(qsgd(4), feedback=false)"])
def test_a_non_finite_update_raises_diverged(work):
    with pytest.raises(Diverged, match="not finite"):
        offbeat.run("quadratic", "pure(lr=1e150)", work=work, stop={"steps": 10**4})


@pytest.mark.parametrize(
    ("work", "expected_error"),
    [
        ("compressed(topk(0))", "greater than"),
        ("compressed(topq)", 'unknown compressor "topq"; did you mean "topk"'),
        ("compressed(topk, own-loop)", "updates of own-loop cannot be compressed"),
        ("compressed(topk, compressed(topk))", "updates of compressed cannot be compressed"),
        ("compressed(qsgd(4))", r"Use contractive\(qsgd\(s=4.*, or feedback = false"),
        ("compressed(topk, feedbak=false)", 'unknown key "feedbak"; did you mean "feedback"'),
    ],
)
def test_invalid_specs_are_refused(work, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        run("pure", work)


def test_gossip_refuses_a_compressed_update_rule():
    with pytest.raises(ConfigError, match=r"choco: gossip compresses .* method's own compressor"):
        offbeat.run("quadratic", "choco", "8", "ring", work="compressed(topk(0.1))")


class Twice(Algorithm):
    """Assigns a job of two local steps."""

    def start(self, server):
        server.assign(0, steps=2)

    def arrive(self, server, update):
        raise AssertionError


def test_a_gradient_job_with_two_steps_is_refused():
    with pytest.raises(ConfigError, match="assigned 2 local steps to workers that compute one"):
        offbeat.run("quadratic", Twice(), work=TOPK)
