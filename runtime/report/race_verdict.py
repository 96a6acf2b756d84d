"""The verdict, the table and the caveats of a race to DDP's result.

The terminal and the report both show these texts.
"""

import json
import math
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.ddp_hooks import find_hook
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.experiment.fitting import DEFAULT_TOPOLOGY, get_own_topology
from offbeat.runtime.run.loop_folder import TRAINING_LOOP
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.race import (
    LABEL,
    MIN_GAIN,
    PROGRESS_FACTOR,
    RANGE_SEEDS,
    Entrant,
    Race,
)
from offbeat.runtime.studies.script_command import OWN_FOLDER, list_launch_options
from offbeat.runtime.studies.search import Setting
from offbeat.runtime.studies.study import Study
from offbeat.runtime.studies.table import format_axis_value

DIGITS = 4  # of a result, unless more are needed to tell it from DDP's
MAX_DIGITS = 10
INDENT = "  "  # of the lines of a verdict that the reader copies
OUT_FOLDER = "runs/advised"  # for {out} in an advised command


class ResultTable(NamedTuple):
    """A table of texts, whose first ``text_columns`` are not numbers."""

    headings: list[str]
    rows: list[list[str]]
    text_columns: int


def format_time(seconds: float) -> str:
    """Return a duration with its unit."""
    return f"{seconds:,.0f} s" if seconds >= 1000 else f"{seconds:.4g} s"


def join_names(names: Sequence[str]) -> str:
    """Return names as in "a, b and c"."""
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def end_sentence(reason: str) -> str:
    """Return a reason from a run's summary as a sentence."""
    return f"{reason[:1].upper()}{reason[1:].rstrip('.')}."


def describe_own_models(lines: Mapping[str, Sequence[Line]]) -> str:
    """Return which of these named settings are judged by one rank's model; "" if none is."""
    names = [name for name, own in lines.items() if any(one.get("is_own_model") for one in own)]
    if not names:
        return ""
    return (
        f"For {join_names(names)}, the result is that of rank 0's own model, since the metric "
        "comes from its training batches or from an evaluation in every step."
    )


def name_entrant(entrant: Entrant) -> str:
    """Return a method's label."""
    return str(entrant.axes.get(LABEL) or format_algorithm(entrant.axes))


def format_algorithm(axes: Setting) -> str:
    """Return the spec string of a setting's method."""
    return str(format_axis_value("algorithm", axes["algorithm"]))


def _is_balanced(axes: Setting) -> bool:
    return axes.get("balance") not in (None, False, "", "none")


def get_recorded(entrant: Entrant) -> Table:
    """Return the settings that a method's first successful run has recorded, if there is one."""
    return next((line["recorded"] for line in entrant.lines.values() if "recorded" in line), {})


def get_first_line(entrant: Entrant) -> Line:
    """Return the line of a method's first run."""
    return entrant.lines[entrant.seeds[0]]


def describe_settings(entrant: Entrant) -> str:
    """Return a method's spec string, with its further arguments."""
    words = [format_algorithm(entrant.axes)]
    steps = get_recorded(entrant).get(TRAINING_LOOP, {}).get("local_steps", 1)
    if steps > 1:
        words.append(f"{steps} local steps")
    if _is_balanced(entrant.axes):
        words.append("balance")
    return ", ".join(words)


def write_script_lines(axes: Setting, recorded: Mapping[str, object]) -> list[str]:
    """Return the lines of a script that trains as the run with these ``recorded`` settings did."""
    algorithm = format_algorithm(axes)
    method = None if ".py:" in algorithm else ALGORITHMS.parse(algorithm)  # it runs no user code
    max_norm = recorded.get("max_grad_norm")
    if (hook := find_hook(method)) is not None:
        lines = list(hook.write_torch_lines())
        if max_norm is not None:
            lines.append(
                f"torch.nn.utils.clip_grad_norm_(model.parameters(), {max_norm})  # before step()"
            )
        return lines
    words = ["model", "optimizer", json.dumps(algorithm)]
    if method is None and recorded.get("graph") == DEFAULT_TOPOLOGY:  # the script may have none
        words.append(json.dumps(DEFAULT_TOPOLOGY))
    elif recorded.get("graph") not in (None, method and get_own_topology(method)):
        words.append("topology")  # the script's own
    loop = recorded.get(TRAINING_LOOP)
    if isinstance(loop, Mapping) and loop.get("local_steps", 1) > 1:
        words.append(f"local_steps={loop['local_steps']}")
    if _is_balanced(axes):
        words.append('balance="micro-batches"')
    if max_norm is not None:
        words.append(f"max_grad_norm={max_norm}")
    return [f"optimizer = offbeat.DistributedOptimizer({', '.join(words)})"]


