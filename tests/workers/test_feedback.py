"""Feedback rules: the papers' recursions, their fixed points, floors and ceilings."""

import numpy as np
import pytest
from canonical import L, canonical

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.privacy import noise_for
from offbeat.algorithms.scaling import NoiseSetting, stationary
from offbeat.core.randomness import rng
from offbeat.workers.feedback import FEEDBACK
from offbeat.workers.feedback.econtrol import EControl
from offbeat.workers.feedback.shift import Shift
from offbeat.workers.tasks import Quadratic, quadratic, saddle
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed, compressed
from offbeat.workers.work.contract import Gradient

TOP, RAND = "topk(4)", "randk(4, unbiased=true)"


def run(task, feedback, compressor=TOP, lr=0.1 / L, steps=50):
    work = compressed(compressor, "gradient", feedback=feedback)
    return offbeat.run(task, f"local-sgd(lr={lr})", task.workers, work=work, stop={"steps": steps})


def rounds(task, work, lr, steps, x=None):
    """x after each round of all workers, and what they keep: as ``run``, without the engine."""
    n, x = task.workers, task.initial(0) if x is None else x
    kept, who, one = work.keep(n, x), np.arange(n), np.ones(n, int)
    for t in range(steps):
        job = np.tile(x, (n, 1)), who, np.full(n, t), one
        x = x - lr * work.update(task, *job, kept)[1].mean(axis=0)
        yield x, kept


def errors(task, feedback, compressor="topk(2)", lr=0.1 / L, steps=4000, x=None, until=1e-13):
    """Distances to the optimum, until one is so small or too large."""
    work = (
        feedback if isinstance(feedback, Compressed) else compressed(compressor, feedback=feedback)
    )
    found = []
    for at, _ in rounds(task, work, lr, steps, x):
        found.append(np.linalg.norm(at - task.optimum))
        if not until < found[-1] < 1e3:
            break
    return np.array(found)


# -- Twenty lines of numpy -------------------------------------------------------------------------


def by_hand(task, name, compressor, lr, steps):
    """x after so many steps of the paper's recursion, all workers in every round."""
    n, d, c = task.workers, task.dim, COMPRESSORS.parse(compressor)
    x = task.initial(0)
    h, e, m, s, own = (np.zeros((n, d)) for _ in range(5))
    alpha, omega = c.alpha(d), c.omega(d) or 0.0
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
            update, h = h + q, h + q / (1 + omega)
        elif name == "rand-diana":
            update = h + np.where(refresh, g - h, C(g - h))
            h = np.where(refresh, update, h)
        elif name == "clip-noise":
            update = clipped(g, 1.0)
        elif name == "clip21-sgd2m":
            m = 0.9 * m + 0.1 * g
            w = clipped(m - own, 1.0)
            own, h = own + 0.1 * w, h + 0.1 * w
            update = h
        else:
            moved = x - 0.1 * g
            q = C(moved - h)
            update = x - (h + q)
            h = h + q / (1 + omega) if name == "vr-gdci" else h
        x = x - lr * update.mean(axis=0)
    return x


@pytest.mark.parametrize("name", list(FEEDBACK))
def test_each_is_its_papers_recursion(name):
    task, lr = canonical(noise=0.1), 0.1 / L
    compressor = RAND if "diana" in name or "gdci" in name else TOP
    if name.startswith("clip"):
        compressor = "identity"
    ours = run(task, name, compressor, lr, 40)
    np.testing.assert_allclose(ours.x, by_hand(task, name, compressor, lr, 40), rtol=1e-11)


# -- Identities ------------------------------------------------------------------------------------


def works(feedback, compressor=TOP):
    return Compressed(COMPRESSORS.parse(compressor), Gradient(), feedback, 0)


def last(task, work, lr=0.02, steps=60):
    *_, (x, _) = rounds(task, work, lr, steps)
    return x


