"""The ``Deployment`` of a script for ``offbeat launch``, which has no experiment file."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.script_kinds import ScriptKind
from offbeat.deploy.plan import DEVICES, Deployment, checked, count_names, name_run, word
from offbeat.deploy.resources import MIN_MEMORY_MB, parse_memory_mb
from offbeat.deploy.scripts import Script, ship_script
from offbeat.deploy.shipping import SHIPPED, Shipment
from offbeat.runtime.launch.machine_settings import check_machines
from offbeat.runtime.launch.method_options import check_method_options
from offbeat.runtime.network.hosts import Hosts

SECONDS = r"[1-9]\d*(\.\d+)?"
# The options of offbeat launch that --set passes on, and their values.
SETTINGS = {
    "min_replicas": r"[1-9]\d*",
    "timeout_s": SECONDS,
    "hang_timeout_s": SECONDS,
    "save_every_s": SECONDS,
    "max_restarts": r"\d+",
    "metrics": r"([\w.-]+:)?\d+",
}
NAME = r"[\w:-]+"
UNCHANGED_SETTINGS = {
    **{key: SETTINGS[key] for key in ("timeout_s", "hang_timeout_s", "max_restarts", "metrics")},
    **dict.fromkeys(("algorithm", "topology", "balance"), NAME),
    "local_steps": r"[1-9]\d*",
}


def plan_script(
    script: Script,
    *,
    nodes: int | Hosts | None,
    run: str | None,
    include: Sequence[Path],
    overrides: Sequence[str],
    prefix: tuple[str, str] = ("w", "n"),
    place: str = SHIPPED,
    offbeat: str = "offbeat",
    memory: str = "",
    server_memory: str = "",
    engine: str = "zmq",
    kind: ScriptKind = ScriptKind.PORTED,
    **fields: Any,
) -> Deployment:
    """Like ``plan``, for machines that each start ``script``. The ``fields`` are the result's."""
    if nodes is None:
        raise ConfigError("--nodes: a script does not show how many machines it needs. Pass it.")
    if server_memory and engine != "ray":
        raise ConfigError("--server-memory: this run has no server. Use --memory.")
    if fields.get("device", "cpu") not in DEVICES:
        raise ConfigError(f'--device must be cpu or cuda, not "{fields["device"]}"')
    name = name_run(run, Path(script.path))
    if isinstance(nodes, Hosts):
        hosts, names = nodes._replace(server=None), tuple(node.name for node in nodes.nodes())
        processes = max(host.nproc_per_node or script.processes for host in nodes.hosts)
    else:
        hosts, names = None, count_names(prefix[1].format(run=name), nodes)
        processes = script.processes
    if not kind.keeps_state:
        options = _parse_settings(overrides, UNCHANGED_SETTINGS)
        check_method_options(options | {"kind": kind})
    else:
        options = {"min_replicas": str(len(names) // 2 + 1), **_parse_settings(overrides, SETTINGS)}
    check_machines(len(names), int(options.get("min_replicas", 1)), bool(hosts and hosts.mailbox))
    shipment = Shipment(place.format(run=name), include)
    shipped = ship_script(script, shipment)
    shipment.check_included()
    shipment.check_script_paths(shipment.code[-1])
    requirements, notes = shipment.describe_needs(is_script=True)
    if engine == "ray":  # the head runs only the driver
        head_mb = parse_memory_mb(server_memory, "--server-memory") if server_memory else None
        fields["server_memory_mb"] = head_mb
    return Deployment(
        name=name,
        text=f"# The settings of this run are in {Path(script.path).name}.\n",
        peers=True,
        engine=engine,
        participants=names,
        offbeat=word(offbeat, "--offbeat"),
        hosts=hosts,
        files=shipment.sources,
        notes=tuple(notes),
        memory_mb=parse_memory_mb(memory, "--memory") if memory else MIN_MEMORY_MB * processes,
        script=shipped,
        requirements=tuple(requirements),
        launch_options=options | {"run": name},
        kind=kind,
        **fields,
    )


def _parse_settings(overrides: Sequence[str], known: Mapping[str, str]) -> dict[str, str]:
    settings: dict[str, str] = {}
    for text in overrides:
        key, _, value = map(str.strip, text.partition("="))
        if key not in known:
            raise ConfigError(
                f'--set: a script has no setting "{key}"{suggest_name(key, known)} Pass its own '
                "options in --script-args."
            )
        if key in settings:
            raise ConfigError(f"--set: {key} is given twice. Keep one.")
        problem = "is not a plain name" if known[key] == NAME else "is not a valid number"
        settings[key] = checked(f"--set {key}", known[key], value, problem)
    return settings
