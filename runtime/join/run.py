"""``offbeat.join``: lets a PyTorch training loop take part in a run.

    with offbeat.join("tcp://host:5555", model, optimizer) as run:
        for inputs, targets in batches:
            loss = criterion(model(inputs), targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if not run.step(loss):
                break

A job is a number of the loop's own steps. Their total change, x_received - x, goes to the server,
and its next model is loaded into the parameters in place. In a gossip run the method treats that
change as a gradient, and the next model is the one that it has mixed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import COMPRESSORS
from offbeat.core import shapes, system
from offbeat.core.array_types import as_declared
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.runtime.compute.flat import JobExchange
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import CURRENT_ACTOR_SOURCE, Source, log
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.join.client import BackgroundClient
from offbeat.runtime.join.island import make_island
from offbeat.runtime.join.placement import read_placement
from offbeat.runtime.join.sharded_params import ShardedExchange
from offbeat.runtime.network.protocol.messages import MAX_TEXT
from offbeat.runtime.run.folders import read_original_rules

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.distributed import ProcessGroup
    from torch.optim import Optimizer

    from offbeat.algorithms.compression.absmax import Absmax

ISLAND_TIMEOUT_S = 120.0  # outlasts a long call that holds the interpreter lock
MAX_ISLAND_TIMEOUT_S = 86400
PATIENCE_S = 600.0
_joined: WeakSet[nn.Module] = WeakSet()  # the models that are in a run now


class IslandOptions(TypedDict):
    """The arguments that ``join`` passes on to ``make_island``."""

    bf16: bool
    owns: bool
    save_frozen: bool
    group: ProcessGroup | None
    timeout_s: float


class Run:
    """A training loop's participation in a run. ``offbeat.join`` returns it, for use in ``with``.

    Attributes:
        jobs: The number of jobs that this loop has finished.
        over: Whether the run has ended.

    Args:
        source: Creates the job source from the model's parameters.
        model: The loop's model.
        patience_s: How long to wait for an unreachable server or neighbour.
        **options: Settings for sending results and for islands, as in ``join``.
    """

    def __init__(
        self,
        source: Callable[[JobExchange], Source],
        model: nn.Module,
        patience_s: float | None,
        **options: Unpack[IslandOptions],
    ) -> None:
        self._make_source = source
        self._model = model
        self._patience_s = patience_s
        self._options = options
        self._job: Job | None = None
        self._entered = False
        self.over = False
        self.jobs = 0
        self._worker = 0
        self._steps_done = 0  # steps of the current job
        self._losses: list[Tensor | float] = []  # read only when the job ends, to avoid GPU syncs
        self._had_finite_loss = True  # in the last job with any loss
        self._began_s = 0.0

    def __enter__(self) -> Run:
        if self._model in _joined:
            raise ConfigError("this model is already in a run. Leave that one first.")
        _joined.add(self._model)
        try:
            self._exchange, self._source = make_island(
                self._model, self._make_source, **self._options
            )
        except BaseException:
            _joined.discard(self._model)
            raise
        try:
            self._source.start()
            self._entered = True
            self._start_next_job()
            if self.over:
                log.warning("the run was over before this loop joined, so it has nothing to do")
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
        self._entered = False
        self._job = None
        self._source.leave(why)

    @property
    def worker(self) -> int:
        """This worker's or node's index, from 0 to n - 1. Use it to seed the data order."""
        return self._worker

    @property
    def shard(self) -> int:
        """The current job's data shard: usually ``worker``, but a method may assign another."""
        return 0 if self._job is None else self._job.shard

    @property
    def draw(self) -> int:
        """The index of the next minibatch of that shard, counted over all workers."""
        return 0 if self._job is None else self._job.draw + self._steps_done

    def step(self, loss: Tensor | float | None = None) -> bool:
        """Record one optimiser step, synchronising if it completes a job.

        Most calls only count. After a job's last step, its result is sent in the background and
        the call waits for the next job. If the server is unavailable, it waits until it is back.
        With ``streaming-diloco`` or ``eager-diloco``, the next job has usually arrived already.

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
            raise ConfigError("call step() inside the block: with offbeat.join(...) as run")
        if self._job is None:
            raise ConfigError(
                "the run is over. End the loop when step() returns False or run.over is true."
            )
        if loss is not None:
            self._losses.append(loss.detach().clone() if hasattr(loss, "detach") else float(loss))
        self._steps_done += 1
        if self._source.over:
            self.over = True
            self._job = None
        elif self._steps_done >= self._job.steps:
            self._finish(self._job)
            self._start_next_job()
        elif self._source.is_superseded(self._job):
            self._start_next_job()
        return not self.over

    def _finish(self, job: Job) -> None:
        self._send_result(job, self._average_losses())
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

    def _send_result(self, job: Job, loss: float | None) -> None:
        moved: NDArray | bytes
        if self._source.accepts_tensors and self._exchange.stays_on_device:
            moved = as_declared(self._exchange.compute_change())
        else:
            moved = self._exchange.moved(fresh=not self._source.delivered, exact=not job.steps)
        if job.steps:
            job.buffers = self._exchange.local.collect_buffers()
        else:
            job.constants = self._exchange.encode_constants()
        spent_s = time.perf_counter() - self._began_s
        self._source.send_result(job.set_result(loss, moved, spent_s=spent_s))

    def _start_next_job(self) -> None:
        """Wait for the next job and load its model."""
        self._job = None
        self._began_s = time.perf_counter()
        while (job := self._source.next_job(self._patience_s)) is not None:
            self._exchange.receive(job.x)
            if job.steps:
                break
            self._send_result(job, None)  # a job of zero steps requests the loop's current model
            job = None  # free its model before the next one arrives
        if job is None:
            self.over = True
            return
        self._exchange.load()
        self._job = job
        self._worker = job.worker
        self._steps_done = 0
        self._losses = []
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
    group: ProcessGroup | None = None,
    save_frozen: bool = True,
    download_bits: Literal[8, 4] | None = None,
    island_timeout_s: float | None = None,
) -> Run:
    """Let a training loop take part in a run. Use the result as a context manager.

        offbeat.join("tcp://host:5555", model, optimizer)       a worker of a server
        offbeat.join("gossip.toml", model, optimizer,
                     hosts="hosts.toml", name="a")              a node of a gossip run
        offbeat.join("ray", model, optimizer)                   in a loop that Ray runs

    Start the server with ``offbeat serve``. A gossip run has none: every loop joins with the
    same experiment and host file, and one that is killed and restarted rejoins. All its models
    must start equal, so seed them or give the experiment a weights file. With ``engine = "ray"``
    and ``work = "own-loop(loop='module:function')"``, Ray calls that function once per worker
    with the address "ray", and restarts loops that die.

    In a script that ``offbeat launch`` or a deployment has started, the launcher's address, name,
    keys, hosts and folder replace these arguments.

    Each job's model is copied into the trainable parameters, which keep their own storage.
    Optimiser state, schedules, gradient accumulation, mixed precision and data are up to the
    loop. Call ``step`` once after each step of the optimiser.

    The run shares the parameters that are trainable when the loop joins. Frozen parameters must
    be the same on all workers. Buffers, such as BatchNorm's running statistics, stay local in
    training, and the run's saved model has their average. After the block, the model is as the
    loop left it; ``offbeat.weights`` reads the run's own.

    If the server becomes unreachable, the loop waits for it at the end of the current job.
    Ctrl-C and other exceptions leave the run; the server then reassigns the job, or the
    neighbours continue without this node.

    Processes of ``torch.distributed`` that hold one model together, with
    DistributedDataParallel, fully_shard or tensor parallelism, form an island and count as one
    worker or node. All of them must join, step and leave together. The first one talks to the
    run. The loss is their mean, and the buffers are the first one's after each job. If one
    process dies, the others exit too.

    A gossip method receives x_received - x_after as its gradient, so ``dsgd(lr=1.0)`` is Local
    SGD on a graph. With one plain SGD step of size eta per job, every method behaves as it would
    with the learning rate lr * eta. Methods that need gradients at several points (``motef-vr``)
    are rejected.

    Args:
        address: The server's address, the TOML file of a gossip experiment, or "ray".
        model: The torch module, already on its device.
        optimizer: The optimiser of its parameters, or a list of several.
        name: The name of this worker or node, and of its key.
        keys: A folder of keys; see ``offbeat keys``.
        patience_s: How long to wait for an unreachable server, or for any neighbour; None waits
            forever.
        bf16: Send results to the server as bfloat16, which halves the bytes.
        bits: Instead of ``bf16``, quantise results to 8 or 4 bits with ``absmax``, without error
            feedback.
        hosts: For gossip, the host file, or a mapping from node names to addresses in node order.
        folder: For gossip, this node's run directory; by default runs/EXPERIMENT-NAME.
        bind: For gossip, where this node listens; by default its address in ``hosts``.
        suspect_after_s: Silence after which a neighbour is suspected.
        group: The ``torch.distributed`` processes that hold the model; None for all. With a
            group of one, this process joins on its own.
        save_frozen: Whether the run stores the frozen parameters, which one worker then sends
            once. With False, as for adapters on a large pretrained model, ``offbeat.weights``
            lacks them and buffers larger than 64 KiB.
        download_bits: After the first model, receive only its changes, quantised to 8 or 4 bits
            with error feedback. The server and the loop each hold one more copy of the model.
        island_timeout_s: How long a process of an island may be unresponsive before the island
            fails; one that exits is noticed at once. By default 120, or 1.5 times
            ``suspect_after_s`` if that is more.

    Returns:
        A ``Run``. Entering it waits for the first job and loads its model.

    Raises:
        ConfigError: The model, the optimiser or an argument is invalid, or the model differs
            from the run's. Entering the ``Run`` may also raise the errors of ``Run.step``.
    """
    system.require_posix("offbeat.join")
    if address != "ray" and (placement := read_placement()) is not None:
        address = placement.address
        name = placement.name or name
        keys = placement.keys or None
        hosts = placement.hosts or hosts
        folder = placement.folder or folder
    _check_optimizers(model, optimizer if isinstance(optimizer, Sequence) else [optimizer])
    key_folder = None if keys is None else Path(keys).expanduser()
    has_server = "://" in address
    if not has_server and (bf16 or bits or download_bits):
        raise ConfigError(
            "download_bits, bf16 and bits apply only to servers. For gossip, use the method's "
            "compressor."
        )
    if bits not in (None, 8, 4) or (bits and bf16):
        raise ConfigError(f"bits = {bits!r}: use 8 or 4, and do not combine it with bf16")
    if download_bits not in (None, 8, 4):
        raise ConfigError(f"download_bits = {download_bits!r}: use 8, 4 or None")
    if island_timeout_s is None:
        island_timeout_s = max(ISLAND_TIMEOUT_S, Liveness(suspect_after_s).down_after_s)
    elif not 1 <= island_timeout_s <= MAX_ISLAND_TIMEOUT_S:
        raise ConfigError(
            f"island_timeout_s = {island_timeout_s!r}: use 1 to {MAX_ISLAND_TIMEOUT_S} seconds"
        )
    source: Callable[[JobExchange], Source]
    if has_server:
        compressor = COMPRESSORS["absmax"](bits) if bits else None
        source = partial(
            _connect_to_server, address, name, key_folder, compressor, int(download_bits or 0)
        )
    elif address == "ray":
        source = _find_actor_source
    elif hosts is None:
        raise ConfigError(
            f'join("{address}"): pass the address of a server, such as tcp://host:5555; or a '
            'gossip experiment with hosts="hosts.toml" and the name of a node; or "ray"'
        )
    else:
        options = {"bind": bind, "suspect_after_s": suspect_after_s, "keys_folder": key_folder}
        source = _prepare_peer(Path(address), hosts, name, folder, options)
    return Run(
        source,
        model,
        patience_s,
        bf16=bf16,
        owns=has_server,
        save_frozen=save_frozen,
        group=group,
        timeout_s=island_timeout_s,
    )


def _find_actor_source(exchange: JobExchange) -> Source:
    """Return the source of the Ray actor that runs this thread's loop."""
    if isinstance(exchange, ShardedExchange):
        raise ConfigError('join("ray") supports single processes, not a torch.distributed group')
    try:
        return CURRENT_ACTOR_SOURCE.get().attach(exchange)
    except LookupError:
        raise ConfigError(
            'join("ray") must be called in a function that Ray runs. Name it in the experiment, '
            'work = "own-loop(loop=\'module:function\')", with engine = "ray"'
        ) from None


