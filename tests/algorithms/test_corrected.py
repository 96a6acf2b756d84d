"""Drift-corrected methods, which have their own update rule: references, rates and errors."""

import numpy as np
import pytest
from canonical import L, canonical

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.server import Cohorts, scaffnew, scaffold, tamuna
from offbeat.algorithms.server.ist import KEYS, dealt
from offbeat.algorithms.server.tamuna import Tamuna, owned
from offbeat.core.randomness import rng
from offbeat.workers.tasks import quadratic


def make_quadratic(n=10, d=40, condition=100, seed=0):
    return quadratic(d, workers=n, condition=condition, spread=5, axes=3, seed=seed)


def run(task, method, steps=None, **more):
    return offbeat.run(task, method, task.workers, **{"stop": {"steps": steps}} | more)


def rounds(task, method, max_rounds, target=1e-8, every=1):
    """Return the rounds until the squared error is ``target`` times its initial value."""
    stop = {"steps": max_rounds, "distance2": target * float(task.optimum @ task.optimum)}
    result = run(task, method, stop=stop, evaluate={"steps": every})
    assert result.reason != "steps"
    return result.final["step"]


# -- Scaffnew --------------------------------------------------------------------------------------


@pytest.mark.parametrize("condition", [100, 1000, pytest.param(10_000, marks=pytest.mark.soak)])
def test_scaffnew_needs_fewer_rounds_by_the_square_root_of_kappa(condition):
    task = make_quadratic(condition=condition)
    root = condition**0.5
    descent = np.log(1e-8) / (2 * np.log(1 - 1 / condition))  # rounds of gradient descent
    assert rounds(task, scaffnew(lr=1.0, p=1 / root), int(10 * root)) < 1.2 * descent / root


def run_scaffnew_in_numpy(task, lr, p, count):
    """Run ``count`` rounds, and return the model, h and the number of local steps."""
    n = task.workers
    d = task.dim
    x = np.zeros(d)
    h = np.zeros((n, d))
    drawn = 0
    for k in range(count):
        y = np.tile(x, (n, 1))
        for _ in range(rng(0, "coin", 0, k).geometric(p)):
            y = y - lr * (task.gradient(y, np.arange(n), np.full(n, drawn))[1] - h)
            drawn += 1
        x = y.mean(axis=0)
        h = h + p / lr * (x - y)
    return x, h, drawn


def test_scaffnew_matches_a_numpy_loop():
    task = quadratic(5, workers=4, noise=0.3, condition=5)
    ours = run(task, scaffnew(0.3, 0.4), 20)
    np.testing.assert_allclose(ours.x, run_scaffnew_in_numpy(task, 0.3, 0.4, 20)[0], rtol=1e-10)


def test_scaffnew_contracts_as_proven():
    """n |x - x*|^2 + (lr / p)^2 sum |h_i - grad f_i(x*)|^2 contracts by 1 - min(lr mu, p^2)."""
    task = make_quadratic(n=8, d=10, condition=50)
    lr = 1.0
    p = 0.15
    at_optimum = np.tile(task.optimum, (8, 1)), np.arange(8), np.zeros(8, int)
    ends = task.gradient(*at_optimum)[1]
    left = []
    for count in (0, 60):
        x, h, steps = run_scaffnew_in_numpy(task, lr, p, count)
        distance = 8 * np.sum((x - task.optimum) ** 2)
        left.append(distance + (lr / p) ** 2 * np.sum((h - ends) ** 2))
    assert left[1] / left[0] < (1 - min(lr / 50, p**2)) ** steps < 1e-2


def test_at_p_1_scaffnew_is_gradient_descent():
    task = make_quadratic()
    ours = run(task, scaffnew(lr=1.0, p=1.0), 30)
    plain = run(task, "local-sgd(lr=1.0)", 30)
    np.testing.assert_allclose(ours.x, plain.x, rtol=1e-12, atol=1e-12)


