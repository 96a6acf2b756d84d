"""What has to be alike at all peers of a run, and where each of them is reached."""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from importlib.metadata import version
from typing import NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.core.registry import MADE_BY_HAND
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.external import External

COMMON = (
    *("seed", "mode", "replicas", "pace", "input_rules"),
    *("task", "algorithm", "fleet", "topology", "work", "stop"),
    *("optimizer", "scheduler", "weight_decay", "buffers"),
)
MAX_FROZEN_LINES = 256  # frozen parameters that peers compare by name; the rest share a checksum


class PeerAddress(NamedTuple):
    """A node of the run: its name, and where it is reached."""

    name: str
    endpoint: str


def portable(experiment: Experiment, others: str) -> None:
    """Raise ConfigError where ``others`` could not make task and work again from their text."""
    for key in ("task", "work"):
        spec = getattr(experiment, key).spec
        if spec is None or not spec.portable():
            raise ConfigError(
                f'engine = "zmq": the {key} was made by hand ({MADE_BY_HAND}...), and {others} '
                "elsewhere could not make it again; register it, and give its name"
            )


def lines(experiment: Experiment, seats: Sequence[PeerAddress]) -> str:
    """What has to be alike at all peers, a line a setting.

    Raises:
        ConfigError: the task cannot be made from text, or no such run can be.
    """
    portable(experiment, "peers")
    table = files.rewritten(experiment.table(), files.content)  # which may lie elsewhere there
    facts = {f"offbeat {version('offbeat')}": None}
    for key in COMMON:
        values = files.flat(table.get(key), key)
        facts |= {f"{where} = {value}": None for where, value in values if value is not None}
    task, x = experiment.task, experiment.task.initial(experiment.seed)
    begins = f", beginning as {task.digest()}" if isinstance(task, External) else ""
    facts |= dict.fromkeys(
        [f"model {x.dtype}[{x.size}]{begins}", "nodes " + " ".join(s.name for s in seats)]
    )
    if isinstance(task, External):
        facts |= dict.fromkeys(_describe_frozen(task.frozen))
    return "\n".join(facts)


def _describe_frozen(digests: dict[str, str]) -> list[str]:
    """Return lines that differ between loops whose frozen parameters differ."""
    lines = [f"frozen parameter {name} = {digest}" for name, digest in sorted(digests.items())]
    if rest := lines[MAX_FROZEN_LINES:]:
        digest = hashlib.blake2b(" ".join(rest).encode(), digest_size=4).hexdigest()
        lines[MAX_FROZEN_LINES:] = [f"{len(rest)} further frozen parameters = {digest}"]
    return lines


def alone(experiment: Experiment) -> Experiment:
    """``experiment`` as a peer runs it."""
    from offbeat.runtime.experiment.engines import zmq as made

    return replace(experiment, engine=made(), clock="real")
