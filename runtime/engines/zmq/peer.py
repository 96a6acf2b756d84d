"""A peer process: one gossip node that talks to its neighbours over ZeroMQ.

It listens on one ROUTER socket and sends to each neighbour over DEALER sockets, so every sender
has authenticated with its key. Heartbeats have their own DEALER, so that they do not wait behind
a model on a slow link. The main thread moves messages; the node and its gradients run on
another, and the main thread hands whatever else may be slow to ``call_with_heartbeats``.

All peers share the experiment and the list of nodes, and no process is special. A peer exits
when it has finished its rounds and no neighbour needs it. In an asynchronous run it stops after
that many of its own gradients, and keeps answering its neighbours until they have too.
"""

import hashlib
import json
import math
import random
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from logging import INFO, WARNING
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import zmq
from msgspec import Struct
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ComputeError, ConfigError, PeerError, Refused, StorageError
from offbeat.core.logs import Reminder, add_fault_note, log_event, report_fault, set_log_identity
from offbeat.runtime.engines.zmq.coordinated import MAX_WAIT_S, CoordinatedPolicy, RestartNeeded
from offbeat.runtime.engines.zmq.peer_checkpoints import EXACT
from offbeat.runtime.engines.zmq.peer_config import describe_settings
from offbeat.runtime.engines.zmq.policies import FAREWELL_S, LEAVE_S, DrivenPolicy, StandalonePolicy
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.formats.checkpoints import upgrade_checkpoint
from offbeat.runtime.formats.corrections import (
    describe_kept_rules,
    describe_resume,
    find_corrections,
)
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.messaging.effects import Compute
from offbeat.runtime.network.peer_sockets import PeerAddress, PeerSockets
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.messages import Stage
from offbeat.runtime.network.protocol.neighbour import MAX_NONCE, Neighbour, get_incarnation
from offbeat.runtime.network.protocol.peer import PeerProtocol, StartMode
from offbeat.runtime.network.protocol.wire import Buffer, Kind, pack, split_message
from offbeat.runtime.network.routes.resolve import make_incoming_route
from offbeat.runtime.network.transport import sockets
from offbeat.runtime.network.transport.limiter import count_inflight_bytes
from offbeat.runtime.run import checkpoint, folders
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.prometheus import Exporter
from offbeat.runtime.run.signals import exit_after_sigterm
from offbeat.workers.tasks.external import ELSEWHERE
from offbeat.workers.tasks.torch import device as devices

END_S = 1.0  # that closing waits for a job, after a signal
STAGE_NAMES = ("gathering", "gathering", "running", "done", "left")


