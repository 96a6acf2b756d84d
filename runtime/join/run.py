"""A run that a training loop takes part in.

    with offbeat.join("tcp://host:5555", model, optimizer) as run:
        for inputs, targets in batches:
            loss = criterion(model(inputs), targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if not run.step(loss):
                break

A job is so many of the loop's own steps; what they moved, x_received - x, goes to the server, and
the next model it gives is loaded into the parameters in place.  In a gossip run that difference is
what the method takes for a gradient, and the next model is the one that it mixed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal
from weakref import WeakSet

import numpy as np

from offbeat.algorithms.compression.absmax import Absmax, absmax
from offbeat.core import shapes
from offbeat.core.errors import ConfigError, nearest
from offbeat.runtime.compute.flat import FlatParameters
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import CURRENT_ACTOR_SOURCE, Source, log
from offbeat.runtime.engines.zmq.protocol.messages import MOST_TEXT
from offbeat.runtime.join.client import Courier
from offbeat.runtime.join.island import seated
from offbeat.runtime.join.sharded_params import Spread
from offbeat.runtime.run.folders import read_input_rules

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

PATIENCE_S = 600.0
_joined: WeakSet[Any] = WeakSet()  # modules that take part in a run now


class Run:
    """See ``join``.

    ``jobs`` are the jobs done; ``over`` says whether the run is.

    Args:
        source: makes who gives the jobs, of the model's parameters.
        model, patience_s: see ``join``.
        options: of ``island.seated``.
    """

    def __init__(
        self,
        source: Callable[[FlatParameters], Source],
        model: Any,
        patience_s: float | None,
        **options: Any,
    ) -> None:
        self._made, self._model = source, model
        self._patience_s, self._options = patience_s, options
        self._job: Job | None = None
        self._entered = False
        self.over, self.jobs = False, 0
        self._worker = 0
        self._done = 0  # steps of the current job
        self._losses: list[Tensor | float] = []  # read when the job ends: a GPU does not wait
        self._had_finite_loss = True  # in the last job with any loss
        self._began_s = 0.0

    def __enter__(self) -> Run:
        if self._model in _joined:
            raise ConfigError("this model takes part in a run already; leave that one first")
        _joined.add(self._model)
        try:
            self._flat, self._source = seated(self._model, self._made, **self._options)
        except BaseException:
            _joined.discard(self._model)
            raise
        try:
            self._source.start()
            self._entered = True
            self._next()
            if self.over:
                log.warning("the run was over before this loop joined it: it has nothing to do")
        except BaseException as error:
            self._leave(f"it ended: {type(error).__name__}")
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._leave("its loop ended" if kind is None else f"its loop ended: {kind.__name__}")

    def _leave(self, why: str) -> None:
        _joined.discard(self._model)
        self._entered, self._job = False, None
        self._source.leave(why)

    @property
    def worker(self) -> int:
        """This worker's or node's index, from 0 to n - 1. Use it to seed the data order."""
        return self._worker

    @property
    def shard(self) -> int:
        """Whose data the job at hand is of: the worker's own number, or another's."""
        return 0 if self._job is None else self._job.shard

    @property
    def draw(self) -> int:
        """Steps that were handed out on that data before the next one, by whichever worker."""
        return 0 if self._job is None else self._job.draw + self._done

    def step(self, loss: Tensor | float | None = None) -> bool:
        """Record one optimiser step, synchronising if it completes a job.

        Most calls only count. After a job's last step, its result is sent in the background and
        the call waits for the next job. If the server is unavailable, it waits until it is back.

        Args:
            loss: The loss of that step. The run records the mean over a job. Losses that are not
                finite are left out, as from a step that ``GradScaler`` skips or a batch whose
                labels are all ignored. Only parameters that are not finite count as divergence.

        Returns:
            True if training should continue; False once the run has ended.

        Raises:
            ConfigError: The run is over or was left, or the set of trained parameters changed.
            Diverged: The run ended because an update was not finite.
            Refused, Fenced: The server has dismissed this worker.
            ComputeError: There was no server for ``patience_s``.
        """
        if not self._entered:
            raise ConfigError("step() belongs into the block: with offbeat.join(...) as run")
        if self._job is None:
            raise ConfigError(
                "the run is over: end the loop where step() answers False, or run.over is true"
            )
        if loss is not None:
            self._losses.append(loss.detach().clone() if hasattr(loss, "detach") else float(loss))
        self._done += 1
        if self._source.over:
            self.over, self._job = True, None
        elif self._done >= self._job.steps:
            self._finish(self._job)
            self._next()
        elif self._source.is_superseded(self._job):
            self._next()
        return not self.over

    def _finish(self, job: Job) -> None:
        self._answer(job, self._average_losses())
        self.jobs += 1

    def _average_losses(self) -> float | None:
        """Return the mean of the job's finite losses, or None if there is none."""
        finite = [loss for loss in map(float, self._losses) if math.isfinite(loss)]
        if self._losses:
            if self._had_finite_loss and not finite:
                log.warning(
                    "none of the %d losses of this job was finite, so it records no loss. If this "
                    "continues, the loop is not learning: check the labels and the loss scale.",
                    len(self._losses),
                )
            self._had_finite_loss = bool(finite)
        return sum(finite) / len(finite) if finite else None

    def _answer(self, job: Job, loss: float | None) -> None:
        moved: Any = self._flat.moved(fresh=not self._source.delivered, exact=not job.steps)
        if job.steps:
            job.buffers = self._flat.collect_buffers()
        else:
            job.constants = self._flat.encode_constants()
        spent_s = time.perf_counter() - self._began_s
        self._source.send_result(job.answered(loss, moved, spent_s=spent_s))

    def _next(self) -> None:
        """Begin the next job, once it is here."""
        self._job = None
        self._began_s = time.perf_counter()
        while (job := self._source.next_job(self._patience_s)) is not None:
            self._flat.receive(job.x)
            if job.steps:
                break
            self._answer(job, None)  # a job of no steps asks for the model that is here
            job = None  # and lets go of its own, before the next comes
        if job is None:
            self.over = True
            return
        self._flat.load()
        self._job, self._worker, self._done, self._losses = job, job.worker, 0, []
        self._began_s = time.perf_counter()


