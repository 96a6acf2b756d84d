"""A live node of ``async-diloco``, which keeps taking local steps during its all-reduce.

A job is one local step, and ``pacing`` decides how many a round has. The mean is applied between
two jobs, and ends the round. So, as with every all-reduce, nothing travels between two rounds.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Unpack

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.tensors import to_numpy
from offbeat.runtime.allreduce.all_gather import FRAMES, AllGatherProtocol
from offbeat.runtime.allreduce.all_reduce import AllReduceProtocol
from offbeat.runtime.allreduce.outer_round import Action, OuterRound, Result, Transfer, Update
from offbeat.runtime.allreduce.partitioned import PartitionedProtocol
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.node import GossipNode, NodeOptions
from offbeat.runtime.gossip.node.synchronous import SynchronousNode
from offbeat.runtime.messaging.effects import Effect, RoundDone, Send
from offbeat.runtime.messaging.items import Item
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import Work, copy_rows

RUN_STEPS = "run steps"  # a node's counter of the steps of all nodes, for a peer without a driver


class MessageTransfer:
    """The ``Transfer`` of a live node: an all-reduce or an all-gather by the node's messages."""

    def __init__(
        self, node: GossipNode, all_reduce: AllReduceProtocol | PartitionedProtocol
    ) -> None:
        network = node.network
        self._node = node
        self._all_reduce = all_reduce
        self.all_gather = AllGatherProtocol(node.n, node.i, network.reduced_sizes, network.dtype)
        self._outbox: list[Send] = []

    @property
    def _protocol(self) -> AllGatherProtocol | AllReduceProtocol | PartitionedProtocol:
        return self.all_gather if self.all_gather.is_active else self._all_reduce

    def start(self, update: Update) -> None:
        """Prepare the first messages, which ``advance`` returns."""
        extras: list[Any] = update.list_extras(self._node.network.dtype)
        if update.frames:
            self._outbox = self.all_gather.start(update.round, [*update.frames, *extras])
        else:
            self._outbox = self._all_reduce.start(update.round, [update.values, *extras])

    def advance(self) -> list[Send]:
        """Return the messages that can be sent now, and count them."""
        sends = self._outbox + self._protocol.advance()
        self._outbox = []
        count = len(sends) if self.all_gather.is_active else self._all_reduce.count_transfers(sends)
        self._node.counts.update(messages=count, bytes=sum(send.nbytes for send in sends))
        return sends

    def is_done(self, node: int) -> bool:
        """Return whether all messages have arrived."""
        return self._protocol.is_complete

    def take_result(self) -> Result:
        """Return the result, and end the transfer."""
        fields = self._node.network.report_fields
        if not self.all_gather.is_active:
            return Result.from_means(self._all_reduce.take_means(), fields)
        self._all_reduce.sent.clear()  # all nodes have finished the warm-up
        return Result.from_means(self.all_gather.take_means(self._node.device), fields)

    def state(self) -> dict[str, Any]:
        """Return the all-gather's state. The node saves the all-reduce and its rounding errors."""
        return {"all_gather": self.all_gather.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load what ``state`` returned."""
        self.all_gather.restore(state["all_gather"])


class OuterNode(SynchronousNode):
    """A node whose rounds consist of several jobs. It takes the arguments of ``GossipNode``."""

    network: ExperimentNetwork

    def __init__(self, network: ExperimentNetwork, i: int, **options: Unpack[NodeOptions]) -> None:
        super().__init__(network, i, **options)
        assert self._all_reduce is not None
        self._messages = MessageTransfer(self, self._all_reduce)
        steps = network.experiment.round_steps
        self._round = OuterRound(self.method, network, steps, [i], self._choose_transfer())
        self.pacer = self._round.pacers[i]
        weights = self.task.worker_weights
        self._task_weight = 1.0 if weights is None else float(weights[i])
        self._step_s = 0.0

    def _choose_transfer(self) -> Transfer:
        return self._messages

    def _create_node(self, x: Array, *, common: bool) -> None:
        super()._create_node(x, common=common)
        self._round.vectors = self.node

    # -- Jobs ------------------------------------------------------------------------------------

    def set_job_seconds(self, seconds: float) -> list[Effect]:
        """Record the current job's duration, before its result. Traces call this by name."""
        self._step_s = seconds
        return []

    @property
    def job_delay(self) -> int:
        return int(self.pacer.is_sending)

    @property
    def job_work(self) -> Work:
        experiment = self.network.experiment
        warmup_work = experiment.warmup_work if self.pacer.is_warming_up else None
        return warmup_work or experiment.work

    @property
    def progress(self) -> RunProgress | None:
        if self.followed is None:
            return None
        return RunProgress(self.pacer.position, self.pacer.rate, self.followed[1].total)

    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        gradient = self._close_job(gradients)
        update: Any = self._load_gradient(gradient)
        self.pacer.count_step(self._step_s)
        if self.pacer.is_warming_up:
            self._round.send_gradient(update, self._pack_buffers())
            return self._advance()
        # The task's weight belongs to a round's update, and must not scale the local steps.
        self.method.tell(
            self.node, update if self._task_weight == 1 else update / self._task_weight
        )
        return self._advance()

    # -- Rounds ----------------------------------------------------------------------------------

    def _advance(self) -> list[Effect]:
        effects: list[Effect] = [*self._messages.advance()]
        while self.is_initialized and self.job is None:
            if self.current is None:
                if self.round >= self.limit:
                    break
                self.current = self.view(self.round)
            action = self._round.choose_action(self.i)
            if action is Action.STEP:
                effects.append(self._ask())
            elif action is Action.SEND:
                self._round.send(self._pack_buffers(), self._task_weight)
                effects += self._messages.advance()
            elif action is Action.APPLY or self._wait_for_result():
                effects.append(self._apply_result())
            else:
                break
        return effects

    def _wait_for_result(self) -> bool:
        """Return False, since this node cannot block. A message will advance it again."""
        return False

    def _apply_result(self) -> RoundDone:
        if self.pacer.is_warming_up:
            buffers = self._round.apply_gradient(self._step_on_gradient)
        else:
            buffers = self._round.apply()
        for averaged in buffers:
            self.worker_state[BUFFERS][0, : len(averaged)] = to_numpy(averaged)
        self.counts[RUN_STEPS] = self.pacer.run_steps
        return self._finish_round()

    def _step_on_gradient(self, mean: Array) -> Array:
        rule: Any = innermost(self.network.experiment.work)
        state = self.worker_state = copy_rows(self.worker_state)  # a checkpoint may hold them
        draw = self.network.find_first_draw(self.round + 1)
        progress = self.progress and self.progress._replace(position=self.round)
        return rule.step_on_gradient(self.task, self.node.x, mean, state, draw, progress)

    def _on_message(
        self, sender: int, kind: str, number: int, items: Sequence[Item]
    ) -> list[Effect]:
        if kind != FRAMES:
            return super()._on_message(sender, kind, number, items)
        if not self.method.gathers_updates:
            raise PeerError(f"node {sender} sent a compressed update, which this run does not use")
        is_new = self._messages.all_gather.receive(sender, number, items)
        return self._advance() if is_new else self._drop_message("stale")

    def _unacknowledged(self) -> list[Send]:
        return super()._unacknowledged() + self._messages.all_gather.list_unacknowledged()

    # -- Checkpoints -----------------------------------------------------------------------------

    _STATE = (*SynchronousNode._STATE, "pacer")

    def _node_state(self) -> dict[str, Any]:
        return super()._node_state() | self._messages.state()

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        self._messages.restore(state)
