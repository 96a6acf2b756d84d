"""Error-feedback rules: the papers' recursions, fixed points, noise floors and stability limits."""

import numpy as np
import pytest
import scipy.stats
from canonical import L, canonical

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.privacy import noise_for
from offbeat.algorithms.scaling import NoiseSetting, stationary
from offbeat.core.randomness import rng
from offbeat.workers.feedback import FEEDBACK
from offbeat.workers.feedback.clip21 import draw_secret_normal
from offbeat.workers.feedback.econtrol import EControl
from offbeat.workers.feedback.shift import Shift
from offbeat.workers.tasks import Quadratic, quadratic, saddle
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed, compressed
from offbeat.workers.work.contract import Gradient

TOP = "topk(4)"
RAND = "randk(4, unbiased=true)"


def run(task, feedback, compressor=TOP, lr=0.1 / L, steps=50):
    work = compressed(compressor, "gradient", feedback=feedback)
    return offbeat.run(task, f"local-sgd(lr={lr})", task.workers, work=work, stop={"steps": steps})


def iterate_rounds(task, work, lr, steps, x=None):
    """Yield the model and the workers' state after each round, without using an engine."""
    n = task.workers
    x = task.initial(0) if x is None else x
    kept = work.init_state(n, x)
    all_workers = np.arange(n)
    one = np.ones(n, int)
    for t in range(steps):
        job = np.tile(x, (n, 1)), all_workers, np.full(n, t), one
        x = x - lr * work.update(task, *job, kept)[1].mean(axis=0)
        yield x, kept


def measure_errors(
    task, feedback, compressor="topk(2)", lr=0.1 / L, steps=4000, x=None, until=1e-13
):
    """Return the distances to the optimum, until one is below ``until`` or above 1000."""
    work = (
        feedback if isinstance(feedback, Compressed) else compressed(compressor, feedback=feedback)
    )
    found = []
    for at, _ in iterate_rounds(task, work, lr, steps, x):
        found.append(np.linalg.norm(at - task.optimum))
        if not until < found[-1] < 1e3:
            break
    return np.array(found)


# -- NumPy references ------------------------------------------------------------------------------


def run_in_numpy(task, name, compressor, lr, steps):
    """Return x after ``steps`` rounds of the paper's recursion, with all workers in each."""
    n = task.workers
    d = task.dim
    c = COMPRESSORS.parse(compressor)
    x = task.initial(0)
    h, e, m, s, own = (np.zeros((n, d)) for _ in range(5))
    alpha = c.alpha(d)
    omega = c.omega(d) or 0.0
    for t in range(steps):
        address = [(0, "compress update", i, t) for i in range(n)]
        coins = np.array([rng(0, "refresh", i, t).random() for i in range(n)])[:, None]
        refresh = coins < 1 / (1 + omega)

        def C(v, address=address):
            drawn = [rng(*one) for one in address] if c.draws else None
            return c.compress(v, drawn).dense()

        g = task.gradient(np.tile(x, (n, 1)), np.arange(n), np.full(n, t))[1]
        if name in ("none", "ef14", "ef21", "econtrol"):
            v = {"none": g, "ef14": e + g, "ef21": g - h, "econtrol": alpha * e + g - h}[name]
            q = C(v)
            e = v - q if name == "ef14" else e + g - h - q
            h = h + q
            update = q if name in ("none", "ef14") else h
        elif name.startswith("ef21-sgd"):
            m = g if t == 0 else 0.9 * m + 0.1 * g
            s = m if t == 0 else 0.9 * s + 0.1 * m
            h = h + C((m if name == "ef21-sgdm" else s) - h)
            update = h
        elif name == "diana":
            q = C(g - h)
            update = h + q
            h = h + q / (1 + omega)
        elif name == "rand-diana":
            update = h + np.where(refresh, g - h, C(g - h))
            h = np.where(refresh, update, h)
        elif name == "clip-noise":
            update = clipped(g, 1.0)
        elif name == "clip21-sgd2m":
            m = 0.9 * m + 0.1 * g
            w = clipped(m - own, 1.0)
            own = own + 0.1 * w
            h = h + 0.1 * w
            update = h
        else:
            moved = x - 0.1 * g
            q = C(moved - h)
            update = x - (h + q)
            h = h + q / (1 + omega) if name == "vr-gdci" else h
        x = x - lr * update.mean(axis=0)
    return x


