"""The role of a standalone peer that needs all others, as in an all-reduce.

It saves at the rounds that ``protocol.agreement`` settles, and restarts with the others after a
failure. A peer that has lost its folder copies a neighbour's checkpoint, if all nodes are alike.
"""

import math
import time
from logging import WARNING
from typing import Any

import numpy as np
from msgspec.structs import replace
from scipy import sparse
from scipy.sparse import csgraph

from offbeat.core.errors import ComputeError, ConfigError, StorageError
from offbeat.core.logs import Reminder, log_event, report_fault
from offbeat.core.state import dump_state
from offbeat.runtime.compute.watchdog import MIN_REPORT_S
from offbeat.runtime.engines.zmq.peer_checkpoints import EXACT, RoundCheckpoints
from offbeat.runtime.engines.zmq.policies import StandalonePolicy
from offbeat.runtime.engines.zmq.policy_host import PolicyHost
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.network import Network, Uplink
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.agreement import Agreement, choose_start
from offbeat.runtime.network.protocol.messages import EXACT_START, Holdings, Stage, Vote
from offbeat.runtime.network.protocol.neighbour import get_process
from offbeat.runtime.network.protocol.peer import StartMode
from offbeat.runtime.network.protocol.wire import PIECE_BYTES, Received
from offbeat.runtime.run import checkpoint, folders
from offbeat.runtime.run.saver import Snapshot
from offbeat.workers.tasks.torch.buffers import BUFFERS

MAX_WAIT_S = 1800.0  # for a missing peer; the default timeout of torch.distributed
# Between two stops lie this many rounds, or else seconds. The wait at a stop counts as part of the
# next rounds, and would otherwise make ever fewer of them seem to fit.
MIN_STRETCH_ROUNDS = 8
MIN_STRETCH_S = 2.0
DOWNLOAD = "download.partial"


class RestartNeeded(ComputeError):
    """Another peer has restarted, so this one must too."""


