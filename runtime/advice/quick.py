"""The quick answer: the soonest all-reduce among the candidates, by simulated timing alone."""

from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.advice.choices import DDP, Choice
from offbeat.runtime.advice.cluster import has_unequal_workers
from offbeat.runtime.advice.result import Advice, Candidate
from offbeat.runtime.advice.script_study import describe_memory, list_methods
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.advice.workload import Workload
from offbeat.runtime.experiment.exchange_paths import Deployment, describe_rates
from offbeat.runtime.report.race_verdict import INDENT, ResultTable, write_script_lines
from offbeat.runtime.studies.race import MIN_GAIN
from offbeat.workers.fleet.fleet import Fleet

MICRO_BATCHES = 4  # into which ``balance`` is assumed to split a batch
FREE_MICRO_BATCHES = (
    f"Assuming {MICRO_BATCHES} micro-batches per step, which take proportionally less time. If a "
    "tiny one takes a fifth of a whole step, add fixed_cost=0.2 to the fleet."
)


def give_quick_answer(workload: Workload) -> Advice:
    """Return the advice that needs no training.

    Raises:
        ConfigError: DDP cannot run on the fleet.
    """
    fleet, steps = workload.fleet, workload.steps
    has_gpus = workload.device != "cpu"
    notes = [*workload.notes, describe_rates(fleet, has_gpus)]

    def time_step(choice: Choice) -> float:
        accumulate = MICRO_BATCHES if choice.is_balanced else 1
        return time_batch(fleet, choice, Deployment(workload.parameters, has_gpus, accumulate))

    try:
        steps_s = {"ddp": time_step(Choice("allreduce"))}
    except ConfigError as error:
        raise ConfigError(f"advise cannot simulate DDP on this fleet: {error}") from None
    choices = DDP | _list_all_reduces(fleet)
    for label in list(choices)[1:]:
        try:
            steps_s[label] = time_step(choices[label])
        except ConfigError as error:
            notes.append(f"{label} cannot run: {error}")
    # Of those that tie with the fastest, the first is the most like DDP.
    safe_s = {label: own for label, own in steps_s.items() if choices[label].keeps_loss}
    advised = next(one for one in safe_s if safe_s[one] <= MIN_GAIN * min(safe_s.values()))
    labels = sorted(steps_s, key=lambda label: (label != advised, steps_s[label]))
    ranking = [
        Candidate(one, choices[one].algorithm, steps, steps * steps_s[one]) for one in labels
    ]

    choice = choices[advised]
    (code,) = write_script_lines({"algorithm": choice.algorithm, "balance": choice.is_balanced}, {})
    job = f"Your {steps:,} steps take {_format_duration(ranking[0].seconds)}."
    gains = {label: steps_s["ddp"] / steps_s[label] for label in labels}
    lines = [f"Keep DDP: no method that takes its steps is a tenth sooner. {job}"]
    if advised != "ddp":
        lines = [
            f"Use {advised}: it takes DDP's own steps with one model, {gains[advised]:.2f} times "
            f"sooner. {job}",
            "Put this into your script, in place of DistributedDataParallel:",
            INDENT + code,
        ]
        gpu, host = describe_memory(choice.algorithm, workload.sized_fleet)
        notes.append(f"Further copies of the model: {gpu} on the GPU, and {host} on the host.")
    lines.append("Nothing was trained. To compare the results too, pass --ddp or --script.")
    fastest = min(steps_s, key=steps_s.__getitem__)
    if (further := steps_s[advised] / steps_s[fastest]) > MIN_GAIN:
        lines.append(
            f"The {fastest} would be another {further:.1f} times as fast, but may end worse, so "
            "race it first."
        )
    if choice.is_balanced and fleet.fixed_cost is None:
        notes.append(FREE_MICRO_BATCHES)
    rows = [
        [one, _describe_choice(choices[one]), f"{steps_s[one]:.3g}", f"{gains[one]:.2f}"]
        for one in labels
    ]
    table = ResultTable(["method", "settings", "s per step", "times sooner"], rows, text_columns=2)
    notes += _list_gaps(workload)
    return Advice("\n".join(lines), ranking, table, code, fleet, notes, workload.notes)


def _list_all_reduces(fleet: Fleet) -> dict[str, Choice]:
    """Return those of a race on fast and on slow links. The earlier ones are more like DDP."""
    is_uneven = has_unequal_workers(fleet)
    choices = {}
    for is_quantised in (False, True):
        methods = list_methods(
            kind=ScriptKind.PORTED,
            is_quantised=is_quantised,
            is_uneven=is_uneven,
            balances=is_uneven,
            has_own_data=False,
            local_steps=0,
            further=(),
        )
        for label, choice in methods.items():
            # The asynchronous one needs no micro-batches, which may have a fixed cost, and its
            # gradients would be stale with overlap.
            if choice.method == "async-allreduce":
                choice = Choice(choice.method, choice.compressor)
            elif choice.method != "allreduce":
                continue
            choices[f"int4 {label}" if choice.compressor == "int4" else label] = choice
    return choices


def _describe_choice(choice: Choice) -> str:
    return f"{choice.algorithm}, balance" if choice.is_balanced else choice.algorithm


def _list_gaps(workload: Workload) -> list[str]:
    """Return what the timing of this fleet leaves out."""
    fleet = workload.fleet
    gaps = []
    if fleet.bandwidth is None and fleet.links is None:
        gaps.append("The fleet has no bandwidth, so a message's size costs no time.")
    if fleet.unsteady:
        gaps.append("Only the first steps are timed. For the cost of outages, use offbeat plan.")
    if fleet.costs is not None and fleet.costs.methods:
        gaps.append(
            f"The fleet has the costs of {', '.join(fleet.costs.methods)}. Other methods are "
            "charged at least those of allreduce, if any."
        )
    return gaps


def _format_duration(seconds: float) -> str:
    units = ("days", 86400), ("hours", 3600), ("minutes", 60)
    name, unit_s = next((unit for unit in units if seconds >= 2 * unit[1]), ("s", 1))
    count = seconds / unit_s
    return f"{count:,.0f} {name}" if count >= 100 else f"{count:.3g} {name}"
