"""Moves states and files between the run folder and the machines on other hosts."""

import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from offbeat.core.atomic_files import PARTIAL, stream_atomically
from offbeat.core.errors import StorageError
from offbeat.runtime.distributed.peers.disk.attempts import LAST_STATE
from offbeat.runtime.distributed.peers.disk.state_files import (
    FROZEN_FILES,
    STOPPED,
    SavePoint,
    list_notes,
    list_state_files,
)
from offbeat.runtime.distributed.peers.launch_settings import SAVE_EVERY_S
from offbeat.runtime.engines.ray.actors import describe_death
from offbeat.runtime.launch.copies.lists import Version
from offbeat.runtime.launch.copies.mirror import FILES, Mirror
from offbeat.runtime.launch.fleet.actor import CHUNK_BYTES, Place
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.fleet.states import FleetStates

log = logging.getLogger("offbeat")

CALL_S = 120.0  # for one chunk
POLL_S = 0.1
RETRY_S = 10.0  # after a state could not be fetched
FILES_S, FILES_SHARE = 3.0, 0.1  # the least pause between two fetches of files, and their share
PATIENCE = 1.25  # times the interval between saves, for which it waits for its usual source
UNFETCHED = (
    "the files of {} were not fetched ({}). If its node still exists, copy them from "
    "offbeat-files-* in its temp folder."
)


