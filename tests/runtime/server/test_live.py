"""Runs on a backend: identical under the virtual clock, and replayable under the real one."""

import shutil
import time
from collections import Counter
from contextlib import closing

import numpy as np
import pytest
from processes import metrics
from servers import METHODS, WORKS, N, make

import offbeat
from offbeat.algorithms.server import pure
from offbeat.core.errors import ComputeError
from offbeat.extend import Algorithm
from offbeat.runtime.compute.backend import ComputeBackend, JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.experiment.engines import ENGINES, Virtual
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.metrics import list_columns
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.run.folders import read_original_rules
from offbeat.runtime.run.prometheus import Exporter
from offbeat.runtime.server.live import LiveScheduler
from offbeat.runtime.server.scheduler import JobScheduler
from offbeat.runtime.studies.cell import summarize_result
from offbeat.runtime.studies.table import build_row
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.compressed import SENT
from offbeat.workers.work.contract import WORK

EVERY = pytest.mark.parametrize("name", METHODS)


class LocalBackend(ComputeBackend):
    """Computes one random worker's job per call in this process, and simulates process deaths.

    Args:
        experiment: The experiment to run.
        seed: Seeds the order of the jobs and the deaths.
        kills: The probability that a call kills a process, which returns at a later call.
    """

    def __init__(self, experiment, seed=0, kills=0.0):
        self.task, self.work = experiment.task, experiment.work
        self.runners = [Runner(self.task, self.work) for _ in range(experiment.task.workers)]
        self.pending = {}
        self.random, self.kills, self.killed = np.random.default_rng(seed), kills, []
        self.away, self.closed = [], False

    def submit(self, job):
        assert not job.x.flags.writeable
        if job.worker not in self.away:  # otherwise the job is dropped
            self.pending[job.serial] = job

    def cancel(self, job):
        self.pending.pop(job.serial, None)

    def collect(self, timeout_s):
        if self.away and self.random.random() < 0.5:
            return [ProcessReady(self.away.pop(0))]
        workers = sorted({job.worker for job in self.pending.values()})
        if not workers:
            time.sleep(timeout_s)
            return []
        worker = int(self.random.choice(workers))
        if self.random.random() < self.kills:
            self.runners[worker] = Runner(self.task, self.work)
            gone = [s for s, job in self.pending.items() if job.worker == worker]
            for serial in gone:
                del self.pending[serial]
            self.away.append(worker)
            self.killed.append(worker)
            return [ProcessLost(worker, "the test killed it")]
        mine = [serial for serial, job in self.pending.items() if job.worker == worker]
        return self.runners[worker].compute([self.pending.pop(min(mine))])

    def close(self):
        self.closed = True


class Here(Virtual):
    """An engine that uses ``LocalBackend`` or another given backend class."""

    clocks = ("virtual", "real")

    def __init__(self, make, **options):
        self.make, self.options = make, options

    def backend(self, experiment, folder=None):
        self.made = self.make(experiment, **self.options)
        return self.made


@ENGINES.register("here")
def here(kills: float = 0.0, seed: int = 0) -> Here:
    """A test engine that simulates remote processes in this one."""
    return Here(LocalBackend, kills=kills, seed=seed)


def run(name, engine, fleet=f"{N} lognormal(1.0)", steps=120, **more):
    task = quadratic(5, workers=N, noise=0.3, seed=2)
    options = {"work": WORKS.get(name), "stop": {"steps": steps}, "seed": 4, **more}
    return offbeat.run(task, make(name), fleet, engine=engine, **options)


@pytest.mark.each(67)
@EVERY
def test_a_backend_under_the_virtual_clock_changes_nothing(name):
    engine = here(kills=0.05, seed=1)
    ours, plain = run(name, engine), run(name, "virtual")
    np.testing.assert_array_equal(ours.x, plain.x)
    np.testing.assert_array_equal(ours.trace, plain.trace)
    assert len(engine.made.killed) >= 2
    assert ours.facts["restarts"] >= len(engine.made.killed) - N
    assert engine.made.closed