def join(
    address: str,
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    name: str = "",
    keys: str | Path | None = None,
    patience_s: float | None = PATIENCE_S,
    bf16: bool = False,
    bits: Literal[8, 4] | None = None,
    hosts: str | Path | Mapping[str, str] | None = None,
    folder: str | Path | None = None,
    bind: str = "",
    suspect_after_s: float = 1.0,
    group: Any = None,
    save_frozen: bool = True,
) -> Run:
    """Let a training loop take part in a run; use as a context.

        offbeat.join("tcp://host:5555", model, optimizer)               a worker of a server
        offbeat.join("gossip.toml", model, optimizer,
                     hosts="hosts.toml", name="a")                      a node among its neighbours
        offbeat.join("ray", model, optimizer)                           in a loop that Ray runs

    The server is one that ``offbeat serve`` began.  A gossip run has none: every loop joins with
    the same experiment and host file, as ``offbeat peer`` does, and one that is killed and started
    again returns to the run.  All its models must begin alike: seed them, or give the experiment a
    file.  Ray runs the function that the experiment names,
    ``work = "own-loop(loop='module:function')"`` with ``engine = "ray"``, once for each worker and
    with the address "ray": it begins those that die again, which no loop could do for itself.

    Each job's model is copied into the trainable parameters, which keep their own storage.
    Optimiser state, schedules, gradient accumulation, mixed precision and data are up to the loop.
    Call ``step`` once after each step of the optimiser.

    The run shares the parameters that are trainable when the loop joins. Frozen parameters must be
    the same on all workers. Buffers, such as BatchNorm's running statistics, stay local in
    training, and the run's saved model has their average. After the block, the model is as the
    loop left it; ``offbeat.weights`` reads the run's own.

    A server that is gone is waited for, at the end of the job at hand; Ctrl-C and other exceptions
    leave the run, and the server hands the job to somebody else, or the neighbours go on without
    this node.

    Processes of ``torch.distributed`` that hold one model together, as under ``torchrun`` with
    DistributedDataParallel, fully_shard or tensor parallelism, are an island: one worker, or node.
    All of them join, step and leave alike.  The first speaks for all; the loss is their mean, the
    buffers are the first one's after each job.  Where a process is gone, the others end too.

    A gossip method is given x_received - x_after in a gradient's place: ``dsgd(lr=1.0)`` is then
    Local SGD on a graph, and with one plain step of size eta a job every method is itself, with
    lr * eta.  One that wants gradients at several points (``motef-vr``) is refused.

    Args:
        address: of the server; or the experiment of a gossip run, a TOML file; or "ray".
        model: a torch module, on its device.
        optimizer: what steps its parameters; a list, where there are several.
        name: of this worker or node, and of its key.
        keys: a folder of keys; see ``offbeat keys``.
        patience_s: how long to wait for a server, or any neighbour, that is not there; None: for
            ever.
        bf16: differences travel to the server as bfloat16, half of the bytes.
        bits: 8 or 4, in place of ``bf16``: differences are rounded by ``absmax`` while they travel
            to the server, without error feedback.
        hosts: of a gossip run: its host file, or endpoints by name in the order of the nodes.
        folder: of this node, for its records and checkpoints; None: runs/EXPERIMENT-NAME.
        bind: where this node listens, if not at its address among the hosts.
        suspect_after_s: silence after which a neighbour, or a process of an island, is suspected.
        group: the processes that hold the model, a group of ``torch.distributed``; None: all of
            them; one with this process alone: it joins for itself.
        save_frozen: Whether the run stores the frozen parameters, which one worker then sends once.
            With False, as for adapters on a large pretrained model, ``offbeat.weights`` lacks them
            and buffers larger than 64 KiB.

    Raises:
        ConfigError: a model or optimiser that cannot take part, or another than the run's;
            and what ``Run.step`` raises.
    """
    _check(model, optimizer if isinstance(optimizer, Sequence) else [optimizer])
    own_keys = None if keys is None else Path(keys).expanduser()
    server = "://" in address
    if not server and (bf16 or bits):
        raise ConfigError(
            "bf16 and bits are for servers; a gossip method has a compressor for that"
        )
    if bits not in (None, 8, 4) or (bits and bf16):
        raise ConfigError(f"bits = {bits!r}: give 8 or 4, and no bf16 beside it")
    source: Callable[[FlatParameters], Source]
    if server:
        source = partial(_courier, address, name, own_keys, absmax(bits) if bits else None)
    elif address == "ray":
        source = _host
    elif hosts is None:
        raise ConfigError(
            f'join("{address}"): give the address of a server, as tcp://host:5555; or the '
            'experiment of a gossip run with hosts = "hosts.toml" and the name of a node; or "ray"'
        )
    else:
        options = {"bind": bind, "suspect_after_s": suspect_after_s, "keys_folder": own_keys}
        source = _peering(Path(address), hosts, name, folder, options)
    island = {"group": group, "silence_s": suspect_after_s}
    return Run(source, model, patience_s, bf16=bf16, owns=server, save_frozen=save_frozen, **island)


