"""Coordination outside the steps under ``launch``: joins, SIGTERM, votes, gathers and statuses."""

import hashlib
import logging
import math
import secrets
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from offbeat.core import clock
from offbeat.core.errors import ConfigError
from offbeat.core.logs import Reminder
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.comm.groups import explaining_lost_store, try_to_set
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.loop.backend import Scope
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.peers.disk.attempts import INTERRUPTED
from offbeat.runtime.distributed.peers.disk.shared_folder import WriteClaim
from offbeat.runtime.distributed.peers.script.meetings import PeerMeetings
from offbeat.runtime.distributed.peers.script.session import (
    PAUSE_S,
    PeerSession,
    Phase,
)
from offbeat.runtime.distributed.peers.script.sigterm import SigtermWatcher, watch_sigterm
from offbeat.runtime.distributed.peers.thread.ledger import GATHER_BYTES, Gathered
from offbeat.runtime.distributed.peers.thread.stages import history
from offbeat.runtime.distributed.reporting.first_step import announce
from offbeat.runtime.distributed.reporting.journal import Joined, journal
from offbeat.runtime.distributed.reporting.progress import Progress
from offbeat.runtime.distributed.reporting.records import merge_statuses, summarize_statuses
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.run.loop_folder import describe_step
from offbeat.workers.tasks.torch.buffer_age import weigh_by_age

log = logging.getLogger("offbeat")

STATUS_KEY = "machines"  # the store key under which the first process publishes all statuses
FIRST_PROGRESS_S, PROGRESS_S = 2.0, 30.0  # until the first line of progress, and between later ones