@pytest.mark.cover
@pytest.mark.each(139)
@EVERY
@pytest.mark.parametrize("speeds", ["lognormal(1.0)", "real"])
def test_a_real_run_replays_to_the_same_bits(name, speeds, tmp_path):
    fleet = f"{N} {speeds}"
    engine = here(kills=0.03, seed=1)
    pace = 1e-3 if speeds == "real" else 1e-5
    result = run(name, engine, fleet, clock="real", pace=pace, folder=tmp_path / "run")
    assert result.reason == "steps"
    assert (np.diff(result.trace[:, 0]) > 0).all()
    gone = [event for event in result.events if event["event"] == "gone"]
    assert len(gone) == len(engine.made.killed) > 0
    again = offbeat.replay(tmp_path / "run")
    np.testing.assert_array_equal(again.x, result.x)
    np.testing.assert_array_equal(again.trace, result.trace)


@pytest.mark.each(3)
@pytest.mark.parametrize("policy", ["lose", "reassign"])
@pytest.mark.parametrize("name", ["pure", "random", "ringleader", "delayed-nesterov"])
def test_jobs_of_a_dead_process_are_lost_or_reassigned(name, policy, tmp_path):
    fleet = f"{N} uniform(0.5) on_outage={policy}"
    engine = here(kills=0.03, seed=3)
    result = run(name, engine, fleet, clock="real", pace=1e-4, folder=tmp_path / "run", steps=200)
    assert result.reason == "steps"
    counted = result.facts["lost" if policy == "lose" else "reassigned"]
    left = [event for event in result.events if event["event"] == "left"]
    assert counted == sum(len(event["jobs"]) for event in left) > 0
    again = offbeat.replay(tmp_path / "run")
    np.testing.assert_array_equal(again.x, result.x)
    np.testing.assert_array_equal(again.trace, result.trace)


class AllAtOnce(LocalBackend):
    """A backend that loses all processes together, once."""

    def collect(self, timeout_s):
        if len(self.pending) < N or self.killed or self.random.random() < 0.9:
            return super().collect(timeout_s)
        self.pending.clear()
        self.away, self.killed = list(range(N)), list(range(N))
        return [ProcessLost(worker, "the test killed it") for worker in range(N)]


@pytest.mark.each(3)
@pytest.mark.parametrize("policy", ["pause", "lose", "reassign"])
def test_a_run_waits_for_processes_to_return(policy):
    engine = Here(AllAtOnce)
    result = run("pure", engine, f"{N} 1.0 on_outage={policy}", clock="real", pace=1e-4)
    assert engine.made.killed
    assert result.reason == "steps"
    assert result.facts["restarts"] == N


class Two(LocalBackend):
    """A backend whose last two processes never return."""

    def collect(self, timeout_s):
        if not self.killed:
            self.killed = [N - 2, N - 1]
            return [ProcessLost(worker, "the test killed it") for worker in self.killed]
        return super().collect(timeout_s)


