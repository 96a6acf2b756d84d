"""Decides whether a method runs in a script, by what it declares and by what it does in a trial."""

import inspect
import io
import re
import sys
from contextlib import redirect_stdout, suppress
from copy import deepcopy

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.script_server import (
    DETERMINISM_ADVICE,
    MethodError,
    MethodNeeds,
    ScriptServer,
    Trace,
    UnservedError,
)
from offbeat.runtime.experiment.training import (
    has_gradient_jobs,
    has_local_jobs_in_script,
    is_asgrad,
)

ALL_REDUCE_FORMS = "diloco", "local-sgd"  # server methods that also run without a server
TRIAL_ENTRIES = 16
TRIAL_ARRIVALS = 40  # in a trial, and four more for each worker
USES_OLD_MODELS = re.compile(r"\blike\s*=|\bupdate\.x\b")  # in a branch that a trial may miss


def find_script_obstacle(method: Algorithm | Gossip, workers: int) -> str | None:
    """Return why a script with that many ``workers`` cannot run the method; None if it can."""
    name = get_method_name(method)
    if isinstance(method, Gossip):
        if not method.synchronous:
            return (
                f"{name} is asynchronous gossip, which a script cannot run. Use synchronous gossip "
                'such as "motef-auto", or "asgrad".'
            )
        if method.compatible_work and "local-steps" not in method.compatible_work:
            return (
                f"{name} needs {' or '.join(method.compatible_work)} instead of the gradients of "
                "a training loop. Use offbeat.run for it."
            )
        return None
    if has_local_jobs_in_script(method) or is_asgrad(method):
        return None
    if name in ALL_REDUCE_FORMS:
        return (
            f"by default {name} has a parameter server, which a script does not. "
            'Use "async-diloco" with local_steps. Under torchrun, you can instead give it the '
            "option allreduce=ring."
        )
    if not has_gradient_jobs(method):
        return (
            f"{name} needs a parameter server whose jobs are more than one gradient. Use "
            'offbeat.run for it, or a method such as "asgrad" or "delayed-nesterov-auto".'
        )
    try:
        try_method(method, workers, has_optimizer=False)
    except MethodError as error:
        return f"{name} {error}"
    return None


def try_method(method: Algorithm, workers: int, has_optimizer: bool) -> MethodNeeds:
    """Run copies of the method on made-up gradients, and return what it needs.

    Raises:
        MethodError: A script cannot run it.
    """
    has_old_models = any(map(USES_OLD_MODELS.search, read_sources(method)))
    with redirect_stdout(io.StringIO()), np.errstate(all="ignore"):
        trial = _Trial(method, workers, has_optimizer, MethodNeeds(has_old_models))
        try:
            first = trial.run()
        except UnservedError:
            if has_old_models:
                raise
            trial = _Trial(method, workers, has_optimizer, MethodNeeds(old_models=True))
            first = trial.run()
        if first is None:
            return trial.needs
        if not first.agrees_with(trial.run() or Trace()):
            raise MethodError(f"is not deterministic: two trials differ. {DETERMINISM_ADVICE}")
        if not first.agrees_with(trial.run(is_resumed=True) or Trace()):
            raise MethodError(
                "continues differently once its attributes are saved and loaded. Keep its state in "
                "attributes that are not sets or views of each other, and not in closures."
            )
        return trial.needs._replace(all_workers=trial.waits_for_lost_worker())


def read_sources(method: Algorithm) -> list[str]:
    """Return the files that define a custom method and its parts; of a script, only the classes."""
    parts = [method, getattr(method, "schedule", None), *getattr(method, "rules", ())]
    sources = []
    for part in filter(None, parts):
        for owner in [part] if inspect.isfunction(part) else type(part).__mro__:
            if owner.__module__.partition(".")[0] not in ("offbeat", *sys.stdlib_module_names):
                module = (
                    None if owner.__module__ == "__main__" else sys.modules.get(owner.__module__)
                )
                with suppress(OSError, TypeError):  # it has no file, like a built-in class
                    sources.append(inspect.getsource(module or owner))
    return list(dict.fromkeys(sources))


class _Trial:
    """A ``ServerModel`` of a few entries, whose workers have unequal speeds."""

    _x: NDArray

    def __init__(
        self, method: Algorithm, workers: int, has_optimizer: bool, needs: MethodNeeds
    ) -> None:
        self.sizes = [TRIAL_ENTRIES // 2] * 2
        self.has_optimizer = has_optimizer
        self.needs = needs
        self._method = method
        self._replicas = list(range(workers))

    def read(self) -> NDArray:
        return self._x.copy()

    def step(self, delta: NDArray, lr_factor: float) -> None:
        self._x = self._x - (0.01 * lr_factor * delta).astype(np.float32)

    def run(self, is_resumed: bool = False) -> Trace | None:
        """Return the trace of a new run, or None if the method fails on made-up gradients."""
        self._x = np.ones(TRIAL_ENTRIES, np.float32)
        self._random = np.random.default_rng(0)
        self._starts: dict[int, int] = {}
        self._server = ScriptServer(self._method, self, self.needs, seed=0)
        return self._server.trace if self._train(is_resumed) else None

    def _reload_method(self) -> None:
        try:
            self._server.load_method(deepcopy(self._server.dump_method()))
        except (ConfigError, RecursionError) as error:
            raise UnservedError(f"has a state that a script cannot keep: {error}") from None

    def _train(self, is_resumed: bool = False) -> bool:
        """Deliver some gradients, and return whether the method has taken them."""
        server, random = self._server, self._random
        try:
            if not server.n:
                server.start_method(self._replicas)
            for _ in range(TRIAL_ARRIVALS + 4 * len(self._replicas)):
                busy = [replica for replica in server.live_replicas if server.list_jobs(replica)]
                for job in (job for replica in busy for job in server.list_jobs(replica)):
                    self._starts.setdefault(job.number, server.step)
                replica = busy[int(len(busy) * random.random() ** 1.5)]
                job = server.list_jobs(replica)[0]
                gradient = self._x + random.standard_normal(TRIAL_ENTRIES, np.float32)
                server.deliver(replica, job, self._starts[job.number], gradient, 1.0 + replica)
                if is_resumed:
                    self._reload_method()
        except UnservedError:
            raise
        except Exception:  # it may expect the real model's size; a real fault recurs in training
            return False
        return True

    def waits_for_lost_worker(self) -> bool:
        """Continue the last run without one worker, and return whether the steps come to an end."""
        server = self._server
        if len(self._replicas) == 1 or not server.step:
            return False
        server.change_workers(self._replicas[1:])
        self._train()
        steps = server.step
        return self._train() and (server.step == steps or server.restarts > 0)
