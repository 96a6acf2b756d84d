"""The study with which ``offbeat advise`` compares the methods for a ported or unchanged script.

A first run with ``ddp`` shows whether the links are slow, whether the script accumulates gradients,
and whether each worker has its own data. The other methods' settings follow from that. Of an
unchanged script it also shows whether its batches can be resized, and whether only ``ddp`` runs it.
"""

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from offbeat.algorithms.base import ALGORITHMS, is_torch_ddp
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import FILE_REFERENCE
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.advice.choices import DDP, FINE_COMPRESSORS, HOOKS, Choice
from offbeat.runtime.advice.cluster import DEVICES, find_equal_speeds, has_unequal_workers
from offbeat.runtime.advice.script_arguments import (
    parse_candidates,
    parse_length,
    parse_within,
    write_command,
)
from offbeat.runtime.emulation.fleets import needs_emulation, parse_fleet
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.fitting import get_own_topology
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.experiment.memory import count_neighbours
from offbeat.runtime.experiment.script_methods import find_script_obstacle
from offbeat.runtime.experiment.training import can_divide_steps, has_gradient_jobs
from offbeat.runtime.experiment.unchanged import check_method
from offbeat.runtime.run.printed_metrics import check_metrics, name_metric
from offbeat.runtime.studies import race, script_metrics
from offbeat.runtime.studies.lines import Line, Table, get_curve
from offbeat.runtime.studies.plan import format_gigabytes
from offbeat.runtime.studies.script_command import METRIC, PLACEHOLDER, find_script_kind
from offbeat.runtime.studies.study_table import Grid
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import TRACE_PREFIX, Fleet
from offbeat.workers.fleet.rates import Rates

INT4_SHARE = 1 / 8  # of the bytes of float32
MIN_LOCAL_STEPS = 4
MAX_LOCAL_STEPS = 128
MIN_ROUNDS = 12  # of local steps in the user's run
RIVALS = (  # "ddp" stands for its hooks
    *("allreduce", "async-allreduce", "asgrad", "delayed-nesterov-auto", "motef-pairs"),
    *("async-diloco", "ddp"),
)


class Request(NamedTuple):
    """The validated options of the command.

    Attributes:
        script: The script's file, or with ``--ddp`` perhaps its module.
        command: The script with its arguments, as a study spells them.
        fleet: The fleet's text, with its rates and its device.
        length: The value of ``{length}`` for DDP, if there is one.
        candidates: The values to try for each other placeholder.
        further: The spec strings of the user's own entrants.
        metrics: The texts of ``--metric``; None for a ported script.
        within: The share of ``--within``, if it is given.
        only: The names of the rivals that may race; empty for all.
    """

    script: Path
    command: str
    fleet: str
    length: float | None
    candidates: Grid
    further: Sequence[str] = ()
    metrics: Sequence[str] | None = None
    within: float | None = None
    only: Sequence[str] = ()


def make_request(
    script: Path,
    arguments: Sequence[str],
    fleet: str,
    device: str | None = None,
    length: str | None = None,
    tune: Sequence[str] = (),
    also: Sequence[str] = (),
    metrics: Sequence[str] | None = None,
    within: str | float | None = None,
    only: Sequence[str] = (),
) -> Request:
    """Return the request of these options, or raise ConfigError."""
    first_length = None if length is None else parse_length(length)
    candidates = parse_candidates(tune)
    names = [*([] if length is None else [race.LENGTH]), *candidates]
    command = write_command([str(script), *arguments], names)
    fleet = complete_fleet_text(fleet, device)
    for text in also:
        if obstacle := find_script_obstacle(
            make_part(ALGORITHMS, text), parse_fleet(fleet).workers
        ):
            raise ConfigError(f"--also: {obstacle}")
        if metrics is not None:
            check_method(text, is_balanced=False)
    check_metrics(metrics or [])
    share = None if within is None else parse_within(str(within))
    rivals = [name.strip().lower() for text in only for name in text.split(",")]
    if unknown := [name for name in rivals if name not in RIVALS]:
        raise ConfigError(
            f'--only: "{unknown[0]}" is none of {", ".join(RIVALS)}. Add other methods with --also.'
        )
    return Request(script, command, fleet, first_length, candidates, also, metrics, share, rivals)