class Half(Algorithm):
    """Gives jobs to half of the workers."""

    def start(self, server):
        for worker in range(server.n // 2):
            server.assign(worker)

    def arrive(self, server, update):
        server.apply(0.05 * update.payload)
        server.assign(update.worker)


def test_the_status_counts_alive_and_participating_workers():
    task = quadratic(5, workers=N, noise=0.3, seed=2)
    with closing(Exporter("0", "run")) as exporter:
        told = {"stop": {"steps": 40}, "callbacks": [exporter]}
        result = offbeat.run(task, Half(), f"{N} real", engine=Here(Two), clock="real", **told)
        found = metrics(exporter.endpoint)
    assert (result.final["alive"], result.final["taking_part"]) == (N - 2, N // 2)
    assert found["offbeat_workers_here"][()] == N - 2
    assert found["offbeat_workers_taking_part"][()] == N // 2
    cell = summarize_result(result) | {"cell": "", "wall_s": 0}
    assert build_row(cell, None)["taking_part"] == N // 2
    assert list_columns(result.final).keys() & {"alive", "taking_part"} == {"alive"}


def test_a_real_run_takes_the_time_its_fleet_specifies(tmp_path):
    began_s = time.monotonic()
    result = run("pure", here(), "8 0.02 stragglers=1x5", clock="real", steps=100)
    taken_s = time.monotonic() - began_s
    counts = np.bincount(result.trace[:, 1].astype(int), minlength=N)
    assert taken_s >= 0.02 * 100 / (7 + 1 / 5)
    assert counts[7] <= taken_s / 0.1
    assert (counts[:7] <= taken_s / 0.02).all()


def test_a_killed_real_run_reports_its_lost_updates(tmp_path, caplog):
    class Left(offbeat.Callback):
        """Copies the files that a kill would leave behind."""

        step = 0

        def on_progress(self, status):
            if status["step"] and not self.step:
                self.step = status["step"]
                shutil.copytree(tmp_path / "run", tmp_path / "killed")

    options = {"clock": "real", "folder": tmp_path / "run", "callbacks": [left := Left()]}
    run("pure", here(), f"{N} 0.03", evaluate={"steps": 1000}, **options)
    with caplog.at_level("INFO", "offbeat"):
        offbeat.resume(tmp_path / "killed")
    assert f"step 0; the {left.step} or more results that came after it are lost" in caplog.text


@pytest.mark.each(2)
@pytest.mark.parametrize("speeds", ["lognormal(1.0)", "real"])
def test_a_real_run_is_resumed_and_replayed(speeds, tmp_path, caplog):
    options = {"clock": "real", "pace": 1e-4, "folder": tmp_path / "run"}
    run("delayed-nesterov", here(kills=0.02), f"{N} {speeds}", steps=60, **options)
    with (tmp_path / "run" / "trace.jsonl").open("a") as file:
        file.write("[0, 0]\n")  # as if the run was killed after its last checkpoint
    with caplog.at_level("INFO", "offbeat"):
        for steps in (61, 130):
            result = offbeat.resume(tmp_path / "run", overrides=[f"stop.steps={steps}"])
    assert "step 60; the 1 or more results that came after it are lost" in caplog.text
    assert result.final["step"] == 130
    assert '"timer"' in (tmp_path / "run" / "trace.jsonl").read_text()
    assert "timer" not in {event["event"] for event in result.events}  # checkpoints do not grow
    assert (np.diff(result.trace[:, 0]) > 0).all()
    again = offbeat.replay(tmp_path / "run")
    np.testing.assert_array_equal(again.x, result.x)
    np.testing.assert_array_equal(again.trace, result.trace)


class Broken(LocalBackend):
    """A backend whose task raises an error at one worker."""

    def collect(self, timeout_s):
        for job in self.pending.values():
            if job.worker == 3:
                del self.pending[job.serial]
                return [JobFailed(job, "ZeroDivisionError: division by zero")]
        return super().collect(timeout_s)


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_repeated_job_failures_end_the_run(clock):
    engine = Here(Broken)
    with pytest.raises(ComputeError, match=r"job 0 of worker 3 .* failed 3 times.*\nZeroDivision"):
        run("pure", engine, clock=clock, pace=1e-5)
    assert engine.made.closed


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"clock": "real"}, 'clock must be virtual with engine = "virtual", not "real"'),
        ({"engine": "here", "clock": "rael"}, 'clock must be virtual or real .* not "rael"'),
        ({"engine": "here", "clock": "real", "pace": 0}, "pace must be positive"),
        ({"engine": "hare"}, 'unknown engine "hare"; did you mean "here"'),
        ({"fleet": "8 real"}, 'fleet.speeds = "real" needs a real clock'),
        ({"engine": "here", "clock": "real", "fleet": "8 real stragglers=1x5"}, "nothing is emu"),
    ],
)
def test_invalid_engine_and_clock_settings_are_refused(options, said):
    with pytest.raises(offbeat.ConfigError, match=said):
        offbeat.run("quadratic(5)", "pure", **{"fleet": "8 1.0", **options})


def test_a_run_can_resume_with_another_engine(tmp_path):
    options = {"work": WORKS["local-sgd"], "seed": 4}
    parts = "quadratic(5, noise=0.3)", "local-sgd(lr=0.05)", f"{N} lognormal(1.0)"
    whole = offbeat.run(*parts, **options, stop={"steps": 90})
    offbeat.run(*parts, **options, stop={"steps": 30}, folder=tmp_path / "run")
    for steps, engine in ((60, "here(kills=0.05)"), (90, "virtual")):
        ends = [f"stop.steps={steps}"]
        result = offbeat.resume(tmp_path / "run", engine=engine, overrides=ends)
    np.testing.assert_array_equal(result.x, whole.x)
    np.testing.assert_array_equal(result.trace, whole.trace)