@pytest.mark.each(3)
@pytest.mark.parametrize("name", list(FEEDBACK))
def test_each_rule_matches_its_papers_recursion(name):
    task = canonical(noise=0.1)
    lr = 0.1 / L
    compressor = RAND if "diana" in name or "gdci" in name else TOP
    if name.startswith("clip"):
        compressor = "identity"
    ours = run(task, name, compressor, lr, 40)
    np.testing.assert_allclose(ours.x, run_in_numpy(task, name, compressor, lr, 40), rtol=1e-11)


# -- Identities ------------------------------------------------------------------------------------


def make_work(feedback, compressor=TOP):
    return Compressed(COMPRESSORS.parse(compressor), Gradient(), feedback, 0)


def run_to_end(task, work, lr=0.02, steps=60):
    *_, (x, _) = iterate_rounds(task, work, lr, steps)
    return x


def test_special_cases_of_rules_coincide():
    task = canonical(noise=0.1)
    ef21 = run_to_end(task, compressed(TOP))
    np.testing.assert_array_equal(run_to_end(task, make_work(EControl(0.0))), ef21)
    np.testing.assert_array_equal(
        run_to_end(task, compressed(TOP, feedback="ef21-sgdm(eta=1.0)")), ef21
    )
    plain = run_to_end(task, compressed("identity", feedback="none"))
    np.testing.assert_array_equal(run_to_end(task, compressed("clip(1e9)")), plain)
    for name in ("ef14", "ef21", "econtrol", "diana", "rand-diana"):
        exact = run_to_end(task, compressed("identity", feedback=name))
        np.testing.assert_allclose(exact, plain, rtol=1e-12)


@pytest.mark.parametrize("name", ["ef21-sgdm(eta=0.1)", "clip21-sgd2m(clip=1e9, beta=0.1, b=1.0)"])
def test_uncompressed_momentum_rules_are_sgd_with_momentum(name):
    task = canonical(noise=0.1)
    lr = 0.02
    x = np.zeros(20)
    m = 0.0
    all_workers = np.arange(8)
    for t in range(60):
        g = task.gradient(np.tile(x, (8, 1)), all_workers, np.full(8, t))[1].mean(axis=0)
        m = g if t == 0 and name.startswith("ef21") else 0.9 * m + 0.1 * g
        x = x - lr * m
    np.testing.assert_allclose(
        run_to_end(task, compressed("identity", feedback=name)), x, rtol=1e-12
    )


@pytest.mark.parametrize(
    ("compressor", "eta"), [("topk(4)", 0.2), ("topk(1)", 0.1), ("randk(4)", 0.1), ("sign", 0.0)]
)
def test_econtrols_virtual_iterate_follows_the_uncompressed_run(compressor, eta):
    """In every round, x - lr mean e equals uncompressed SGD with the same gradients."""
    task = canonical(noise=0.1)
    lr = 0.1 / L
    at = np.zeros(20)
    total = np.zeros(20)
    for t, (x, kept) in enumerate(
        iterate_rounds(task, make_work(EControl(eta), compressor), lr, 100)
    ):
        total += task.gradient(np.tile(at, (8, 1)), np.arange(8), np.full(8, t))[1].mean(axis=0)
        np.testing.assert_allclose(x - lr * kept["error"].mean(axis=0), -lr * total, atol=1e-11)
        at = x


@pytest.mark.parametrize("feedback", ["diana", "ef14(noise=0.1)"])
def test_feedback_uses_the_size_of_the_update_and_not_of_the_model(feedback):
    """An update of 2 d numbers makes k = 4 a smaller fraction."""
    task = quadratic(6, workers=1, spread=3)
    one = np.ones(1, int)
    made = compressed(RAND if feedback == "diana" else TOP, "scaffold(steps=2)", feedback=feedback)
    kept = made.init_state(1, np.zeros(6)) | {"common": np.zeros((1, 6))}
    update = made.update(task, np.zeros((1, 6)), 0 * one, one, 2 * one, kept)[1]
    assert update.shape == (1, 12)
    if feedback == "diana":
        np.testing.assert_allclose(kept["sent"], update * 4 / 12)