def complete_fleet_text(text: str, device: str | None) -> str:
    """Return a fleet's text with free evaluations, rates and a device, unless it has its own."""
    fleet = parse_fleet(text)
    if not needs_emulation(fleet):
        raise ConfigError(
            f'the fleet "{text}" has no speeds or links to emulate. Describe your cluster, as in '
            '"16 1s bandwidth=1Gbit/s parameters=350M".'
        )
    if device not in (None, *DEVICES):
        raise ConfigError(f"--device must be one of {', '.join(DEVICES)}, not {device!r}.")
    if text.startswith(TRACE_PREFIX):  # a form that takes no further keys
        text = f"{fleet.workers} {fleet.speeds}"
    given = Fleet.parse_options(text)
    if device is not None and given.get("device", device) != device:
        raise ConfigError(
            f"--device {device} contradicts the fleet's device={given['device']}. Remove one."
        )
    words = [text]
    if "evaluations" not in given:
        words.append("evaluations=free")
    if fleet.rates is None:
        words.append("rates={}")
    if "device" not in given:
        words.append(f"device={device or fleet.device or _guess_device(fleet)}")
    return " ".join(words)


def _guess_device(fleet: Fleet) -> str:
    """Return "cuda" for a count of parameters, as the other form of advise does."""
    if fleet.parameters:
        return "cuda"
    import torch

    return "cuda" if torch.cuda.is_available() else "cpu"


def make_study_table(
    request: Request, choices: Mapping[str, Choice], metric: str | None = None
) -> Table:
    """Return the study in which these labelled methods race to DDP's last value of ``metric``."""
    columns = {
        "label": {"method": list(choices)},
        "algorithm": [choice.algorithm for choice in choices.values()],
        "balance": [choice.is_balanced for choice in choices.values()],
        "local_steps": [choice.local_steps or "" for choice in choices.values()],
    }
    fleet = PLACEHOLDER.sub(
        lambda found: found[0].replace("{", "{{").replace("}", "}}"), request.fleet
    )
    has_seed = any(found[1] == "seed" for found in PLACEHOLDER.finditer(request.command))
    options: Table = {"metric": metric, race.LENGTH: request.length, "within": request.within}
    options["equal_speeds"] = find_equal_speeds(parse_fleet(request.fleet))
    options["compressors"] = _list_finer_all_reduces(choices) or None
    experiment: Table = {"script": request.command}
    if request.metrics is not None:
        experiment = {"ddp": request.command, METRIC: list(request.metrics)}
    name = request.script.stem if request.script.expanduser().is_file() else request.script.name
    table = {
        "name": f"{name}-advice",
        "seeds": race.RANGE_SEEDS if has_seed else 1,
        "experiment": experiment | {"fleet": fleet},
        "zip": [columns],
        race.SECTION: {key: value for key, value in options.items() if value is not None},
    }
    if request.candidates:
        table["tune"] = {"grid": request.candidates}
    return table


def _list_finer_all_reduces(choices: Mapping[str, Choice]) -> dict[str, str]:
    """Return, by label, the spec strings of the race's finest all-reduce and of all finer ones."""
    own = {one.compressor: label for label, one in choices.items() if one.method == "allreduce"}
    finer: dict[str, str] = {}
    for compressor in FINE_COMPRESSORS:
        label = own.get(compressor, f"{compressor or 'exact'} all-reduce")
        finer = {label: Choice("allreduce", compressor).algorithm} | finer
        if compressor in own:
            return finer if compressor else {}
    return {}