def test_at_its_zero_setting_each_is_another():
    task = canonical(noise=0.1)
    ef21 = last(task, compressed(TOP))
    np.testing.assert_array_equal(last(task, works(EControl(0.0))), ef21)
    np.testing.assert_array_equal(last(task, compressed(TOP, feedback="ef21-sgdm(eta=1.0)")), ef21)
    plain = last(task, compressed("identity", feedback="none"))
    np.testing.assert_array_equal(last(task, compressed("clip(1e9)")), plain)
    for name in ("ef14", "ef21", "econtrol", "diana", "rand-diana"):
        exact = last(task, compressed("identity", feedback=name))
        np.testing.assert_allclose(exact, plain, rtol=1e-12)


@pytest.mark.parametrize("name", ["ef21-sgdm(eta=0.1)", "clip21-sgd2m(clip=1e9, beta=0.1, b=1.0)"])
def test_whole_messages_of_a_momentum_are_sgd_with_it(name):
    task, lr = canonical(noise=0.1), 0.02
    x, m, who = np.zeros(20), 0.0, np.arange(8)
    for t in range(60):
        g = task.gradient(np.tile(x, (8, 1)), who, np.full(8, t))[1].mean(axis=0)
        m = g if t == 0 and name.startswith("ef21") else 0.9 * m + 0.1 * g
        x = x - lr * m
    np.testing.assert_allclose(last(task, compressed("identity", feedback=name)), x, rtol=1e-12)


@pytest.mark.parametrize(
    ("compressor", "eta"), [("topk(4)", 0.2), ("topk(1)", 0.1), ("randk(4)", 0.1), ("sign", 0.0)]
)
def test_what_econtrol_owes_follows_the_uncompressed_run(compressor, eta):
    """x - lr mean e makes the uncompressed steps, with the same gradients, at every round."""
    task, lr, at, total = canonical(noise=0.1), 0.1 / L, np.zeros(20), np.zeros(20)
    for t, (x, kept) in enumerate(rounds(task, works(EControl(eta), compressor), lr, 100)):
        total += task.gradient(np.tile(at, (8, 1)), np.arange(8), np.full(8, t))[1].mean(axis=0)
        np.testing.assert_allclose(x - lr * kept["error"].mean(axis=0), -lr * total, atol=1e-11)
        at = x


@pytest.mark.parametrize("feedback", ["diana", "ef14(noise=0.1)"])
def test_feedback_goes_by_the_length_of_updates(feedback):
    """Where these are of 2 d numbers, 4 of them are a smaller share."""
    task, one = quadratic(6, workers=1, spread=3), np.ones(1, int)
    made = compressed(RAND if feedback == "diana" else TOP, "scaffold(steps=2)", feedback=feedback)
    kept = made.keep(1, np.zeros(6)) | {"common": np.zeros((1, 6))}
    update = made.update(task, np.zeros((1, 6)), 0 * one, one, 2 * one, kept)[1]
    assert update.shape == (1, 12)
    if feedback == "diana":
        np.testing.assert_allclose(kept["sent"], update * 4 / 12)


@pytest.mark.wide
def test_the_estimate_of_a_shift_has_the_variance_that_omega_says():
    """E |mean (h + c) - mean g|^2 = omega / n^2 sum |g_i - h_i|^2, as messages are independent."""
    task, x, who = canonical(), np.ones((8, 20)), np.arange(8)
    work, g, apart = compressed(RAND, feedback="diana"), task.gradient(x, who, who)[1], []
    for t in range(800):
        kept = work.keep(8, x[0])
        update = work.update(task, x, who, np.full(8, t), np.ones(8, int), kept)[1]
        apart.append((update - g).mean(axis=0))
    found = np.mean(np.sum(np.square(apart), axis=1))
    assert found == pytest.approx(4 / 8**2 * np.sum(g**2), rel=0.1)


