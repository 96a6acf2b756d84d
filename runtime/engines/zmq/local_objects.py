"""Passes Python objects, such as a user's model, to the processes that a run starts itself.

A worker normally rebuilds the task from the settings that the server sends, and runs only the files
that its operator names. Workers and peers that the run starts on this machine can trust their
parent, so it pickles the objects and sends them to their supervisor through a pipe. Nothing is
unpickled from the network.
"""

import pickle
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.core.own_modules import refers_to_user_code
from offbeat.runtime.compute.shipment import Shipment, check_task
from offbeat.runtime.engines.zmq.launcher import send_warning
from offbeat.runtime.experiment.code_files import WORKER_PARTS, list_code_files, list_worker_code
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch import device as devices

if TYPE_CHECKING:
    from offbeat.runtime.experiment.experiment import Experiment

PEER_PARTS = (*WORKER_PARTS, "algorithm", "engine")


def has_python_objects(experiment: "Experiment", parts: tuple[str, ...]) -> bool:
    """Return whether any of the named parts was built in Python, and so has no spec string."""
    for name in parts:
        part = getattr(experiment, name)
        if name in ("optimizer", "scheduler"):
            if part is not None and not part.portable:
                return True
        elif part.spec is None or not part.spec.portable():
            return True
    return False


def workers_need_objects(experiment: "Experiment") -> bool:
    """Return whether workers cannot build the task and the work without running a user's code."""
    if has_python_objects(experiment, WORKER_PARTS):
        return True
    return bool(list_worker_code(experiment.table()))


def may_need_slow_imports(experiment: "Experiment") -> bool:
    """Return whether the workers use torch, or run a user's code, which may import anything."""
    if experiment.optimizer is not None or experiment.scheduler is not None:
        return True
    return hasattr(experiment.task, "to") or workers_need_objects(experiment)


def choose_devices(task: Task, device: str | None) -> list[str]:
    """Return the devices that local processes take in turn; none if the task stays where it is.

    Raises:
        ConfigError: This machine lacks the device, or the task cannot use it.
    """
    if device is None:
        return []
    devices.check(task, device, here=True)
    return devices.list_devices(device)


def get_device_of(process: int, names: Sequence[str]) -> str | None:
    """Return a process's device among those of ``choose_devices``."""
    return names[process % len(names)] if names else None


def dump_for_processes(value: object, experiment: "Experiment", is_required: bool) -> bytes:
    """Return ``dump_objects`` of a run's parts; nothing if they are all built in and have specs.

    Args:
        value: The parts.
        experiment: The run.
        is_required: Whether the processes cannot build them from the settings. If they can, and
            pickling or unpickling fails, they get None in place of the parts.

    Raises:
        ConfigError: They are required, and cannot be pickled.
    """
    if not (is_required or list_code_files(experiment.table()) or refers_to_user_code(value)):
        return b""
    device = devices.get_task_device(experiment.task)
    if is_required:
        return dump_objects(value, device, experiment)
    without_parts = Shipment(None, device, experiment)
    try:
        return dump_objects(value, device, experiment, fallback=without_parts)
    except ConfigError as error:
        log.info("the processes build the experiment from its settings: %s", error)
        return pickle.dumps((without_parts, None))


def dump_objects(
    value: object,
    device: str = "cpu",
    experiment: "Experiment | None" = None,
    fallback: Shipment | None = None,
) -> bytes:
    """Pickle ``value``, whose task is on ``device``, for ``load_objects`` in a child process.

    The child checks the task of ``experiment``, and loads ``fallback`` if unpickling fails.

    Raises:
        ConfigError: It cannot be pickled.
    """
    try:
        return pickle.dumps((Shipment(value, device, experiment), fallback))
    except Exception as error:  # pickling runs the user's code, which may raise anything
        raise ConfigError(
            f'engine = "zmq": the experiment cannot be sent to a worker process ({error}). Make '
            "the model, the data and the method picklable: open files and locks on first use."
        ) from None


def load_objects(data: bytes, device: str | None = None) -> Any:
    """Unpickle the result of ``dump_objects``, in the state of the parent's script.

    Tensors that were on the task's device are put on ``device``, if that is given.

    Raises:
        ConfigError: It cannot be unpickled.
    """
    shipment, fallback = pickle.loads(data)
    try:
        return shipment.load(device)
    except Exception as error:  # unpickling runs the user's code, which may raise anything
        if fallback is not None:
            log.info("this process builds the experiment from its settings: %r", error)
            return fallback.load(device)
        raise ConfigError(
            f'engine = "zmq": a worker process cannot unpickle the experiment '
            f"({type(error).__name__}: {error}). Make its classes importable."
        ) from error


def compare_with_parent(task: Task) -> None:
    """After ``load_objects``, warn the parent if this process's task differs from the parent's."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)  # as in its jobs
    for warning in check_task(task):
        send_warning(warning)