@pytest.mark.wide
def test_dianas_estimate_has_the_variance_that_omega_predicts():
    """E |mean (h + c) - mean g|^2 = omega / n^2 sum |g_i - h_i|^2, as messages are independent."""
    task = canonical()
    x = np.ones((8, 20))
    all_workers = np.arange(8)
    work = compressed(RAND, feedback="diana")
    g = task.gradient(x, all_workers, all_workers)[1]
    difference = []
    for t in range(800):
        kept = work.init_state(8, x[0])
        update = work.update(task, x, all_workers, np.full(8, t), np.ones(8, int), kept)[1]
        difference.append((update - g).mean(axis=0))
    found = np.mean(np.sum(np.square(difference), axis=1))
    assert found == pytest.approx(4 / 8**2 * np.sum(g**2), rel=0.1)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("t", "last_clip", "clipped_gd"),
    [(3.0, 2, 0.31), (1.0, 9, 0.43), (0.3, 27, 0.42), (0.1, 84, 1.1), (0.03, 269, 3.7)],
)
def test_clip21_stops_clipping_and_converges_where_plain_clipping_stalls(t, last_clip, clipped_gd):
    task = canonical()
    clipped_at = 0
    before = np.zeros((8, 20))
    run = iterate_rounds(task, compressed(f"clip({t})"), 0.1 / L, 2500)
    for k, (x, kept) in enumerate(run):  # noqa: B007
        moved = np.linalg.norm(kept["sent"] - before, axis=1).max()
        before = kept["sent"].copy()
        assert moved <= t * (1 + 1e-12)
        clipped_at = k if moved > t * (1 - 1e-9) else clipped_at
    assert abs(clipped_at - last_clip) <= 2
    assert np.linalg.norm(x - task.optimum) < 1e-12
    assert measure_errors(task, "none", f"clip({t})", steps=3000)[-1] == pytest.approx(
        clipped_gd, rel=0.05
    )


# -- Convergence and noise floors ------------------------------------------------------------------


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("feedback", "compressor", "after_100", "after_500", "rel"),
    [("ef14", "topk(4)", 0.30304, 4.69e-2, 1e-3), ("ef21", "clip(0.3)", 0.42648, 6.2625e-5, 1e-3),
     ("none", "clip(0.3)", 4.8627, 2.6672, 1e-3),
     ("econtrol(eta=0.05)", "topk(4)", 0.31805, 5.381e-5, 1e-3),
     ("econtrol(eta=0.2)", "topk(4)", 0.31522, 4.8969e-5, 1e-3),
     # The reference compresses after the step, so it is one round apart.
     ("ef21", "topk(4)", 0.28957, 3.9647e-5, 0.03),
     ("ef21-sgdm(eta=0.1)", "topk(4)", 0.10619, 2.7676e-6, 0.07)],
)  # fmt: skip
def test_convergence_matches_the_reference_values(feedback, compressor, after_100, after_500, rel):
    found = measure_errors(canonical(), feedback, compressor, steps=500)
    assert found[[99, 499]] == pytest.approx([after_100, after_500], rel=rel)


@pytest.mark.wide
@pytest.mark.parametrize(
    "feedback",
    [
        "ef21",
        "econtrol(eta=0.02)",
        "econtrol(eta=0.1)",
        "ef21-sgdm(eta=0.02)",
        "ef21-sgd2m(eta=0.1)",
    ],
)
def test_exact_gradients_lead_to_the_optimum(feedback):
    assert measure_errors(canonical(), feedback).min() < 1e-12


@pytest.mark.wide
def test_ef14_stalls_on_heterogeneous_data():
    assert measure_errors(canonical(), "ef14")[-1] == pytest.approx(8.9e-2, rel=0.3)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("feedback", "most"), [("ef21", 1.6), ("econtrol(eta=0.1)", 1.6), ("ef21-sgdm(eta=0.1)", 0.8)]
)
def test_rules_converge_up_to_their_largest_stable_learning_rate(feedback, most):
    def there(factor):
        return (
            measure_errors(canonical(), feedback, lr=factor / L, steps=1500, until=1e-6)[-1] < 1e-6
        )

    assert there(most)
    assert most == 1.6 or not there(1.5 * most)


