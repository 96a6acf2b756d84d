"""``offbeat advise --script``, which writes a study of a user's script and runs it."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import tomli_w

from offbeat.runtime.advice import script_study
from offbeat.runtime.advice.script_study import Choice
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.runs import console, print_plain
from offbeat.runtime.cli.studies import exit_on_interrupt, print_study
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.report import studied
from offbeat.runtime.report.collection import collect_runs
from offbeat.runtime.report.verdict import Verdict
from offbeat.runtime.run.checkpoint import write_atomically
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.stored import FOLDERS
from offbeat.runtime.studies.study import Study

STUDY_FILE = "methods.toml"


def advise_script(
    script: Path, arguments: Sequence[str], fleet: str, out: Path | None, overrides: Sequence[str]
) -> None:
    """Compare the methods on an emulated fleet. The ``overrides`` change the study's keys."""

    def make_study(choices: Mapping[str, Choice]) -> Study:
        return Study.made(
            script_study.make_study_table(script, arguments, fleet, choices), overrides
        )

    first = make_study(script_study.DDP)
    first.seeds = first.seeds[:1]
    folder, cluster = studied.find_study_folder(first.name, out), parse_fleet(fleet)
    with exit_on_interrupt(folder):
        print_plain(f"Running {script} with ddp, to see which settings suit this cluster.")
        new_runs: list[object] = []
        cell, line = run_study(first, folder, retry=True, on_run=lambda *run: new_runs.append(run))[
            0
        ]
        script_study.check_first_run(line)
        choices = script_study.choose_methods(cluster, folder / FOLDERS / cell.key)
        study = make_study(choices)
        write_atomically(folder / STUDY_FILE, tomli_w.dumps(study.source).encode())
        print_plain(f"That took {line['wall_s']:.0f} s. {len(choices) - 1} other methods follow.")
        result = studied.study(study, folder, retry=True)

    rows = [
        [
            label,
            one.algorithm + one.is_balanced * ", balance",
            *script_study.describe_memory(one, cluster),
        ]
        for label, one in choices.items()
    ]
    headings = ["method", "settings", "further models\non the GPU", "on the host"]
    console.print(build_table(headings, rows, text_columns=2))
    console.print()
    print_study(result, reused=result.reused - len(new_runs))
    collection = collect_runs([folder])
    collection.set_default_target()
    if collection.judge.target is None:
        print_plain("No evaluation has improved, so there is no verdict. Train for longer.")
    elif ranking := Verdict(collection).ranking:
        run = ranking[0].runs[0]
        code = script_study.write_optimizer_line(choices[str(run.axes["label.method"])], run)
        print_plain(f"\nFor {ranking[0].name}, put this into your script:\n{code}\n")
    if cluster.rates is None:
        print_plain(
            "Compression and encryption took no time, so real gains are smaller. To include them, "
            "use the fleet file of offbeat calibrate."
        )
    words = [str(folder / STUDY_FILE), *(["--out", str(out)] if out else [])]
    more = len(study.seeds) + 2
    print_plain(f"For more seeds: offbeat study {shlex.join(words)} --set seeds={more}")