class PeerTeam:
    """The ``Team`` under ``launch``. All of a machine's processes must make each blocking call."""

    def __init__(
        self, context: ReplicaContext, session: PeerSession, meetings: PeerMeetings
    ) -> None:
        self._meetings = meetings
        self._connection = context.connection
        self._position = context.position
        self._session = session
        self.names = session.launch.names
        launch = session.launch  # a driver keeps the records, so its folder has only the state
        self.default_log = bool(launch.metrics or (launch.folder and not launch.has_driver))
        self.default_log &= launch.kind.wraps_optimizer  # else ``ScriptRecords`` keeps them
        if launch.folder:
            history.folder = Path(launch.folder)
        self.on_leave = session.on_leave
        self._script_handler: Any = None  # of SIGTERM
        self._has_handled_sigterm = False
        self._watcher: SigtermWatcher | None = None
        self._progress_timer: tuple[float, Reminder] | None = None  # from the first step on
        self._late_writes: Counter[Path] = Counter()  # by folder, those after the machine has left

    def get_place(self) -> tuple[int, int]:
        session, launch = self._session, self._session.launch
        first_rank, world_size = launch.script_place
        return first_rank + session.island.rank, world_size

    @property
    def is_main(self) -> bool:
        return self._session.find_is_main()

    # -- Joining ---------------------------------------------------------------------------------

    @property
    def has_joined(self) -> bool:
        return self._session.phase is not Phase.NEW

    @property
    def is_behind(self) -> bool:
        return self._session.script.is_behind or self._session.phase is Phase.SKIPPED

    def join(self, may_jump: bool) -> bool:
        session, position, has_joined = self._session, self._position, self.has_joined
        if session.launch.kind.keeps_state:  # else it ends as it does under torchrun
            self._catch_sigterm()
        if not has_joined:
            if session.island.find_maxima(position.wants_stop)[0]:  # by the script's handler
                raise SystemExit(INTERRUPTED)
            journal.wait_for_start()
            session.start()
            journal.note(Joined)
        if not may_jump or position.is_in_step:
            return not has_joined
        end = history.ends.get(history.count - 1, 0) if session.phase is Phase.SKIPPED else 0
        if end > position.step and session.script.may_jump(end):
            position.step = end
            return True
        return session.script.jump_to_step(may_go_back=not session.has_dealt) or not has_joined

    def check_present(self) -> None:
        if self._session.is_over and self._session.phase is not Phase.SKIPPED:
            raise SystemExit(INTERRUPTED)

    def explain_final_stop(self) -> None:
        session, launch = self._session, self._session.launch
        is_saved = history.folder is not None and launch.save_every_s > 0 and not launch.has_driver
        is_terminated = session.terminated_s < math.inf  # which always pauses
        if is_saved and not (is_terminated or session.is_over):
            log.warning(
                "request_stop() finishes this run: after close(), the same command takes no "
                "further step, unless you add --continue to offbeat launch. To pause the run "
                "instead, call request_stop(resumable=True)."
            )

    def _catch_sigterm(self) -> None:
        """Wrap the script's SIGTERM handler, so its ``request_stop`` stops only this machine."""
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) != self._on_sigterm:
            handler = signal.signal(signal.SIGTERM, self._on_sigterm)
            earlier = getattr(handler, "__self__", None)  # the team of an earlier stage
            is_own = isinstance(earlier, PeerTeam)
            self._script_handler = earlier._script_handler if earlier and is_own else handler
            self._watcher = watch_sigterm(self._note_sigterm)

    def _note_sigterm(self) -> None:
        """End the machine's waits soon. Any thread may call it."""
        session = self._session
        if not session.is_over:
            session.terminated_s = min(session.terminated_s, clock.read_s())

    def _on_sigterm(self, number: int, frame: FrameType | None) -> None:
        if self._has_handled_sigterm:  # a scheduler and the launcher both send it
            return
        self._has_handled_sigterm = True
        if self._watcher is not None:  # which misses the signal if an event loop has its socket
            self._watcher.tell_supervisor()
        session = self._session
        is_after_training = session.is_over and session.terminated_s == math.inf
        session.terminated_s = min(session.terminated_s, clock.read_s())
        if callable(self._script_handler):
            self._script_handler(number, frame)
        elif is_after_training:
            raise SystemExit(INTERRUPTED)

    # -- Waiting for each other ------------------------------------------------------------------

    def vote(self, requests: Set[str]) -> list[set[str]]:
        own = self._session.island.gather(set(requests))
        gathered = self._meetings.gather("vote", msgspec.msgpack.encode(own) if any(own) else None)
        if not requests:
            return []
        others = {} if gathered is None else gathered.values
        for node, data in others.items():
            if node != self._session.launch.index:
                own += [set()] if data is None else decode_item(data, list[set[str]])
        return own

    def gather_bytes(self, data: bytes) -> list[bytes]:
        session = self._session
        own = session.island.gather(data)
        # At the start, most machines copy the model of one. And a validation may take long.
        gathered = self._meetings.gather(
            "all_gather",
            msgspec.msgpack.encode(own),
            waits_for_copies=not session.has_dealt,
            waits_for_overdue=True,
        )
        if gathered is None:  # it has left, or passes through steps that the others have taken
            return own
        posted = (data for _, data in sorted(gathered.values.items()) if data is not None)
        return [item for data in posted for item in decode_item(data, list[bytes])]

    def pass_barrier(self) -> bool:
        """Wait for all machines at the script's own barrier. Return False outside the run."""
        self._meetings.gather("barrier", b"", waits_for_overdue=True)
        return self._session.is_connected

    def average_buffers(self, buffers: Sequence[Tensor], mean_step: float = 0.0) -> None:
        """Average the buffers that differ between machines, such as BatchNorm's statistics.

        Integer buffers, such as BatchNorm's counter, get the values of the first machine.
        """
        buffers = [buffer for buffer in buffers if not (buffer.is_complex() or buffer.is_sparse)]
        if not buffers:
            return
        session = self._session
        checksums = session.island.share(lambda: compute_checksums(buffers))
        own = msgspec.msgpack.encode((checksums, mean_step))
        if (gathered := self._meetings.gather("checksums", own)) is None:
            return
        rows = {
            node: decode_item(data, tuple[list[int], float])
            for node, data in gathered.values.items()
            if data
        }
        mean_steps = {node: step for node, (_, step) in rows.items()}
        columns = zip(buffers, *(sums for sums, _ in rows.values()), strict=True)
        unequal = [buffer for buffer, *sums in columns if len(set(sums)) > 1]
        for is_float in True, False:
            if alike := [buffer for buffer in unequal if buffer.is_floating_point() == is_float]:
                self._combine_buffers(alike, torch.float64 if is_float else torch.int64, mean_steps)

    def _combine_buffers(
        self, buffers: Sequence[Tensor], dtype: torch.dtype, mean_steps: Mapping[int, float]
    ) -> None:
        joined = torch.cat([buffer.detach().to("cpu", dtype).reshape(-1) for buffer in buffers])
        for piece in joined.split(GATHER_BYTES // (joined.itemsize * len(self.names))):
            gathered = self._meetings.gather("buffers", piece.numpy().tobytes())
            values = {} if gathered is None else gathered.values
            vectors = {
                node: np.frombuffer(data, piece.numpy().dtype)
                for node, data in values.items()
                if data and len(data) == piece.nbytes
            }
            if not vectors:
                continue
            rows = np.array(list(vectors.values()))
            weights = weigh_by_age([mean_steps.get(node, 0.0) for node in vectors])
            combined = np.average(rows, 0, weights) if dtype.is_floating_point else rows[0]
            piece.copy_(torch.from_numpy(combined))
        means = joined.split([buffer.numel() for buffer in buffers])
        for buffer, mean in zip(buffers, means, strict=True):
            buffer.copy_(mean.view(buffer.shape))

    @contextmanager
    def claim_write(self, folder: Path, show_mean: Scope = nullcontext) -> Iterator[bool]:
        with show_mean():
            yield from self._elect_writer(folder)

    def _elect_writer(self, folder: Path) -> Iterator[bool]:
        """Yield whether this machine writes. A barrier first lets all choose their file names."""
        session, island = self._session, self._session.island
        if self.is_behind or not session.has_started or self._position.is_in_step:
            yield not self.is_behind
            return
        gathered = self._meetings.gather("write", secrets.token_bytes(8))
        claim = WriteClaim(folder, island.share(lambda: self._name_write(folder, gathered)))
        writes = island.share(claim.take)
        yield writes
        if writes:
            island.share(claim.complete)
        has_waited = self._meetings.gather("written", b"") is not None
        end_s = time.monotonic() + (0 if has_waited else session.launch.hang_timeout_s)
        reminder = Reminder(session.launch.timeout_s)
        while not island.share(lambda: claim.is_complete or time.monotonic() > end_s):
            if island.is_leader and reminder.due(time.monotonic()):
                log.warning(
                    "%s waits for the machine that writes to %s", session.launch.name, folder
                )
            time.sleep(PAUSE_S)
        if island.is_leader and not claim.is_complete:
            log.warning("%s: the machine that was to write there has not finished", folder)

    def _name_write(self, folder: Path, gathered: Gathered | None) -> str:
        """Return a name that is the same on all machines, and new also if a run is repeated."""
        known: object
        if gathered is not None:
            known = sorted(gathered.values.items())
        else:  # the machine has left; the last statuses have times
            self._late_writes[folder] += 1
            known = sorted(self._session.member.ledger.statuses.items()), self._late_writes[folder]
        return hashlib.blake2b(msgspec.msgpack.encode(known), digest_size=16).hexdigest()

    # -- Trainers --------------------------------------------------------------------------------

    def needs_shared_steps(self, owner: str, is_unequal: bool, lock_step: bool) -> bool:
        if is_unequal and lock_step:
            raise ConfigError(
                f'{owner}: lock_step=True is for torchrun. Under offbeat launch, use "allreduce" '
                "without balance, which takes every step on all live machines."
            )
        return True

    def select_copied(self, objects: dict[str, object]) -> dict[str, object]:
        return {name: value for name, value in objects.items() if value is not None}

    def count_shares_per_step(self, shares: float, steps: int) -> float:
        return shares / steps if steps else math.inf  # steps may lack machines

    # -- Statistics ------------------------------------------------------------------------------

    def describe_path(self, setup: Setup) -> tuple[str, int]:
        machines = "1 machine" if len(self.names) == 1 else f"{len(self.names)} machines"
        return f"over ZeroMQ between {machines}", self._session.launch.world_size

    def publish(self, may_wait: bool) -> None:
        session, board = self._session, self._connection.board
        board.publish()  # the store is on this machine
        if session.has_started and session.island.is_leader:
            others = list(board.read_all().values())[1:] if session.island.size > 1 else []
            with session.mailbox.changed:
                session.member.requests.status = merge_statuses([board.own, *others])
            if others:
                statuses = msgspec.msgpack.encode(self.read_statuses())
                try_to_set(self._connection.store, STATUS_KEY, statuses)
            if not session.launch.has_driver:  # which shows the progress itself
                self._announce_progress()

    def _announce_progress(self) -> None:
        now_s = time.monotonic()
        if self._progress_timer is None:
            self._progress_timer = now_s, Reminder(FIRST_PROGRESS_S, PROGRESS_S)
        start_s, reminder = self._progress_timer
        if reminder.due(now_s):
            means = summarize_statuses(self.read_statuses()).means
            announce(f"offbeat: {describe_step(self._position.step, now_s - start_s, means)}")

    def place_log(self, folder: Path | None, metrics: str) -> tuple[Path | None, str]:
        launch = self._session.launch
        folder = Path(launch.folder) if launch.folder else folder and folder / launch.name
        history.folder = folder  # for its state; a driver writes the records itself
        return None if launch.has_driver else folder, launch.metrics or metrics

    def read_statuses(self) -> list[RankStatus]:
        session = self._session
        if not session.has_started:
            return [RankStatus() for _ in session.launch.names]
        if not session.island.is_leader:
            with explaining_lost_store():
                data = self._connection.store.get(STATUS_KEY)
            return msgspec.msgpack.decode(data, type=list[RankStatus])
        member = session.member
        with member.mailbox.changed:
            ledger = member.ledger
            statuses = {
                node: status if node in ledger.members else merge_statuses([RankStatus()], [status])
                for node, status in ledger.statuses.items()
            }
            statuses[session.launch.index] = member.merge_own_status()
        return [statuses.get(node, RankStatus()) for node in range(len(session.launch.names))]

    def read_progress(self) -> Progress:
        if not self._session.has_started:
            return Progress(0, {})
        member, names = self._session.member, self.names
        with member.mailbox.changed:
            ledger, events = member.ledger, list(member.events)
            member.events.clear()
            statuses = {names[node]: ledger.statuses[node] for node in ledger.members}
            return Progress(member.run_step, statuses, events)