def _prepare_peer(
    file: Path,
    hosts: str | Path | Mapping[str, str],
    name: str,
    folder: str | Path | None,
    options: dict[str, Any],
) -> Callable[[JobExchange], Source]:
    """Return a function that creates the job source of the gossip node ``name``."""
    from offbeat.runtime.engines.zmq.peer_config import make_standalone
    from offbeat.runtime.experiment.loading import read
    from offbeat.runtime.join.peering import LoopSource
    from offbeat.runtime.network.hosts import read_hosts
    from offbeat.runtime.network.peer_sockets import PeerAddress
    from offbeat.runtime.network.routes.direct import is_direct
    from offbeat.runtime.network.transport.keys import choose_bind

    if not isinstance(hosts, Mapping):
        hosts = {node.name: node.endpoint for node in read_hosts(Path(hosts)).nodes()}
    if name not in hosts:
        raise ConfigError(f'no node is called "{name}"{suggest_name(name, hosts)}')
    if options["keys_folder"] is not None and not options["bind"] and is_direct(hosts[name]):
        options |= {"bind": choose_bind(hosts[name])}
    run_folder = Path("runs") / f"{file.stem}-{name}" if folder is None else Path(folder)
    experiments = read(file, {"engine": "zmq", "clock": "real", **read_original_rules(run_folder)})
    if len(experiments) > 1:
        raise ConfigError(f"{file}: describes {len(experiments)} runs; join needs exactly one")
    listed = {node: PeerAddress(node, endpoint) for node, endpoint in hosts.items()}
    peers = experiments[0].seat_hosts(listed)
    number = peers.index(listed[name])
    return partial(
        LoopSource, make_standalone(experiments[0]), peers, number, run_folder, **options
    )


