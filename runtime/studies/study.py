"""A study: a grid of experiments with seeds and tuning, and the plan of which cells to run next.

A *cell* is one run. Its key is a hash of its complete settings and of the contents (not the paths)
of its files. So a study that was interrupted, or whose grid has grown, runs only the missing cells.
docs/reference/study-file.md describes the sections of a study's file.
"""

import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import Any

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.imports import forbid_code
from offbeat.core.limits import MAX_CELLS, check_limit, check_nesting
from offbeat.core.logs import log
from offbeat.core.registry import Positive, Reads, parse_call, settings
from offbeat.runtime.experiment import files, metrics
from offbeat.runtime.experiment.components import make_part, make_settings
from offbeat.runtime.experiment.fitting import Method, fit_settings
from offbeat.runtime.experiment.loading import KEYS, read_toml
from offbeat.runtime.experiment.overrides import check_unique_keys, set_key
from offbeat.runtime.formats import defaults
from offbeat.runtime.formats.corrections import LAST_UNRECORDED_REVISION, REVISION
from offbeat.runtime.formats.versions import FORMAT_KEY
from offbeat.runtime.studies import cell, race, script_metrics
from offbeat.runtime.studies.code_parts import CODE_PARTS_KEY, infer_code_parts, make_part_key
from offbeat.runtime.studies.fits import Bound
from offbeat.runtime.studies.judge import Judge, parse_target
from offbeat.runtime.studies.labels import Labels
from offbeat.runtime.studies.lines import VERSION, Done, Line, Table, list_curve_names, read_cells
from offbeat.runtime.studies.script_command import (
    ScriptCommand,
    check_cell,
    is_script_table,
    replace_script_paths,
)
from offbeat.runtime.studies.search import Search, Setting, Tune
from offbeat.runtime.studies.stored import FILE, REVISION_KEY, TUNED_METRIC_KEY, read_study_table
from offbeat.runtime.studies.study_table import (
    FACTORIES,
    LABEL,
    PARTS,
    Grid,
    check_labels_differ,
    expand_part,
    get_section,
    list_labels,
    locate_files,
    merge_into,
    override_study,
    read_grid,
    read_seeds,
)
from offbeat.runtime.studies.table import Row, build_row, format_axis_value, get_line_direction

BUDGETS = ("steps", "seconds", "gradients", "epochs")  # the stop rules that halving can shorten
SECTIONS = (
    "name",
    "about",
    "experiment",
    "grid",
    "zip",
    "seeds",
    "tune",
    "target",
    race.SECTION,
    "better",
    "bound",
    "between",
    "limits",
    "quick",
    "files",
    TUNED_METRIC_KEY,
    CODE_PARTS_KEY,
    FORMAT_KEY,
    REVISION_KEY,
)


class _MissingTrialsError(Exception):
    """Ends a search that needs ``cells``, which have not run yet."""

    def __init__(self, cells: list["Cell"]) -> None:
        self.cells = cells


@settings
class Limits:
    """The section ``[limits]``: the real seconds per cell. A stack gets the sum of its cells'."""

    cell_s: Positive = 3600.0


@dataclass(frozen=True)
class Cell:
    """One run of a study.

    Args:
        key: The hash of its complete settings.
        axes: Its values of the varied and tuned keys, without the seed.
        seed: Its seed.
        table: Its experiment.
        is_untuned: Whether its tuned values are arbitrary, because no candidate had a score.
    """

    key: str
    axes: Mapping[str, Any]
    seed: int
    table: Table
    is_untuned: bool = False


