"""Studies: a file names a grid of experiments; its cells run in parallel, each of them once.

    [experiment]              # like any experiment file: what all cells share
    [grid]                    # dotted keys and their values: every combination is run
    [[zip]]                   # keys whose values go together, one with one
    seeds = 3                 # or a list
    [tune]                    # keys and candidates: each setting takes its own best
    [target]                  # a metric and its level: how long until there?
    [bound]                   # what a theorem says of a column; see ``fits.Bound``
    [between]                 # a second run of each cell; see ``cell.Between``
    [limits]                  # of one cell
    [quick]                   # dotted keys of this file with smaller values, for --quick
    [files]                   # written by a study: what was in the files that it reads
    [code_parts]              # written by a study: see ``code_parts``
    format, revision          # written by a study: see ``stored`` and ``formats.corrections``

A cell's name is the hash of its complete settings, and of what is in the files that they name (not
of where those are), so a study that was interrupted, or whose grid
has grown, runs what is missing and nothing else.
"""

import hashlib
import inspect
import json
import math
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core import input_rules
from offbeat.core.errors import ConfigError, forbid_code, nearest
from offbeat.core.limits import MAX_CELLS, MAX_SEEDS, check_limit, check_nesting
from offbeat.core.logs import log
from offbeat.core.registry import AtLeastOne, Positive, Reads, Registry, Seed, parse_call, settings
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import make_settings
from offbeat.runtime.experiment.loading import KEYS, read_toml
from offbeat.runtime.experiment.overrides import apply_override, once, put
from offbeat.runtime.formats.corrections import (
    LAST_UNRECORDED_REVISION,
    REVISION,
    find_earlier_defaults,
)
from offbeat.runtime.formats.versions import FORMAT_KEY
from offbeat.runtime.studies import cell, judge, pool
from offbeat.runtime.studies.cell import BUDGETS
from offbeat.runtime.studies.code_parts import CODE_PARTS_KEY, infer_code_parts, make_part_key
from offbeat.runtime.studies.fits import Bound
from offbeat.runtime.studies.lines import CellsFile, Done, Line, read_cells
from offbeat.runtime.studies.stored import (
    FILE,
    REVISION_KEY,
    describe_corrected_cells,
    read_study_table,
    write_study_table,
)
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.tasks import TASKS
from offbeat.workers.work.contract import WORK

FOLDERS = "runs"
PARTS = {"task": TASKS, "algorithm": ALGORITHMS, "topology": TOPOLOGIES, "work": WORK}
FACTORIES = ("optimizer", "scheduler")  # parts whose options are torch's, not a registry's
SECTIONS = (
    "name",
    "about",
    "experiment",
    "grid",
    "zip",
    "seeds",
    "tune",
    "target",
    "bound",
    "between",
    "limits",
    "quick",
    "files",
    CODE_PARTS_KEY,
    FORMAT_KEY,
    REVISION_KEY,
)


@settings
class Tune:
    """Every setting takes the best of the same candidates, after the same work.

    Args:
        grid: dotted keys and candidates; several keys are combined.
        by: see ``Judge``.
        seeds: of the runs that decide, by their mean; the study's first where None.
        halving: where given, successive halving: all candidates run a short time, the best
            1/halving of them halving times as long, and so on.  Else all run in full.
    """

    grid: dict[str, list[Any]]
    by: str | None = None
    seeds: list[Seed] | None = None
    halving: AtLeastOne | None = None


@settings
class Limits:
    """Of one cell: ``cell_s`` wall seconds; the cells of a stack put theirs together."""

    cell_s: Positive = 3600.0


@dataclass(frozen=True)
class Cell:
    """One run of a study.

    Args:
        key: the hash of its complete settings.
        axes: what tells it from the others: dotted key -> value; the seed is apart.
        seed: of the run.
        table: its experiment.
    """

    key: str
    axes: Mapping[str, Any]
    seed: int
    table: dict[str, Any]