# -- Moments that stay with their workers ----------------------------------------------------------

ADAMW = "local-steps(adamw(lr=0.05), steps=3)"
LIVE = {"clock": "real", "pace": 1e-4, "work": ADAMW}
STAYING = LIVE | {"record": {"moments": False}}


def without_moments(result):
    return [event["worker"] for event in result.events if event["event"] == "moments_lost"]


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "work", [ADAMW, f"compressed(topk(2), {ADAMW})", f"personal('3:5', {ADAMW})"]
)
@pytest.mark.parametrize("policy", ["pause", "lose"])
def test_a_dead_worker_loses_its_moments_and_the_run_reports_it(work, policy, tmp_path, caplog):
    engine, fleet = here(kills=0.03, seed=3), f"{N} uniform(0.5) on_outage={policy}"
    result = run("pure", engine, fleet, **STAYING | {"work": work}, folder=tmp_path)
    assert Counter() < Counter(without_moments(result)) <= Counter(engine.made.killed)
    assert caplog.text.count("lost its optimiser's moments") == len(without_moments(result))
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, result.x)


def test_a_cancelled_job_leaves_the_moments_unchanged(tmp_path):
    class Impatient(Half):
        def arrive(self, server, update):
            super().arrive(server, update)
            if server.cancel(other := (update.worker + 1) % (server.n // 2)):
                server.assign(other)

    parts = "quadratic(5, noise=0.3)", Impatient(), f"{N} lognormal(1.0, 20.0)"
    result = offbeat.run(*parts, engine=here(), **STAYING, stop={"steps": 60}, folder=tmp_path)
    assert result.facts["cancelled"] == 60
    assert without_moments(result) == []
    np.testing.assert_array_equal(offbeat.replay(tmp_path, algorithm=Impatient()).x, result.x)


@pytest.mark.each(2)
@pytest.mark.parametrize("kept", [False, True])
def test_moments_survive_a_process_only_if_they_are_recorded(kept, tmp_path):
    run("pure", here(), f"{N} 1.0", **(LIVE if kept else STAYING), folder=tmp_path)
    assert read_original_rules(tmp_path).get("record.moments", True) == kept
    result = offbeat.resume(tmp_path, overrides=["stop.steps=300"])
    assert sorted(without_moments(result)) == ([] if kept else [*range(N)])
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, result.x)
    was, other = (f"moments = {str(one).lower()}" for one in (kept, not kept))
    file = tmp_path / "experiment.toml"
    file.write_text(file.read_text().replace(was, other))
    with pytest.raises(offbeat.ConfigError, match=was):
        offbeat.resume(tmp_path, overrides=["stop.steps=400"])


def test_an_old_run_folder_without_the_moments_option_records_them(tmp_path):
    run("pure", here(), f"{N} 1.0", **LIVE, record={"moments": True}, folder=tmp_path)
    file = tmp_path / "experiment.toml"
    file.write_text(file.read_text().replace("moments = true\n", "").replace("format = 4\n", ""))
    assert without_moments(offbeat.resume(tmp_path, overrides=["stop.steps=200"])) == []


@pytest.mark.wide
@pytest.mark.parametrize(("kept", "vectors"), [(False, 1), (True, 3)])
def test_a_zeromq_result_is_one_vector_if_moments_stay_on_the_worker(kept, vectors, tmp_path):
    class Seen(offbeat.Callback):
        def on_progress(self, status):
            self.each = status["bytes_in"] / max(1, status["jobs"])

    options = {"record": {"moments": kept}, "stop": {"steps": 20}, "callbacks": [seen := Seen()]}
    parts = "quadratic(20000)", "pure", "1 real"
    result = offbeat.run(*parts, engine="zmq", work=ADAMW, folder=tmp_path, **options)
    assert seen.each == pytest.approx(vectors * result.x.nbytes, rel=0.1)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, result.x)


# -- Compressed updates ----------------------------------------------------------------------------