def _host(flat: FlatParameters) -> Source:
    """The desk of the loop that is run in this thread."""
    if isinstance(flat, Spread):
        raise ConfigError('join("ray") is for single processes, not for one of a group')
    try:
        return CURRENT_ACTOR_SOURCE.get().attach(flat)
    except LookupError:
        raise ConfigError(
            'join("ray") belongs into a function that Ray runs: name it in the experiment, '
            'work = "own-loop(loop=\'module:function\')", with engine = "ray"'
        ) from None


def _peering(
    file: Path,
    hosts: str | Path | Mapping[str, str],
    name: str,
    folder: str | Path | None,
    options: dict[str, Any],
) -> Callable[[FlatParameters], Source]:
    """Makes the peer of a node."""
    from offbeat.runtime.engines.zmq.alike import PeerAddress, alone
    from offbeat.runtime.engines.zmq.hosts import read_hosts
    from offbeat.runtime.engines.zmq.routes.direct import plain
    from offbeat.runtime.experiment.loading import read
    from offbeat.runtime.join.peering import LoopSource

    if not isinstance(hosts, Mapping):
        hosts = {node.name: node.endpoint for node in read_hosts(Path(hosts)).nodes()}
    if name not in hosts:
        raise ConfigError(f'no node is called "{name}"{nearest(name, hosts)}')
    if options["keys_folder"] is not None and not options["bind"] and plain(hosts[name]):
        options |= {"bind": f"tcp://*:{hosts[name].rpartition(':')[2]}"}
    place = Path("runs") / f"{file.stem}-{name}" if folder is None else Path(folder)
    experiments = read(file, {"engine": "zmq", "clock": "real", **read_input_rules(place)})
    if len(experiments) > 1:
        raise ConfigError(f"{file}: is a comparison of {len(experiments)} runs; take one at a time")
    listed = {node: PeerAddress(node, endpoint) for node, endpoint in hosts.items()}
    seats = experiments[0].seat_hosts(listed)
    number = seats.index(listed[name])
    return partial(LoopSource, alone(experiments[0]), seats, number, place, **options)


def _courier(
    address: str, name: str, keys: Path | None, compressor: Absmax | None, flat: FlatParameters
) -> Source:
    if len(text := shapes.write(flat.shapes)) > MOST_TEXT:
        raise ConfigError(
            f"the names and shapes of the model's {len(flat.shapes)} parameters take {len(text)} "
            f"bytes; at most {MOST_TEXT} can be told"
        )
    like = np.broadcast_to(np.zeros((), flat.dtype), flat.dim)
    forgets = isinstance(flat, Spread)  # its differences take the place of the model
    digests = flat.local.digests
    return Courier(address, name, keys, like, text, flat.memory, forgets, compressor, digests)


def _check(model: Any, optimizers: Sequence[Any]) -> None:
    """Raise ConfigError where the optimisers do not step the model, all of it and nothing else."""
    stepped = {id(p) for o in optimizers for group in o.param_groups for p in group["params"]}
    named = {name: id(p) for name, p in model.named_parameters()}
    trained = {name: id(p) for name, p in model.named_parameters() if p.requires_grad}
    if still := [name for name, p in trained.items() if p not in stepped]:
        raise ConfigError(
            f"no optimiser steps {', '.join(still[:4])}{'...' * (len(still) > 4)}; give join every "
            "optimiser of the model, or freeze these (requires_grad = False)"
        )
    if foreign := stepped - set(named.values()):
        raise ConfigError(
            f"the optimiser steps {len(foreign)} tensors that are not the model's; was it made for "
            "another model, or before this one was moved?"
        )
