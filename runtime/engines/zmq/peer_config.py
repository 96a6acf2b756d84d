"""The settings that all peers of a run must share, and the peers' addresses."""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from importlib.metadata import version

from offbeat.core.errors import ConfigError
from offbeat.core.registry import PYTHON_OBJECT_PREFIX
from offbeat.runtime.experiment import code_files, files
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.workers.tasks.external import External
from offbeat.workers.tasks.torch.summary import TRAINING_DATA

COMMON = (
    "seed",
    "mode",
    "replicas",
    "pace",
    "input_rules",
    "task",
    "algorithm",
    "fleet",
    "topology",
    "work",
    "stop",
    "optimizer",
    "scheduler",
    "weight_decay",
    "buffers",
    "balance",
    "min_replicas",
)
MAX_FROZEN_LINES = 256  # frozen parameters that peers compare by name; the rest share a checksum


def check_portable(experiment: Experiment, others: str) -> None:
    """Raise ConfigError unless other processes can build the task and the work from their specs.

    ``others`` names those processes in the message.
    """
    for key in ("task", "work"):
        spec = getattr(experiment, key).spec
        if spec is None or not spec.portable():
            raise ConfigError(
                f'engine = "zmq": the {key} is a Python object ({PYTHON_OBJECT_PREFIX}...), which '
                f"remote {others} cannot rebuild. Build it in a file, as in task = "
                f'"torch:model.py", or let the run start all {others} on this machine.'
            )


def describe_settings(experiment: Experiment, peers: Sequence[PeerAddress]) -> str:
    """Return the settings that all peers must share, one per line."""
    # Files are compared by content, since their paths may differ between machines.
    table = files.rewrite_paths(experiment.table(), code_files.hash_shared_option)
    settings = [f"offbeat {version('offbeat')}", f"revision {REVISION}"]
    for key in COMMON:
        values = files.flatten(table.get(key), key)
        settings += [f"{path} = {value}" for path, value in values if value is not None]
    task = experiment.task
    x = task.initial(experiment.seed)
    start = f", beginning as {task.digest()}" if isinstance(task, External) else ""
    settings.append(f"model {x.dtype}[{x.size}]{start}")
    settings.append("nodes " + " ".join(peer.name for peer in peers))
    for part, text in code_files.summarize_file_task(task).items():
        if part != TRAINING_DATA:  # a peer's task file may load data that only its site has
            settings.append(f"{part}: {text}")
    if isinstance(task, External):
        settings += _describe_frozen(task.frozen)
    return "\n".join(dict.fromkeys(settings))


def _describe_frozen(digests: dict[str, str]) -> list[str]:
    """Return lines that differ between loops whose frozen parameters differ."""
    lines = [f"frozen parameter {name} = {digest}" for name, digest in sorted(digests.items())]
    if rest := lines[MAX_FROZEN_LINES:]:
        digest = hashlib.blake2b(" ".join(rest).encode(), digest_size=4).hexdigest()
        lines[MAX_FROZEN_LINES:] = [f"{len(rest)} further frozen parameters = {digest}"]
    return lines


def make_standalone(experiment: Experiment, job_timeout_s: float | None = None) -> Experiment:
    """Return ``experiment`` with the engine and the clock of a standalone peer.

    Of the engine's options only ``job_timeout_s`` is kept, unless that is given.
    """
    from offbeat.runtime.experiment.engines import zmq

    if job_timeout_s is None:
        job_timeout_s = getattr(experiment.engine, "job_timeout_s", None)
    return replace(experiment, engine=zmq(job_timeout_s=job_timeout_s), clock="real")
