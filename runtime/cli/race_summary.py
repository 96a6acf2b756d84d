"""Prints the race of a script's methods to DDP's result."""

from offbeat.runtime.advice.script_study import describe_memory
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.runs import console, print_plain
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.report.collection import RunCollection, describe_stand_ins
from offbeat.runtime.report.race_caveats import list_race_caveats
from offbeat.runtime.report.race_verdict import (
    RaceVerdict,
    describe_settings,
    format_algorithm,
    name_entrant,
)

MIN_WIDTH = 110  # characters of a table, if the output is not a terminal


def print_race(verdict: RaceVerdict, collection: RunCollection) -> None:
    """Print the verdict, each method's result, settings and memory, and the caveats."""
    print_plain(f"\n{verdict.describe()}\n")
    if verdict.is_decided:
        width = console.width if console.is_terminal else max(console.width, MIN_WIDTH)
        console.print(build_table(*verdict.tabulate()), width=width)
        console.print()
        fleet = parse_fleet(verdict.race.ddp.lines[verdict.race.seeds[0]]["settings"]["fleet"])
        rows = [
            [
                name_entrant(entrant),
                describe_settings(entrant),
                *describe_memory(format_algorithm(entrant.axes), fleet),
            ]
            for entrant in verdict.sort_entrants()
        ]
        headings = ["method", "settings", "further models\non the GPU", "on the host"]
        console.print(build_table(headings, rows, text_columns=2), width=width)
        console.print()
    caveats = list_race_caveats(verdict) + collection.caveats + describe_stand_ins(collection.runs)
    for caveat in caveats:
        print_plain(caveat)