class Transfers:
    """Works on a thread, one transfer at a time, so that neither the driver nor a step waits.

    All machines save at about the same time, so it usually fetches the states of only one of them.
    """

    def __init__(self, plan: FleetPlan, ray: ModuleType) -> None:
        self._plan = plan
        self._ray = ray
        self._states = FleetStates(plan.out, plan.options.get("run", ""))
        self._interval_s = plan.options.get("save_every_s", SAVE_EVERY_S)
        newest = self._states.find_newest()
        self._stored = SavePoint(stage=-1) if newest is None else newest.point
        self._source = ""  # the machine from which that has come
        self._fetched_s = self._failed_s = -math.inf
        self._failure = ""
        self._mirror = None if plan.kind.keeps_state else Mirror(plan.out)
        self._files_due_s = 0.0
        # The driver's thread shares these:
        self._running: dict[str, Any] = {}  # the actors of an unchanged script, by machine
        self._offers: dict[str, tuple[SavePoint, Any]] = {}  # by machine, with its actor
        self._tasks: deque[tuple[Callable[[], None], Future[None]]] = deque()
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="offbeat transfers", daemon=True)
        self._thread.start()

    # -- For the driver's thread -----------------------------------------------------------------

    def offer(self, name: str, actor: Any, point: SavePoint) -> None:
        """Note the state that a machine has on its disk."""
        self._offers[name] = point, actor

    def withdraw(self, name: str) -> None:
        """Note that a machine's disk is gone."""
        self._offers.pop(name, None)
        self._running.pop(name, None)

    def follow(self, name: str, actor: Any) -> None:
        """From now on, fetch the files that an unchanged script finishes on a machine."""
        if self._mirror is not None:
            self._running[name] = actor

    def supply(self, name: str, actor: Any) -> "Future[None]":
        """Begin to send a new machine the newest state, if there is one, and its own notes."""
        return self._submit(lambda: self._send_state(name, actor))

    def hand_over(self, name: str, actor: Any) -> "Future[None]":
        """Begin to fetch the state and the files of a machine whose script has ended."""

        def fetch_all() -> None:
            self._fetch_state(name, actor)
            self._fetch_files(name, actor)

        return self._submit(fetch_all)

    def _submit(self, task: Callable[[], None]) -> "Future[None]":
        future: Future[None] = Future()
        self._tasks.append((task, future))
        return future

    def finish(self, actors: Mapping[str, Any], unreached: Collection[str]) -> None:
        """End the thread. Then fetch the newest state, and the files, of the stopped ``actors``.

        Raises:
            StorageError: The run folder lacks that state or some files, such as those of the
                ``unreached`` machines, whose scripts have ended.
        """
        self._is_closed.set()
        self._thread.join()
        reached, missed = {}, set(unreached)
        for name, actor in actors.items():
            try:
                if (point := self._get(actor.read_save_point.remote())) is not None:
                    self.offer(name, actor, point)
                reached[name] = actor
            except self._ray.exceptions.RayError as error:
                self._failure = f"{name}: {describe_death(error)}"
                missed.add(name)
        offers = sorted(self._offers.items(), key=lambda item: item[1][0], reverse=True)
        for name in (name for name, _ in offers if name in reached):
            self._try_to_fetch_state(name, reached[name])
        problems = [self._try_to_fetch_files(name, actor) for name, actor in reached.items()]
        problems += [UNFETCHED.format(name, "it cannot be reached") for name in sorted(missed)]
        if offers and (newest := offers[0][1][0]) > self._stored:
            kept = "none" if self._stored.stage < 0 else f"that of step {self._stored.step}"
            problems.append(
                f"the state of step {newest.step} has not reached {self._plan.out} "
                f"({self._failure or 'its machine is gone'}), which has {kept}."
            )
        if any(problems):
            raise StorageError(" ".join(filter(None, problems)))

    def _try_to_fetch_files(self, name: str, actor: Any) -> str:
        """Return why the files have not arrived; "" if they have."""
        try:
            self._fetch_files(name, actor)
        except self._ray.exceptions.RayError as error:
            return UNFETCHED.format(name, describe_death(error))
        except OSError as error:
            return (
                f"{self._plan.out / FILES}: the files of {name} cannot be written "
                f"({error.strerror}). Copy them from offbeat-files-* in the node's temp folder."
            )
        return ""

    # -- The thread ------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._is_closed.is_set():
            if self._tasks:
                task, future = self._tasks.popleft()
                try:
                    future.set_result(task())
                except Exception as error:  # the driver's thread handles it
                    future.set_exception(error)
            elif (source := self._choose_source()) is not None:
                self._try_to_fetch_state(*source)
                self._fetch_all_notes()
            elif self._running and (began_s := time.monotonic()) > self._files_due_s:
                self._fetch_finished_files()
                self._files_due_s = began_s + max(
                    FILES_S, (time.monotonic() - began_s) / FILES_SHARE
                )
            else:
                self._is_closed.wait(POLL_S)

    def _fetch_finished_files(self) -> None:
        assert self._mirror is not None
        for name, actor in self._running.copy().items():
            try:
                finished = self._get(actor.read_finished.remote())
                self._mirror.fetch_finished(name, finished, partial(self._download_all, actor))
            except (self._ray.exceptions.RayError, OSError) as error:  # the last fetch reports it
                log.info("the files of %s cannot be fetched now: %s", name, error)

    def _choose_source(self) -> tuple[str, Any] | None:
        """Return the name and the actor of a machine whose state to fetch now."""
        now_s, offers = time.monotonic(), self._offers.copy()
        if now_s < self._failed_s + RETRY_S:
            return None
        if self._source in offers and now_s < self._fetched_s + PATIENCE * self._interval_s:
            offers = {self._source: offers[self._source]}
        name = max(offers, key=lambda name: offers[name][0], default="")
        return (name, offers[name][1]) if name and offers[name][0] > self._stored else None

    def _try_to_fetch_state(self, name: str, actor: Any) -> None:
        try:
            self._fetch_state(name, actor)
        except (self._ray.exceptions.RayError, OSError) as error:
            why = str(error) if isinstance(error, OSError) else describe_death(error)
            self._failed_s, self._source = time.monotonic(), ""
            if (failure := f"{name}: {why}") != self._failure:
                log.warning("%s lacks the newest state, of %s", self._plan.out, failure)
            self._failure = failure

    def _fetch_all_notes(self) -> None:
        for name, (_, actor) in self._offers.copy().items():
            try:
                self._fetch_notes(name, actor)
            except (self._ray.exceptions.RayError, OSError) as error:
                log.info("the notes of %s cannot be fetched: %s", name, error)

    # -- Transfers -------------------------------------------------------------------------------

    def _get(self, call: Any) -> Any:
        return self._ray.get(call, timeout=CALL_S)

    def _download(self, actor: Any, place: Place, name: str, target: Path) -> None:
        def iterate_chunks() -> Iterator[bytes]:
            offset = 0
            while chunk := self._get(actor.read_chunk.remote(place, name, offset)):
                offset += len(chunk)
                yield chunk

        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            stream_atomically(target, iterate_chunks())
        except self._ray.exceptions.RayError:
            target.with_name(target.name + PARTIAL).unlink(missing_ok=True)
            raise

    def _download_all(self, actor: Any, places: list[str], folder: Path) -> None:
        """Give each file the time that it has after its transfer, which shows a change."""
        for place in places:
            if self._get(actor.read_version.remote(place)) is not None:
                self._download(actor, Place.COPY, place, folder / place)
                version, mode = self._get(actor.read_version.remote(place)) or (Version(0, 0), 0)
                (folder / place).chmod(mode | 0o400)
                os.utime(folder / place, ns=(version.time_ns, version.time_ns))

    def _send_files(self, name: str, actor: Any, mirror: Mirror) -> None:
        for place, path in mirror.list_orphans((), (), name).items():
            status = path.stat()
            with path.open("rb") as file:
                for _ in range(status.st_size // CHUNK_BYTES + 1):
                    chunk, mode = file.read(CHUNK_BYTES), status.st_mode & 0o777
                    self._get(
                        actor.append_to_incoming.remote(place, chunk, status.st_mtime_ns, mode)
                    )

    def _fetch_notes(self, name: str, actor: Any) -> None:
        folder = self._states.find_folder(name)
        for note in self._get(actor.list_notes.remote()):
            self._download(actor, Place.STATE, note, folder / note)

    def _fetch_state(self, name: str, actor: Any) -> None:
        """Fetch a machine's notes, and its state if that is newer than the run folder's."""
        self._fetch_notes(name, actor)
        point, files = self._get(actor.hold_state.remote())
        if point is not None and point > self._stored:
            folder = self._states.find_folder(name)
            for file in files:  # the name of frozen parameters is their digest
                if not (Path(file).match(FROZEN_FILES) and (folder / file).exists()):
                    self._download(actor, Place.HELD, file, folder / file)
            self._stored, self._source, self._fetched_s = point, name, time.monotonic()
            self._failure = ""
            for path in folder.glob(FROZEN_FILES):
                if path.name not in files:
                    path.unlink()
            self._states.remove_older()
        self._get(actor.release_state.remote())

    def _send_state(self, name: str, actor: Any) -> None:
        if self._mirror is not None:
            self._send_files(name, actor, self._mirror)
        if (newest := self._states.find_newest()) is None:
            return
        notes = [one for one in list_notes(self._states.find_folder(name)) if one.name != STOPPED]
        for path in [*notes, *newest.folder.glob(STOPPED), *list_state_files(newest.folder)]:
            with path.open("rb") as file:
                while chunk := file.read(CHUNK_BYTES):
                    self._get(actor.append_to_state.remote(path.name, chunk))

    def _fetch_files(self, name: str, actor: Any) -> None:
        """Move what a script has written in its copy of the folder to the run folder."""
        if self._mirror is None:
            for path in self._get(actor.list_written_files.remote()):
                self._download(actor, Place.COPY, path, self._plan.out / FILES / name / path)
        else:
            download = partial(self._download_all, actor)
            self._mirror.fetch_finished(name, self._get(actor.read_finished.remote()), download)
            self._mirror.fetch_rest(name, self._get(actor.list_own_files.remote()), download)
            if self._get(actor.has_last_state.remote()):
                target = self._states.find_folder(name) / LAST_STATE
                self._download(actor, Place.STATE, LAST_STATE, target)
        self._get(actor.remove_copy.remote())