@pytest.mark.each(5)
@pytest.mark.parametrize(
    ("t", "last_clip", "clipped_gd"),
    [(3.0, 2, 0.31), (1.0, 9, 0.43), (0.3, 27, 0.42), (0.1, 84, 1.1), (0.03, 269, 3.7)],
)
def test_clip21_stops_clipping_and_reaches_what_clipping_does_not(t, last_clip, clipped_gd):
    task, clipped_at, before = canonical(), 0, np.zeros((8, 20))
    run = rounds(task, compressed(f"clip({t})"), 0.1 / L, 2500)
    for k, (x, kept) in enumerate(run):  # noqa: B007
        moved = np.linalg.norm(kept["sent"] - before, axis=1).max()
        before = kept["sent"].copy()
        assert moved <= t * (1 + 1e-12)
        clipped_at = k if moved > t * (1 - 1e-9) else clipped_at
    assert abs(clipped_at - last_clip) <= 2
    assert np.linalg.norm(x - task.optimum) < 1e-12
    assert errors(task, "none", f"clip({t})", steps=3000)[-1] == pytest.approx(clipped_gd, rel=0.05)


# -- Who reaches the optimum, and who sits on which floor ------------------------------------------


@pytest.mark.parametrize(
    ("feedback", "compressor", "after_100", "after_500", "rel"),
    [("ef14", "topk(4)", 0.30304, 4.69e-2, 1e-3), ("ef21", "clip(0.3)", 0.42648, 6.2625e-5, 1e-3),
     ("none", "clip(0.3)", 4.8627, 2.6672, 1e-3),
     ("econtrol(eta=0.05)", "topk(4)", 0.31805, 5.381e-5, 1e-3),
     ("econtrol(eta=0.2)", "topk(4)", 0.31522, 4.8969e-5, 1e-3),
     # Theirs compress after the step, from the first gradient on: a round apart.
     ("ef21", "topk(4)", 0.28957, 3.9647e-5, 0.03),
     ("ef21-sgdm(eta=0.1)", "topk(4)", 0.10619, 2.7676e-6, 0.07)],
)  # fmt: skip
def test_each_goes_the_way_that_is_known(feedback, compressor, after_100, after_500, rel):
    found = errors(canonical(), feedback, compressor, steps=500)
    assert found[[99, 499]] == pytest.approx([after_100, after_500], rel=rel)


@pytest.mark.each(5)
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
    assert errors(canonical(), feedback).min() < 1e-12


@pytest.mark.wide
def test_ef14_alone_never_gets_there():
    assert errors(canonical(), "ef14")[-1] == pytest.approx(8.9e-2, rel=0.3)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("feedback", "most"), [("ef21", 1.6), ("econtrol(eta=0.1)", 1.6), ("ef21-sgdm(eta=0.1)", 0.8)]
)
def test_large_steps_that_still_converge(feedback, most):
    def there(factor):
        return errors(canonical(), feedback, lr=factor / L, steps=1500, until=1e-6)[-1] < 1e-6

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
def test_noise_leaves_a_floor(feedback, het, floor):
    """Root mean square distance, from the optimum on: only EF14's grows with heterogeneity."""
    task, compressor = (
        canonical(het=het, noise=20**-0.5),
        "identity" if feedback == "none" else "topk(2)",
    )
    found = errors(task, feedback, compressor, 0.02 / L, 2500, task.optimum, until=0)
    assert floor / 1.3 < np.mean(found[500:] ** 2) ** 0.5 < floor * 1.3


@pytest.mark.wide
def test_momentum_averages_over_workers_as_sgd_does():
    """Four times the workers, a quarter of |grad f|^2; without it EF21 stays ten times above."""

    def left(n, feedback, compressor="topk(2)"):
        task = Quadratic(np.zeros((n, 50)), np.linspace(0.2, 1, 50), noise=1.0)
        work = compressed(compressor, feedback=feedback)
        xs = [x for x, _ in rounds(task, work, 0.01, 2000)][400:]
        return np.mean(np.sum((xs * task.curvature) ** 2, axis=1))

    sgd, few, many = left(4, "none", "identity"), left(4, "ef21-sgdm"), left(16, "ef21-sgdm")
    assert few < 1.5 * sgd
    assert few / many == pytest.approx(4, rel=0.25)
    assert left(4, "ef21") > 10 * sgd