class StateRecorder:
    """Records the workers' state whenever a job is committed."""

    def __init__(self, monkeypatch):
        from offbeat.runtime.server.scheduler import JobScheduler

        self.sums = []
        arrived = JobScheduler._commit

        def seen(ledger, job):
            arrived(ledger, job)
            self.worker_state = ledger.store.rows
            if not ledger.outstanding:
                self.sums.append(np.abs(ledger.store.rows["h"].sum(axis=0)).max())

        monkeypatch.setattr(JobScheduler, "_commit", seen)


@pytest.mark.each(9)
@pytest.mark.each(3)
@pytest.mark.parametrize("method", [scaffnew(1.0, 0.2), tamuna(1.0, 0.2, cohort=6, owners=3)])
@pytest.mark.parametrize("outage", [False, True])
def test_control_variates_sum_to_zero_and_find_the_gradients_at_the_optimum(
    method, outage, monkeypatch
):
    task = make_quadratic(n=8, d=10, condition=20)
    recorder = StateRecorder(monkeypatch)
    spans = [offbeat.Outage(worker=2, from_s=30.0, to_s=60.0)] if outage else []
    fleet = offbeat.Fleet(workers=8, speeds="1..3", outages=spans, on_outage="lose")
    result = offbeat.run(task, method, fleet, stop={"steps": 600})
    assert result.final["distance2"] < 1e-16
    if type(method).__name__ == "Scaffnew":
        assert max(recorder.sums) < 1e-10
        at_optimum = np.tile(task.optimum, (8, 1)), np.arange(8), np.zeros(8, int)
        np.testing.assert_allclose(
            recorder.worker_state["h"], task.gradient(*at_optimum)[1], atol=1e-6
        )


@pytest.mark.wide
def test_uncorrected_local_steps_miss_the_optimum():
    """The workers' curvatures differ. If they were equal, plain averaging would be exact."""
    task = canonical()
    lr = 0.5 / L
    work = f"local-steps(sgd(lr={lr}), steps=10)"
    assert (
        offbeat.run(task, "local-sgd", 8, work=work, stop={"steps": 600}).final["distance2"] > 0.1
    )
    assert run(task, scaffnew(lr, 0.1), 600).final["distance2"] < 1e-12