class CoordinatedPolicy(StandalonePolicy):
    """A standalone peer that saves, fails and restarts together with all others."""

    def __init__(self, peer: PolicyHost) -> None:
        super().__init__(peer)
        self._checkpoints = RoundCheckpoints(peer.folder)
        network = ExperimentNetwork(self.experiment)
        self._is_like_others = network.is_builtin and not network.method.channels
        # Peers of 0.2.0 marked only those of an all-reduce, and resumed from any other.
        is_unmarked = network.all_reduce is None and not self._checkpoints.exists
        self._is_exact = peer.state is not None and (peer.is_exact or is_unmarked)
        self._reached = 0 if peer.state is None else peer.state["step"]
        self._is_blank = peer.state is None and not self._checkpoints.rounds
        self._passed = -1  # the last stop whose save has ended; 0 once it has its start
        parent, children = find_branches(network, peer.me)
        self._agreement = Agreement(peer.neighbours, parent, children, self._describe_holdings())
        self._sent: dict[int, Vote] = {}
        self._votes = 0
        self._next_exchange_s = self._next_repeat_s = 0.0
        self._complete_s = time.monotonic()  # when all peers were last there
        self._reminder = Reminder(MIN_REPORT_S)
        self._is_ending = False  # whether a neighbour has finished, so that all have
        self._stop = 0  # the round at which the node saves next
        self._saved_stop = self._previous_stop = 0  # the last two whose saves have begun
        self._stretch = 0, 0.0  # the round and the time from which the node has run without a stop
        self._round_s = math.inf
        self._download_source: tuple[int, int] | None = None  # the round and the neighbour
        self._downloaded = 0  # bytes
        self._download_due_s = 0.0

    def _describe_holdings(self) -> Holdings:
        rounds = None if self._is_blank else self._checkpoints.rounds[-messages.MAX_ROUNDS :]
        return Holdings(rounds, self._is_exact, self._is_blank, self._reached, self._passed)

    # -- Votes -----------------------------------------------------------------------------------

    def exchange(self, now_s: float) -> None:
        protocol = self.peer.protocol
        if not protocol.notices and now_s < self._next_exchange_s:
            return
        self._next_exchange_s = now_s + protocol.liveness.tick_s
        notices, protocol.notices = protocol.notices, []
        for j, notice in notices:
            self._on_notice(j, notice)
        neighbours = protocol.neighbours.values()
        self._is_ending |= any(other.stage == Stage.DONE for other in neighbours)
        agreement = self._agreement
        agreement.own_holdings = self._describe_holdings()
        agreement.update(
            {other.number: get_process(other.session) for other in protocol.list_reachable(now_s)},
            {other.number: get_process(other.own_session) for other in neighbours},
        )
        if protocol.stage == Stage.DONE or (self._is_ending and self._has_last_round):
            agreement.is_restarting = False
        elif self.failure is None:
            self._act_on_votes(now_s)
        self._send_votes(now_s)

    def _on_notice(self, j: int, notice: Received) -> None:
        body = notice.body
        if isinstance(body, Vote):
            self._agreement.receive(j, get_process(notice.head.incarnation), body)
        elif isinstance(body, messages.CheckpointRequest):
            self._upload(j, body)
        elif self._is_blank and (part := notice.arrays["part"]) is not None:
            self._download(j, body, part.tobytes())

    def _send_votes(self, now_s: float) -> None:
        protocol = self.peer.protocol
        self._agreement.own_holdings = self._describe_holdings()
        if now_s >= self._next_repeat_s:
            self._next_repeat_s = now_s + protocol.liveness.heartbeat_s
            self._sent.clear()
        for j, vote in self._agreement.make_votes().items():
            if vote != self._sent.get(j):
                self._sent[j] = vote
                self._votes += 1
                protocol.post_notice(j, "vote", replace(vote, number=self._votes))

    def _act_on_votes(self, now_s: float) -> None:
        agreement = self._agreement
        total = agreement.sum_holdings()
        if agreement.start is not None and self._passed < 0:
            self._adopt_start(agreement.start)
        if agreement.is_restarting:
            self.failure = RestartNeeded(
                f"{self.peer.address.name} must restart, because another node has. All then "
                "continue from the same checkpoint."
            )
        elif total is None:
            self._wait_for_others(now_s)
        elif agreement.start is None and (start := choose_start(total)) is None:
            raise ConfigError(
                "the peers have no checkpoint in common, so the run cannot continue. Read the "
                "model from a peer's folder with offbeat.weights, and start a new run."
            )
        elif agreement.start is None and start and self._is_blank:
            self._request_checkpoint(start, now_s)
        elif total.last_stop >= 0 and total.rounds and self._saving is None:
            self._checkpoints.remove_before(total.rounds[-1])
        if total is not None:
            self._complete_s = now_s
            self._reminder = Reminder(MIN_REPORT_S)

    def _wait_for_others(self, now_s: float) -> None:
        protocol = self.peer.protocol
        here = protocol.list_reachable(now_s)
        missing = [other.name for other in protocol.neighbours.values() if other not in here]
        awaited = ", ".join(missing) or "a peer that is not its neighbour"
        max_wait_s = self.peer.max_wait_s or MAX_WAIT_S
        if now_s - self._complete_s > max_wait_s:
            self.failure = ComputeError(
                f"{protocol.name} has waited {max_wait_s:.0f} s for {awaited}, and the method "
                "needs every node. Start all peers again to continue."
            )
        elif self._reminder.due(now_s):
            text = f"{protocol.name} waits for {awaited}, because the method needs every node"
            log_event("waiting", text, WARNING, here=[other.name for other in here])

    # -- Starting --------------------------------------------------------------------------------

    @property
    def _has_last_round(self) -> bool:
        return self.limit in self._checkpoints.rounds

    def _adopt_start(self, start: int) -> None:
        """Make the agreed checkpoint the one that the node starts from."""
        peer = self.peer
        is_held = self._is_exact if start == EXACT_START else start in self._checkpoints.rounds
        if not is_held and not (start == 0 and self._is_blank):  # the votes were outdated
            self._agreement.is_restarting = True
            return
        if start != EXACT_START:
            peer.state = None
            peer.state = peer.call_with_heartbeats(lambda: self._checkpoints.return_to(start))
            self._is_exact = self._is_blank = False
            if self._reached > start:
                text = (
                    f"{peer.address.name} returns from round {self._reached} to round {start}, "
                    "the newest checkpoint that all peers have"
                )
                report_fault(peer.notes, "rolled_back", text, step=start)
        if peer.state is not None:  # a neighbour with a new folder starts at incarnation 1
            peer.state["node"]["node"]["fields"]["heard"] = dump_state({})
        peer.is_exact = True
        self._passed = 0

    def decide(self, now_s: float) -> StartMode | None:
        if self._is_ending and self._passed < 0:
            if not self._has_last_round:
                return StartMode.OVER
            self._adopt_start(int(self.limit))
        if self._passed < 0 or not (self._is_ending or self._agreement.is_unanimous):
            return None
        self._stop = int(min([*self._agreement.stops, self.limit]))
        self._stretch = 0 if self.peer.state is None else self.peer.state["step"], now_s
        return StartMode.START if self.peer.state is None else StartMode.RESTORE

    @property
    def first_limit(self) -> float:
        return self._stop

    # -- Saving ----------------------------------------------------------------------------------

    def _save_if_due(self, node_loop: NodeLoop, now_s: float) -> None:
        """Save at the agreed round, and let the node continue to the next one."""
        is_saving = self._awaits_state or self._saving is not None
        if not is_saving and self._passed < self._saved_stop:
            self._passed = self._saved_stop
            self._next_exchange_s = 0.0
        if self._saved_stop < self._stop:
            if is_saving or not self._last_report.rests or self.peer.protocol.round < self._stop:
                return
            first_round, since_s = self._stretch
            self._round_s = (now_s - since_s) / max(1, self._stop - first_round)
            self._previous_stop, self._saved_stop = self._saved_stop, self._stop
            self._request_save(node_loop)
        agreement = self._agreement
        if self._stop >= self.limit or (total := agreement.sum_holdings()) is None:
            return
        if agreement.is_root and total.last_stop >= self._previous_stop:
            shortest_s = min(MIN_STRETCH_S, MIN_STRETCH_ROUNDS * self._round_s)
            rounds = math.ceil(max(self._saves.wait_s, shortest_s) / self._round_s)
            agreement.stops = [self._stop, self._stop + rounds]
            self._next_exchange_s = 0.0
        if later := [k for k in agreement.stops if k > self._stop]:
            self._stretch = self._stop, now_s
            self._stop = int(min(later[0], self.limit))
            node_loop.notify("extend", self._stop)

    def _on_committed(self, snapshot: Snapshot, is_final: bool) -> None:
        if is_final:
            self.peer.write_text(EXACT, "")
        else:
            self._checkpoints.keep(snapshot.step, snapshot.file.path)

    def _may_finish(self) -> bool:
        """Return whether all peers have saved the last round, so that none needs this one again."""
        total = self._agreement.sum_holdings()
        have_all = self._is_ending or (total is not None and total.last_stop >= self.limit)
        return have_all and self._passed >= self.limit

    # -- A peer without checkpoints --------------------------------------------------------------

    def _request_checkpoint(self, round_: int, now_s: float) -> None:
        if not self._is_like_others:
            raise ConfigError(
                f"{self.peer.folder}: has no checkpoint, but the others are in round {round_}. "
                "With this method each node has its own state, so restore this peer's folder."
            )
        donors = self._agreement.list_donors()
        if donors and now_s >= self._download_due_s:
            self._download_due_s = now_s + self.peer.liveness.down_after_s
            if (round_, donors[0]) != self._download_source:
                self._download_source = round_, donors[0]
                self._downloaded = 0
            request = messages.CheckpointRequest(round_, self._downloaded)
            self.peer.protocol.post_notice(donors[0], "fetch", request)

    def _upload(self, j: int, request: messages.CheckpointRequest) -> None:
        if request.round not in self._checkpoints.rounds:
            return
        with self._checkpoints.locate(request.round).open("rb") as file:
            file.seek(request.offset)
            part = np.frombuffer(file.read(PIECE_BYTES), np.uint8)
        chunk = messages.ReportChunk(request.round, request.offset, len(part) < PIECE_BYTES)
        self.peer.protocol.post_notice(j, "chunk", chunk, {"part": part})

    def _download(self, j: int, chunk: messages.ReportChunk, part: bytes) -> None:
        if (chunk.question, j) != self._download_source or chunk.offset != self._downloaded:
            return
        path = self.peer.folder / DOWNLOAD
        try:
            with path.open("ab" if chunk.offset else "wb") as file:
                file.write(part)
        except OSError as error:
            raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
        self._downloaded += len(part)
        self._download_due_s = 0.0
        if not chunk.last:
            return
        self.peer.call_with_heartbeats(lambda: self._adopt_state(checkpoint.read_file(path)))
        path.unlink()
        self._is_blank = False
        self._reached = chunk.question
        donor = self.peer.protocol.neighbours[j].name
        text = (
            f"{self.peer.address.name} had no checkpoint, and took that of round {chunk.question} "
            f"from {donor}. An optimiser of its local steps starts with a new state."
        )
        report_fault(self.peer.notes, "rolled_back", text, step=chunk.question)

    def _adopt_state(self, state: dict[str, Any]) -> None:
        """Save another node's checkpoint as this one's, without what is particular to a node."""
        experiment = self.experiment
        folders.check_matches_checkpoint(self.peer.folder, state, experiment, ignored="evaluate.")
        node = state["node"]["node"]
        node |= {"links": [], "counts": {}}
        node["fields"] |= dict.fromkeys(("mail", "kept"), dump_state({}))
        for protocol in node["node"].keys() & {"all_reduce", "all_gather"}:
            node["node"][protocol] |= dict.fromkeys(("received", "sent"), dump_state({}))
        for name, row in make_node(experiment, self.peer.me).worker_state.items():
            if name != BUFFERS:
                node["worker_state"][name] = row
        state["node"]["uplink"] = Uplink(experiment.fleet, experiment.seed, self.peer.me).state()
        self.records.begin()
        state["records"] = self.records.state()
        snapshot = self._saver.capture(state, time.monotonic())
        self._saver.commit(snapshot)
        self._on_committed(snapshot, is_final=False)


def find_branches(network: Network, node: int) -> tuple[int | None, list[int]]:
    """Return a node's parent and children in a tree that spans all nodes which it can reach."""
    n = network.topology.n
    period = network.topology.period
    if period is None:  # all nodes are neighbours
        return (None, list(range(1, n))) if node == 0 else (0, [])
    edges = [(network.whole(k).src, network.whole(k).dst) for k in range(period)]
    if (schedule := network.all_reduce) is not None:
        edges += [schedule.list_transfers(step)[:2] for step in range(schedule.steps)]
    senders, receivers = (np.concatenate(ends) for ends in zip(*edges, strict=True))
    graph = sparse.csr_array((np.ones(len(senders)), (senders, receivers)), shape=(n, n))
    _, labels = csgraph.connected_components(graph, directed=False)
    root = int(np.flatnonzero(labels == labels[node])[0])
    _, parents = csgraph.breadth_first_order(graph, root, directed=False)
    return None if node == root else int(parents[node]), np.flatnonzero(parents == node).tolist()