@pytest.mark.each(13)
@pytest.mark.parametrize(
    ("feedback", "het", "floor"),
    [("none", 1.0, 0.0216), ("ef14", 1.0, 0.0298), ("ef14", 5.0, 0.1045), ("ef21", 1.0, 0.0604),
     ("ef21", 5.0, 0.0610), ("econtrol(eta=0.02)", 1.0, 0.0337),
     ("econtrol(eta=0.05)", 1.0, 0.0279), ("econtrol(eta=0.05)", 5.0, 0.0278),
     ("econtrol(eta=0.1)", 1.0, 0.0254), ("ef21-sgdm(eta=0.02)", 1.0, 0.0218),
     ("ef21-sgdm(eta=0.1)", 1.0, 0.0221), ("ef21-sgdm(eta=0.1)", 5.0, 0.0220),
     ("ef21-sgdm(eta=0.3)", 1.0, 0.0252)],
)  # fmt: skip
def test_noise_floors_match_the_reference_values(feedback, het, floor):
    """The RMS distance is measured from a start at the optimum. Only EF14's grows with ``het``."""
    task = canonical(het=het, noise=20**-0.5)
    compressor = "identity" if feedback == "none" else "topk(2)"
    found = measure_errors(task, feedback, compressor, 0.02 / L, 2500, task.optimum, until=0)
    assert floor / 1.3 < np.mean(found[500:] ** 2) ** 0.5 < floor * 1.3


@pytest.mark.wide
def test_ef21_with_momentum_has_linear_speedup():
    """Four times the workers give a quarter of |grad f|^2. Plain EF21 stays ten times higher."""

    def left(n, feedback, compressor="topk(2)"):
        task = Quadratic(np.zeros((n, 50)), np.linspace(0.2, 1, 50), noise=1.0)
        work = compressed(compressor, feedback=feedback)
        xs = [x for x, _ in iterate_rounds(task, work, 0.01, 2000)][400:]
        return np.mean(np.sum((xs * task.curvature) ** 2, axis=1))

    sgd, few, many = left(4, "none", "identity"), left(4, "ef21-sgdm"), left(16, "ef21-sgdm")
    assert few < 1.5 * sgd
    assert few / many == pytest.approx(4, rel=0.25)
    assert left(4, "ef21") > 10 * sgd


ILL_CONDITIONED = quadratic(40, workers=10, condition=100, spread=5, axes=3)
# L = 1, omega = 9
SAFE_LR = 1 / (1 + 6 * 9 / 10)
LARGE_LR = 1 / (1 + 2 * 9 / 10)


def until(feedback, lr, most, target=1e-4):
    """Return the rounds until the distance is ``target`` times the initial one, or None."""
    goal = target * np.linalg.norm(ILL_CONDITIONED.optimum)
    found = measure_errors(ILL_CONDITIONED, feedback, RAND, lr, most, until=goal)
    return len(found) if found[-1] <= goal else None


@pytest.mark.wide
def test_diana_converges_where_plain_compression_does_not():
    assert 2129 / 1.5 < until("diana", LARGE_LR, 3200) < 2129 * 1.5
    assert until("none", LARGE_LR, 1000, 0.05) is None


@pytest.mark.soak
@pytest.mark.parametrize(
    ("feedback", "rounds", "expected"),
    [
        ("none", 7000, None),
        ("diana", 7000, 4393),
        ("rand-diana", 7000, 4559),
        ("gdci(gamma=1.0)", 7000, None),
        ("vr-gdci(gamma=1.0)", 7000, 4440),
        pytest.param("diana", 200, None, marks=pytest.mark.brief),
    ],
)
def test_round_counts_at_the_safe_learning_rate_match_the_reference(feedback, rounds, expected):
    found = until(feedback, SAFE_LR, rounds)
    assert found is None if expected is None else expected / 1.5 < found < expected * 1.5


def diverges(task, work, lr=0.1 / L, steps=4000):
    """Return whether the run diverges when the rule's safety check is disabled."""
    work.feedback.check = lambda *_: None
    return not measure_errors(task, work, lr=lr, steps=steps)[-1] < 1e3


@pytest.mark.wide
def test_diana_diverges_if_shifts_learn_too_fast():
    assert diverges(ILL_CONDITIONED, make_work(Shift(2 / 10), RAND), SAFE_LR)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("compressor", "good", "bad"),
    [("topk(1)", 0.1, 0.15), ("topk(2)", 0.2, 0.3), ("topk(4)", 0.4, 0.5), ("randk(4)", 0.2, 0.4),
     ("scaled-sign", 0.9, None)],
)  # fmt: skip
def test_econtrol_diverges_above_a_limit_on_eta(compressor, good, bad):
    assert not diverges(canonical(), make_work(EControl(good), compressor), steps=1500)
    assert bad is None or diverges(canonical(), make_work(EControl(bad), compressor))