def choose_metric(line: Line, given: str | None) -> str:
    """Return the evaluation that compares the methods, from the first run of ``ddp``.

    Raises:
        ConfigError: The run has failed or diverged, or has no evaluation that can compare them.
    """
    option = find_script_kind(line["settings"]).option
    if "error" in line:
        raise ConfigError(f"{option}: its first run, with ddp, has failed: {line['error']}")
    if given is None and (texts := line["settings"].get(METRIC)):
        given = name_metric(texts[0])
    names = script_metrics.list_evaluated_names(line)
    if not names:
        raise ConfigError(
            f"{option}: it records no evaluation, so the methods' results cannot be compared. "
            f"{script_metrics.RECORD_EVALUATIONS}"
        )
    if given is not None and given not in names:
        hint = suggest_name(given, names)
        raise ConfigError(f'advice.metric: the script has no evaluation "{given}"{hint}')
    metric = given or script_metrics.choose_script_metric([line])
    if metric not in names or metric not in line["better"]:
        name = given or names[0]
        raise ConfigError(
            f'{option}: it is not known whether a higher or lower "{name}" is better. Pass '
            f"--set better.{name}=higher or lower."
        )
    assert metric is not None
    if metric in line.get("batch_losses", ()):
        raise ConfigError(
            f'--metric: "{metric}" is the loss of a single training batch, whose noise is larger '
            "than the differences between the methods. Let the script print a loss on held-out "
            "data or an epoch's mean, and pass the text before that."
        )
    if line["final"].get(metric) is None:
        raise ConfigError(
            f"{option}: with ddp, its last {metric} is not finite, so there is no result to match. "
            "Lower the learning rate, or try several with --tune."
        )
    evaluated, steps = get_curve(line, metric)["step"][-1], line["final"]["step"]
    if evaluated < steps / 2:
        raise ConfigError(
            f"{option}: it last evaluates {metric} at step {evaluated:,} of {steps:,}, so the "
            "methods' results cannot be compared. Evaluate after the last step too."
        )
    return metric


def choose_methods(
    fleet: Fleet, ddp_folder: Path, further: Sequence[str] = (), only: Sequence[str] = ()
) -> dict[str, Choice]:
    """Return the methods by their labels, each with the settings that suit the run of ``ddp``."""
    summary = json.loads((ddp_folder / "summary.json").read_bytes())
    if summary.get("needs_ddp"):
        return DDP
    workers = summary["workers"]
    kind = ScriptKind.UNCHANGED if "resize_obstacle" in summary else ScriptKind.PORTED
    has_slow_links = _gains_by_int4(fleet, summary, is_encrypted=False)
    is_quantised = _gains_by_int4(fleet, summary, is_encrypted=True)  # as launch sends
    accumulates = sum(worker["batches"] for worker in workers) >= 1.5 * summary["gradients"]
    can_divide = not summary["resize_obstacle"] if kind.draws_own_batches else accumulates
    choices = list_methods(
        kind=kind,
        is_quantised=is_quantised,
        is_uneven=has_unequal_workers(fleet),
        balances=can_divide and has_unequal_workers(fleet),
        has_own_data=summary["has_own_data"],
        local_steps=_choose_local_steps(summary, is_quantised),
        further=further,
    )
    choices |= HOOKS if has_slow_links or "ddp" in only else {}
    kept = {
        label: one
        for label, one in choices.items()
        if label in DDP or not only or one.method in only or one.algorithm in further
    }
    if len(kept) == len(DDP):
        raise ConfigError(
            "--only: with equal workers, async-allreduce takes the steps of allreduce. Race that."
        )
    return kept


