"""Runs on Ray actors match local runs, even when actors die."""

import threading
import time
from contextlib import suppress

import faulty
import numpy as np
import psutil
import pytest
import torch
from faulty import Faulty, Straggling
from image_files import write_idx
from servers import WORKS, N, make

import offbeat
from offbeat.core.errors import ComputeError
from offbeat.runtime.engines.ray.actors import ActorSupervisor, describe_death
from offbeat.runtime.engines.ray.server import RayBackend, ServerActor
from offbeat.runtime.engines.ray.start import start
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.server.scheduler import JobScheduler
from offbeat.workers.tasks import TASKS, Quadratic, TorchTask, quadratic
from offbeat.workers.work.contract import WORK

# Ray only carries the jobs, so one method stands for all that send the same kind of message.
KINDS = {
    "asgrad": "gradients",
    "shuffled-auto": "gradients",
    "delayed-nesterov-auto": "local steps, with the optimiser's state",
    "ringmaster": "cancelled jobs",
    "streaming-diloco": "fragments of the model",
    "muloco": "compressed updates, with error feedback",
    "scaffold": "inputs from the server, and longer updates",
    "byz-marina": "gradients at two points",
    "consensus-admm": "exact solutions",
}
EVERY = pytest.mark.parametrize("name", list(KINDS))
pytest.importorskip("ray.cloudpickle").register_pickle_by_value(faulty)  # actors cannot import it
ACTORS = []  # running actors, shared by tests that do not kill them


@pytest.fixture(scope="module", autouse=True)
def ray():
    """One Ray for all tests. Runs use it and leave it running."""
    session = start()
    yield
    ACTORS.clear()
    session.stop()


class Lending(ActorSupervisor):
    """A supervisor that reuses existing actors and leaves them running."""

    def _create_actor(self, index, *arguments):
        if not ACTORS:
            return super()._create_actor(index, *arguments)
        actor = ACTORS.pop()
        return actor, actor.__ray_call__.remote(ServerActor.__init__, *arguments)

    def close(self):
        for slot in self.slots:
            if slot.is_running:
                ACTORS.append(slot.actor)
                slot.actor = None
        super().close()


class Borrowing(RayBackend):
    supervisor_class = Lending