@pytest.mark.parametrize(
    ("compressor", "feedback", "expected_error"),
    [
        (TOP, "econtrol(eta=0.5)", "diverges with topk.* Use at most 0.4"),
        ("randk(4)", "econtrol(eta=0.3)", "Use at most 0.2"),
        (RAND, "ef21-sgdm", "would not converge. Use contractive"),
        (RAND, "ef14", "would not converge"),
        (TOP, "diana", "shifts learn from unbiased messages"),
        (RAND, "diana(a=0.5)", "is above 1 / .1 . omega. = 0.2"),
        (TOP, "clip21-sgd2m", "Use the compressor identity, not topk"),
        ("threshold(0.1)", "econtrol", "alpha of threshold.* is not known. Set econtrol's eta"),
        (TOP, "ef22", 'unknown feedback "ef22"; did you mean "ef21"'),
    ],
)
def test_combinations_that_would_not_converge_are_refused(compressor, feedback, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        run(canonical(), feedback, compressor)


# -- Clipping, skewed noise, privacy ---------------------------------------------------------------


class Skewed(Task):
    """(x - i)^2 / 2 with the gradient noise 10 (B / 0.1 - 1), where B is Bernoulli(0.1)."""

    workers = 8
    dim = 1
    hit = np.random.default_rng(0).random((8, 3000, 1)) < 0.1

    def initial(self, seed):
        return np.zeros(1)

    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), x - worker[:, None] + 10 * (self.hit[worker, draw] / 0.1 - 1)

    def evaluate(self, x):
        return {}


@pytest.mark.wide
def test_clip21_follows_the_median_of_skewed_noise_and_two_momenta_the_mean():
    def bias(work):
        xs = [x[0] for x, _ in iterate_rounds(Skewed(), work, 0.01, 3000)]
        return abs(np.mean(xs[2000:]) - 3.5)

    clip21 = bias(compressed("clip(1.0)"))
    momenta = compressed("identity", feedback="clip21-sgd2m(clip=1.0, beta=0.02, b=0.1)")
    assert clip21 > 5
    assert bias(momenta) < clip21 / 10


def test_privacy_noise_stays_out_of_the_workers_estimate():
    """The server's estimate drifts from the workers' by b s sqrt(T / n) per coordinate."""

    def difference(noise):
        feedback = f"clip21-sgd2m(clip=1e6, beta=0.1, b=0.1, noise={noise}, seeded=true)"
        task = quadratic(400, workers=20, seed=1)
        *_, (_, kept) = iterate_rounds(task, compressed("identity", feedback=feedback), 0.0, 100)
        return np.mean((kept["sent"] - kept["own"]).mean(axis=0) ** 2) ** 0.5

    assert difference(0.0) == 0
    assert difference(2.0) == pytest.approx(0.1 * 2.0 * (100 / 20) ** 0.5, rel=0.1)


@pytest.mark.parametrize("name", ["clip-noise", "clip21-sgd2m"])
def test_only_seeded_noise_repeats_and_it_reports_no_epsilon(name, tmp_path):
    def run(option, **options):
        work = compressed("identity", feedback=f"{name}(noise=1.0{option})")
        return offbeat.run(canonical(), "local-sgd", 8, work=work, stop={"steps": 2}, **options)

    secret = run("", folder=tmp_path)
    assert "epsilon" in secret.final
    assert not np.isin(secret.x, run("").x).any()
    assert "noise was never stored" in offbeat.replay(tmp_path, task=canonical()).notes[-1]
    seeded = run(", seeded=true")
    assert "epsilon" not in seeded.final
    np.testing.assert_array_equal(seeded.x, run(", seeded=true").x)


def test_secret_noise_is_standard_normal():
    noise = draw_secret_normal(2, 100_000)
    assert scipy.stats.kstest(noise.ravel(), "norm").pvalue > 1e-9
    assert abs(np.corrcoef(noise)[0, 1]) < 0.02  # six standard deviations