QA = quadratic(40, workers=10, condition=100, spread=5, axes=3)
SAFE, BOLD = 1 / (1 + 6 * 9 / 10), 1 / (1 + 2 * 9 / 10)  # L = 1, omega = 9


def until(feedback, lr, most, target=1e-4):
    """Rounds until the distance is so small a part of that at the start."""
    goal = target * np.linalg.norm(QA.optimum)
    found = errors(QA, feedback, RAND, lr, most, until=goal)
    return len(found) if found[-1] <= goal else None


@pytest.mark.wide
def test_shifts_that_learn_reach_the_optimum():
    assert 2129 / 1.5 < until("diana", BOLD, 3200) < 2129 * 1.5
    assert until("none", BOLD, 1000, 0.05) is None


@pytest.mark.soak
@pytest.mark.parametrize(
    ("feedback", "known"),
    [("none", None), ("diana", 4393), ("rand-diana", 4559), ("gdci(gamma=1.0)", None),
     ("vr-gdci(gamma=1.0)", 4440)],
)  # fmt: skip
def test_safe_steps_take_the_rounds_that_are_known(feedback, known):
    found = until(feedback, SAFE, 7000)
    assert found is None if known is None else known / 1.5 < found < known * 1.5


def blows_up(task, work, lr=0.1 / L, steps=4000):
    """Were it not refused."""
    work.feedback.check = lambda *_: None
    return not errors(task, work, lr=lr, steps=steps)[-1] < 1e3


@pytest.mark.wide
def test_shifts_that_learn_too_fast_diverge():
    assert blows_up(QA, works(Shift(2 / 10), RAND), SAFE)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("compressor", "good", "bad"),
    [("topk(1)", 0.1, 0.15), ("topk(2)", 0.2, 0.3), ("topk(4)", 0.4, 0.5), ("randk(4)", 0.2, 0.4),
     ("scaled-sign", 0.9, None)],
)  # fmt: skip
def test_the_feedback_of_econtrol_has_a_ceiling(compressor, good, bad):
    assert not blows_up(canonical(), works(EControl(good), compressor), steps=1500)
    assert bad is None or blows_up(canonical(), works(EControl(bad), compressor))


