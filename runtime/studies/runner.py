"""Run the cells of a study that its folder does not have yet."""

import logging
import math
import re
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import closing
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.core.registry import Reads
from offbeat.core.script_state import ScriptState, is_warning
from offbeat.runtime.experiment.code_files import list_code_files
from offbeat.runtime.studies import pool
from offbeat.runtime.studies.cell import CellJob, run_cell
from offbeat.runtime.studies.code_parts import CODE_PARTS_KEY
from offbeat.runtime.studies.lines import (
    DROPPED,
    CellsFile,
    Done,
    Line,
    decode_line,
    encode_line,
    start_line,
)
from offbeat.runtime.studies.race import TimeToBeat
from offbeat.runtime.studies.script_checks import (
    IS_MISTAKE,
    OUTDATED,
    check_target,
    find_unfair_runs,
)
from offbeat.runtime.studies.shared_training import group_by_training, run_shared_training
from offbeat.runtime.studies.stacks import group_into_stacks, run_stack
from offbeat.runtime.studies.stored import (
    FOLDERS,
    REVISION_KEY,
    TUNED_METRIC_KEY,
    describe_corrected_cells,
    write_study_table,
)
from offbeat.runtime.studies.study import Cell, Study
from offbeat.workers.fleet.rates import find_earlier_rates

NAMED_GPU = re.compile(r"\bcuda\b")  # in the settings of a task

Progress = Callable[[int, int, int], None]  # receives the cells done, to do in all, and failed


def run_study(
    study: Study,
    folder: Path,
    *,
    jobs: int = 2,
    engine: str = "processes",
    retry: bool = False,
    folders: bool = False,
    progress: Progress = lambda done, total, failed: None,
    on_run: Callable[[Cell, Line, int, int], None] = lambda cell, line, done, total: None,
    deadline_s: float = math.inf,
) -> list[tuple[Cell, Line]]:
    """Run the missing cells of a study, including tuning trials, and store them in ``folder``.

    Args:
        study: The study to run.
        folder: Its folder, which may already have some results.
        jobs: The number of cells to run at a time.
        engine: Where cells run: "processes", "ray" or "ray:ADDRESS".
        retry: Whether to run failed cells again.
        folders: Whether each cell keeps a run folder, with its trace and checkpoints.
        progress: Called after every cell.
        on_run: Receives each cell that has run, its line, and the cells done and to do in all.
        deadline_s: A time of ``monotonic``. The first cell that ends after it is the last. With
            it, a race also drops the runs that can no longer win.

    Returns:
        Each finished cell of the study's table with its line, without rejected tuning trials.

    Raises:
        ConfigError: The engine is unknown, or the runs lack a metric that the study needs.
        StorageError: The folder cannot be read or written.
    """
    runner = pool.find_runner(engine)
    if folders and study.script is None and runner is not pool.run_in_processes:
        raise ConfigError(
            f'Run folders cannot be kept with engine "{engine}", only on this machine. '
            'Use the engine "processes", or turn folders off.'
        )
    study = study.for_folder(folder)
    # Lock the file before reading it, so that no other process adds cells in between.
    with closing(CellsFile(folder)) as file:
        done = study.read_done(folder)
        for note in describe_corrected_cells(done):
            log.warning("%s", note)
        if retry:
            done = {key: line for key, line in done.items() if not _has_failed(line)}
        done = {key: line for key, line in done.items() if OUTDATED not in line}
        new_keys: set[str] = set()
        missing, wanted = _plan_fair_runs(study, done, file, new_keys)
        _save_study(study, folder)
        if study.script is None:
            study.judge.check_recorded([cell.table for cell in missing])
        logged: set[str] = set()

        def find_time_to_beat() -> TimeToBeat:
            if study.race is None or study.tune is not None or deadline_s == math.inf:
                return TimeToBeat()
            study.plan(done)
            return study.race.find_time_to_beat()

        while missing and monotonic() < deadline_s:
            work = [_make_job(study, cell, folder, folders) for cell in missing]
            earlier = find_earlier_rates(line.get("version", "") for line in done.values())
            work = [job._replace(earlier_rates=earlier) for job in work]
            failed = sum(_has_failed(done.get(key, {})) for key in study.planned)
            progress(0, len(work), failed)
            with closing(_run_jobs(study, work, engine, jobs, logged, find_time_to_beat)) as lines:
                for count, text in enumerate(lines, start=1):
                    line = study.add_directions(decode_line(text))
                    if line.get(IS_MISTAKE) and not _has_result(study, done):
                        raise ConfigError(line["error"])  # it is not stored, so it runs again
                    file.add(text)
                    done[line["cell"]] = line
                    new_keys.add(line["cell"])
                    failed += _has_failed(line)
                    on_run(study.planned[line["cell"]], line, count, len(work))
                    if study.script is not None:  # only a run shows what a script records
                        check_target(study, done, is_final=False)
                    progress(count, len(work), failed)
                    if monotonic() >= deadline_s:
                        break
            # Finished trials decide which cells come next.
            missing, wanted = _plan_fair_runs(study, done, file, new_keys)
            _save_study(study, folder)
    wanted = [cell for cell in wanted if cell.key in done]
    if study.script is not None:
        check_target(study, done, is_final=not missing)
        if any("curve" in done[one.key] and "inputs" not in done[one.key] for one in wanted):
            log.warning(
                "Some stored runs are of a release that did not record which files they read. If "
                "the script's configuration has changed since then, use a new folder."
            )
    if any(cell.is_untuned for cell in wanted):
        if study.script is not None and all(cell.is_untuned for cell in wanted):
            raise ConfigError(study.describe_missing_scores())
        log.warning("%s", study.describe_missing_scores())
    return [(cell, study.get_result(cell, done)) for cell in wanted]


