"""Migrations of the attributes of methods, which are the keys of their checkpoints.

A checkpoint does not name classes, so these walk the stored tree beside the object that will load
it. Loading is strict: an attribute that is added to a checkpointed class must be listed here.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any

from offbeat.core.state import dump_state, get_key, is_offbeat_class, load_state
from offbeat.runtime.experiment.experiment import Experiment

Fields = dict[str, Any]  # attribute -> its tree

# Checkpoint format -> class -> the attributes that it added. Earlier checkpoints lack them, and
# they start with the value that the constructor gives them.
ADDED: dict[int, dict[str, tuple[str, ...]]] = {
    2: {"BarrierMean": ("last",)},
    3: {
        "Algorithm": ("compatible_work",),
        "BarrierMean": ("combine", "rows", "who"),
        "Channel": ("shared",),
        "Halos": ("home", "regional", "sent"),
        "TopK": ("chunk",),
    },
    4: {
        "Algorithm": ("compatible_work", "optimizer_use"),
        "AveragedMomentum": ("weight",),
        "Costless": ("value",),
        "DiPaCo": ("rescale",),
        "Halos": ("local",),
        "Muon": ("fallback",),
        "StreamingFragments": ("queued",),
    },
    5: {"Curriculum": ("pacing", "a")},
    7: {
        "CorrectedWindows": ("controls", "absent", "common", "job_common"),
        "TolerantLocalUpdates": ("tolerance",),
    },
}


def _assign_regions(fields: Fields, experiment: Experiment) -> None:
    workers = experiment.fleet.workers
    fields["home"] = [worker * fields["regions"] // workers for worker in range(workers)]


def _average_momentum(fields: Fields, experiment: Experiment) -> None:
    """The momentum was a sum of updates, and is now an average of weighted ones."""
    if fields["m"] is not None:
        fields["m"] = fields["m"] * (1 - fields["beta"]) / math.sqrt(experiment.fleet.workers)


def _queue_fragments(fields: Fields, experiment: Experiment) -> None:
    """What learners had sent in the open round was one sum, and now waits in their queues."""
    fragment = fields["t"] % fields["fragments"]
    tensors = load_state(None, fields["parts"])[fragment]
    queued = {}
    for learner, has_sent in enumerate(fields["given"]):
        if has_sent:
            moved = fields["base"][learner] - fields["theta"][learner]
            weight = fields["steps"][learner][fragment]
            queued[learner] = [(weight, [moved[first:end] for first, end in tensors])]
    fields["queued"] = dump_state(queued)


def _fit_outer_momentum(fields: Fields, experiment: Experiment) -> None:
    """A run that has just gained the correction of the drift takes the momentum that suits it."""
    method: Any = experiment.algorithm
    fields["rules"][0]["fields"]["beta"] = method.rules[0].beta


# Checkpoint format -> class -> what converts the fields of the format before, after ADDED. This is
# the place for a renamed attribute, or one whose value has to be derived.
CONVERTERS: dict[int, dict[str, Callable[[Fields, Experiment], None]]] = {
    3: {"Halos": _assign_regions},
    4: {"AveragedMomentum": _average_momentum, "StreamingFragments": _queue_fragments},
    7: {"CorrectedDelayed": _fit_outer_momentum},
}


def upgrade_attributes(target: object, tree: Any, version: int, experiment: Experiment) -> None:
    """Convert the stored ``tree`` of ``target``, in place, to checkpoint format ``version``."""
    for part, fields, kind in _walk(target, tree):
        for name in ADDED.get(version, {}).get(kind, ()):
            if name in vars(part) and get_key(part, name) not in fields:
                fields[get_key(part, name)] = dump_state(getattr(part, name))
        if convert := CONVERTERS.get(version, {}).get(kind):
            convert(fields, experiment)


def dump_as_of(target: object, version: int) -> Any:
    """Return the tree of ``target`` without the attributes added after format ``version``."""
    tree = dump_state(target)
    for part, fields, kind in _walk(target, tree):
        for added_in, added in ADDED.items():
            for name in added.get(kind, ()) if added_in > version else ():
                fields.pop(get_key(part, name), None)
    return tree


def _walk(target: object, tree: Any) -> Iterator[tuple[object, Fields, str]]:
    """Yield each object in ``target`` with its fields in ``tree``, once per offbeat base class."""
    if isinstance(tree, list) and isinstance(target, list | tuple):
        for item, item_tree in zip(target, tree, strict=False):
            yield from _walk(item, item_tree)
    elif not isinstance(tree, dict):
        return
    elif "tuple" in tree:
        yield from _walk(target, tree["tuple"])
    elif "dict" in tree and isinstance(target, dict):
        yield from _walk(list(target.values()), [item for _, item in tree["dict"]])
    elif "fields" in tree and hasattr(target, "__dict__"):
        fields = tree["fields"]
        for base in reversed(type(target).__mro__):
            if is_offbeat_class(base):
                yield target, fields, base.__name__
        for name, field_tree in list(fields.items()):
            yield from _walk(getattr(target, name, None), field_tree)