@pytest.mark.parametrize(
    ("compressor", "feedback", "said"),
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
def test_what_would_not_converge_is_refused(compressor, feedback, said):
    with pytest.raises(ConfigError, match=said):
        run(canonical(), feedback, compressor)


# -- Clipping, skewed noise, privacy ---------------------------------------------------------------


class Skewed(Task):
    """(x - i)^2 / 2 whose gradient noise is 10 (B / 0.1 - 1), B of probability 0.1."""

    workers, dim = 8, 1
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
        xs = [x[0] for x, _ in rounds(Skewed(), work, 0.01, 3000)]
        return abs(np.mean(xs[2000:]) - 3.5)

    clip21 = bias(compressed("clip(1.0)"))
    momenta = compressed("identity", feedback="clip21-sgd2m(clip=1.0, beta=0.02, b=0.1)")
    assert clip21 > 5
    assert bias(momenta) < clip21 / 10


def test_noise_stays_out_of_the_workers_estimate():
    """Server's less workers' mean: a random walk of b s sqrt(T / n) a coordinate."""

    def apart(noise):
        feedback = f"clip21-sgd2m(clip=1e6, beta=0.1, b=0.1, noise={noise})"
        task = quadratic(400, workers=20, seed=1)
        *_, (_, kept) = rounds(task, compressed("identity", feedback=feedback), 0.0, 100)
        return np.mean((kept["sent"] - kept["own"]).mean(axis=0) ** 2) ** 0.5

    assert apart(0.0) == 0
    assert apart(2.0) == pytest.approx(0.1 * 2.0 * (100 / 20) ** 0.5, rel=0.1)


def test_spent_privacy_is_told():
    noise = noise_for(3.0, 50, 1.0, 1e-5)
    work = compressed("identity", feedback=f"clip21-sgd2m(noise={noise})")
    result = offbeat.run(canonical(), "local-sgd(lr=0.02)", 8, work=work, stop={"steps": 50})
    assert result.final["epsilon"] == pytest.approx(3.0)
    told = result.column("epsilon")
    assert (np.diff(told) > 0).all()
    assert told[0] == 0
    with pytest.raises(ConfigError, match="epsilon assumes one shard per worker"):
        offbeat.run(canonical(), "local-sgd(sample_shards=true)", 8, work=work)


# -- Saddle points ---------------------------------------------------------------------------------


def escape(compressor, feedback):
    """Rounds until x_0 has left the saddle at 0."""
    task, work = saddle(100, workers=1, noise=0.0), compressed(compressor, feedback=feedback)
    found = (t for t, (x, _) in enumerate(rounds(task, work, 0.01, 4000)) if abs(x[0]) > 0.4)
    return next(found, None)


@pytest.mark.wide
def test_noise_escapes_a_saddle_compressed_as_soon_as_whole():
    noisy = "ef14(noise=0.01, reset=100)"
    whole, few = escape("identity", noisy), escape("randk(5)", noisy)
    assert few < 1.6 * whole
    assert escape("randk(5)", "ef14") is None


def test_errors_are_forgotten_every_so_many_jobs_whatever_their_steps():
    """The same update again and again: of two jobs the first leaves always the same error."""
    work = compressed("topk(1)", "local-steps(sgd(0.1), steps=4)", feedback="ef14(reset=2)")
    task, x, one = quadratic(6, workers=1, spread=3), np.zeros((1, 6)), np.ones(1, int)
    kept, left = work.keep(1, x[0]), []
    for t in range(4):
        work.update(task, x, 0 * one, 4 * t * one, 4 * one, kept)
        left.append(np.linalg.norm(kept["error"]))
    assert left[:2] == left[2:]
    assert left[0] < left[1]


# -- Laws of noise ---------------------------------------------------------------------------------


@pytest.mark.wide
@pytest.mark.parametrize(("sigma", "steps"), [(1.0, 2000), (4.0, 5000)])
def test_noise_leaves_what_the_laws_say(sigma, steps):
    """Stationary loss of SGD, DCSGD and mean signs at curvature 1; slopes 2, 2, 1 in sigma."""
    task, d = Quadratic(np.zeros((4, 80)), noise=sigma), 80
    laws = {
        "identity": stationary(0.01, sigma, d, NoiseSetting(workers=4)),
        "randk(20, unbiased=true)": stationary(0.01, sigma, d, NoiseSetting(workers=4, omega=3)),
        "sign": stationary(0.01, sigma, d, NoiseSetting(workers=4), sign=True),
    }
    for compressor, law in laws.items():
        work = compressed(compressor, feedback="none")
        many = steps if compressor == "sign" else 1500
        xs = [x for x, _ in rounds(task, work, 0.01, many)][many // 5 :]
        assert np.mean(np.square(xs)) * d / 2 == pytest.approx(law, rel=0.12)


class HeavyTailed(Task):
    """|x|^2 / 2, whose gradient noise is Student's t: at nu = 1 it has no mean."""

    workers, dim = 4, 20

    def __init__(self, nu):
        self.noise = np.random.default_rng(0).standard_t(nu, (4, 3000, 20))

    def initial(self, seed):
        return np.zeros(20)

    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), x + self.noise[worker, draw]

    def evaluate(self, x):
        return {}


@pytest.mark.wide
def test_signs_bear_heavy_tails():
    def left(nu, compressor):
        work = compressed(compressor, feedback="none")
        xs = [x for x, _ in rounds(HeavyTailed(nu), work, 0.01, 3000)][500:]
        return np.mean(np.square(xs)) * 20 / 2

    assert left(1.0, "sign") == pytest.approx(0.0196, rel=0.3)
    assert left(2.0, "sign") == pytest.approx(0.0173, rel=0.3)
    assert left(1.0, "identity") > 100 * left(1.0, "sign")