COMPRESSED = (
    "compressed(topk(2))",
    "compressed(randk(0.4), local-steps(momentum(lr=0.2), steps=3))",
    "compressed(qsgd(4), feedback=false)",
    "compressed(topk(2), feedback='econtrol')",
    "compressed(topk(2), local-steps(sgd(lr=0.2), steps=3), feedback='ef21-sgdm')",
    "compressed(qsgd(4), feedback='rand-diana(p=0.3)')",
)
OVER_LINKS = f"{N} lognormal(1.0) latency_s=0.1 bandwidth=50.0"


@pytest.fixture
def both_ends(monkeypatch):
    """Count how often a worker is assumed to have h, and check that both ends then agree."""
    seen, hand = [], JobScheduler._submit_with_state

    def handed(self, job):
        sure = SENT in self.store.rows and job.worker not in self.store._out_of_sync
        if (
            hasattr(self.backend, "runners")
            and sure
            and (mine := self.backend.runners[job.worker]._states.get(job.worker)) is not None
        ):
            np.testing.assert_array_equal(mine[SENT][0], self.store.rows[SENT][job.worker])
            seen.append(job.worker)
        hand(self, job)

    monkeypatch.setattr(JobScheduler, "_submit_with_state", handed)
    return seen


@pytest.mark.each(33)
@pytest.mark.parametrize("work", COMPRESSED)
@pytest.mark.parametrize("name", ["random", "ringmaster", "fedbuff"])
def test_compressed_updates_under_the_virtual_clock(name, work, both_ends):
    engine = here(kills=0.05, seed=1)
    ours, plain = (run(name, e, OVER_LINKS, work=work) for e in (engine, "virtual"))
    np.testing.assert_array_equal(ours.x, plain.x)
    np.testing.assert_array_equal(ours.trace, plain.trace)
    assert ours.final == plain.final
    assert len(engine.made.killed) >= 2
    assert len(both_ends) > 50 or "false" in work


@pytest.mark.cover("policy work")
@pytest.mark.each(63)
@pytest.mark.parametrize("work", COMPRESSED)
@pytest.mark.parametrize("policy", ["pause", "lose", "reassign"])
@pytest.mark.parametrize("name", ["random", "ringmaster"])
def test_a_real_run_with_compressed_updates_is_resumed_and_replayed(
    name, policy, work, tmp_path, both_ends
):
    options = {"clock": "real", "pace": 1e-4, "folder": tmp_path / "run", "work": work}
    engine = here(kills=0.03, seed=3)
    run(name, engine, f"{OVER_LINKS} on_outage={policy}", **options)
    assert engine.made.killed
    result = offbeat.resume(tmp_path / "run", overrides=["stop.steps=200"])
    assert result.final["step"] == 200
    again = offbeat.replay(tmp_path / "run")
    np.testing.assert_array_equal(again.x, result.x)
    np.testing.assert_array_equal(again.trace, result.trace)
    assert again.final["bytes"] == result.final["bytes"] > 0
    assert both_ends or "false" in work


def test_a_withheld_result_is_delayed_by_its_size():
    workers, clock = live("lose", work="compressed(topk(2))")
    workers._upload_byte_s = 0.5
    workers.assign(0, workers.task.initial(0), 0)
    (job,) = Runner(workers.task, workers.work).compute(workers.jobs())
    due_s = 1.0 + 0.5 * len(job.payload)
    assert happens(workers, job) == []
    for clock[0], come in ((due_s - 0.01, []), (due_s + 0.01, ["Job"])):
        assert happens(workers) == come
    assert (job.end_s, job.time_s) == (1.0, clock[0])


# -- Process deaths during outages -----------------------------------------------------------------


class Scripted(ComputeBackend):
    """A backend that returns the events that the test gives it."""

    def __init__(self):
        self.events = []

    def submit(self, job):
        pass

    def collect(self, timeout_s):
        events, self.events = self.events, []
        return events

    def close(self):
        pass


def live(policy, *outages, work="gradient", n=1):
    """Return a live scheduler, and the one-element list that it uses as its clock."""
    task, clock = quadratic(5, workers=n), [0.0]
    spans = [offbeat.Outage(worker=0, from_s=begin, to_s=end) for begin, end in outages]
    fleet = offbeat.Fleet(workers=n, outages=spans, on_outage=policy)
    parts = {"task": task, "algorithm": pure(), "fleet": fleet, "work": WORK.parse(work)}
    e = Experiment(**parts, stop=Stop(steps=1), evaluate=Evaluate(steps=1))
    workers = LiveScheduler(e, Scripted())
    workers.clock_s = lambda: clock[0]
    return workers, clock