class Borrowed:
    """A Ray engine that reuses the actors of earlier runs."""

    def __init__(self, workers_per_actor=N // 2):
        self.made = ENGINES["ray"](workers_per_actor)
        self.spec, self.clocks = self.made.spec, self.made.clocks

    def backend(self, experiment, folder=None):
        return Borrowing(experiment, self.made)


def run(name, engine, fleet=f"{N} lognormal(1.0)", task=None, steps=120, **more):
    task = task or quadratic(5, workers=N, noise=0.3, seed=2)
    options = {"work": WORKS.get(name), "stop": {"steps": steps}, "seed": 4, **more}
    return offbeat.run(task, make(name), fleet, engine=engine, **options)


def same(one, other):
    np.testing.assert_array_equal(one.x, other.x)
    np.testing.assert_array_equal(one.trace, other.trace)


# -- Conformance -----------------------------------------------------------------------------------


@pytest.mark.each(60)
@EVERY
def test_every_kind_of_message_is_bit_identical_under_the_virtual_clock(name):
    same(run(name, Borrowed(), clock="virtual"), run(name, "virtual"))


@pytest.mark.each(93)
@EVERY
def test_every_kind_of_message_under_a_real_clock_converges_and_is_replayed(name, tmp_path):
    # So that any order of arrivals converges.
    alike = Quadratic(np.ones((N, 5)), noise=0.03, seed=2)
    result = run(name, Borrowed(), task=alike, clock="real", pace=1e-3, folder=tmp_path / "run")
    assert result.reason == "steps"
    assert result.final["loss"] < 0.2 * result.column("loss")[0]
    same(offbeat.replay(tmp_path / "run", task=alike), result)


COMPRESSED = (
    "compressed(topk(2), local-steps(momentum(lr=0.2), steps=3))",
    "compressed(qsgd(4), feedback=false)",
    "compressed(topk(2), feedback='ef21-sgd2m')",
    "compressed(qsgd(4), feedback='diana')",
)


@pytest.mark.wide
@pytest.mark.parametrize("work", COMPRESSED)
def test_compressed_updates_travel(work, tmp_path):
    fleet = f"{N} lognormal(1.0) bandwidth=50.0"
    ours, plain = (
        run("random", engine, fleet, work=work, **clock)
        for engine, clock in ((Borrowed(), {"clock": "virtual"}), ("virtual", {}))
    )
    same(ours, plain)
    assert ours.final == plain.final
    options = {"clock": "real", "pace": 1e-3, "folder": tmp_path / "run", "work": work}
    result = run("random", Borrowed(), fleet, **options)
    again = offbeat.replay(tmp_path / "run")
    same(again, result)
    assert again.final["bytes"] == result.final["bytes"] > 0


ELSEWHERE = {"external", "torch", "paths"}  # only for loops, for files, or for ``dipaco``


@pytest.mark.each(9)
@pytest.mark.parametrize("name", sorted({*TASKS} - ELSEWHERE))
def test_every_task_travels(name, tmp_path):
    data = [str(write_idx(tmp_path))] if name in ("cnn", "resnet") else []  # not downloaded
    options = {"stop": {"steps": 12}, "evaluate": {"steps": 12}, "clock": "virtual"}
    runs = [
        offbeat.run(
            TASKS[name](*data, workers=4), "pure(lr=1e-5)", "4 1..4", engine=engine, **options
        )
        for engine in (Borrowed(2), "virtual")
    ]
    same(*runs)


@pytest.mark.wide
@pytest.mark.parametrize("width", [6, 50_000])  # inline, and through the object store
def test_a_module_may_change_its_parameters_in_place(width):
    """It changes only the actor's own copy."""

    class Positive(torch.nn.Linear):
        def forward(self, a):
            self.weight.data.clamp_(min=0)
            return super().forward(a)

    runs = []
    for engine in (Borrowed(2), "virtual"):
        torch.manual_seed(0)
        data = torch.utils.data.TensorDataset(torch.rand(24, width), torch.rand(24, 1))
        loss = torch.nn.functional.mse_loss
        task = TorchTask(Positive(width, 1), loss, data, workers=4, batch=2)
        options = {"stop": {"steps": 30}, "evaluate": {"steps": 10}, "clock": "virtual"}
        runs.append(offbeat.run(task, "pure(lr=1e-5)", "4 1..4", engine=engine, **options))
    same(*runs)
    assert (runs[0].x < 0).any()  # the server's own step is not clamped


@pytest.mark.wide
@pytest.mark.parametrize("dim", [12_000, 13_000, 140_000])
def test_models_travel_inline_through_the_store_and_unbatched(dim):
    task = quadratic(dim, workers=N, noise=0.3)
    for name in ("minibatch", "random", "local-sgd"):
        same(
            *(
                run(name, engine, task=task, steps=10, clock="virtual")
                for engine in (Borrowed(), "virtual")
            )
        )


@pytest.mark.wide
def test_a_thousand_workers_on_two_actors():
    task = quadratic(5, workers=1000, noise=0.3)
    options = {"fleet": "1000 lognormal(1.0)", "task": task, "steps": 5000, "clock": "virtual"}
    began_s = time.process_time()
    ours = run("shuffled", Borrowed(500), **options)
    took_s = time.process_time() - began_s
    same(ours, run("shuffled", "virtual", **options))
    assert took_s < 15


@pytest.mark.wide
@pytest.mark.parametrize("name", ["pure", "delayed-nesterov"])
def test_a_straggler_holds_up_no_worker_that_need_not_wait_for_it(name, tmp_path):
    options = {"clock": "real", "pace": 0.01, "stop": {"gradients": 60}}
    if name == "delayed-nesterov":
        options["work"] = "local-steps(sgd(lr=0.1), steps=1)"
    workers = run(name, Borrowed(1), "2 1.0", Straggling(tmp_path, 20), **options).trace[:, 1]
    assert not workers[:19].any()
    assert len(workers) >= 60


@pytest.mark.wide
@pytest.mark.parametrize("name", ["pure", "minibatch"])
def test_an_emulated_straggler_is_held_back_and_sets_the_pace_of_a_synchronous_method(name):
    """Load can only make a run slower, so these bounds hold on any machine."""
    result = run(name, Borrowed(), f"{N} 1.0 stragglers=1x5", clock="real", pace=0.02)
    jobs = np.bincount(result.trace[:, 1].astype(int), minlength=N)
    assert 0 < jobs[-1] <= result.final["time_s"] / 5
    if name == "minibatch":
        assert set(jobs) == {jobs[-1]}


# -- Failures --------------------------------------------------------------------------------------

DEATHS = {(2, 3): ("die", 1), (5, 4): ("die", 2)}


@pytest.mark.wide
def test_processes_that_die_change_nothing_under_the_virtual_clock(tmp_path):
    """Worker state is restored from the last result that the run accepted."""
    task, work = Faulty(tmp_path, DEATHS), COMPRESSED[0]
    result = run("local-sgd", "ray(4)", task=task, clock="virtual", work=work)
    assert task.happened("die") == 3
    assert result.facts["restarts"] == 3 * N // 2
    same(result, run("local-sgd", "virtual", work=work))


@pytest.mark.wide
@pytest.mark.parametrize(
    "policy",
    ["pause", *(pytest.param(one, marks=pytest.mark.wide) for one in ("lose", "reassign"))],
)
def test_processes_that_die_under_a_real_clock(policy, tmp_path):
    task = Faulty(tmp_path, DEATHS)
    fleet = f"{N} uniform(0.5) on_outage={policy}"
    options = {"clock": "real", "pace": 0.02, "folder": tmp_path / "run"}
    if policy == "pause":  # restarts can be slow
        options |= {"stop": {"deaths": 3, "steps": 20_000}, "evaluate": {"steps": 40}}
    result = run("delayed-nesterov", "ray(4)", fleet, task, 200, **options)
    assert result.reason == ("target deaths" if policy == "pause" else "steps")
    deaths = task.happened("die")
    assert deaths == 3 if policy == "pause" else deaths in (1, 2)  # lost jobs are not repeated
    told = [event["event"] for event in result.events]
    gone = told.count("gone")  # the run may end before the last deaths or returns are reported
    assert deaths * N // 2 - gone in (0, N // 2)
    assert gone - result.facts["restarts"] in (0, N // 2)
    assert told.count("left") == (0 if policy == "pause" else gone)
    if policy != "pause":
        assert result.facts["lost" if policy == "lose" else "reassigned"] > 0
    again = offbeat.replay(tmp_path / "run", task=Faulty(tmp_path, {}))
    same(again, result)


@pytest.mark.wide
def test_others_take_over_when_an_actor_was_replaced_too_often(tmp_path):
    task = Faulty(tmp_path, {(2, 3): ("die", 1)})
    result = run("local-sgd", "ray(4, restarts=0)", task=task, clock="virtual")
    assert task.happened("die") == 1
    assert result.facts["restarts"] == N // 2
    same(result, run("local-sgd", "virtual"))


@pytest.mark.wide
def test_others_take_over_when_an_actor_dies_during_startup():
    class Killing(ActorSupervisor):
        def start(self, index, *arguments):
            super().start(index, *arguments)
            if index == 0:
                self.ray.kill(self.slots[0].actor)

    class Stillborn(RayBackend):
        supervisor_class = Killing

    engine = Borrowed()
    made = ENGINES["ray"](N // 2, restarts=0)
    engine.backend = lambda experiment, folder: Stillborn(experiment, made)
    result = run("pure", engine, clock="virtual")
    assert result.facts["restarts"] == 0
    same(result, run("pure", "virtual"))


@pytest.mark.parametrize(
    ("error", "said"),
    [
        ("1 worker(s) were killed due to the node running low on memory.", "ran out of memory"),
        ("The actor died because its node has died. Node Id: 4f2a", "its machine is gone"),
        ("The actor is dead because it was killed by `ray.kill`.", "its Ray actor was killed"),
    ],
)
def test_actor_deaths_are_described(error, said):
    assert said in describe_death(RuntimeError(error))


@pytest.mark.wide
def test_worker_state_does_not_keep_its_whole_batch_alive(monkeypatch):
    sizes, hear = [], JobScheduler._handle_backend_event

    def heard(self, event):
        sizes.extend(
            row.base is None or row.base.size == row.size for row in event.worker_state.values()
        )
        hear(self, event)

    monkeypatch.setattr(JobScheduler, "_handle_backend_event", heard)
    run("local-sgd", Borrowed(), clock="virtual")
    assert len(sizes) > 100
    assert all(sizes)


@pytest.mark.wide
def test_the_run_fails_when_no_actor_is_left(tmp_path):
    task = Faulty(tmp_path, {(2, 3): ("die", 99)})
    with pytest.raises(
        ComputeError, match=r"no Ray actor is left: each was replaced 1 times; .* died"
    ):
        run("pure", "ray(8, restarts=1)", task=task, clock="virtual")
    assert task.happened("die") == 2


@pytest.mark.wide
def test_ray_kill_counts_as_a_death(tmp_path):
    kills, answered = [], [0]

    class Killed(RayBackend):
        def collect(self, timeout_s):
            events = super().collect(timeout_s)
            answered[0] += len(events)
            if not kills and answered[0] > 40:
                self._ray.kill(self._actors.slots[1].actor)
                kills.append(answered[0])
            return events

    engine = Borrowed(4)
    engine.backend = lambda experiment, folder: Killed(experiment, engine.made)
    result = run("pure", engine, steps=400, clock="virtual")
    assert len(kills) == 1
    (note,) = result.notes
    assert note == "worker 1 (with 3 more in its process) is replaced: its Ray actor was killed"
    assert result.facts["restarts"] == N // 2
    same(result, run("pure", "virtual", steps=400))


def test_an_exception_is_reported_with_its_traceback(tmp_path, caplog):
    task = Faulty(tmp_path, {(3, 2): ("raise", 2)})
    result = run("pure", Borrowed(), task=task, clock="virtual")
    assert task.happened("raise") == 2
    told, *replaced = [r.getMessage() for r in caplog.records if r.levelname == "WARNING"]
    assert "job 2 of worker 3 (shard 3, draw 2, model of step" in told
    assert "failed and will be retried:" in told
    assert "ZeroDivisionError: division at (3, 2)" in told
    # If the job came in a batch, the actor retries it alone and reports only that failure. If it
    # came alone, it is reported twice, and an actor on which a job fails twice is replaced.
    assert (result.facts["failures"], len(replaced)) in [(1, 0), (2, 1)]
    assert all("is replaced: its job failed with ZeroDivisionError" in text for text in replaced)
    same(result, run("pure", "virtual"))
    task = Faulty(tmp_path, {(3, 3): ("raise", 9)})
    said = r"job 3 of worker 3 .* failed 3 times\. (.|\n)*ZeroDivisionError: division at \(3, 3\)"
    with pytest.raises(ComputeError, match=said):
        run("pure", Borrowed(), task=task, clock="real", pace=1e-3, steps=10**6)


# -- Mistakes --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("engine", "said"),
    [
        ("ray(workers_per_actor=0)", "greater than or equal to 1"),
        ("ray(4, placement=sprad)", "'spread' or 'pack', not 'sprad'"),
        ("ray(4, num_cpus=1000)", "2 actors with 1000 CPU each do not fit, there is room for 0"),
        ('ray(4, resources={"magic": 1})', "2 actors with 1 magic each do not fit"),
        ("ray(4, device=cuda)", 'quadratic is computed by NumPy.*cannot use device "cuda".* lm'),
        ("rey", 'unknown engine "rey"; did you mean "ray"'),
    ],
)
def test_mistakes_give_a_one_line_error(engine, said):
    with pytest.raises(offbeat.ConfigError, match=said):
        run("pure", engine)


@pytest.mark.wide
def test_an_unpicklable_task_is_refused():
    task = quadratic(5, workers=N)
    task.lock = threading.Lock()
    with pytest.raises(
        offbeat.ConfigError, match=r"cannot be sent to an actor \(cannot pickle .*lock"
    ):
        run("pure", "ray(4)", task=task)


def hosts():
    """Return the process ids of the actors."""
    found = set()
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):  # it ended meanwhile
            found |= {process.pid} if process.cmdline()[:1] == ["ray::ServerActor"] else set()
    return found


@pytest.mark.wide
def test_actors_are_gone_after_a_run_that_failed(monkeypatch):
    before, seen, collect = hosts(), set(), RayBackend.collect

    def collected(self, timeout_s):
        seen.update(hosts() - before)
        return collect(self, timeout_s)

    monkeypatch.setattr(RayBackend, "collect", collected)
    with pytest.raises(offbeat.Diverged):
        offbeat.run("quadratic", "pure(lr=1e200)", "8 1.0", engine="ray(4)", clock="virtual")
    assert 1 <= len(seen) <= 2
    until_s = time.monotonic() + 10
    while hosts() & seen and time.monotonic() < until_s:
        time.sleep(0.05)
    assert not hosts() & seen


@pytest.mark.wide
def test_a_failed_job_does_not_recompute_the_jobs_before_it(tmp_path):
    def first(faults):
        actor = ServerActor((Faulty(tmp_path, faults), WORK.parse("compressed(topk(2))")), "cpu")
        jobs = [(0, 0, draw, 1, 0, None, None) for draw in (0, 1)]
        return actor.compute((jobs, [np.zeros(5)])).payloads[0]

    assert first({(0, 1): ("raise", 1)}) == first({})
    assert Faulty(tmp_path, {}).happened("raise") == 1