# -- TAMUNA ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("cohort", "owners", "d"), [(8, 3, 20), (6, 6, 10), (5, 2, 3)])
def test_each_coordinate_has_the_requested_number_of_owners(cohort, owners, d):
    held = [owned(row, cohort, owners, d) for row in range(cohort)]
    assert (np.bincount(np.concatenate(held), minlength=d) == owners).all()
    assert max(map(len, held)) <= -(-owners * d // cohort)


def test_tamuna_matches_a_numpy_loop():
    """With the paper's template: column j has ones in the rows s j, ..., s j + s - 1 modulo c."""
    n = 6
    c = 4
    s = 3
    d = 5
    lr = 0.3
    p = 0.4
    eta = 0.2
    task = quadratic(d, workers=n, noise=0.3, condition=5)
    ours = run(task, tamuna(lr, p, eta=eta, cohort=c, owners=s), 20)
    template = np.zeros((c, d))
    for j in range(d):
        template[(s * j + np.arange(s)) % c, j] = 1
    x = np.zeros(d)
    h = np.zeros((n, d))
    drawn = np.zeros(n, int)
    for k in range(20):
        q = template[rng(0, "owners", 0, k).permutation(c)]
        there = np.sort(rng(0, "cohort", 0, k).choice(n, c, replace=False))
        y = np.tile(x, (c, 1))
        for _ in range(rng(0, "coin", 0, k).geometric(p)):
            y = y - lr * (task.gradient(y, there, drawn[there])[1] - h[there])
            drawn[there] += 1
        x = (q * y).sum(axis=0) / s
        h[there] += eta / lr * q * (x - y)
    np.testing.assert_allclose(ours.x, x, rtol=1e-10)


@pytest.mark.soak
def test_tamuna_traffic_is_u_shaped_in_the_number_of_owners():
    task = make_quadratic(n=50, d=60)
    sent = []
    for owners in (50, 10, 2):
        method = tamuna(1.0, min(1, (50 / (owners * 100)) ** 0.5), cohort=50, owners=owners)
        sent.append(rounds(task, method, 3000, every=10) * -(-owners * 60 // 50))
    assert sent[1] < 0.8 * sent[0] < sent[0] < 0.8 * sent[2]


def test_tamuna_without_sparsity_is_scaffnew():
    task = make_quadratic(n=6)
    options = {"seed": 3}
    ours = run(task, tamuna(1.0, 0.3, eta=0.3, cohort=6, owners=6), 40, **options)
    np.testing.assert_allclose(ours.x, run(task, scaffnew(1.0, 0.3), 40, **options).x, rtol=1e-10)


@pytest.mark.wide
def test_tamuna_needs_the_reference_number_of_rounds():
    task = make_quadratic(n=20, d=20, condition=1000)
    found = rounds(task, tamuna(1.0, 0.1, cohort=8, owners=3), 4000, 1e-10, every=20)
    assert 1896 / 1.5 < found < 1896 * 1.5


class Late(Tamuna):
    """A wrong TAMUNA: corrects with the current model instead of the worker's last one."""

    def give(self, server, worker, **job):
        if self.round:
            job["note"] |= {"mean": server.x, "acked": 1.0}
        super().give(server, worker, **job)


@pytest.mark.wide
def test_a_correction_with_a_later_mean_diverges():
    task = make_quadratic(n=20, d=20, condition=1000)
    method = Late(1.0, 0.1, cohort=8, owners=3)
    try:
        final = run(task, method, 400).final
    except offbeat.Diverged:
        return
    assert not final["distance2"] < 1e3 * (task.optimum @ task.optimum)


# -- SCAFFOLD, FedProx -----------------------------------------------------------------------------


def test_scaffold_matches_a_numpy_loop():
    task = quadratic(5, workers=4, noise=0.3, condition=5)
    lr = 0.1
    steps = 6
    ours = run(task, scaffold(lr=lr, steps=steps, outer=0.8), 20)
    x = np.zeros(5)
    c = np.zeros(5)
    own = np.zeros((4, 5))
    drawn = 0
    for _ in range(20):
        y = np.tile(x, (4, 1))
        for step in range(steps):
            g = task.gradient(y, np.arange(4), np.full(4, drawn + step))[1]
            y = y - lr * (g - own + c)
        drawn += steps
        gained = (x - y) / (steps * lr) - c
        own = own + gained
        c = c + gained.mean(axis=0)
        x = x - 0.8 * (x - y).mean(axis=0)
    np.testing.assert_allclose(ours.x, x, rtol=1e-10, atol=1e-12)


@pytest.mark.wide
def test_scaffold_reaches_the_optimum_with_a_cohort():
    assert (
        run(make_quadratic(n=10, d=10, condition=10), scaffold(0.3, steps=5, cohort=4), 1500).final[
            "distance2"
        ]
        < 1e-12
    )


def test_fedprox_with_zero_mu_is_local_sgd():
    task = quadratic(5, workers=4, noise=0.3, condition=5)
    ours, plain, pulled = (
        offbeat.run(task, "local-sgd", 4, work=work, stop={"steps": 20}).x
        for work in (
            "fedprox(0.1, mu=0.0, steps=5)",
            "local-steps(sgd(0.1), steps=5)",
            "fedprox(0.1, mu=5.0, steps=5)",
        )
    )
    np.testing.assert_allclose(ours, plain, rtol=1e-12)
    assert np.abs(pulled - plain).max() > 1e-3


# -- Server inputs ---------------------------------------------------------------------------------


class SendsInputs(Cohorts):
    """Sends server inputs that tamuna's update rule does not accept."""

    def __init__(self, note):
        super().__init__()
        self.note = note
        self.compatible_work = ("tamuna",)

    def open(self, server):
        for worker in range(server.n):
            self.give(server, worker, note=self.note)

    def close(self, server, got):
        server.replace(server.x + 1)


@pytest.mark.parametrize(
    ("note", "expected_error"),
    [
        ({"shift": 1.0}, 'sends the input "shift", which tamuna.* does not accept'),
        ({"mean": np.zeros(3)}, r'input "mean" with shape \[3\], but tamuna.* expects \[10\]'),
    ],
)
def test_an_undeclared_or_misshapen_server_input_is_refused(note, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        offbeat.run("quadratic(10)", SendsInputs(note), 4, work="tamuna", stop={"steps": 3})


@pytest.mark.parametrize(
    ("method", "more"), [("pure", {}), ("dsgd", {"topology": "ring"}), ("diloco", {})]
)
def test_an_update_rule_of_another_method_is_refused(method, more):
    with pytest.raises(ConfigError, match=r"half of another method|its workers must do"):
        offbeat.run("quadratic(10)", method, 4, work="scaffnew", stop={"steps": 3}, **more)


def test_a_method_refuses_an_incompatible_update_rule():
    with pytest.raises(ConfigError, match=r'must do "scaffnew\(lr=0.1, p=0.1\)", not "gradient'):
        offbeat.run("quadratic(10)", "scaffnew", 4, work="gradient")


def test_server_inputs_count_as_bytes_and_take_time():
    """In each round, every worker receives d numbers in addition to the model."""
    task = quadratic(50, workers=4)
    plain = {}
    for bandwidth in (None, 400.0):
        fleet = offbeat.Fleet(workers=4, bandwidth=bandwidth)
        plain[bandwidth] = offbeat.run(task, scaffold(0.1, steps=1), fleet, stop={"steps": 10})
    final = plain[400.0].final
    assert final["bytes"] == 10 * 4 * 800
    assert final["bytes_down"] in [rounds * 4 * 800 for rounds in (10, 11)]
    assert final["time_s"] == pytest.approx(10 * (1 + 2 + 2))


@pytest.mark.wide
def test_ist_solves_the_system_that_its_partition_induces():
    """Fixed parts give the block-diagonal system; random ones damp the off-diagonal on average."""
    d = 12
    n = 4
    task = quadratic(d, workers=1, condition=5, spread=2, axes=1)
    one = np.zeros(1, int)
    b = -task.gradient(np.zeros((1, d)), one, one)[1][0]
    a = np.array([task.gradient(row[None], one, one)[1][0] + b for row in np.eye(d)])
    alike = quadratic(d, workers=n, condition=5, spread=0, axes=1)
    alike.centers += task.centers
    ended = run(alike, f"ist(lr=1.0, steps=1, cohort={n}, fixed=true)", 400, seed=3)
    key = int(rng(3, "division").integers(KEYS))
    blocks = np.zeros((d, d))
    for mine in (dealt(key, slot, n, d) for slot in range(n)):
        blocks[np.ix_(mine, mine)] = a[np.ix_(mine, mine)]
    np.testing.assert_allclose(ended.x, np.linalg.solve(blocks, b), rtol=1e-9)
    assert np.linalg.norm(ended.x - task.optimum) > 0.1
    assert ended.final["bytes"] == 400 * d * 8  # d / n numbers per worker
    met = np.zeros((d, d))
    for mine in (dealt(key, slot, n, d) for key in range(4000) for slot in range(n)):
        met[np.ix_(mine, mine)] += 1 / 4000
    r = (d / n - 1) / (d - 1)
    np.testing.assert_allclose(met, r + (1 - r) * np.eye(d), atol=0.03)