def write_launch_line(table: Table) -> str:
    """Return the command that repeats a cell of an unchanged script."""
    words = ["offbeat", "launch", "--fleet", table["fleet"], *list_launch_options(table)]
    arguments = [word.replace(OWN_FOLDER, OUT_FOLDER) for word in table["arguments"]]
    return shlex.join([*words, "--", *arguments] if arguments else words)


def is_hook(entrant: Entrant) -> bool:
    """Return whether a method is DDP with one of PyTorch's communication hooks."""
    return "hook" in get_recorded(entrant).get("algorithm", {})


class RaceVerdict:
    """Describes the race that a study has last planned."""

    def __init__(self, study: Study, race: Race) -> None:
        self.study, self.race = study, race

    @property
    def is_decided(self) -> bool:
        """Whether it advises a method or DDP."""
        return self.race.is_finished and self.race.has_result and bool(self.race.rivals)

    @property
    def kind(self) -> ScriptKind:
        """How the script was written."""
        return ScriptKind.PORTED if self.study.script is None else self.study.script.kind

    def describe_fleet(self) -> str:
        """Return the fleet on which ``ddp`` has run; "" if it has not yet."""
        if not self.race.has_ddp_finished:
            return ""
        return str(get_first_line(self.race.ddp)["settings"]["fleet"])

    def describe(self) -> str:
        """Return the verdict, with one line for each subject."""
        race = self.race
        if race.is_finished and (reason := get_first_line(race.ddp).get("needs_ddp")):
            lines = [
                f"Keep DDP: no other method can run this script unchanged. {end_sentence(reason)}",
                "To try the others, port it to offbeat.DistributedOptimizer, and pass --script.",
            ]
            return "\n".join([*lines, *self._describe_launch(race.ddp)])
        if not race.is_finished or (race.has_result and not race.rivals):
            return "\n".join(self._describe_unfinished())
        if not race.has_result:
            return self._describe_missing_result()
        lines = [
            self._describe_ddp() if race.winner is None else self._describe_winner(race.winner),
            *self._describe_how(race.winner or race.ddp),
            *self._describe_safe_choice(),
            self._describe_equal_speeds(),
            self._describe_overfitting(),
            self._describe_margin(),
            describe_own_models(
                {name_entrant(one): list(one.lines.values()) for one in self.sort_entrants()}
            ),
        ]
        return "\n".join(filter(None, lines))

    def _describe_how(self, advised: Entrant) -> list[str]:
        return (self._describe_use if self.kind.wraps_optimizer else self._describe_launch)(advised)

    def _describe_unfinished(self) -> list[str]:
        """Return that runs are missing, the best method so far, and those that have not run."""
        race = self.race
        lines = ["There is no verdict yet, since runs are missing. Repeat the command to go on."]
        if not (race.has_ddp_finished and race.has_result):
            return lines
        tried = [one.keep_finished_runs() for one in race.rivals if one.lines]
        sooner = [one for one in tried if race.ends_well(one) and race.find_gain(one) > MIN_GAIN]
        leader = max(sooner, key=race.find_gain, default=None)
        if race.safe_choice is not None:
            lines += self._describe_safe_choice()
        elif leader is not None:
            lines.append(
                f"So far, {describe_settings(leader)} leads: {race.find_gain(leader):.2f} times "
                f"sooner than ddp, and {self._describe_gap(leader)}. That is not confirmed."
            )
            lines += self._describe_how(leader)
        else:
            lines.append("So far, no method that ends as well is a tenth sooner than ddp.")
            lines += self._describe_how(race.ddp)
        if untried := [name_entrant(one) for one in race.rivals if not one.lines]:
            lines.append(f"Not tried yet: {join_names(untried)}. --only chooses among the rivals.")
        return lines

    def _describe_safe_choice(self) -> list[str]:
        race, safe = self.race, self.race.safe_choice
        subject = "method that takes DDP's own steps with one model"
        if safe is None:
            return [f"No {subject} ends as well a tenth sooner."] if race.winner else []
        if safe is race.winner:
            return [f"It is also the soonest {subject}."]
        text = (
            f"The soonest {subject} is {self._name_with_values(safe)}: "
            f"{race.find_gain(safe):.2f} times sooner than ddp, and {self._describe_gap(safe)}."
        )
        return [text, *(line for line in self._describe_how(safe) if line.startswith(INDENT))]

    def _describe_equal_speeds(self) -> str:
        race, sentences = self.race, []
        for entrant in self.sort_entrants():
            if (equal := entrant.on_equal_speeds) is None:
                continue
            if entrant is race.winner:
                sentences.append(
                    f"With equal speeds, {name_entrant(entrant)} ends as well too: "
                    f"{self._describe_gap(equal)}."
                )
            elif not race.is_within_limit(equal):
                has_result = math.isfinite(race.find_result(equal))
                outcome = f"ends {self._describe_gap(equal)}" if has_result else "diverges"
                if equal.errors:
                    outcome = f"fails ({next(iter(equal.errors.values()))})"
                sentences.append(
                    f"{name_entrant(entrant)} is not advised, since it {outcome} with equal speeds."
                )
        return " ".join(sentences)

    def _describe_overfitting(self) -> str:
        race = self.race
        if not race.overfits:
            return ""
        return (
            f"ddp overfits, or is noisy: its {race.metric} ends at "
            f"{race.ddp.average(race.metric):.{DIGITS}g}. So the result of every run is its best "
            "evaluation, and your script should keep that model."
        )

    def _describe_missing_result(self) -> str:
        for seed, error in self.race.ddp.errors.items():
            return f"There is no verdict, since ddp has failed on seed {seed}: {error}"
        return (
            f"There is no verdict, since the {self.race.metric} of ddp diverges. Lower the "
            "learning rate, or try several with --tune."
        )

    def _format_value(self, value: float) -> str:
        """Return a result with enough digits to show on which side of the limit it is."""
        limit, digits = self.race.limit, DIGITS
        while (
            digits < MAX_DIGITS
            and value != limit
            and f"{value:.{digits}g}" == f"{limit:.{digits}g}"
        ):
            digits += 1
        return f"{value:.{digits}g}"

    def _describe_end(self, entrant: Entrant) -> str:
        value = self._format_value(self.race.find_result(entrant))
        return f"{value} after {format_time(entrant.average('time_s'))}"

    def _describe_gap(self, entrant: Entrant) -> str:
        """Return how far a method's result is from that of ``ddp`` on the same seeds."""
        reference = self.race.find_result(self.race.ddp, entrant.seeds)
        return self._describe_distance(self.race.find_result(entrant), reference)

    def _name_with_values(self, entrant: Entrant) -> str:
        values = [f"{key}={entrant.axes[key]}" for key in self.study.tuned_keys]
        return name_entrant(entrant) + (f" with {join_names(values)}" if values else "")

    def _describe_winner(self, winner: Entrant) -> str:
        race = self.race
        return (
            f"Use {self._name_with_values(winner)}: it ends as well as ddp, "
            f"{race.find_gain(winner):.2f} times sooner. Its {race.metric} is "
            f"{self._describe_end(winner)}, and ddp's {self._describe_end(race.ddp)}: "
            f"{self._describe_gap(winner)}."
        )

    def _describe_ddp(self) -> str:
        race = self.race
        text = (
            "Keep DDP: no method that ends as well is a tenth sooner. "
            f"Its {race.metric} is {self._describe_end(race.ddp)}."
        )
        finite = [one for one in race.rivals if math.isfinite(one.average(race.metric))]
        if not finite:
            slow = ", or were too slow" if any(one.dropped_s for one in race.rivals) else ""
            return f"{text} All other methods have failed or diverged{slow}."
        # One seed cannot be compared with the range of all.
        as_good = [one for one in finite if one.seeds == race.seeds and race.ends_well(one)]
        rival = max(as_good or finite, key=race.find_gain)
        return (
            f"{text} The closest, {name_entrant(rival)}, is {race.find_gain(rival):.2f} times as "
            f"fast, with {self._describe_end(rival)}: {self._describe_gap(rival)}."
        )

    def _describe_margin(self) -> str:
        race = self.race
        share, result = race.margin_share, race.find_result(race.ddp)
        text = (
            f"A method ends as well if its {race.metric} is {race.limit:.{DIGITS}g} or better: "
            f"within {100 * share:g}% of ddp's"
        )
        if race.uses_range:
            best, *_, worst = race.list_ddp_results()
            text += f" or within the range of ddp, {best:.{DIGITS}g} to {worst:.{DIGITS}g}"
        if (progress := race.find_progress(result)) is None:
            text += (
                ". What ddp has gained is unknown, so a method that learns less may pass: evaluate "
                "before the first step too."
            )
        else:
            text += (
                f", and within {100 * PROGRESS_FACTOR * share:g}% of the {progress:.3g} that ddp "
                "has gained since its first evaluation."
            )
        text += " --within changes that."
        if race.has_range:
            return f"{text} These are means of {len(race.seeds)} seeds."
        if self.study.script is None or "seed" not in self.study.script.placeholders:
            return (
                f"{text} Another seed may change that: to try {RANGE_SEEDS}, give the script an "
                "argument such as --seed {seed}."
            )
        if len(race.seeds) < RANGE_SEEDS:
            return f"{text} With {RANGE_SEEDS} seeds, the range of ddp would count too."
        return f"{text} All seeds gave ddp the same run, so the script seems to ignore {{seed}}."

    def _describe_launch(self, advised: Entrant) -> list[str]:
        """Return the command that follows the advice for an unchanged script."""
        assert self.study.script is not None
        table = self.study.script.make_table(advised.axes, advised.seeds[0])
        return [
            "Run it as follows. On real machines, put --hosts gpu1,gpu2 in place of the fleet.",
            INDENT + write_launch_line(table),
        ]

    def _describe_use(self, advised: Entrant) -> list[str]:
        """Return how to follow the advice, and which settings of the script it lacks."""
        race, recorded = self.race, get_recorded(advised)
        if advised is race.ddp:
            lines = ["Stay with DistributedDataParallel. In the ported script, that is:"]
        elif is_hook(advised):
            lines = ["That is PyTorch's own hook. Add it to your DistributedDataParallel script:"]
        else:
            lines = ["Put this into your script, and keep further arguments such as seed:"]
        lines += [INDENT + line for line in write_script_lines(advised.axes, recorded)]
        if self.study.script is not None and self.study.tuned_keys:
            values = {key: advised.axes[key] for key in self.study.tuned_keys}
            lines += ["Run it as:", INDENT + self.study.script.format_command(values)]
        dropped = recorded.get("dropped", [])
        if dropped:
            lines.append(
                f"{name_entrant(advised)} runs without the script's {join_names(dropped)}."
            )
        if more := [one for one in get_recorded(race.ddp).get("dropped", []) if one not in dropped]:
            lines.append(f"ddp ran without the script's {join_names(more)}.")
        return lines

    def tabulate(self) -> ResultTable:
        """Return each method's time and result: the advised one first, and then the soonest."""
        race, tuned = self.race, self.study.tuned_keys
        has_seeds = len(race.seeds) > 1
        headings = ["method", "outcome", *tuned, *(["seeds"] if has_seeds else [])]
        headings += ["seconds", "times sooner", race.metric, "from ddp"]
        rows = []
        for entrant in self.sort_entrants():
            row = [name_entrant(entrant), self._describe_outcome(entrant)]
            row += [str(entrant.axes.get(key, "")) for key in tuned]
            row += [str(len(entrant.seeds))] if has_seeds else []
            rows.append(row + self._format_numbers(entrant))
        return ResultTable(headings, rows, text_columns=2)

    def sort_entrants(self) -> list[Entrant]:
        """Return the methods in the order of the table."""
        race = self.race

        def rank(entrant: Entrant) -> tuple[bool, float]:
            has_value = math.isfinite(entrant.average(race.metric))
            gain = race.find_gain(entrant) if has_value else 0.0
            return entrant is not (race.winner or race.ddp), -gain

        return sorted(race.entrants, key=rank)

    def _describe_outcome(self, entrant: Entrant) -> str:
        race = self.race
        if entrant is (race.winner or race.ddp):
            return "advised"
        if entrant is race.ddp:
            return "baseline"
        if entrant.errors:
            return "failed" if entrant.dropped_s is None else "dropped"
        if math.isnan(entrant.average(race.metric)):
            return "diverged"
        if entrant.seeds != race.seeds:
            return "not first"
        if not race.is_within_limit(entrant):
            return "ends worse"
        return "as good" if race.ends_well(entrant) else "worse with equal speeds"

    def _format_numbers(self, entrant: Entrant) -> list[str]:
        race = self.race
        if entrant.dropped_s is not None:
            seconds = format_time(entrant.dropped_s).removesuffix(" s")
            return [f"over {seconds}", f"under {race.find_gain(entrant):.2f}", "", ""]
        if entrant.errors:
            return ["", "", "", ""]
        seconds = format_time(entrant.average("time_s")).removesuffix(" s")
        times = [seconds, f"{race.find_gain(entrant):.2f}"]
        if math.isnan(value := race.find_result(entrant)):
            return [*times, "", ""]
        if entrant is race.ddp:
            return [*times, self._format_value(value), ""]
        return [*times, self._format_value(value), self._describe_gap(entrant)]

    def _describe_distance(self, value: float, reference: float) -> str:
        """Return the difference as a share of DDP's result, or as it is if it exceeds that."""
        if value == reference:
            return "equal"
        side = "worse" if self.race.sign * (value - reference) > 0 else "better"
        distance = abs(value - reference)
        if distance < abs(reference):
            share = distance / abs(reference)
            return f"{share:.1%} {side}" if share >= 0.001 else f"{share:.2%} {side}"
        return f"{distance:.3g} {side}"
