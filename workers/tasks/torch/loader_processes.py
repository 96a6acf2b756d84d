"""The processes that load batches in the background."""

import gc
import multiprocessing
import pickle
import signal
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NamedTuple

import cloudpickle
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.core.script_state import ScriptState
from offbeat.core.user_pickle import dump_with_folders
from offbeat.workers.tasks.torch.samples import GeneratorStates, Samples, drawn, generators, mapped

if TYPE_CHECKING:
    import torch


Sources = Mapping[str, Samples]


class LoadedBatch(NamedTuple):
    """A collated batch on the host.

    Attributes:
        batch: What the collate function returned.
        generators: The states of the global generators before and after; None if it drew nothing.
    """

    batch: Any
    generators: tuple[GeneratorStates, GeneratorStates] | None


class LoaderError(Exception):
    """A loader process raised an exception, or has ended."""


class LoaderProcesses:
    """A pool of processes with the data sets. One thread for each waits for its results.

    On Linux they are forked, and so share the data sets' memory. Elsewhere they get a pickle.

    Args:
        sources: The data sets by name.
        count: The number of processes.

    Raises:
        ConfigError: The data sets must be pickled, and cannot be.
    """

    def __init__(self, sources: Sources, count: int) -> None:
        self._idle: SimpleQueue[Connection] = SimpleQueue()
        self._processes: list[BaseProcess] = []
        self._threads = ThreadPoolExecutor(count, "offbeat-loader")
        given = sources if system.can_fork() else _pickle_sources(sources)
        for _ in range(count):
            self._start_process(given)

    def _start_process(self, sources: Sources | bytes) -> None:
        context = system.get_child_context()
        connection, child_end = context.Pipe()
        process = context.Process(target=_serve, args=(child_end, sources), daemon=True)
        # A study's processes are daemons, which may have no children lest those outlive them.
        # A loader cannot: it ends when its connection closes.
        current = multiprocessing.current_process()
        is_daemon = current.daemon
        current.daemon = False
        try:
            process.start()
        finally:
            current.daemon = is_daemon
        child_end.close()
        self._processes.append(process)
        with suppress(EOFError, OSError):  # it has ended, which its first request reports
            connection.recv_bytes()  # until now, it shares the positions of our open files
        self._idle.put(connection)

    def submit(self, source: str, parts: Sequence[NDArray], seed: int) -> Future[list[LoadedBatch]]:
        """Start loading the rows in ``parts``. The result may be a ``LoaderError``."""
        return self._threads.submit(self._load, (source, parts, seed))

    def _load(self, request: object) -> list[LoadedBatch]:
        connection = self._idle.get()
        try:
            # The traceback of a failed send() holds a view of a BytesIO, which then cannot close.
            connection.send_bytes(pickle.dumps(request))
            reply: list[LoadedBatch] | str = pickle.loads(connection.recv_bytes())
        except EOFError, OSError:
            raise LoaderError("it has ended, perhaps for lack of memory") from None
        except Exception as error:  # unpickling runs the user's code
            raise LoaderError(f"{type(error).__name__}: {error}") from error
        finally:
            self._idle.put(connection)
        if isinstance(reply, str):
            raise LoaderError(reply)
        return reply

    def close(self) -> None:
        """End the processes, whatever they are loading."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.join()


def _pickle_sources(sources: Sources) -> bytes:
    in_background = {name: samples for name, samples in sources.items() if not samples.direct}
    try:
        return pickle.dumps(ScriptState(in_background))
    except (TypeError, AttributeError, RuntimeError, pickle.PicklingError) as error:
        raise ConfigError(
            f"TorchTask: num_workers needs data that can be pickled on this system ({error}). "
            "Leave open files out in the data set's __getstate__, or remove num_workers."
        ) from None


def _serve(connection: Connection, given: Sources | bytes) -> None:
    """Answer requests until the connection closes."""
    import torch

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the run handles Ctrl-C
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    torch.set_num_threads(1)  # OpenMP's threads do not survive a fork
    if isinstance(given, bytes):
        sources: Sources = pickle.loads(given).restore().value
    else:
        sources = given
        gc.freeze()  # the parent's objects are not ours to finalise
        system.detach_from_parent_files(keep=connection.fileno())
    with suppress(EOFError, OSError):
        connection.send_bytes(b"ready")
        while True:
            source, parts, seed = connection.recv()
            try:
                reply = dump_with_folders(_load_batches(sources[source], parts, seed), cloudpickle)
            except Exception as error:  # the parent loads the batch again, to raise it there
                reply = pickle.dumps(f"{type(error).__name__}: {error}")
            connection.send_bytes(reply)


def _load_batches(samples: Samples, parts: Sequence[NDArray], number: int) -> list[LoadedBatch]:
    import torch

    loaded = []
    with generators(torch.device("cpu")) as seed:
        seed(number)
        before = drawn()
        for rows in parts:
            batch = mapped(_pack_tensor, samples.collate(rows))
            after = drawn()
            loaded.append(LoadedBatch(batch, None if after == before else (before, after)))
            before = after
    return loaded


def _pack_tensor(tensor: "torch.Tensor") -> object:
    """Return something that is unpickled as a copy of ``tensor``."""
    import torch

    copy = tensor.clone()  # a view would be sent with all of its base
    is_dense = copy.layout == torch.strided and not (copy.is_quantized or copy.is_nested)
    is_plain = type(copy) is torch.Tensor and not copy.requires_grad
    return _PackedTensor(copy) if is_dense and is_plain and copy.numel() else copy


class _PackedTensor:
    """Pickles a tensor as an array of bytes, which is several times as fast as torch's way."""

    def __init__(self, tensor: "torch.Tensor") -> None:
        self._tensor = tensor

    def __reduce__(self) -> tuple[Any, ...]:
        import torch

        tensor = self._tensor
        data = tensor.as_strided([tensor.numel()], [1]).view(torch.uint8).numpy()
        return _unpack_tensor, (data, tensor.dtype, tuple(tensor.shape), tensor.stride())


def _unpack_tensor(
    data: NDArray, dtype: "torch.dtype", shape: Sequence[int], strides: Sequence[int]
) -> "torch.Tensor":
    import torch

    # The copy has torch's alignment, on which the rounding of products can depend.
    return torch.from_numpy(data).clone().view(dtype).as_strided(shape, strides)