class PeerProcess:
    """One peer of a gossip run.

    Args:
        experiment: The settings that all peers share.
        peers: The names and addresses of all nodes.
        me: This peer's index among them.
        folder: Its run directory, for records and checkpoints.
        bind: Where it listens; "" for its address in ``peers``.
        keys_folder: Holds its own key and its neighbours', by node name; None without keys.
        suspect_after_s: The silence from which all timeouts derive.
        device: Where a torch task computes.
        policy: Whether it keeps its own records or is controlled by a driver.
        metrics: The address to serve Prometheus metrics at; "" for none.
        elsewhere: Called with the node and its job, if a training loop computes the gradients.
        max_wait_s: How long to wait for a missing peer, if the run cannot go on without; None for
            half an hour.

    Attributes:
        notes: The faults that it has survived.
        divergence: After the run, a warning if its loss has risen far.

    Raises:
        ConfigError: The experiment cannot run on separate peers, or the address is invalid.
        Fenced: Another process is using the folder.
        Refused: Authentication is not being enforced.
        StorageError: The folder or its checkpoint cannot be used.
    """

    def __init__(
        self,
        experiment: Experiment,
        peers: Sequence[PeerAddress],
        me: int,
        folder: Path,
        *,
        bind: str = "",
        keys_folder: Path | None = None,
        suspect_after_s: float = 1.0,
        device: str = "cpu",
        policy: type[DrivenPolicy] = StandalonePolicy,
        metrics: str = "",
        elsewhere: Callable[[int, Compute], None] | None = None,
        max_wait_s: float | None = None,
    ) -> None:
        policy.check(experiment)
        if len(peers) != experiment.fleet.workers:
            raise ConfigError(
                f"the experiment has {experiment.fleet.workers} nodes, but {len(peers)} are listed"
            )
        if elsewhere is None:
            if experiment.own_loops:
                raise ConfigError(f"own-loop: {ELSEWHERE}")
            if "torch" in sys.modules:
                sys.modules["torch"].set_num_threads(1)
            devices.placed(experiment.task, device)
            system.retain_memory_of_threads()  # every round frees and allocates whole models
        self.experiment = experiment
        self.me = me
        self.folder = folder
        self.address = peers[me]
        self._peers = peers
        self.liveness = Liveness(suspect_after_s)
        self._elsewhere = elsewhere
        self._bind = bind or self.address.endpoint
        self._keys_folder = keys_folder
        self._policy_class = policy
        self._metrics = metrics
        self.max_wait_s = max_wait_s
        self.leaving = False
        self._leave_at_s = math.inf
        self.began_s = math.inf  # when its node first started
        self.notes: list[str] = []
        self.divergence: str | None = None
        if experiment.mean_optimizer is not None:  # its first step imports much, holding the GIL
            experiment.mean_optimizer.warm_up(experiment.task.initial(experiment.seed))
        self._open()

    def _open(self) -> None:
        """Take the folder and open the sockets, as a new incarnation."""
        experiment = self.experiment
        folder = self.folder
        peers = self._peers
        self._route = make_incoming_route(self._bind, self._keys_folder, self.address.name)
        self.node_loop: NodeLoop | None = None
        self._joined_too_late = False  # whether the run was over before it joined
        self._next_check_s = time.monotonic()
        self._is_poll_due = False
        self.parts: deque[tuple[bytes, list[Buffer]]] = deque()  # report chunks to send
        # From the node's thread: messages to send, or the sender and error of an invalid one.
        self.from_node: deque[list[Envelope] | tuple[int, PeerError]] = deque()
        self._exporter: Exporter | None = None
        self._reminder = Reminder()
        self._failed_handshakes = 0
        self._paused_since_s = math.inf
        self._up: set[int] = set()  # the neighbours that were up at the last tick
        self._closed = False
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
        self._claim = RunLock(folder, "peer")
        node = make_node(experiment, self.me)
        self.neighbours = sorted(node.neighbours)
        self._needs_all = not node.tolerates_failures
        policy = self._policy_class
        if policy is StandalonePolicy and self._needs_all and not experiment.asynchronous:
            policy = CoordinatedPolicy
        x = experiment.task.initial(experiment.seed)
        kinds = messages.make_peer_kinds(np.empty(node.max_item_size, x.dtype))
        most_bytes = count_inflight_bytes(kinds)
        self.sockets = PeerSockets(
            peers, self.me, self.liveness, most_bytes, len(self.neighbours), self._keys_folder
        )
        self._wake = system.Wakeup()
        try:
            # Whether the checkpoint fits the other peers'.
            self.is_exact = (folder / EXACT).exists()
            self.state, self._resume_notes = self._load_checkpoint()
            self.policy = policy(self)  # opens the records, after old ones were set aside
            self.protocol = self._make_protocol(node, kinds)
            set_log_identity(
                run=self.protocol.run, node=self.address.name, incarnation=self.protocol.incarnation
            )
            self.sockets.open(self.protocol, self._route.endpoint, policy.linger_ms)
            suspect_after_s = self.liveness.suspect_after_s
            self.endpoint = self._route.open(self.sockets.endpoint, self._claim, suspect_after_s)
            if self._metrics:
                self._exporter = Exporter(self._metrics, "peer")
        except BaseException:
            self.close()
            raise

    def _make_protocol(self, node: GossipNode, kinds: dict[str, Kind]) -> PeerProtocol:
        suspect_after_s = self.liveness.suspect_after_s
        text = (
            f"{describe_settings(self.experiment, self._peers)}\nsuspect_after_s = "
            f"{suspect_after_s:g}"
        )
        return PeerProtocol(
            hashlib.blake2b(text.encode(), digest_size=8).hexdigest(),
            text,
            self.me,
            [peer.name for peer in self._peers],
            self.neighbours,
            kinds,
            self.liveness,
            incarnation=self._claim.incarnation,
            nonce=random.SystemRandom().randrange(1, MAX_NONCE),
            saved=self.state is not None,
            joins=node.tolerates_failures,
            now_s=time.monotonic(),
            resend_s=sockets.PIECE_S,
        )

    def _load_checkpoint(self) -> tuple[dict[str, Any] | None, list[str]]:
        if not checkpoint.has_checkpoint(self.folder / "checkpoint"):
            folders.rename_old_records(self.folder)
            return None, []
        state, notes = checkpoint.read(self.folder / "checkpoint")
        folders.check_matches_checkpoint(self.folder, state, self.experiment, ignored="evaluate.")
        folders.keep_old_files(self.folder)
        upgrade_checkpoint(self.folder, state, self.experiment)
        notes += describe_resume(find_corrections(self.experiment.table(), state["revision"]))
        notes += describe_kept_rules(self.experiment.table(), state["revision"])
        return state, notes

    # -- The loop --------------------------------------------------------------------------------

    def run(self) -> str:
        """Take part until the run is over, handling signals, and close the peer.

        Returns:
            Why it ended, as in ``Result.reason``.

        Raises:
            Fenced: A newer process has its name.
            Refused: A neighbour does not admit it.
            ConfigError: The other peers run a different experiment.
            Diverged: The model is not finite.
            StorageError: Its records or checkpoints cannot be written.
        """
        before = {
            neighbour: signal.signal(neighbour, self._on_signal)
            for neighbour in (signal.SIGTERM, signal.SIGINT)
        }
        try:
            with threadpool_limits(1), exit_after_sigterm():
                return self._serve_with_restarts()
        finally:
            self.close()
            for number, handler in before.items():
                signal.signal(number, handler)

    def _serve_with_restarts(self) -> str:
        while True:
            try:
                return self.serve()
            except RestartNeeded as error:
                report_fault(self.notes, "replaced", str(error), why="another node has restarted")
            self._wait_for_threads()
            if self.leaving:
                return "interrupted"
            self.close()
            self._open()

    def _wait_for_threads(self) -> None:
        """Wait for the abandoned job and evaluation, since the next node uses the same task."""
        if (node_loop := self.node_loop) is None:
            return
        while self.is_busy and not self.leaving:
            node_loop.end(0.0)  # again, since a late halt would block its thread
            self.policy.watch(node_loop)
            self.send_heartbeats()
            self.policy.exchange(time.monotonic())
            sockets.wait(self.sockets.router, self._wake, self.liveness.tick_s)

    @property
    def is_busy(self) -> bool:
        """Whether a job or an evaluation still runs on one of its threads."""
        is_computing = self.node_loop is not None and self.node_loop.is_running
        return is_computing or self.policy.is_evaluating

    @property
    def has_unsent_messages(self) -> bool:
        return bool(self.from_node)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """On SIGTERM or SIGINT, leave after the current event. A second Ctrl-C exits at once."""
        if self.leaving and number == signal.SIGINT:  # Slurm and a supervisor both send SIGTERM
            raise KeyboardInterrupt
        if number == signal.SIGTERM and self.policy.sigterm_delay_s:
            self._leave_at_s = min(self._leave_at_s, time.monotonic() + self.policy.sigterm_delay_s)
        else:
            self.leaving = True

    def serve(self) -> str:
        """Like ``run``, but on any thread and without signals. The caller must ``close``."""
        name = self.address.name
        log_event("listens", f"{name} listens at {self.endpoint}", endpoint=self.endpoint)
        if self.state is not None:
            step = self.state["step"]
            skipped = self._resume_notes
            text = "; ".join([f"{name} has a checkpoint of round {step}", *skipped])
            log_event("resumed", text, WARNING if skipped else INFO, step=step, skipped=skipped)
        tick_s = 0.0
        while True:
            now_s = time.monotonic()
            self.sockets.drain()
            if now_s >= tick_s or now_s >= self.protocol.due_s():
                self.protocol.tick(now_s)
                tick_s = now_s + self.liveness.tick_s
                self._do_periodic_work(now_s)
            self._is_poll_due |= bool(self.protocol.notices)
            self.policy.exchange(now_s)
            if self.node_loop is not None and self._is_poll_due:
                self._is_poll_due = False
                self.policy.poll(self.node_loop, now_s)
                self.policy.exchange(now_s)
            if self.policy.failure is not None and not self.leaving:
                self.send()
                if self.node_loop is not None:
                    self.policy.save_final_state(self.node_loop)
                raise self.policy.failure
            if self.node_loop is None and not self.leaving:
                self._try_start(now_s)
            self._forward_from_node(now_s)
            self._forward_to_node()
            self._answer_requests()
            self.send()
            if self.protocol.error is not None:
                raise self.protocol.error
            if (reason := self._find_stop_reason(now_s)) is not None:
                if self.leaving or not self.protocol.is_isolated(now_s):
                    return self._leave(reason)
                self._leave("alone")
                raise ComputeError(
                    f"{self.address.name} ended ({reason}) without contact to any neighbour, so "
                    "its model is not the run's. Start it again where it can reach them."
                )
            if not self.from_node:
                self.sockets.wait(self._wake, min(tick_s, self.protocol.due_s()) - time.monotonic())

    def request_poll(self) -> None:
        """Have the node's report read now, and not at the next tick. Any thread may call it."""
        self._is_poll_due = True
        self._set_wake()

    def _set_wake(self) -> None:
        if not self._closed:  # an abandoned job may outlast the sockets
            self._wake.set()

    def send_heartbeats(self) -> None:
        """Keep in contact with the neighbours, without passing anything to the node."""
        self.sockets.drain()
        self.protocol.tick(time.monotonic())
        self.send()

    def call_with_heartbeats[T](self, function: Callable[[], T]) -> T:
        """Return the result of a slow function, which runs on another thread meanwhile."""
        with ThreadPoolExecutor(1) as executor:
            future = executor.submit(function)
            while not wait([future], self.liveness.tick_s).done:
                self.send_heartbeats()
        return future.result()

    def send(self) -> None:
        """Send the protocol's outgoing messages."""
        if self.protocol.incarnation != self._claim.incarnation:
            self._claim.take(self.protocol.incarnation)  # persist it before anybody learns of it
            set_log_identity(incarnation=self.protocol.incarnation)
        self.sockets.send_outbox()
        while self.parts and self.sockets.route(*self.parts[0]) != "slow":
            self.parts.popleft()

    # -- The node --------------------------------------------------------------------------------

    def _try_start(self, now_s: float) -> None:
        """Start the node if the driver and the neighbours are ready."""
        is_allowed = self.policy.now_s(self.state) is not None
        mode = self.policy.decide(now_s) if is_allowed else None
        if mode is None:
            if self._reminder.due(now_s):
                names = [neighbour.name for neighbour in self.protocol.list_reachable(now_s)]
                text = f"{self.address.name} waits for its neighbours; connected: {names or 'none'}"
                if self.state is None and not self._needs_all:
                    text += ". Without a checkpoint, it needs at least half of them to start."
                log_event("waiting", text, WARNING, here=names)
            return
        if mode == StartMode.OVER:
            self._joined_too_late = True
            return
        up = self.protocol.begin(mode, now_s)
        sessions = {j: self.protocol.neighbours[j].session for j in up}
        self.node_loop = node_loop = self.call_with_heartbeats(partial(self._create_node, mode))
        # Checkpoints from different moments do not agree on the links, so all are reopened.
        reopens_links = mode == StartMode.RESTORE and not self.is_exact
        limit = 0 if reopens_links else self.policy.first_limit
        node_loop.begin(self.policy.now_s(self.state) or 0.0, limit)
        if mode != StartMode.JOIN:
            for j in up:
                node_loop.notify("meet", j, get_incarnation(sessions[j]))
        if reopens_links:
            for j in self.protocol.neighbours:
                node_loop.notify("down", j)
                node_loop.notify("forget", j)
            for j in up:
                node_loop.notify("up", j)
            if self.policy.limit:  # otherwise a driver sets it
                node_loop.notify("extend", self.policy.limit)
        elif mode == StartMode.RESTORE:
            for j in set(self.protocol.neighbours) - set(up):
                node_loop.notify("down", j)
        self.state = None  # frees its arrays once the node has replaced them
        self.began_s = min(self.began_s, now_s)
        self._reminder = Reminder()
        text = f"{self.address.name} begins ({mode}) with {len(up)} of its neighbours"
        log_event("begins", text, how=mode.value, neighbours=[self._peers[j].name for j in up])

    def _create_node(self, mode: StartMode) -> NodeLoop:
        """Return the node's loop, and prepare the folder for it."""
        state = self.state if mode == StartMode.RESTORE else None
        node_loop = NodeLoop(
            self.experiment,
            [self.me],
            self._queue_outgoing,
            incarnation=self.protocol.incarnation,
            joining=mode == StartMode.JOIN,
            on_invalid=self._queue_invalid,
            compute_elsewhere=self._elsewhere,
            states=None if state is None else {self.me: state["node"]},
            on_report=self.request_poll,
        )
        (self.folder / EXACT).unlink(missing_ok=True)
        self.policy.begin(self.state)
        self.policy.on_started()
        return node_loop

    def _queue_outgoing(self, envelopes: list[Envelope]) -> None:
        """Called on the node's thread with messages to send."""
        self.from_node.append(envelopes)
        self._set_wake()

    def _queue_invalid(self, sender: int, error: PeerError) -> None:
        """Called on the node's thread when a neighbour's message is invalid."""
        self.from_node.append((sender, error))
        self._set_wake()

    def _forward_from_node(self, now_s: float) -> None:
        while self.from_node:
            item = self.from_node.popleft()
            if isinstance(item, tuple):
                sender, error = item
                neighbour = self.protocol.neighbours[sender]
                self.protocol.record_offence(neighbour.address, neighbour, error)
                continue
            for envelope in item:
                self.protocol.send(envelope, now_s)

    def _forward_to_node(self) -> None:
        if self.node_loop is None:
            return
        events = self.protocol.events
        self.protocol.events = []
        for event, j in events:
            name = self._peers[j].name
            # A script that has joined shows only warnings.
            level = WARNING if self.experiment.own_loops else INFO
            log_event(event, f"{self.address.name}: {name} is {event}", level, neighbour=name)
            if event == "down":  # queued messages are useless now, and TCP may retry for long
                self.sockets.reconnect(j, False)
            if event == "down" and not self._needs_all:
                has_left = self.protocol.neighbours[j].stage == Stage.LEFT
                why = "which has left" if has_left else "having lost contact"
                text = f"{self.address.name} closed its link to {name}"
                add_fault_note(self.notes, f"{text} in round {self.protocol.round}, {why}")
            self.node_loop.notify(event, j)
            self.policy.records.event({"event": event, "node": j}, self.node_loop.now_s())
        if self.protocol.inbox:
            envelopes = self.protocol.inbox
            self.protocol.inbox = []
            self.node_loop.deliver(envelopes)

    # -- Reports, records, checkpoints -----------------------------------------------------------

    def _do_periodic_work(self, now_s: float) -> None:
        """Do periodic work: logs, connection events, reports and checkpoints."""
        self.sockets.tell(f"{self.address.name}: ")
        if now_s >= self._next_check_s:
            self._next_check_s = now_s + self.liveness.heartbeat_s
            self._check_connections(now_s)
            self._route.check()
            self.sockets.check()
            if self._exporter is not None:
                self._exporter.show(self.status())
            if self.sockets.authenticator is not None:
                for name in self.sockets.authenticator.revoked():
                    text = f"the key of {name} is no longer authorised"
                    log_event("key_revoked", text, WARNING, member=name)
        if self.node_loop is not None:
            self._is_poll_due = True
            self.protocol.lacks_model = is_joining = self.node_loop.nodes[self.me].joining
            if self.experiment.has_quorum_rounds:
                self._check_quorum(self.node_loop, now_s)
            alone = self.protocol.stage == Stage.RUNNING and self.protocol.is_isolated(now_s)
            goes_on_alone = alone and not (self._needs_all or self._paused_since_s < math.inf)
            if (goes_on_alone or is_joining) and self._reminder.due(now_s):
                text = (
                    f"{self.address.name} hears none of its neighbours, and continues alone for now"
                )
                if is_joining:
                    text = (
                        f"{self.address.name} waits for the run's model, which no neighbour has "
                        "sent yet. If none is running, start one that has a checkpoint."
                    )
                log_event("waiting", text, WARNING, here=[])

    def _check_quorum(self, node_loop: NodeLoop, now_s: float) -> None:
        """Explain a pause for lack of peers, and end one that is too long."""
        neighbours = self.protocol.neighbours
        was_up, self._up = self._up, {j for j, other in neighbours.items() if other.up}
        is_done = self.protocol.stage == Stage.DONE
        # The protocol reports no more failures then, but a peer that is behind needs a new view.
        for j in sorted(was_up - self._up) if is_done else ():
            node_loop.notify("down", j)
        needed = self.experiment.needed_replicas
        if is_done or 1 + len(self._up) >= needed:
            self._paused_since_s = math.inf
            return
        self._paused_since_s = min(self._paused_since_s, now_s)
        name = self.address.name
        missing = ", ".join(other.name for other in neighbours.values() if not other.up)
        why = f"min_replicas is {needed}, and it does not reach {missing}"
        paused_s = now_s - self._paused_since_s
        if paused_s > (max_wait_s := self.max_wait_s or MAX_WAIT_S):
            self.policy.failure = ComputeError(
                f"{name} has paused for {max_wait_s:.0f} s: {why}. Start all peers again."
            )
        elif paused_s > self.liveness.down_after_s and self._reminder.due(now_s):
            here = [neighbours[j].name for j in sorted(self._up)]
            log_event("waiting", f"{name} pauses: {why}", WARNING, here=here)

    def _check_connections(self, now_s: float) -> None:
        """Handle new connections and refused handshakes."""
        for j, event in self.sockets.probe(now_s):
            if event is None:  # TCP loses messages only when a connection is replaced
                self.protocol.retransmit(j, now_s)
                continue
            name = self._peers[j].name
            self.protocol.counts["handshakes_refused"] += 1
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and self.node_loop is None:
                raise Refused(
                    f"{name} does not admit {self.address.name}, whose key is not authorised "
                    f"there. On {name}, run: offbeat keys authorize {self.address.name} KEY"
                )
            self._failed_handshakes += 1
            if self._failed_handshakes == 1:
                if self.sockets.authenticator:
                    hint = "is its key right?"
                else:
                    hint = "does it run with keys? This peer has none"
                text = f"{self.address.name}: the handshake with {name} fails; {hint}"
                log_event("key_refused", text, WARNING, count=1, neighbour=name)

    # -- Requests from non-peers -----------------------------------------------------------------

    def _answer_requests(self) -> None:
        requests = self.protocol.requests
        self.protocol.requests = []
        for address, node, kind, body in requests:
            if kind == "ask":  # the reply is not retransmitted
                status = messages.Status(json.dumps(self.status()))
                self.sockets.route(address, self.pack_reply("status", status))
            else:
                self.policy.on_driver_request(address, node, body)

    def pack_reply(
        self, kind: str, body: Struct, arrays: dict[str, NDArray] | None = None
    ) -> list[Buffer]:
        """Return the frames of a reply to a non-peer."""
        (encoded,) = split_message(kind, body, arrays)
        return pack(encoded, run=self.protocol.run, node=self.address.name, incarnation=0)

    def status(self) -> dict[str, Any]:
        """Return the peer's status, for ``offbeat status``."""
        now_s = time.monotonic()

        def state(neighbour: Neighbour) -> str:
            if neighbour.up:
                return "up"
            is_gathering = self.node_loop is None and self.protocol.has_heard(neighbour, now_s)
            return STAGE_NAMES[neighbour.stage] if is_gathering else "down"

        return {
            "node": self.address.name,
            "state": STAGE_NAMES[self.protocol.stage],
            "round": self.protocol.round,
            "incarnation": self.protocol.incarnation,
            "run": self.protocol.run,
            **self.policy.facts(),
            "bytes_in": self.protocol.bytes_in,
            "bytes_out": self.protocol.bytes_out,
            "counts": dict(self.protocol.counts),
            "up": sum(neighbour.up for neighbour in self.protocol.neighbours.values()),
            "neighbours": [
                {
                    "node": neighbour.name,
                    "where": self._peers[neighbour.number].endpoint,
                    "state": state(neighbour),
                    "round": neighbour.round,
                    "silent_s": min(now_s - neighbour.heard_s, 1e9),
                    "waiting": neighbour.link.pending,
                }
                for neighbour in self.protocol.neighbours.values()
            ],
        }

    # -- Ending ----------------------------------------------------------------------------------

    def _find_stop_reason(self, now_s: float) -> str | None:
        """Return why the peer should end, or None."""
        if now_s >= self._leave_at_s:
            self.leaving = True
        if self.leaving:
            return "interrupted"
        if self._joined_too_late:
            return "it came too late"
        return None if self.node_loop is None else self.policy.reached(self.node_loop, now_s)

    def _leave(self, reason: str) -> str:
        """Save the final state and notify the neighbours."""
        if self.node_loop is not None:
            self.policy.end(self.node_loop, reason)
        now_s = time.monotonic()
        log_event("ended", f"{self.address.name} is done ({reason})", reason=reason)
        self.protocol.leave(Stage.DONE if reason == "steps" else Stage.LEFT, now_s)
        end_s = now_s + FAREWELL_S
        while time.monotonic() < end_s and (self.protocol.outbox or self.parts):
            self.send()
            time.sleep(0.01)
        return reason

    def write_text(self, name: str, text: str) -> None:
        """Write a file in the peer's folder atomically."""
        try:
            write_atomically(self.folder / name, text.encode())
        except OSError as error:
            path = self.folder / name
            raise StorageError(f"{path}: cannot be written ({error.strerror})") from None

    def close(self) -> None:
        """Stop the node and release all resources. It may be called more than once."""
        if self._closed:
            return
        self._closed = True
        if self.node_loop is not None:
            self.node_loop.end(END_S if self.leaving else LEAVE_S)
        if hasattr(self, "policy"):
            self.policy.close()
        if self._exporter is not None:
            self._exporter.close()
        self.sockets.close()
        self._route.close()
        self._wake.close()
        self._claim.close()
