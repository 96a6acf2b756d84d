"""Kills or freezes real nodes of the two methods that go on without them."""

import os
import signal
import time

import numpy as np

import offbeat
from offbeat.runtime.api.api import read_checkpoint
from offbeat.workers.tasks import Task

N = 4
METHODS = {
    "async-allreduce": {},
    "async-diloco": {"work": "local-steps(sgd(lr=0.1), steps=4)", "min_replicas": 3},
}
JOBS = 30  # before a fault, during it, and after it


def make_task(folder):
    """Return a task whose jobs append their process id to their node's file in ``folder``."""
    driver = os.getpid()

    class Logging(Task):  # local, so that it is pickled by value
        dim, workers = 1000, 4

        def initial(self, seed):
            return np.zeros(self.dim)

        def gradient(self, x, worker, draw):
            is_loss_check = worker[0] == draw[0] == 0  # every process computes this batch
            if os.getpid() != driver and not is_loss_check:
                with (folder / str(worker[0])).open("a") as file:
                    file.write(f"{os.getpid()}\n")
                if (poison := folder / f"poison{worker[0]}").exists():
                    poison.unlink()
                    x = np.nan * x
                if (hang := folder / f"hang{worker[0]}").exists():
                    hang.unlink()
                    time.sleep(3600)
            return np.zeros(len(x)), 0.01 * (x - 1)

        def evaluate(self, x):
            return {"loss": float(((x - 1) ** 2).mean())}

    for i in range(N):
        (folder / str(i)).touch()
    return Logging()


def read_jobs(folder, i):
    return [int(line) for line in (folder / str(i)).read_text().split()]


class Fault:
    """A callback that strikes ``victims``, and ends the run once they train again."""

    def __init__(self, fault, folder, victims):
        self.folder = folder
        self.stages = self.run_stages(fault, victims)

    def on_progress(self, status):
        next(self.stages, None)

    def await_jobs(self, i):
        count = len(read_jobs(self.folder, i)) + JOBS
        while len(read_jobs(self.folder, i)) < count:
            yield

    def run_stages(self, fault, victims):
        yield from self.await_jobs(victims[0])
        for i in victims:
            pid = read_jobs(self.folder, i)[-1]
            if fault == "nan":
                (self.folder / f"poison{i}").touch()
            elif fault == "hung":
                (self.folder / f"hang{i}").touch()
            else:
                os.kill(pid, signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        if fault == "thawed":
            yield from self.await_jobs(N - 1)
            os.kill(pid, signal.SIGCONT)
        for i in victims:
            yield from self.await_jobs(i)
        raise offbeat.StopTraining


def train_with_fault(method, fault, engine, folder, victims):
    result = offbeat.run(
        make_task(folder),
        method,
        f"{N} 0.02",
        engine=engine,
        stop={"wall_s": 180},
        evaluate={"steps": 2},
        folder=folder / "run",
        callbacks=[Fault(fault, folder, victims)],
        progress=False,
        **METHODS[method],
    )
    assert result.reason == "callback"
    assert result.final["loss"] < result.rows[len(result.rows) // 2]["loss"] < 1
    return result


def assert_others_go_on(method, fault, engine, folder, victims=(0,)):
    """Assert that the survivors keep their processes and all their work, and the victims heal."""
    result = train_with_fault(method, fault, engine, folder, victims)
    for i in range(N):
        pids = read_jobs(folder, i)
        assert len(set(pids)) == 1 + (i in victims and fault in ("killed", "frozen", "hung"))
        if i not in victims:  # its last job may be unfinished
            assert 0 <= len(pids) - (result.trace[:, 1] == i).sum() <= 1
    # Each victim copies the model. Each return but the first changes a view that has an earlier
    # victim, which may miss a round then, and copy the model again.
    assert len(victims) <= result.facts["joined"] <= 2 * len(victims) - 1
    assert any("node 0 is left out" in note for note in result.notes) == (fault == "nan")
    assert not any("checkpoint" in note for note in result.notes)
    states = read_checkpoint(folder / "run")["nodes"]
    fields = [state["node"]["node"]["peer"]["fields"] for state in states]
    assert len({one.get("anchor", one["x"]).tobytes() for one in fields}) == 1
    return result
