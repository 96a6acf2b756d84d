"""Builds single components from spec strings and tables, and converts them back to tables."""

from collections.abc import Mapping
from numbers import Integral
from typing import Any

from offbeat.algorithms.base import completed, find_default_work, get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.contract import own_gossip
from offbeat.algorithms.server import ALGORITHMS, Algorithm
from offbeat.core.errors import ConfigError
from offbeat.core.limits import check_nesting
from offbeat.core.registry import PYTHON_OBJECT_PREFIX, Registry, Spec
from offbeat.core.state import is_offbeat_class
from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.sizes import check_task_size
from offbeat.topologies import TOPOLOGIES, Topology
from offbeat.topologies.convert import as_topology, unite_rounds
from offbeat.topologies.saved import SavedTopology, count_rounds, own
from offbeat.workers.fleet.fleet import Fleet, build_fleet, expand_file_spec
from offbeat.workers.schedules import LRSchedule
from offbeat.workers.tasks import TASKS
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.work.contract import WORK, Work, list_missing_members
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory

# An object counts as a component of a kind if it has one of these attributes.
IDENTIFYING_ATTRIBUTES = {
    "task": ("gradient",),
    "algorithm": ("arrive", "ask"),
    "topology": ("matrix",),
    "work": ("update",),
    "engine": ("clocks",),
}
# All that a custom object of that kind must have.
REQUIRED_ATTRIBUTES = {
    "task": ("workers", "dim", "initial", "gradient", "evaluate"),
}
# The name that a hook had before 0.11, its name now, and its number of parameters.
RENAMED_HOOKS = {
    "algorithm": [
        ("meet", "setup", 2),
        ("suits", "validate_compressor", 1),
        ("speaks", "should_communicate", 2),
    ],
    "task": [("nearest", "prox", 4), ("right", "correct_predictions", 4)],
    "work": [
        ("keep", "init_state", 2),
        ("hears", "server_input_shapes", 1),
        ("width", "update_size", 1),
    ],
}


def make_training_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the optimiser, schedule, weight decay, buffers and execution that a table has."""
    made = {key: table[key] for key in ("weight_decay", "buffers") if key in table}
    if (optimizer := table.get("optimizer")) is not None:
        ready = isinstance(optimizer, OptimizerFactory)
        made["optimizer"] = optimizer if ready else OptimizerFactory(optimizer)
    if (scheduler := table.get("scheduler")) is not None:
        made["scheduler"] = (
            scheduler if isinstance(scheduler, LRSchedule) else LRSchedule(scheduler)
        )
    if "execution" in table:
        made["execution"] = make_settings(Execution, table["execution"])
    return made


def make_part(registry: Registry, given: object, **extra: object) -> Any:
    """Build a component from a spec string or a table, or check one that is given as an object.

    ``extra`` fills options that the spec omits, such as the number of workers.
    """
    if registry is TOPOLOGIES:
        given = as_topology(given)
    if isinstance(given, str | Mapping):
        given = _build_part(registry, given, extra)
    elif isinstance(given, list | tuple):
        raise ConfigError(
            f"a run has one {registry.kind}, not a list; in Python call run for each, and compare "
            "them with results[0].plot(path, *results[1:])"
        )
    known = any(hasattr(given, method) for method in IDENTIFYING_ATTRIBUTES[registry.kind])
    if isinstance(given, type) or not known:
        raise ConfigError(
            f"{given!r} is not a valid {registry.kind}; pass its name, a table, or an object "
            "(a factory needs its brackets, as in pure())"
        )
    _refuse_renamed_hooks(registry.kind, given)
    if registry is ALGORITHMS:
        if hasattr(given, "arrive"):
            return completed(given, Algorithm)  # type: ignore[type-abstract]
        return own_gossip(given)
    if registry is WORK:
        lacking = list_missing_members(given)
    else:
        required = REQUIRED_ATTRIBUTES.get(registry.kind, ())
        lacking = [name for name in required if not hasattr(given, name)]
    if lacking:
        raise ConfigError(
            f"{type(given).__name__} is not a valid {registry.kind}: it has no "
            f"{' and no '.join(lacking)}"
        )
    return given


def _refuse_renamed_hooks(kind: str, part: object) -> None:
    """Raise ConfigError for a method that is meant as a hook, but would never be called."""
    custom = [vars(cls) for cls in type(part).__mro__ if not is_offbeat_class(cls)]
    members = {name: member for names in reversed(custom) for name, member in names.items()}
    for old, new, parameters in RENAMED_HOOKS.get(kind, ()):
        code = getattr(members.get(old), "__code__", None)
        if code is not None and code.co_argcount == 1 + parameters and new not in members:
            raise ConfigError(f"{type(part).__name__}.{old} is never called. Rename it to {new}.")


def _build_part(registry: Registry, given: str | Mapping[str, Any], extra: dict[str, Any]) -> Any:
    check_nesting(registry.kind, given)
    if registry is TASKS:
        check_task_size(given, extra)
    try:
        if isinstance(given, str):
            return registry.parse(given, **extra)
        return registry.table(given, **extra)
    except (MemoryError, OverflowError) as error:  # of a size that has no estimate
        raise ConfigError(f"{registry.kind} {given!s:.200} is too large: {error}") from None


def complete_topology(
    given: Topology | None, method: Algorithm | Gossip, nodes: int
) -> tuple[Topology | None, list[str]]:
    """Return the graph of a run on ``nodes`` nodes, and notes on what is odd about it.

    A method that only all-reduces gets the complete graph by default, whose mixing it computes.
    Another may have a default graph of its own.

    Raises:
        ConfigError: ``given`` is no topology, or a stored one that lacks later rounds.
    """
    chosen: Topology | str | None = given
    notes = []
    if isinstance(method, Gossip) and not method.channels:
        spec = getattr(given, "spec", None)
        if given is None:
            chosen = "complete"
        elif spec is None or spec.name != "complete":
            name = get_method_name(method)
            notes.append(f"{name} averages by all-reduce, so the topology has no effect.")
    elif isinstance(method, Gossip) and given is None:
        chosen = method._default_topology
    topology = None if chosen is None else make_part(TOPOLOGIES, chosen, n=nodes)
    if isinstance(topology, SavedTopology) and not topology.is_complete:
        topology.matrix(topology.stored_rounds)  # fails now, not in mid-run
    if isinstance(topology, Topology) and not notes:
        notes += _describe_disconnection(topology)
    return topology, notes


def _describe_disconnection(topology: Topology) -> list[str]:
    """Return a note if a user's sequence of graphs leaves some nodes cut off from the others."""
    is_custom = own(topology) or ".py:" in str(topology.spec)
    if topology.period == 1 or not is_custom:
        return []
    rounds = count_rounds(topology)
    groups, _ = unite_rounds(topology, rounds).pieces()
    if groups == 1:
        return []
    which = "all its rounds" if rounds == topology.period else f"its first {rounds} rounds"
    return [
        f"The topology does not connect its nodes: {which} together leave {groups} groups. "
        "Their models cannot agree until edges join the groups."
    ]