class Study:
    """A grid of experiments, from its table.

    Args:
        table: as in a study's file.
        build: whether every value of every axis is built once, so that mistakes are told now; else
            it is only looked at, and files are taken to be what [files] says.
    """

    def __init__(self, table: Mapping[str, Any], build: bool = True) -> None:
        if unknown := [key for key in table if key not in SECTIONS]:
            raise ConfigError(f'unknown key "{unknown[0]}"{nearest(unknown[0], SECTIONS)}')
        check_nesting("", table)
        self.source, self._builds = table, build
        self.code_parts: dict[str, str] = {} if build else dict(_section(table, CODE_PARTS_KEY))
        self.files: dict[str, str] = {} if build else dict(_section(table, "files"))  # as named
        # A study keeps the defaults and the input rules that it started with.
        self.revision = table.get(REVISION_KEY, REVISION)
        if type(self.revision) is not int:
            raise ConfigError(f"{REVISION_KEY} is written by offbeat; remove it from this file.")
        self.name = str(table.get("name", "study"))
        self.about = " ".join(str(table.get("about", "")).split())
        self.base = deepcopy(dict(_section(table, "experiment")))
        self.base["record"] = {"trace": False, **_section(self.base, "record")}
        if self.revision <= LAST_UNRECORDED_REVISION:
            self.base.setdefault(input_rules.KEY, input_rules.LEGACY)
        self.axes = _lists(_section(table, "grid"), "grid")
        for key in ("algorithm", "topology", "mode"):  # lists, as in any experiment file
            if isinstance(self.base.get(key), list):
                self.axes.setdefault(key, self.base.pop(key))
        for part in {*PARTS, *FACTORIES} & self.base.keys():
            self.base[part] = self._write_out(part, self.base[part])
        if not isinstance(groups := table.get("zip", []), list):
            raise ConfigError(f"zip must be tables, as [[zip]], not {groups!r}")
        self.zipped = [_lists(group, "zip") for group in groups]
        self.seeds = _seeds(table.get("seeds", [0]))
        self.target = judge.parse_target(table["target"]) if "target" in table else None
        self.tune = None
        if "tune" in table:
            tune = dict(_section(table, "tune"))
            tune["grid"] = _lists(tune.get("grid", {}), "tune.grid")
            self.tune = Tune(**tune)
        self.judge = judge.Judge(self.target, self.tune.by if self.tune else None)
        self.limits = make_settings(Limits, table.get("limits", {}))
        self.bound = make_settings(Bound, table["bound"]) if "bound" in table else None
        if "between" in table:
            self.base["between"] = dict(_section(table, "between"))
        groups = self._check()
        if build:
            self._build(groups)

    @staticmethod
    def read(
        path: Path, overrides: Sequence[str] = (), quick: bool = False, build: bool = True
    ) -> "Study":
        """A study from its file; ``quick`` applies its [quick] section, then the overrides."""
        table = read_toml(path)
        table.setdefault("name", path.stem)
        try:
            table = _locate_files(table, path.parent) if build else table
            if "task" in table and "experiment" not in table:
                raise ConfigError(f"is an experiment; begin it with: offbeat run {path}")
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
        """A study from its table; see ``read``."""
        check_nesting("", table)
        changed = deepcopy(dict(table))
        if quick:
            _merge(changed, _section(changed, "quick"))
        once({}, overrides)
        for override in overrides:
            _override(changed, override)
        return Study(changed, build)

    def _check(self) -> list[dict[str, list[Any]]]:
        """Refuse what no grid can be; answers what is varied: keys whose values go together."""
        groups = [{key: values} for key, values in self.axes.items()] + self.zipped
        keys = [key for group in (*groups, self.tune.grid if self.tune else {}) for key in group]
        if twice := {key for key in keys if keys.count(key) > 1}:
            raise ConfigError(f"{min(twice)} is varied twice")
        if (bound := self.bound) is not None and bound.axis not in keys:
            raise ConfigError(f"bound: {bound.axis} is not varied{nearest(bound.axis, keys)}")
        if bound is not None and len(bound.x) != len(bound.y):
            raise ConfigError(f"bound: {len(bound.x)} x and {len(bound.y)} y; give as many")
        for group in groups:
            lengths = {key: len(values) for key, values in group.items()}
            if len(set(lengths.values())) != 1:
                raise ConfigError(f"zip: lists that go together are of one length, not {lengths}")
        if self.tune is not None and not self.tune.grid:
            raise ConfigError('tune: name a key and its candidates, as grid."algorithm.lr" = [...]')
        settings_count = math.prod(len(next(iter(group.values()))) for group in groups)
        trials = 0
        if self.tune is not None:
            trials = math.prod(map(len, self.tune.grid.values())) * len(self.tune.seeds or [0])
        sections = "grid, tune and seeds" if trials else "grid and seeds"
        check_limit(sections, settings_count * (len(self.seeds) + trials), MAX_CELLS, "cells")
        return groups

    def _build(self, groups: Sequence[dict[str, list[Any]]]) -> None:
        """Refuse what no cell could be."""
        tuned = [dict(zip(self.tune.grid, self._candidates()[0], strict=True))] if self.tune else []
        first = [{key: values[0] for key, values in group.items()} for group in groups]
        for at, group in enumerate(groups):
            for place in range(len(next(iter(group.values())))):
                chosen = {key: values[place] for key, values in group.items()}
                axes = [*first[:at], chosen, *first[at + 1 :], *tuned]
                if at == 0 or place:
                    self._look(_merged(axes))
        if not groups:
            self._look(_merged(tuned))

    def _look(self, axes: Mapping[str, Any]) -> None:
        # Not ``_cell``: building may download data, which have no digest until then.
        table = self._table(axes, self.seeds[0])
        self.judge.check(cell.build_experiment(table))
        cell.build_second_experiment(table)
        files.rewritten(table, self._content)

    def settings(self) -> list[dict[str, Any]]:
        """Every combination of the axes; what differs in nothing but the seed is one."""
        ranges: list[list[dict[str, Any]]] = [
            [{key: value} for value in values] for key, values in self.axes.items()
        ]
        for group in self.zipped:
            length = len(next(iter(group.values())))
            ranges.append([{k: values[at] for k, values in group.items()} for at in range(length)])
        return [_merged(chosen) for chosen in product(*ranges)]

    def _candidates(self) -> list[tuple[Any, ...]]:
        return list(product(*self.tune.grid.values())) if self.tune else []

    def _cell(self, axes: Mapping[str, Any], seed: int, share: float = 1.0) -> Cell:
        """The cell at ``axes``, of ``share`` of the length."""
        table = self._table(axes, seed, share)
        return Cell(_hash_settings(files.rewritten(table, self._content)), axes, seed, table)

    def read_done(self, folder: Path) -> Done:
        """Return the finished cells in ``folder``, under the keys that this study gives them.

        Another release may have had fewer options, and so other keys for the same cells.
        """
        stored = read_study_table(folder) if (folder / FILE).exists() else {}
        digests = _section(stored, "files")
        done: Done = {}
        for key, line in read_cells(folder).items():
            is_current = line.get("version") == cell.VERSION and line["revision"] == REVISION
            # Without its Python files, a study may not know all options that name files.
            is_current &= self._builds or not self.code_parts
            done[key if is_current else self._find_key(line, digests)] = line
        return done

    def _find_key(self, line: Line, digests: Mapping[str, str]) -> str:
        """Return the key of a line that another release wrote; ``digests`` are of its files."""
        table = deepcopy(line["settings"])
        recorded = {**digests, **table.pop("files", {})}
        if line["revision"] <= LAST_UNRECORDED_REVISION:
            table.setdefault(input_rules.KEY, input_rules.LEGACY)
        try:
            for part in PARTS.keys() & table.keys():
                if self._builds or make_part_key(part, table[part]) is None:
                    table[part] = _written_out(part, table[part], line["revision"])
        except ConfigError:  # a part that is not registered here, so no cell of this study
            return str(line["cell"])
        if "record.trace" not in self.axes:  # run folders turn the trace on without changing keys
            table["record"]["trace"] = self.base["record"]["trace"]

        def find_digest(text: str, reads: Reads) -> str:
            return recorded.get(text) or self._content(text, reads)

        return _hash_settings(files.rewritten(table, find_digest))

    def _table(self, axes: Mapping[str, Any], seed: int, share: float = 1.0) -> dict[str, Any]:
        """Return the experiment of that cell."""
        table = deepcopy(self.base)
        for key in sorted(axes, key=lambda key: key.count(".")):  # algorithm before algorithm.lr
            is_part = key in PARTS or key in FACTORIES
            value = self._write_out(key, axes[key]) if is_part else deepcopy(axes[key])
            put(table, key, value)
        for key in FACTORIES:
            if table.get(key) == "":  # TOML has no null; a grid says "none" in this way
                del table[key]
        table["seed"] = seed
        if share < 1:
            stop = table.get("stop", {})
            if not any(key in stop for key in BUDGETS):
                raise ConfigError(f"halving: [experiment.stop] needs one of {', '.join(BUDGETS)}")
            for key in BUDGETS & stop.keys():
                part = stop[key] * share
                stop[key] = part if key in ("seconds", "epochs") else max(1, math.ceil(part))
        return table

    def _write_out(self, part: str, given: Any) -> Any:
        """Return ``_written_out``; of a part from a Python file, as recorded if it is."""
        key = make_part_key(part, given) if part in PARTS else None
        if key is None:
            return _written_out(part, given, self.revision)
        if key in self.code_parts and not self._builds:
            return json.loads(self.code_parts[key])
        table = _written_out(part, given, self.revision)
        self.code_parts[key] = json.dumps(table, default=str)
        return table

    def _content(self, text: str, reads: Reads) -> str:
        """What is in files, looked at once: all cells are of the same."""
        if text not in self.files:
            self.files[text] = files.content(text, reads)
        return self.files[text]

    # -- What to run next ---------------------------------------------------------------------

    def plan(self, done: Done) -> tuple[list[Cell], list[Cell]]:
        """The cells to run next, and those of the table whose settings are known by now.

        A function of what is done, so it is the same after an interruption.
        """
        missing: dict[str, Cell] = {}
        wanted: list[Cell] = []
        for axes in self.settings():
            chosen = axes
            if self.tune is not None:
                trials, best = self._tuned(axes, done)
                missing |= {trial.key: trial for trial in trials}
                if best is None:
                    continue
                chosen = axes | best
            cells = [self._cell(chosen, seed) for seed in self.seeds]
            wanted += cells
            missing |= {one.key: one for one in cells if one.key not in done}
        return list(missing.values()), wanted

    def _tuned(self, axes: dict[str, Any], done: Done) -> tuple[list[Cell], dict[str, Any] | None]:
        """The trials still to be run, or the best candidate."""
        assert self.tune is not None
        candidates, shares = self._candidates(), self._shares()
        for at, share in enumerate(shares):
            scores = []
            missing = []
            for candidate in candidates:
                values = dict(zip(self.tune.grid, candidate, strict=True))
                seeds = self.tune.seeds or self.seeds[:1]
                cells = [self._cell(axes | values, seed, share) for seed in seeds]
                missing += [one for one in cells if one.key not in done]
                if not missing:
                    scores.append(self.judge.score([done[one.key] for one in cells]))
            if missing:
                return missing, None
            order = sorted(range(len(candidates)), key=scores.__getitem__)
            last = at == len(shares) - 1
            kept = 1 if last else math.ceil(len(candidates) / (self.tune.halving or 1))
            candidates = [candidates[i] for i in sorted(order[:kept])]
        return [], dict(zip(self.tune.grid, candidates[0], strict=True))

    def _shares(self) -> list[float]:
        """How long the runs of each rung are: all of it at the last one."""
        assert self.tune is not None
        eta = self.tune.halving
        if eta is None or eta == 1:
            return [1.0]
        rungs = int(math.log(len(self._candidates())) / math.log(eta) + 1e-9)
        return [eta ** (at - rungs) for at in range(rungs + 1)]

    def edge(self, axes: Mapping[str, Any]) -> bool:
        """Whether the value chosen for any tuned key is the first or last of its candidates."""
        grid = self.tune.grid if self.tune else {}
        return any(len(v) > 1 and axes[key] in (v[0], v[-1]) for key, v in grid.items())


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