def list_methods(
    *,
    kind: ScriptKind,
    is_quantised: bool,
    is_uneven: bool,
    balances: bool,
    has_own_data: bool,
    local_steps: int,
    further: Sequence[str],
) -> dict[str, Choice]:
    """Return DDP, offbeat's methods with these settings, and the ``further`` ones, by label.

    They race in this order, so the likeliest winners come first.
    """
    resizes = balances and kind.draws_own_batches  # a straggler takes as many as the others

    compressor = "int4" if is_quantised else ""
    overlap = ("overlap=true",) if is_quantised else ()
    weights = ("weights=equal",) if has_own_data else ()
    choices = DDP | {"all-reduce": Choice("allreduce", compressor, is_balanced=balances)}
    if is_quantised:  # int4 stays, since two bits lose more with Muon and with skewed classes
        choices["2-bit all-reduce"] = Choice("allreduce", "rotated2", is_balanced=balances)
    choices |= {
        "async all-reduce": Choice("async-allreduce", compressor, overlap, balances),
        "AsGrad": Choice("asgrad", compressor, is_balanced=balances),
        "delayed Nesterov": Choice("delayed-nesterov-auto", compressor, is_balanced=resizes),
        "MoTEF": Choice("motef-pairs", is_balanced=balances),
        "async DiLoCo": Choice("async-diloco", compressor, weights, resizes, local_steps),
    }
    if is_quantised and is_uneven and not kind.draws_own_batches:
        choices["2-bit async all-reduce"] = Choice("async-allreduce", "rotated2", (), balances)
    if kind.draws_own_batches and not is_uneven:  # it would take the all-reduce's steps
        del choices["async all-reduce"]
    if has_own_data and balances and not resizes:  # the default corrects, but cannot balance
        choices["corrected Nesterov"] = Choice(
            "delayed-nesterov-auto", compressor, ("correct_drift=true",), balances
        )
    for text in further:
        method = make_part(ALGORITHMS, text)
        can_balance = can_divide_steps(method) or has_gradient_jobs(method)
        can_balance = not is_torch_ddp(text) if kind.draws_own_batches else can_balance
        label = FILE_REFERENCE.sub(r"\2", text)
        label = text if label in choices else label
        known = (Choice("allreduce", compressor) for compressor in FINE_COMPRESSORS)
        choice = next((one for one in known if one.algorithm == text), Choice(text))
        label = f"{label} as given" if label in choices else label
        choices[label] = choice._replace(is_balanced=balances and can_balance)
    return choices


def _gains_by_int4(fleet: Fleet, summary: Table, is_encrypted: bool) -> bool:
    """Return whether int4 would make the run of DDP a tenth faster, despite its own cost."""
    workers = summary["workers"]
    communicating_s = fmean(worker["communicating_s"] for worker in workers)
    computing_s = fmean(worker["computing_s"] for worker in workers)
    if fleet.parameters:
        gradient_bytes = 4 * fleet.parameters * summary["step"]
    else:  # a ring of n workers sends each gradient 2 (n - 1) times
        gradient_bytes = summary["bytes"] / max(1, 2 * (len(workers) - 1))
    rates = fleet.rates or Rates()
    rate = rates.host_quantise if fleet.device in (None, "cpu") else rates.gpu_quantise
    if is_encrypted:
        sent_bytes = 2 * gradient_bytes * (1 - 1 / len(workers))
        communicating_s = max(communicating_s, sent_bytes / rates.zeromq)
    quantised_s = computing_s + gradient_bytes / rate + INT4_SHARE * communicating_s
    return bool(computing_s + communicating_s > race.MIN_GAIN * quantised_s)


def _choose_local_steps(summary: Table, is_quantised: bool) -> int:
    """Return the steps of a round that is twice as long as a transfer and as the slowest step."""
    workers = summary["workers"]
    computing_s = [worker["computing_s"] for worker in workers]
    transfers_s = max(worker["communicating_s"] for worker in workers)
    longest_s = max(*computing_s, transfers_s * (INT4_SHARE if is_quantised else 1))
    steps = math.ceil(round(2 * longest_s / min(computing_s), 3)) if min(computing_s) else 0
    return int(max(MIN_LOCAL_STEPS, min(steps, MAX_LOCAL_STEPS, summary["step"] // MIN_ROUNDS)))


def describe_memory(algorithm: str, fleet: Fleet) -> list[str]:
    """Return what a method adds on the GPU and on the host, in float32 copies of the model."""
    method, neighbours = make_part(ALGORITHMS, algorithm), 0
    if graph := get_own_topology(method):
        neighbours = count_neighbours(make_part(TOPOLOGIES, graph, n=fleet.workers))
    memory = estimate_loop_memory(
        method, neighbours=neighbours, is_fixed=False, adaptive_workers=fleet.workers
    )
    cells = []
    for models in memory:
        size = 4 * models * (fleet.parameters or 0)
        cells.append(f"{models:g} ({format_gigabytes(size)} GB)" if size else f"{models:g}")
    return cells