def happens(workers, *events):
    """Return the kinds of event that the run sees when its backend returns ``events``."""
    workers.backend.events += events
    told = []
    while (event := workers.pop_event(np.inf)) is not None or workers._deferred:
        told.append(type(event).__name__)
    return [name for name in told if name not in ("TraceNote", "NoneType")]


def test_a_worker_returns_when_its_outage_is_over_and_its_process_is_ready():
    workers, clock = live("lose", (1.0, 2.0), (5.0, 6.0), (7.0, 8.0))
    workers.assign(0, workers.task.initial(0), 0)
    gone, back = ProcessLost(0, "the test killed it"), ProcessReady(0)
    assert happens(workers, gone) == ["Left"]
    for clock[0] in (1.5, 2.5):
        assert happens(workers) == []
    assert happens(workers, back) == ["Joined"]
    clock[0] = 5.5
    assert happens(workers) == ["Left"]
    assert happens(workers, gone) == []
    assert happens(workers, back) == []
    clock[0] = 6.5
    assert happens(workers) == ["Joined"]
    assert happens(workers, gone, back, gone) == ["Left"]
    assert happens(workers, back, gone) == []
    assert happens(workers, back) == ["Joined"]
    assert workers.restarts == 5


def test_a_run_with_no_possible_events_is_idle():
    workers, clock = live("pause", (0.5, None))
    workers.assign(0, workers.task.initial(0), 0)
    assert happens(workers) == []
    assert not workers.is_idle()  # a result is outstanding
    clock[0] = 9.0
    assert happens(workers, workers.jobs()[0].set_result(1.0, np.zeros(5))) == []
    assert workers.is_idle()


def test_cancelled_jobs_leave_no_state_behind():
    workers, _ = live("lose", work="local-steps(momentum(lr=0.2), steps=3)")
    for _ in range(3):
        workers.assign(0, workers.task.initial(0), 0)
    workers._handle_backend_event(JobFailed(workers.jobs()[0], "no traceback"))
    assert workers.cancel(0) == 3
    workers.assign(0, workers.task.initial(0), 0)
    assert len(workers.jobs()) == 1
    assert workers._failure_counts == {}


class Leaving(LocalBackend):
    """A backend that soon loses the process of worker 3 for good."""

    def collect(self, timeout_s):
        if not self.killed and 40 in self.pending:
            self.killed, self.away = [3], [3]
            self.pending = {s: o for s, o in self.pending.items() if o.worker != 3}
            return [ProcessLost(3, "the test killed it")]
        self.away, away = [], self.away
        events = super().collect(timeout_s)
        self.away = away
        return events


@ENGINES.register("leaving")
def leaving() -> Here:
    """A test engine that soon loses one process for good."""
    return Here(Leaving)


@pytest.mark.each(3)
@pytest.mark.parametrize("policy", ["pause", "lose", "reassign"])
def test_a_process_missing_at_the_end_is_back_after_resuming(policy, tmp_path):
    options = {"clock": "real", "pace": 1e-4, "folder": tmp_path / "run"}
    fleet = f"{N} 1.0 on_outage={policy}"
    first = run("pure", ENGINES["leaving"](), fleet, steps=200, **options)
    assert 3 not in first.trace[100:, 1]
    result = offbeat.resume(tmp_path / "run", engine="here", overrides=["stop.steps=400"])
    assert 3 in result.trace[200:, 1]
    np.testing.assert_array_equal(offbeat.replay(tmp_path / "run").x, result.x)


@pytest.mark.soak
@EVERY
def test_a_zeromq_run_is_bit_identical(name):
    task, options = quadratic(5, workers=N, noise=0.3), {"clock": "virtual", "stop": {"steps": 20}}
    ours, plain = (
        offbeat.run(
            task, make(name), f"{N} lognormal(0.5)", work=WORKS.get(name), engine=engine, **options
        )
        for engine in ("zmq", "virtual")
    )
    np.testing.assert_array_equal(ours.x, plain.x)
    np.testing.assert_array_equal(ours.trace, plain.trace)
