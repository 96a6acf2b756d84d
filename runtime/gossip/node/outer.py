"""The synchronous node of ``OuterRounds``: it keeps taking local steps during its all-reduce.

A job is one local step, and ``pacing`` decides how many a round has. The mean is applied between
two jobs, and ends the round. So, as with every all-reduce, nothing travels between two rounds.
"""

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.algorithms.compression.halves import round_to_bfloat16
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.tensors import to_numpy
from offbeat.runtime.gossip.node.all_gather import FRAMES, AllGatherProtocol
from offbeat.runtime.gossip.node.effects import Effect, RoundDone, Send
from offbeat.runtime.gossip.node.items import Item, compress_message, load_vector
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.pacing import REPORT_FIELDS, RoundPacer, count_reported_steps
from offbeat.runtime.gossip.node.synchronous import SynchronousNode
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import Work, copy_rows

if TYPE_CHECKING:
    import torch

log = logging.getLogger("offbeat")

RUN_STEPS = "run steps"  # a node's counter of the steps of all nodes, for a peer without a driver


def compress_update(
    network: Network, update: Array, node: int, round_: int, device: "torch.device | None"
) -> tuple[Array, bytes | None]:
    """Return a node's update as the others decode it, and its frame unless it is all-reduced."""
    method = network.method
    if not method.gathers_updates:
        return round_to_bfloat16(update), None
    message = compress_message(method.compressor, update, network.seed, "update", node, round_)
    n = network.topology.n
    if (node, round_) == (0, method.warmup_steps) and n * message.nbytes > 2 * update.nbytes:
        log.warning(
            "compressor: every node receives all %d updates of %s, which is more traffic than an "
            'uncompressed all-reduce. Compress more, or use "bf16".',
            n,
            method.compressor,
        )
    return message.dense(device), message.encode()[0]