def _connect_to_server(
    address: str,
    name: str,
    keys: Path | None,
    compressor: Absmax | None,
    download_bits: int,
    exchange: JobExchange,
) -> Source:
    if len(text := shapes.encode_shapes(exchange.named_shapes)) > MAX_TEXT:
        raise ConfigError(
            f"the names and shapes of the model's {len(exchange.names)} parameters take "
            f"{len(text)} bytes; at most {MAX_TEXT} can be sent"
        )
    like = np.broadcast_to(np.zeros((), exchange.dtype), exchange.dim)
    # It overwrites the received model with the result.
    forgets = isinstance(exchange, ShardedExchange)
    digests = exchange.local.digests
    return BackgroundClient(
        address,
        name,
        keys,
        like,
        text,
        exchange.memory,
        forgets,
        compressor,
        digests,
        download_bits,
    )


def _check_optimizers(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raise ConfigError unless the optimisers update all trainable parameters and nothing else."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    stepped = {id(p) for group in groups for p in group["params"]}
    missing = [
        name for name, p in model.named_parameters() if p.requires_grad and id(p) not in stepped
    ]
    if missing:
        listed = ", ".join(missing[:4]) + ("..." if len(missing) > 4 else "")
        raise ConfigError(
            f"no optimiser steps {listed}. Pass all of the model's optimisers to join, or freeze "
            "these parameters (requires_grad = False)."
        )
    if foreign := stepped - {id(p) for p in model.parameters()}:
        raise ConfigError(
            f"the optimiser steps {len(foreign)} tensors that are not the model's. Was it created "
            "for another model, or before this one was moved?"
        )