class Study:
    """A grid of experiments.

    Args:
        table: The contents of a study file.
        build: Whether to build every value of every axis once, so that mistakes are reported now.
            If False, no code or data is loaded, and the digests in ``[files]`` are trusted.

    Raises:
        ConfigError: The table is invalid.
    """

    def __init__(self, table: Mapping[str, Any], build: bool = True) -> None:
        if unknown := [key for key in table if key not in SECTIONS]:
            raise ConfigError(f'unknown key "{unknown[0]}"{suggest_name(unknown[0], SECTIONS)}')
        check_nesting("", table)
        self.source = table
        self._builds = build
        self.notes: set[str] = set()  # on shared settings that some methods do without
        self.code_parts: dict[str, str] = {} if build else dict(get_section(table, CODE_PARTS_KEY))
        # The digest of each file that the cells read, by its path.
        self.files: dict[str, str] = {} if build else dict(get_section(table, "files"))
        # A study keeps the defaults and the input rules that it started with.
        self.revision = table.get(REVISION_KEY, _choose_revision(table))
        if type(self.revision) is not int:
            raise ConfigError(f"{REVISION_KEY} is written by offbeat; remove it from this file.")
        self.name = str(table.get("name", "study"))
        self.about = " ".join(str(table.get("about", "")).split())
        self.base = deepcopy(dict(get_section(table, "experiment")))
        self.script = ScriptCommand(self.base) if is_script_table(self.base) else None
        known_keys = KEYS if self.script is None else None  # a script's axes have any names
        self.axes = read_grid(get_section(table, "grid"), "grid", known_keys)
        if self.script is None:
            self._complete_experiment()
        self._directions = self._read_directions()
        self.planned: dict[str, Cell] = {}  # the cells and the trials of the last plan, by key
        if not isinstance(groups := table.get("zip", []), list):
            raise ConfigError(f"zip must be tables, as [[zip]], not {groups!r}")
        self.zipped = [read_grid(group, "zip", known_keys) for group in groups]
        self.seeds = read_seeds(table.get("seeds", [0]))
        self.target = parse_target(table["target"]) if "target" in table else None
        self.tune = None
        if "tune" in table:
            tune = dict(get_section(table, "tune"))
            tune["grid"] = read_grid(tune.get("grid", {}), "tune.grid")
            if methods := get_section(tune, "methods"):
                tune["methods"] = {name: read_grid(methods[name], "tune.grid") for name in methods}
            self.tune = Tune(**tune)
            self.tune.check()
        # The evaluation by which a script without a target is tuned. Its trials show which it has.
        self.tuned_metric: str | None = None if build else table.get(TUNED_METRIC_KEY)
        self.limits = make_settings(Limits, table.get("limits", {}))
        self.bound = make_settings(Bound, table["bound"]) if "bound" in table else None
        if "between" in table:
            self.base["between"] = dict(get_section(table, "between"))
        self.race_options: race.RaceOptions | None = None
        if race.SECTION in table:
            self.race_options = make_settings(race.RaceOptions, get_section(table, race.SECTION))
        self.race: race.Race | None = None  # that of the last plan
        self._race_cells: dict[str, Cell] = {}  # all that it has asked for
        groups = self._check()
        self.has_race = self._check_race()
        if build:
            self._build(groups)
            for note in sorted(self.notes):
                log.warning("%s", note)

    @property
    def judge(self) -> Judge:
        """The criteria that rank the runs."""
        by = self.tune.by if self.tune else None
        if self.has_race and self.race_options and (metric := self.race_options.metric):
            return Judge(None, by or metric if self.tune else None, metric)  # its last value
        return Judge(self.target, by, self.tuned_metric or "loss")

    @property
    def has_private_runs(self) -> bool:
        """Whether each run of a script gets its own view of the project.

        Only a ported script outside advice does not: a program may go on to read what it wrote.
        """
        if self.script is None:
            return False
        return not self.script.kind.wraps_optimizer or self.race_options is not None

    @property
    def _first_length(self) -> Setting:
        """The value of ``{length}`` at which all methods of a race begin, if it has one."""
        length = self.race_options and self.race_options.length
        return {race.LENGTH: length} if length else {}

    def _check_race(self) -> bool:
        """Return whether the methods race to DDP's result, and not to a target."""
        if self.race_options is None:
            return False
        settings = self.settings()
        baselines = sum(map(race.is_baseline, settings))
        if self.script is None or not baselines:
            raise ConfigError(
                f'[{race.SECTION}] compares the methods of a script with algorithm = "ddp", which '
                "this study does not run. Add that method, or remove the section."
            )
        if self.target is None and self.script.stop_s is None and baselines == 1:
            return True
        self.notes.add(
            "With a target, a time limit or several settings of ddp, the methods are ranked by "
            "their time to a target, and not by whether they end as well as ddp."
        )
        return False

    def _read_directions(self) -> dict[str, str]:
        directions = dict(get_section(self.source, "better"))
        if directions and self.script is None:
            raise ConfigError("better is for a script's metrics. Declare a task's in the task.")
        return {name: metrics.get_direction(name, directions) for name in directions}

    def _complete_experiment(self) -> None:
        """Spell out the defaults of the shared experiment, and move its lists to the grid."""
        self.base["record"] = {"trace": False, **get_section(self.base, "record")}
        if self.revision <= LAST_UNRECORDED_REVISION:
            self.base.setdefault(input_rules.KEY, input_rules.LEGACY)
        # As in an experiment file, a list for one of these keys is an axis.
        for key in ("algorithm", "topology", "mode"):
            if isinstance(self.base.get(key), list):
                self.axes.setdefault(key, self.base.pop(key))
        for part in {*PARTS, *FACTORIES} & self.base.keys():
            self.base[part] = self._expand_part(part, self.base[part])

    @staticmethod
    def read(
        path: Path, overrides: Sequence[str] = (), quick: bool = False, build: bool = True
    ) -> "Study":
        """Return the study in a file, after applying its ``[quick]`` section and ``overrides``."""
        table = read_toml(path)
        table.setdefault("name", path.stem)
        try:
            table = locate_files(table, path.parent) if build else table
            if "task" in table and "experiment" not in table:
                raise ConfigError(
                    f"is an experiment, not a study. Start it with: offbeat run {path}"
                )
            return Study.made(table, overrides, quick, build)
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from None

    @staticmethod
    def made(
        table: Mapping[str, Any],
        overrides: Sequence[str] = (),
        quick: bool = False,
        build: bool = True,
    ) -> "Study":
        """Return the study of a table, after applying its ``[quick]`` section and ``overrides``."""
        check_nesting("", table)
        changed = deepcopy(dict(table))
        if quick:
            merge_into(changed, get_section(changed, "quick"))
        check_unique_keys({}, overrides)  # rejects a key that is overridden twice
        for override in overrides:
            override_study(changed, override)
        return Study(changed, build)

    def _check(self) -> list[Grid]:
        """Validate the grids and their size, and return the groups of varied keys."""
        groups = self._list_groups()
        keys = [key for group in groups for key in group] + self.tuned_keys
        if twice := {key for key in keys if keys.count(key) > 1}:
            raise ConfigError(
                f"{min(twice)} is varied twice. Keep it in one of grid, zip and tune."
            )
        if self.script is not None:
            self._check_script(self.script, keys)
        if (bound := self.bound) is not None and bound.axis not in keys:
            raise ConfigError(f"bound: {bound.axis} is not varied{suggest_name(bound.axis, keys)}")
        if bound is not None and bound.axis in self.labelled_keys:
            raise ConfigError(f"bound: labels hide the values of {bound.axis}. Remove the labels.")
        if bound is not None and len(bound.x) != len(bound.y):
            raise ConfigError(
                f"bound has {len(bound.x)} x and {len(bound.y)} y values. It needs equally many."
            )
        for group in groups:
            lengths = {key: len(values) for key, values in group.items()}
            if len(set(lengths.values())) != 1:
                raise ConfigError(
                    f"zip: paired lists must have the same length, but have {lengths}."
                )
            check_labels_differ(group)
        settings_count = math.prod(len(next(iter(group.values()))) for group in groups)
        trials = 0
        if self.tune is not None:
            count = sum if self.tune.search == "local" else math.prod
            candidates = max(count(map(len, grid.values())) for grid in self.tune.list_grids())
            trials = candidates * len(self.tune.seeds or [0])
        sections = "grid, tune and seeds" if trials else "grid and seeds"
        check_limit(sections, settings_count * (len(self.seeds) + trials), MAX_CELLS, "cells")
        if self.tune is not None and self.tune.methods:
            names = {self._name_method(axes) for axes in self.settings()}
            for name in self.tune.methods.keys() - names:
                raise ConfigError(
                    f'tune.methods: the study runs no method "{name}"{suggest_name(name, names)}'
                )
        return groups

    def _check_script(self, script: ScriptCommand, keys: Sequence[str]) -> None:
        script.check_axes([key for key in keys if not key.startswith(LABEL)])
        if "between" in self.source:
            raise ConfigError("between: a study has no access to a script's models. Remove it.")
        if self.tune is not None and self.tune.halving not in (None, 1):
            raise ConfigError(
                "tune.halving: a study cannot shorten a script. Remove it, or try fewer candidates "
                'with search = "local".'
            )
        if len(self.seeds) > 1 and "seed" not in script.placeholders:
            self.notes.add(
                "The script's arguments have no {seed}, so the seeds change only the fleet's "
                "random times. To vary the model and the data too, pass it as --seed {seed}."
            )

    def _build(self, groups: Sequence[Grid]) -> None:
        """Build every value of every axis once, with the first value of the other axes."""
        first = _combine([_split_grid(group)[0] for group in groups])
        self._try_building(first)
        for group in groups:
            for values in _split_grid(group)[1:]:
                self._try_building(first | values)

    def _try_building(self, axes: Mapping[str, Any]) -> None:
        """Build the experiment of one setting, so that its mistakes are reported now."""
        # Not ``_make_cell``: building may download data, which have no digest until then.
        grid = self.tune.select_grid(self._name_method(axes)) if self.tune else {}
        first_candidate = {key: values[0] for key, values in grid.items()}
        table = self._make_table({**axes, **first_candidate, **self._first_length}, self.seeds[0])
        if self.script is not None:
            check_cell(table)
            return
        self.judge.check(cell.build_experiment(table))
        cell.build_second_experiment(table)
        files.rewrite_paths(table, self._digest_file)

    def settings(self) -> list[Setting]:
        """Return every combination of the grid's and the zipped values, without seeds or tuning."""
        choices = [_split_grid(group) for group in self._list_groups()]
        return [_combine(chosen) for chosen in product(*choices)]

    @property
    def labelled_keys(self) -> set[str]:
        """The varied keys for which tables and figures show labels instead."""
        groups = [group for group in self.zipped if list_labels(group)]
        return {key for group in groups for key in group if not key.startswith(LABEL)}

    @property
    def shown_keys(self) -> list[str]:
        """The varied keys and the labels that identify a setting in tables and figures."""
        hidden = self.labelled_keys
        return [key for group in self._list_groups() for key in group if key not in hidden]

    def read_labels(self, folder: Path) -> Labels:
        """Return what tables and figures call its values; ``folder`` has its own graphs."""
        return Labels(self._list_groups(), folder)

    def _list_groups(self) -> list[Grid]:
        """Return what is varied, as groups of keys whose values are paired."""
        return [{key: values} for key, values in self.axes.items()] + self.zipped

    def _name_method(self, axes: Mapping[str, Any]) -> str:
        """Return the name of a setting's method, as ``[tune.methods]`` has it."""
        if self.tune is None or not self.tune.methods:
            return ""
        given = axes.get("algorithm.name") or axes.get("algorithm") or self.base.get("algorithm")
        given = given or axes.get("method")  # the placeholder of a script
        if isinstance(given, Mapping):
            return str(given.get("name"))
        return parse_call(given, "algorithm")[0] if isinstance(given, str) else ""

    def _make_cell(self, axes: Mapping[str, Any], seed: int, share: float = 1.0) -> Cell:
        """Return the cell with these values, shortened to ``share`` of the full length."""
        table = self._make_table(axes, seed, share)
        key = _hash_settings(self.replace_paths(table, self._digest_file))
        self.planned[key] = Cell(key, axes, seed, table)
        return self.planned[key]

    def replace_paths(self, table: Table, replace: Callable[[str, Reads], str]) -> Table:
        """Return a cell's table with each path of a file that it reads passed to ``replace``."""
        if self.script is None:
            return files.rewrite_paths(table, replace)
        return replace_script_paths(table, replace, None if self._builds else self.files)

    def for_folder(self, folder: Path) -> "Study":
        """Return this study with the defaults of the revision that ``folder`` was started with."""
        is_stored = (folder / FILE).exists()
        revision = (
            read_study_table(folder)[REVISION_KEY] if is_stored else _choose_revision(self.source)
        )
        return self if revision == self.revision else Study({**self.source, REVISION_KEY: revision})

    def read_done(self, folder: Path) -> Done:
        """Return the finished cells in ``folder``, under the keys that this study gives them.

        Another release may have had fewer options, and so other keys for the same cells.
        """
        stored = read_study_table(folder) if (folder / FILE).exists() else {}
        digests = get_section(stored, "files")
        done: Done = {}
        for key, line in read_cells(folder).items():
            is_current = line.get("version") == VERSION and line["revision"] == REVISION
            # Without its Python files, a study may not know all options that name files.
            is_current &= self._builds or not self.code_parts
            done[key if is_current else self._find_key(line, digests)] = self.add_directions(line)
        return done

    def add_directions(self, line: Line) -> Line:
        """Return a line that says which way each of a script's metrics is better in this study."""
        if "evaluations" not in line:
            return line
        usual = script_metrics.find_directions(list_curve_names(line))
        return line | {"better": line["better"] | usual | self._directions}

    def get_result(self, cell: Cell, done: Done) -> Line:
        """Return a finished cell's line, with an error if a script's run cannot be ranked."""
        line = done[cell.key]
        if self.script is None or "error" in line:
            return line
        if cell.is_untuned and "inputs" in line:  # an earlier release's result stays
            return line | {"error": self.describe_missing_scores()}
        if self.target is None:
            return line
        return script_metrics.fail_without_metric(line, self.target.metric)

    def describe_missing_scores(self) -> str:
        """Return the message for a setting in whose tuning no candidate had a score."""
        return (
            f'tune: no candidate has a finite "{self.judge.by or self.judge.metric}", so none is '
            "the best. Try other candidates, an easier target, or another tune.by."
        )

    def _find_key(self, line: Line, digests: Mapping[str, str]) -> str:
        """Return the key of a line that another release wrote; ``digests`` are of its files."""
        table = deepcopy(line["settings"])
        recorded = {**digests, **table.pop("files", {})}

        def find_digest(text: str, reads: Reads) -> str:
            return recorded.get(text) or self._digest_file(text, reads)

        if is_script_table(table):
            return _hash_settings(replace_script_paths(table, find_digest, recorded))
        if self.script is not None:  # the folder's earlier study had no script
            return str(line["cell"])
        if line["revision"] <= LAST_UNRECORDED_REVISION:
            table.setdefault(input_rules.KEY, input_rules.LEGACY)
        try:
            for part in PARTS.keys() & table.keys():
                if self._builds or make_part_key(part, table[part]) is None:
                    table[part] = expand_part(part, table[part], line["revision"])
        except ConfigError:  # a part that is not registered here, so no cell of this study
            return str(line["cell"])
        if "record.trace" not in self.axes:  # run folders turn the trace on without changing keys
            table["record"]["trace"] = self.base["record"]["trace"]
        return _hash_settings(files.rewrite_paths(table, find_digest))

    def _make_table(self, axes: Mapping[str, Any], seed: int, share: float = 1.0) -> Table:
        """Return the experiment with these values, shortened to ``share`` of the full length."""
        if self.script is not None:
            return self.script.make_table(axes, seed)
        table = deepcopy(self.base)
        for key in sorted(axes, key=lambda key: key.count(".")):  # algorithm before algorithm.lr
            if key.startswith(LABEL):
                continue
            is_part = key in PARTS or key in FACTORIES
            value = self._expand_part(key, axes[key]) if is_part else deepcopy(axes[key])
            set_key(table, key, value)
        for key in (*FACTORIES, "topology", "work", "mode", "balance"):
            if table.get(key) == "":  # TOML has no null, so a grid uses this for none
                del table[key]
        table = self._fit_to_method(table, axes)
        table["seed"] = seed
        if share < 1:
            stop = table.get("stop", {})
            if not any(key in stop for key in BUDGETS):
                raise ConfigError(f"halving: [experiment.stop] needs one of {', '.join(BUDGETS)}")
            for key in BUDGETS & stop.keys():
                shortened = stop[key] * share
                stop[key] = (
                    shortened if key in ("seconds", "epochs") else max(1, math.ceil(shortened))
                )
        return table

    @cached_property
    def _compared_methods(self) -> list[Method]:
        """The registered methods that the study varies."""
        listed = [one for group in self._list_groups() for one in group.get("algorithm", ())]
        methods = []
        for given in listed:
            if make_part_key("algorithm", given) is None:
                with suppress(ConfigError):  # the grid completes it, or its cells report it
                    methods.append(make_part(PARTS["algorithm"], given))
        return methods

    def _fit_to_method(self, table: Table, axes: Mapping[str, Any]) -> Table:
        """Return a cell's table without the settings that are meant for the other methods."""
        parts = {key: table.get(key) for key in ("algorithm", "work")}
        # A report must find the same cells, and cannot run a user's file.
        if len(self._compared_methods) < 2 or ".py:" in str(parts):
            return table
        try:
            fitted, notes = fit_settings(table, table["algorithm"], self._compared_methods)
        except ConfigError:  # the cell reports it when it is built
            return table
        varied = {key.partition(".")[0] for key in axes}
        removed = table.keys() - fitted.keys()
        if notes and varied & removed - {"topology"}:  # its row would name a value that it lacks
            return table
        if "topology" in fitted.keys() - table.keys():
            fitted["topology"] = self._expand_part("topology", fitted["topology"])
        self.notes.update(notes)
        return fitted

    def _expand_part(self, part: str, given: object) -> object:
        """Return a part with its defaults. For a Python file that is not run, they are recorded."""
        key = make_part_key(part, given) if part in PARTS else None
        if key is None:
            return expand_part(part, given, self.revision)
        if key in self.code_parts and not self._builds:
            return json.loads(self.code_parts[key])
        table = expand_part(part, given, self.revision)
        self.code_parts[key] = json.dumps(table, default=str)
        return table

    def _digest_file(self, text: str, reads: Reads) -> str:
        """Return the digest of a file. It is computed once, so that all cells share it."""
        if text not in self.files:
            self.files[text] = files.hash_option(text, reads)
        return self.files[text]

    def plan(self, done: Done) -> tuple[list[Cell], list[Cell]]:
        """Return the cells to run next, and the cells of the table whose settings are known so far.

        The plan depends only on the finished cells ``done``, so it is the same after an
        interruption.
        """
        missing: dict[str, Cell] = {}
        wanted: list[Cell] = []
        self.planned = {}
        if self._builds:
            self.tuned_metric = None
        methods: list[Setting] = []
        arbitrary: list[bool] = []
        for setting in self.settings():
            axes = setting | self._first_length
            try:
                tuned, is_arbitrary = self._tune_setting(axes, done)
            except _MissingTrialsError as needed:
                missing |= {trial.key: trial for trial in needed.cells}
                continue
            methods.append(axes | tuned)
            arbitrary.append(is_arbitrary)
        runs = self._choose_runs(methods, done, is_tuned=not missing)
        arbitrary += [False] * (len(runs) - len(methods))  # a race may add methods
        for (axes, seeds), is_arbitrary in zip(runs, arbitrary, strict=True):
            cells = [self._make_cell(axes, seed) for seed in seeds]
            wanted += [replace(one, is_untuned=True) for one in cells] if is_arbitrary else cells
            missing |= {run.key: run for run in cells if run.key not in done}
        if self.race is not None:  # its runs with equal speeds are no rows of the table
            missing |= {key: one for key, one in self._race_cells.items() if key not in done}
            if self.race.repeated is not None:
                whole = self._make_cell(self.race.repeated.axes, self.seeds[0])
                missing[whole.key] = whole
        return list(missing.values()), wanted

    def _choose_runs(
        self, methods: Sequence[Setting], done: Done, is_tuned: bool
    ) -> list[tuple[Setting, list[int]]]:
        """Return each setting with its seeds. A race may use fewer seeds, and greater lengths."""
        if self.race_options is None or not self.has_race:
            return [(axes, self.seeds) for axes in methods]

        self._race_cells = {}

        def read_line(axes: Setting, seed: int) -> Line | None:
            run = self._make_cell(axes, seed)
            self._race_cells[run.key] = run
            return done.get(run.key)

        is_ported = self.script is None or self.script.kind.wraps_optimizer
        tie = 1.0 if is_ported else race.UNCHANGED_TIE
        self.race = race.Race(self.race_options, methods, self.seeds, read_line, is_tuned, tie)
        return [(entrant.axes, entrant.seeds) for entrant in self.race.entrants]

    def _tune_setting(self, axes: Setting, done: Done) -> tuple[Setting, bool]:
        """Return a setting's best tuned values, and whether no candidate had a score.

        Raises:
            _MissingTrialsError: Some trials have yet to run.
        """
        judge = self.judge

        def read_lines(
            candidates: Sequence[Setting], seeds: Sequence[int], share: float
        ) -> list[list[Line]]:
            trials = [
                [self._make_cell(axes | candidate, seed, share) for seed in seeds]
                for candidate in candidates
            ]
            if missing := [trial for cells in trials for trial in cells if trial.key not in done]:
                raise _MissingTrialsError(missing)
            lines = [[self.get_result(trial, done) for trial in cells] for cells in trials]
            if self.script is not None and self._builds:
                self._choose_tuned_metric(
                    [one for own in lines for one in own if "error" not in one]
                )
                judge.metric = self.judge.metric
            return lines

        if self.tune is None:
            return {}, False
        method = self._name_method(axes)
        search = Search(self.tune, method, judge, self.seeds, read_lines)
        return search.find_best(), search.is_arbitrary

    def _choose_tuned_metric(self, lines: Sequence[Line]) -> None:
        """Tune a script without a target by its evaluation, or raise ConfigError if none can."""
        by = self.judge.by
        if self.target is None and by in (None, "floor") and self.tuned_metric is None:
            evaluated = [name for one in lines for name in script_metrics.list_evaluated_names(one)]
            by = self.tuned_metric = script_metrics.choose_script_metric(lines)
            if evaluated and by not in evaluated:
                by = self.tuned_metric = evaluated[0]  # which has no direction
            if lines and by is None:
                raise ConfigError(
                    "tune: the script records nothing that ranks the candidates. "
                    f"{script_metrics.RECORD_EVALUATIONS} Or name a column in tune.by."
                )
        for line in lines:
            if by is not None and by not in metrics.COSTS and by in list_curve_names(line):
                get_line_direction(line, by)

    @property
    def tuned_keys(self) -> list[str]:
        """The keys whose values are chosen for some method, by tuning or by a race."""
        return [*self._first_length, *(self.tune.list_keys() if self.tune else [])]

    @property
    def tuning_seeds(self) -> list[int]:
        """The seeds of the tuning trials: those of ``[tune]``, or else the study's first."""
        return (self.tune.seeds if self.tune else None) or self.seeds[:1]

    def edge(self, axes: Mapping[str, Any]) -> bool:
        """Return whether some tuned value in ``axes`` is at the edge of its candidates."""
        return bool(self.find_edges(axes))

    def find_edges(self, axes: Mapping[str, Any]) -> dict[str, str]:
        """Return the tuned keys whose value is the "smallest" or the "largest" candidate.

        Only candidates that are all numbers, and not all equal, have an edge.
        """
        return self.tune.find_edges(self._name_method(axes), axes) if self.tune else {}