def test_spent_privacy_is_reported_as_epsilon():
    noise = noise_for(3.0, 50, 1.0, 1e-5)
    work = compressed("identity", feedback=f"clip21-sgd2m(noise={noise})")
    result = offbeat.run(canonical(), "local-sgd(lr=0.02)", 8, work=work, stop={"steps": 50})
    assert result.final["epsilon"] == pytest.approx(3.0)
    epsilons = result.column("epsilon")
    assert (np.diff(epsilons) > 0).all()
    assert epsilons[0] == 0
    with pytest.raises(ConfigError, match="epsilon assumes one shard per worker"):
        offbeat.run(canonical(), "local-sgd(sample_shards=true)", 8, work=work)


# -- Saddle points ---------------------------------------------------------------------------------


def count_rounds_to_escape(compressor, feedback):
    """Return the rounds until x_0 has left the saddle at 0, or None."""
    task = saddle(100, workers=1, noise=0.0)
    work = compressed(compressor, feedback=feedback)
    found = (
        t for t, (x, _) in enumerate(iterate_rounds(task, work, 0.01, 4000)) if abs(x[0]) > 0.4
    )
    return next(found, None)


@pytest.mark.wide
def test_noise_escapes_a_saddle_nearly_as_fast_with_compression():
    noisy = "ef14(noise=0.01, reset=100)"
    whole = count_rounds_to_escape("identity", noisy)
    few = count_rounds_to_escape("randk(5)", noisy)
    assert few < 1.6 * whole
    assert count_rounds_to_escape("randk(5)", "ef14") is None


def test_ef14_reset_counts_jobs_and_not_local_steps():
    """With a constant update, the error repeats with a period of two jobs."""
    work = compressed("topk(1)", "local-steps(sgd(0.1), steps=4)", feedback="ef14(reset=2)")
    task = quadratic(6, workers=1, spread=3)
    x = np.zeros((1, 6))
    one = np.ones(1, int)
    kept = work.init_state(1, x[0])
    left = []
    for t in range(4):
        work.update(task, x, 0 * one, 4 * t * one, 4 * one, kept)
        left.append(np.linalg.norm(kept["error"]))
    assert left[:2] == left[2:]
    assert left[0] < left[1]


# -- Stationary noise ------------------------------------------------------------------------------


@pytest.mark.wide
@pytest.mark.parametrize(("sigma", "steps"), [(1.0, 2000), (4.0, 5000)])
def test_stationary_loss_matches_the_closed_forms(sigma, steps):
    """Stationary loss of SGD, DCSGD and mean signs at curvature 1; slopes 2, 2, 1 in sigma."""
    task = Quadratic(np.zeros((4, 80)), noise=sigma)
    d = 80
    laws = {
        "identity": stationary(0.01, sigma, d, NoiseSetting(workers=4)),
        "randk(20, unbiased=true)": stationary(0.01, sigma, d, NoiseSetting(workers=4, omega=3)),
        "sign": stationary(0.01, sigma, d, NoiseSetting(workers=4), sign=True),
    }
    for compressor, law in laws.items():
        work = compressed(compressor, feedback="none")
        many = steps if compressor == "sign" else 1500
        xs = [x for x, _ in iterate_rounds(task, work, 0.01, many)][many // 5 :]
        assert np.mean(np.square(xs)) * d / 2 == pytest.approx(law, rel=0.12)


class HeavyTailed(Task):
    """|x|^2 / 2, whose gradient noise is Student's t: at nu = 1 it has no mean."""

    workers = 4
    dim = 20

    def __init__(self, nu):
        self.noise = np.random.default_rng(0).standard_t(nu, (4, 3000, 20))

    def initial(self, seed):
        return np.zeros(20)

    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), x + self.noise[worker, draw]

    def evaluate(self, x):
        return {}


@pytest.mark.wide
def test_sign_compression_withstands_heavy_tailed_noise():
    def left(nu, compressor):
        work = compressed(compressor, feedback="none")
        xs = [x for x, _ in iterate_rounds(HeavyTailed(nu), work, 0.01, 3000)][500:]
        return np.mean(np.square(xs)) * 20 / 2

    assert left(1.0, "sign") == pytest.approx(0.0196, rel=0.3)
    assert left(2.0, "sign") == pytest.approx(0.0173, rel=0.3)
    assert left(1.0, "identity") > 100 * left(1.0, "sign")