def _locate_files(table: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Return a study's table with ``files.locate`` applied to its experiment and its grids."""
    located = deepcopy(table)
    if not isinstance(base := located.get("experiment"), dict):
        return located
    located["experiment"] = files.locate(base, folder)
    tune, groups = located.get("tune"), located.get("zip")
    grids = [located.get("grid"), tune.get("grid") if isinstance(tune, dict) else None]
    for grid in [*grids, *(groups if isinstance(groups, list) else [])]:
        for key, values in files.flat(grid) if isinstance(grid, dict) else ():
            if isinstance(values, list):
                values[:] = [_locate_value(base, key, value, folder) for value in values]
    return located


def _locate_value(base: Mapping[str, Any], key: str, value: Any, folder: Path) -> Any:
    """Return the value of the dotted ``key`` with its paths located, as within ``base``."""
    if not isinstance(value, str | dict):
        return value
    part, _, option = key.partition(".")
    if not option:
        return files.locate({part: value}, folder)[part]
    given, table = base.get(part), {option: value}
    if part in PARTS and isinstance(given, str):
        table = {"name": parse_call(given, part)[0], **table}
    elif part in PARTS and isinstance(given, dict):
        table = {"name": given.get("name", ""), **table}
    return files.locate({part: table}, folder)[part][option]


def _section(table: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    if not isinstance(section := table.get(key, {}), Mapping):
        raise ConfigError(f"[{key}] must be a table, not {section!r}")
    return section


def _merge(table: dict[str, Any], other: Mapping[str, Any]) -> None:
    """Put what is in ``other`` in the place of what is in ``table``, table by table."""
    for key, value in other.items():
        if isinstance(value, Mapping) and isinstance(table.get(key), dict):
            _merge(table[key], value)
        else:
            table[key] = deepcopy(value)


def _override(table: dict[str, Any], override: str) -> None:
    """As of any experiment, but what follows ``grid.`` is one key: ``grid.algorithm.lr=[1, 2]``."""
    for grid in ("tune.grid.", "grid."):
        if override.startswith(grid):
            values: dict[str, Any] = {}
            apply_override(values, f"value={override.partition('=')[2]}")
            key = override.partition("=")[0].removeprefix(grid).strip().strip("\"'")
            part = table.setdefault("tune", {}) if grid.startswith("tune") else table
            part["grid"] = {**dict(files.flat(part.get("grid", {}))), key: values["value"]}
            return
    apply_override(table, override)


def _lists(table: Any, where: str) -> dict[str, list[Any]]:
    if not isinstance(table, Mapping) or (where == "zip" and not table):
        raise ConfigError(f"{where} must be a table of dotted keys and lists, not {table!r}")
    flat = dict(files.flat(table))
    for key, values in flat.items():
        if not isinstance(values, list) or not values:
            raise ConfigError(f"{where}: {key} must be a list of values, not {values!r}")
        if where != "tune.grid" and (first := key.split(".")[0]) not in (*KEYS, "between"):
            raise ConfigError(f'{where}: unknown key "{key}"{nearest(first, KEYS)}')
        if key == "seed":
            raise ConfigError(f"{where}: seeds are varied by seeds = [...]")
    return flat


def _seeds(given: Any) -> list[int]:
    if type(given) is int:
        check_limit("seeds", given, MAX_SEEDS, "seeds")
    seeds = list(range(given)) if type(given) is int else given
    if not isinstance(seeds, list) or not seeds or not all(type(s) is int for s in seeds):
        raise ConfigError(f"seeds must be a number of seeds or a list of them, not {given!r}")
    return list(dict.fromkeys(seeds))


def _merged(tables: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    return {key: value for table in tables for key, value in table.items()}


def _written_out(part: str, given: Any, revision: int) -> Any:
    """A part as a table with all its options, so that keys can be set and nothing is implied."""
    if part in FACTORIES:
        if not isinstance(given, str) or not given:
            return deepcopy(given)
        name, args, options = parse_call(given, part)
        return given if args else {"name": name, **options}  # building it rejects such arguments
    registry: Registry = PARTS[part]
    if isinstance(given, str):
        name, args, options = parse_call(given, registry.kind)
        parameters = list(inspect.signature(registry[name]).parameters)
        if len(args) > len(parameters):
            raise ConfigError(f'too many arguments in "{given}"; it takes {", ".join(parameters)}')
        given = {"name": name, **dict(zip(parameters, args, strict=False)), **options}
    if not isinstance(given, Mapping) or not isinstance(given.get("name"), str):
        return given  # it will be told when it is built
    return {**_defaults(part, given["name"], revision), **deepcopy(given)}


@cache
def _defaults(part: str, name: str, revision: int) -> dict[str, Any]:
    """The options of a part that have a default, but for those that the experiment fills in."""
    parameters = inspect.signature(PARTS[part][name]).parameters
    defaults = {key: parameter.default for key, parameter in parameters.items()}
    defaults |= find_earlier_defaults(PARTS[part].kind, name, revision)
    return {
        key: default
        for key, default in defaults.items()
        if key not in ("n", "workers", "seed") and default not in (inspect.Parameter.empty, None)
    }


# -- The folder -------------------------------------------------------------------------------


Progress = Callable[[int, int, int], None]  # cells done, of how many, failed


def run(
    study: Study,
    folder: Path,
    *,
    jobs: int = 2,
    engine: str = "processes",
    retry: bool = False,
    folders: bool = False,
    progress: Progress = lambda done, of, failed: None,
) -> list[tuple[Cell, Line]]:
    """Run what is missing of ``study`` in ``folder``; answers the cells of its table.

    Args:
        study: what to run.
        folder: of the results; it may hold some already.
        jobs: cells at a time.
        engine: where they run; see ``pool.engine``.
        retry: whether cells that failed are run again.
        folders: whether every cell keeps a run folder of its own, with trace and checkpoints.
        progress: called after every cell.

    Raises:
        ConfigError: unknown engine; StorageError.
    """
    runner = pool.find_runner(engine)
    if folders and runner is not pool.run_in_processes:
        raise ConfigError("run folders are kept of cells that run on this machine only")
    started = read_study_table(folder)[REVISION_KEY] if (folder / FILE).exists() else REVISION
    if started != study.revision:
        study = Study({**study.source, REVISION_KEY: started})
    file = CellsFile(folder)  # before it is read: nobody else adds to it from here on
    try:
        done = study.read_done(folder)
        for note in describe_corrected_cells(done):
            log.warning("%s", note)
        if retry:
            done = {key: line for key, line in done.items() if "error" not in line}
        looked = False
        while True:
            missing, wanted = study.plan(done)
            written = {REVISION_KEY: study.revision, "files": study.files}
            written |= {CODE_PARTS_KEY: study.code_parts} if study.code_parts else {}
            write_study_table(folder, dict(study.source) | written)
            if not looked:
                study.judge.look([one.table for one in missing])
                looked = True
            if not missing:
                return [(one, done[one.key]) for one in wanted]
            work = [_job(study, one, folder, folders) for one in missing]
            failed = sum("error" in line for line in done.values())
            progress(0, len(work), failed)
            with closing(_lines(study, work, runner, jobs)) as lines:
                for count, text in enumerate(lines, start=1):
                    file.add(text)
                    line = cell.decode_line(text)
                    done[line["cell"]] = line
                    failed += "error" in line
                    progress(count, len(work), failed)
    finally:
        file.close()


def _lines(
    study: Study, work: list[cell.CellJob], runner: pool.CellRunner, jobs: int
) -> Generator[bytes, None, None]:
    """A line for each cell, in any order: of stacks, then of what these have left."""
    left, limit_s = {job.cell: job for job in work}, study.limits.cell_s
    timed = study.tune is not None and "wall_s" in (study.tune.by or "")
    if not timed and (stacks := cell.group_into_stacks(work, jobs)):
        with closing(runner(cell.run_stack, stacks, jobs, limit_s * min(map(len, stacks)))) as runs:
            for _, (texts, _) in runs:  # what went wrong, the cell that it is of will say
                for key, text in (texts or {}).items():
                    del left[key]
                    yield text
    if work := [*left.values()]:
        with closing(runner(cell.run_cell, work, jobs, limit_s)) as runs:
            for index, (text, error) in runs:
                key, table = work[index].cell, work[index].table
                yield text or cell.encode_line(cell.start_line(key, table) | {"error": error})


def _job(study: Study, one: Cell, folder: Path, folders: bool) -> cell.CellJob:
    read = {text: study.files[text] for text in files.named(one.table)} if study.files else {}
    table = one.table | ({"files": read} if read else {})  # so that no cell is of others
    if not folders:
        return cell.CellJob(one.key, table, None, study.judge.metric)
    table |= {"record": table["record"] | {"trace": True}}
    return cell.CellJob(one.key, table, str(folder / FOLDERS / one.key), study.judge.metric)
