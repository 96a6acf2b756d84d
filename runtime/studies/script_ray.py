"""Runs the cells of a script's study as Ray tasks. Each task emulates a whole fleet on its node."""

import math
import os
import re
import stat
from collections.abc import Generator, Sequence
from contextlib import ExitStack, chdir, closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from offbeat.core.logs import log
from offbeat.core.temp_folders import open_temp_folder
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.engines.ray.start import load, start
from offbeat.runtime.launch.copies.mirror import FILES
from offbeat.runtime.launch.fleet import shipping
from offbeat.runtime.launch.fleet.memory import SCRIPT_BYTES
from offbeat.runtime.launch.method_options import list_method_files
from offbeat.runtime.launch.script_log import read_version
from offbeat.runtime.studies import pool
from offbeat.runtime.studies.cell import CellJob
from offbeat.runtime.studies.graphs import GRAPHS
from offbeat.runtime.studies.lines import Line, decode_line, encode_line, start_line
from offbeat.runtime.studies.script_cell import clear_run_folder, run_script_cells
from offbeat.runtime.studies.script_command import LAUNCH, find_script_file
from offbeat.runtime.studies.script_inputs import locate_file

MAX_RETRIES = 3  # of a run whose node or process is lost, as for lack of memory
PART_BYTES = 2**26  # of a large file; Ray's store spills to the disk


class Reply(NamedTuple):
    """What a task returns.

    Attributes:
        line: The run's line.
        files: The files of its folder.
        large: The mode of each file that does not fit into the reply, and its parts in Ray's store.
        generated: The inputs that the run itself has made in its copy of the code.
    """

    line: Line
    files: shipping.Files
    large: dict[str, tuple[int, list[Any]]]
    generated: list[str]


def run_script_cells_on_ray(
    work: Sequence[CellJob], jobs: int, limit_s: float, address: str
) -> Generator[bytes]:
    """Yield each cell's encoded line, once its run folder has arrived."""
    script = find_script_file(work[0].table)
    is_module = not Path(work[0].table["script"]).expanduser().is_file()
    root = Path.cwd() if is_module or script.is_relative_to(Path.cwd()) else script.parent
    study_folder = Path(str(work[0].folder)).parent.parent
    words = {word for job in work for word in (job.table["script"], *job.table["arguments"])}
    words = {word.replace(f"{root}/", "") for word in words}
    methods = {path for job in work for path in list_method_files(job.table.get(LAUNCH, {}))}
    code = shipping.pack_script_folder(script, root, sorted(words), sorted(methods))
    files = {f"code/{name}": one for name, one in code.items()}
    for path in (study_folder / GRAPHS).glob("*"):
        files[f"{GRAPHS}/{path.name}"] = shipping.pack_file(path)
    moves = {f"{(study_folder / GRAPHS).resolve()}/": f"../{GRAPHS}/", f"{root}/": ""}
    if root != Path.cwd():
        moves[work[0].table["script"]] = script.name
    sent = [job._replace(table=_move_paths(job.table, moves)) for job in work]
    fleets = [parse_fleet(job.table["fleet"]) for job in work]
    with ExitStack() as stack:
        stack.callback(start(address or "local").stop)
        nodes = [node["Resources"] for node in load().nodes() if node["Alive"]]
        cores = int(sum(node.get("CPU", 0) for node in nodes))
        if any(fleet.law().measured for fleet in fleets):
            jobs = 1
        elif jobs < min(cores, len(work)):
            log.warning("The cluster has %d cores. To use them all, pass --jobs %d.", cores, cores)
        largest = max(
            (node.get("memory", 0) for node in nodes if node.get("CPU")), default=math.inf
        )
        memory = min(SCRIPT_BYTES * max(fleet.workers for fleet in fleets), largest)
        run_one = partial(_run_in_copy, files, limit_s)
        outcomes = pool.run_on_ray(run_one, sent, jobs, retries=MAX_RETRIES, memory=int(memory))
        for index, (reply, error) in stack.enter_context(closing(outcomes)):
            job = work[index]
            line = {"error": error} if reply is None else _store_reply(reply, job)
            yield encode_line(line | start_line(job.cell, job.table))


def _move_paths(value: Any, moves: dict[str, str]) -> Any:
    """Return a cell's table, or a part of it, with the paths that its files have in the copy."""
    if isinstance(value, dict):
        return {_move_paths(key, moves): _move_paths(one, moves) for key, one in value.items()}
    if isinstance(value, list):
        return [_move_paths(one, moves) for one in value]
    for old, new in moves.items() if isinstance(value, str) else ():
        value = re.sub(rf"(?<![\w./]){re.escape(old)}", new, value)
    return value


def _run_in_copy(files: shipping.Files, limit_s: float, job: CellJob) -> Reply:
    """Run a cell in a private copy of the code. This is the Ray task."""
    with open_temp_folder() as temporary:
        code, folder = temporary / "code", temporary / "runs" / job.cell
        shipping.unpack_files(files, temporary)
        shipped = shipping.read_dates(code)
        with chdir(code):
            (text,) = run_script_cells([job._replace(folder=str(folder))], 1, limit_s)
        line = decode_line(text)
        if "error" in line:
            line["error"] = line["error"].replace(str(folder), str(job.folder))
        written = shipping.read_dates(code).items() - shipped.items()
        paths = {f"{FILES}/{name}": code / name for name, _ in written}
        paths |= {name: folder / name for name in shipping.read_dates(folder)}
        packed, large, room = {}, {}, shipping.MAX_SHIPPED_BYTES
        for name, path in sorted(paths.items(), key=lambda item: item[1].stat().st_size):
            if (room := room - path.stat().st_size) >= 0:
                packed[name] = shipping.pack_file(path)
            else:
                with path.open("rb") as file:
                    parts = iter(partial(file.read, PART_BYTES), b"")
                    large[name] = path.stat().st_mode, [load().put(part) for part in parts]
        made = {code / name for name, _ in written}
        if job.is_private:
            made = {code / name for name in shipping.read_dates(folder / FILES)}
        script = job.table["script"]
        generated = [name for name in line["inputs"] if code / locate_file(name, script) in made]
        return Reply(line, packed, large, generated)


def _store_reply(reply: Reply, job: CellJob) -> Line:
    line, files, large, generated = reply
    folder = Path(str(job.folder))
    clear_run_folder(folder)
    shipping.unpack_files(files, folder)
    ray = load()
    for name, (mode, parts) in large.items():
        shipping.unpack_files({name: shipping.PackedFile(b"", mode | stat.S_IWUSR)}, folder)
        try:
            with (folder / name).open("ab") as file:
                file.writelines(map(ray.get, parts))
        except ray.exceptions.RayError as error:
            return {"error": f"its node was lost before it had sent {name}: {error}"}
    inputs = {  # this machine cannot follow the changes of a node's own files
        name: digest
        for name, digest in line["inputs"].items()
        if not os.path.isabs(name) or read_version(name)[0] == digest
    }
    for name in generated:  # another run is due if the project's own file appears or changes
        inputs[name] = read_version(locate_file(name, job.table["script"]))[0]
    return line | {"inputs": inputs}
