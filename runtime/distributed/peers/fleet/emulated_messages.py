"""The size and timing of each message that a script sends on an emulated fleet.

They are set only here, so stand-in models, "ddp" and free evaluations need no code elsewhere.

With ``evaluations=free``, a run should take the time and the bytes that it would without its calls
of ``averaged()``. The notes and the mean model of such a call are free. Updates that train the
model are not, or a method could do all its communication there:

- A round of local steps that the call ends early pays for the share of its steps that were taken.
- A method that trains on during a transfer gets its values earlier by the time that this would
  have hidden. They still occupy the link, and so delay the next round if the link is the limit.
"""

from collections.abc import Mapping

from offbeat.runtime.allreduce.quorum.attempt import MEAN, PART, RECEIPT
from offbeat.runtime.allreduce.quorum.rounds import RESULT
from offbeat.runtime.allreduce.quorum.snapshots import CHUNK
from offbeat.runtime.distributed.peers.message_kinds import WEIGHTS
from offbeat.runtime.distributed.rounds.graph_messages import GOSSIP
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.emulation.batches import Averaging, BatchPacer
from offbeat.runtime.emulation.ddp import DDPRing
from offbeat.runtime.emulation.protocol import NEVER_NS, Message, to_ns
from offbeat.runtime.experiment.training import has_gradient_rounds
from offbeat.runtime.messaging.effects import Send

VALUE_KINDS = PART, MEAN, RESULT, GOSSIP, CHUNK, WEIGHTS  # their second item grows with the model
ROUND_KINDS = PART, MEAN, RECEIPT


def _count_hidden_steps(setup: Setup) -> int:
    """Return for how many steps a script trains on while its update travels."""
    if setup.server_method is not None:
        return 0
    if has_gradient_rounds(method := setup.method):
        return method.usual_delay
    return setup.round_steps if setup.has_delay else 0


class MessageCosts:
    """Sets the size and the timing of one machine's messages.

    Args:
        setup: The script's method.
        pacer: Has the machine's batch times, and whether it is evaluating.
        value_scale: The size of the emulated model as a multiple of the script's model.
        rings: If the method is "ddp", they time the rounds in place of the links.
    """

    def __init__(
        self,
        setup: Setup,
        pacer: BatchPacer,
        value_scale: float,
        rings: Mapping[Averaging, DDPRing],
    ) -> None:
        self._is_gossip = setup.is_gossip
        self._hidden_steps = _count_hidden_steps(setup)
        self._pacer = pacer
        self._value_scale = value_scale
        self._rings = rings
        self._last_whole_round = -1  # the last round that sent values outside an evaluation

    def adjust_message(self, message: Message, send: Send, value_bytes: int) -> None:
        """Set a message's emulated size and delay. Its real payload has ``value_bytes``."""
        if send.kind in VALUE_KINDS:
            message.nbytes += round(self._value_scale * value_bytes) - value_bytes
            message.has_values = value_bytes > 0
        message.is_gossip = send.kind == GOSSIP
        if send.kind == WEIGHTS and self._pacer.has_free_evaluations:
            message.nbytes, message.lead_ns = 0, NEVER_NS
        if send.kind not in ROUND_KINDS:
            return
        if self._pacer.averaging is Averaging.REPEATED:
            message.nbytes = message.delay_ns = 0
        elif (ring := self._rings.get(self._pacer.averaging)) is not None:
            if message.has_values:
                message.nbytes -= round((1 - ring.sent_share) * self._value_scale * value_bytes)
            is_gradient = send.kind == PART and message.has_values
            delay_s = ring.find_remaining_s(self._pacer.backward_s) if is_gradient else 0.0
            message.delay_ns = to_ns(delay_s)
        if self._pacer.has_free_evaluations:
            self._discount_evaluation(message, send.number)

    def _discount_evaluation(self, message: Message, round_: int) -> None:
        share = self._pacer.evaluation_share
        if not message.has_values or (self._is_gossip and share is not None):
            message.lead_ns = NEVER_NS
            message.nbytes = message.nbytes if share is None else 0
            return
        message.lead_ns = to_ns(self._hidden_steps * self._pacer.share_s)
        if share is None:
            self._last_whole_round = round_
        elif round_ != self._last_whole_round:
            message.nbytes, message.latency_share = round(share * message.nbytes), share