class OuterNode(SynchronousNode):
    """A node whose rounds consist of several jobs. It takes the arguments of ``GossipNode``."""

    def __init__(
        self,
        network: Network,
        i: int,
        *,
        incarnation: int = 0,
        joining: bool = False,
        closes: bool = True,
    ) -> None:
        super().__init__(network, i, incarnation=incarnation, joining=joining, closes=closes)
        self._local_steps = network.experiment.round_steps
        self.pacer = RoundPacer(self.method, self._local_steps, i)
        self._all_gather = AllGatherProtocol(self.n, i, network.reduced_sizes, network.dtype)
        weights = self.task.worker_weights
        self._task_weight = 1.0 if weights is None else float(weights[i])
        self._step_s = 0.0

    # -- Jobs ------------------------------------------------------------------------------------

    def set_job_seconds(self, seconds: float) -> list[Effect]:
        """Take the duration of the current job, before its result. Traces call this by name."""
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
            return [*self._start_transfer([update, *self._pack_extras()]), *self._advance()]
        # The task's weight belongs to a round's update, and must not scale the local steps.
        self.method.tell(
            self.node, update if self._task_weight == 1 else update / self._task_weight
        )
        return self._advance()

    # -- Rounds ----------------------------------------------------------------------------------

    def _advance(self) -> list[Effect]:
        pacer = self.pacer
        effects: list[Effect] = [*self._advance_transfer()]
        while self.is_initialized and self.job is None:
            if self.current is None:
                if self.round >= self.limit:
                    break
                self.current = self.view(self.round)
            elif not pacer.is_sending and pacer.should_send:
                effects += self.send_update()
                effects += self._advance_transfer()
            elif pacer.is_sending and pacer.may_apply and self.has_mean(pacer.must_wait):
                effects.append(self.apply_mean())
            elif pacer.is_sending and pacer.must_wait:
                break
            else:
                effects.append(self._ask())
        return effects

    def send_update(self) -> Sequence[Effect]:
        """Start the transfer of the steps that the node has taken since its last update."""
        frame = None

        def compress(update: Array) -> Array:
            nonlocal frame
            decoded, frame = compress_update(self.network, update, self.i, self.round, self.device)
            return decoded

        update = self.method.make_update(self.node, self.pacer.weight * self._task_weight, compress)
        return self._start_transfer([frame or update, *self._pack_extras()])

    def _pack_extras(self) -> list[Array]:
        """Return the buffers, if they are averaged, and a table with only this node's report."""
        reports = np.zeros((self.n, REPORT_FIELDS), self.network.dtype)
        reports[self.i] = self.pacer.start_sending()
        return [*self._pack_buffers(), reports.ravel()]

    def apply_mean(self) -> RoundDone:
        """Apply the mean, which has arrived, and end the round."""
        mean, *buffers, table = self._take_means()
        mean = load_vector(mean, self.device)
        shares = to_numpy(table).reshape(-1, REPORT_FIELDS)
        reports = len(shares) * shares  # a saved mean may be of another number of nodes
        for averaged in buffers:
            self.worker_state[BUFFERS][0, : len(averaged)] = to_numpy(averaged)
        if self.pacer.is_warming_up:
            rule: Any = innermost(self.network.experiment.work)
            state = self.worker_state = copy_rows(self.worker_state)  # a checkpoint may hold them
            draw = self.network.find_first_draw(self.round + 1)
            progress = self.progress and self.progress._replace(position=self.round)
            x = rule.step_on_gradient(self.task, self.node.x, mean, state, draw, progress)
            vars(self.node).update(x=x, anchor=x)
        else:
            factor = self.method.normalize_weights(count_reported_steps(reports), self._local_steps)
            self.method.apply_global_mean(self.node, factor * mean)
        self.pacer.finish_round(reports)
        self.counts[RUN_STEPS] = self.pacer.run_steps
        return self._finish_round()

    # -- The transfer, which torch.distributed replaces -------------------------------------------

    def _start_transfer(self, items: Sequence[Any]) -> Sequence[Effect]:
        if isinstance(items[0], bytes):
            return self._count_frames(self._all_gather.start(self.round, items))
        return self._start_all_reduce(items)

    def _advance_transfer(self) -> list[Send]:
        assert self._all_reduce is not None
        if self._all_gather.is_active:
            return self._count_frames(self._all_gather.advance())
        return self._count_sent(self._all_reduce.advance())

    def has_mean(self, must_wait: bool) -> bool:
        """Return whether the mean has arrived. A node that can block does so if ``must_wait``."""
        assert self._all_reduce is not None
        return (self._all_gather if self._all_gather.is_active else self._all_reduce).is_complete

    def _take_means(self) -> list[Array]:
        assert self._all_reduce is not None
        if not self._all_gather.is_active:
            return self._all_reduce.take_means()
        self._all_reduce.sent.clear()  # all nodes have finished the warm-up
        return self._all_gather.take_means(self.device)

    def _count_frames(self, sends: list[Send]) -> list[Send]:
        self.counts["messages"] += len(sends)
        self.counts["bytes"] += sum(send.nbytes for send in sends)
        return sends

    def _on_message(
        self, sender: int, kind: str, number: int, items: Sequence[Item]
    ) -> list[Effect]:
        if kind != FRAMES:
            return super()._on_message(sender, kind, number, items)
        if not self.method.gathers_updates:
            raise PeerError(f"node {sender} sent a compressed update, which this run does not use")
        is_new = self._all_gather.receive(sender, number, items)
        return self._advance() if is_new else self._drop_message("stale")

    def _unacknowledged(self) -> list[Send]:
        return super()._unacknowledged() + self._all_gather.list_unacknowledged()

    # -- Checkpoints -----------------------------------------------------------------------------

    _STATE = (*SynchronousNode._STATE, "pacer")

    def _node_state(self) -> dict[str, Any]:
        return super()._node_state() | {"all_gather": self._all_gather.state()}

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        self._all_gather.restore(state["all_gather"])