def _split_grid(group: Grid) -> list[Setting]:
    """Return the first values of all keys, then the second values, and so on."""
    return [dict(zip(group, values, strict=True)) for values in zip(*group.values(), strict=True)]


def _combine(parts: Sequence[Setting]) -> Setting:
    return {key: value for part in parts for key, value in part.items()}


def _hash_settings(table: Mapping[str, Any]) -> str:
    text = json.dumps(table, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


@forbid_code()
def open_study(folder: Path) -> tuple[Study, Done]:
    """Return the study in ``folder`` and its finished cells, without its code or its data."""
    table = read_study_table(folder)
    try:
        if CODE_PARTS_KEY not in table and ".py:" in json.dumps(table, default=str):
            cells = [line["settings"] for line in read_cells(folder).values()]
            table[CODE_PARTS_KEY] = infer_code_parts(table, PARTS, cells)
        study = Study(table, build=False)
    except ConfigError as error:
        raise ConfigError(f"{folder / FILE}: {error}") from None
    return study, study.read_done(folder)


def _choose_revision(table: Mapping[str, Any]) -> int:
    """Return the revision whose defaults a new study takes."""
    return defaults.find_revision(get_section(table, "experiment"))


def build_rows(study: Study, cells: Sequence[tuple[Cell, Line]]) -> list[Row]:
    """Return a row for each cell: its varied settings, its seed, and its results."""
    rows = []
    for one, line in cells:
        row: Row = {key: format_axis_value(key, value) for key, value in one.axes.items()}
        row["seed"] = one.seed
        if study.tune:
            row["tuned_at_edge"] = study.edge(one.axes)
        rows.append(row | build_row(line, study.target, study.judge.metric))
    return rows