def _has_failed(line: Line) -> bool:
    return "error" in line and DROPPED not in line


def _has_result(study: Study, done: Done) -> bool:
    return any(key in done and "error" not in done[key] for key in study.planned)


def _plan_fair_runs(
    study: Study, done: Done, file: CellsFile, new_keys: set[str]
) -> tuple[list[Cell], list[Cell]]:
    """Return the study's plan, after failing the runs of a script that cannot be compared.

    A stored run with a changed input is planned again. One with ``new_keys`` is not, since a file
    that keeps changing would never let the study end.
    """
    while True:  # each pass fails at least one more line
        plan = study.plan(done)
        unfair = [] if study.script is None else find_unfair_runs(study, done, new_keys)
        if not unfair:
            return plan
        repeated: Counter[str] = Counter()
        for line in unfair:
            file.add(encode_line(line))  # so that a report never mixes old and new results
            done[line["cell"]] = line
            if OUTDATED in line and line["cell"] not in new_keys:
                del done[line["cell"]]
                repeated[line[OUTDATED]] += 1
        for path, count in repeated.items():
            log.warning("%s has changed, which repeats %d of the stored runs.", path, count)


def _save_study(study: Study, folder: Path) -> None:
    """Write study.toml, with the digests and defaults that planning has found so far."""
    table = {**study.source, REVISION_KEY: study.revision, "files": study.files}
    if study.code_parts:
        table[CODE_PARTS_KEY] = study.code_parts
    table.pop(TUNED_METRIC_KEY, None)
    if study.tuned_metric is not None:
        table[TUNED_METRIC_KEY] = study.tuned_metric
    write_study_table(folder, table)


def _run_jobs(
    study: Study,
    work: list[CellJob],
    engine: str,
    jobs: int,
    logged: set[str],
    find_time_to_beat: Callable[[], TimeToBeat],
) -> Generator[bytes]:
    """Yield each cell's encoded line: first those that share a run, and then the rest.

    The processes' messages about the script's variables are logged, unless they are in ``logged``.
    """
    names_gpu = any(NAMED_GPU.search(str(job.table.get("task"))) for job in work)
    limit_s, runner = study.limits.cell_s, pool.find_runner(engine, shows_gpus=names_gpu)
    if study.script is not None and runner is not pool.run_in_processes:
        from offbeat.runtime.studies.script_ray import run_script_cells_on_ray

        yield from run_script_cells_on_ray(work, jobs, limit_s, engine.partition(":")[2])
        return
    if study.script is not None:
        from offbeat.runtime.studies.script_cell import run_script_cells

        yield from run_script_cells(work, jobs, limit_s, find_time_to_beat)
        return
    remaining = {job.cell: job for job in work}
    code = {path for job in work for path in list_code_files(job.table)} if study.files else ()
    state = ScriptState(files=sorted(code))

    def log_messages(reply: tuple[Any, list[str]] | None) -> Any:
        """Return the result in a reply of ``state.call``; None if the process gave none."""
        result, messages = reply or (None, [])
        for message in messages:
            if message not in logged:
                logged.add(message)
                log.log(logging.WARNING if is_warning(message) else logging.INFO, "%s", message)
        return result

    is_timed = study.tune is not None and "wall_s" in (study.tune.by or "")
    fast_paths: list[tuple[pool.Function, list[list[CellJob]]]] = []
    if not is_timed:  # a shared run has no time per cell
        fast_paths.append((run_stack, group_into_stacks(work, jobs)))
        fast_paths.append((run_shared_training, group_by_training(work)))
    for run_group, groups in fast_paths:
        if not groups:
            continue
        run_group = partial(state.call, run_group)
        with closing(runner(run_group, groups, jobs, limit_s * min(map(len, groups)))) as outcomes:
            for _, (reply, _) in outcomes:  # after an error, the cells run alone and report it
                for key, text in (log_messages(reply) or {}).items():
                    del remaining[key]
                    yield text
    work = list(remaining.values())
    if work:
        run_one = partial(state.call, run_cell)
        with closing(runner(run_one, work, jobs, limit_s)) as outcomes:
            for index, (reply, error) in outcomes:
                job, encoded = work[index], log_messages(reply)
                yield encoded or encode_line(start_line(job.cell, job.table) | {"error": error})


def _make_job(study: Study, cell: Cell, folder: Path, keeps_folder: bool) -> CellJob:
    """Return the job of a cell. A script always keeps a run folder within the study's."""
    table, digests = dict(cell.table), {}

    def note_digest(path: str, reads: Reads) -> str:
        digests[path] = study.files[path]
        return path

    if study.files:
        study.replace_paths(table, note_digest)
    if digests:  # the cell fails if a file changes while the study runs
        table["files"] = digests
    if study.script is None:
        if not keeps_folder:
            return CellJob(cell.key, table, None, study.judge.metric)
        table["record"] = table["record"] | {"trace": True}
    job = CellJob(cell.key, table, str(folder / FOLDERS / cell.key), study.judge.metric)
    return job._replace(is_private=study.has_private_runs)