def make_work(
    given: object, algorithm: Algorithm | Gossip | None, seed: int, optimizer: bool = False
) -> Work:
    """Build the local update rule; if ``given`` is None, the default one of ``algorithm``.

    With an ``optimizer``, a method that has an outer optimiser gets local steps.
    """
    if given is None:
        algorithm = training.fit_bare_name(algorithm) if optimizer and algorithm else algorithm
        use = training.find_optimizer_use(algorithm) if optimizer and algorithm else None
        names_steps = "local-steps" in getattr(algorithm, "compatible_work", ())
        given = find_default_work(algorithm, use == "outer" or (use == "step" and names_steps))
    return make_part(WORK, given, seed=seed)


def make_fleet(given: object) -> Fleet:
    """Build a fleet from a spec string, a table or a number of workers; a Fleet is returned."""
    given = expand_file_spec(given)
    if isinstance(given, str):
        return Fleet.parse(given)
    if isinstance(given, Integral) and not isinstance(given, bool):
        return Fleet(workers=int(given))
    if isinstance(given, Mapping):
        return build_fleet(given)
    if isinstance(given, Fleet):
        return given
    raise ConfigError(f"{given!r} is not a fleet; pass a spec string, a table, a number or a Fleet")


def make_settings[T](kind: type[T], given: object) -> T:
    """Build settings of the class ``kind`` from a table; an instance is returned unchanged."""
    if isinstance(given, kind):
        return given
    if isinstance(given, Mapping):
        return kind(**given)
    raise ConfigError(f"{kind.__name__.lower()} must be a table, not {given!r}")


def component_to_table(part: object, **facts: object) -> dict[str, Any]:
    """Return a component's table; for one built in Python, its class name and ``facts``."""
    spec: Spec | None = getattr(part, "spec", None)
    if spec is not None and spec.portable():
        return spec.table()
    return {"name": f"{PYTHON_OBJECT_PREFIX}{type(part).__name__}", **facts}


def component_to_value(part: object) -> str | dict[str, Any]:
    """Return a component's name if it has no options, else its table."""
    table = component_to_table(part)
    return table["name"] if len(table) == 1 else table


def settings_to_table(record: object) -> dict[str, Any]:
    """Return the fields of a settings object that are not None, as a table."""
    given = {key: value for key, value in vars(record).items() if value is not None}
    return given | given.pop("targets", {})  # files name each target directly


def fleet_table(fleet: Fleet) -> dict[str, Any]:
    """Return a fleet as a TOML table, without its empty settings."""
    table = settings_to_table(fleet)
    law = fleet.law()
    if law is fleet.speeds:
        table["speeds"] = str(law.spec or f"{PYTHON_OBJECT_PREFIX}{type(law).__name__}")
    elif isinstance(fleet.speeds, str):
        table["speeds"] = str(fleet.speeds)  # TOML encoders reject subclasses of str
    if fleet.links is not None:
        table["links"] = component_to_table(fleet.links)
    if fleet.costs is not None:
        table["costs"] = fleet.costs.table()
    if fleet.rates is not None:
        table["rates"] = settings_to_table(fleet.rates)
    table["outages"] = [settings_to_table(outage) for outage in fleet.outages]
    return {key: value for key, value in table.items() if value not in ("", [])}
