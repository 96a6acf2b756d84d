"""Checks from time to time that ranks which average their gradients still hold one model.

The checks are counted in all-reduces, on which the ranks agree even if their steps do not. A digest
of the parameters is taken after a step, and compared some all-reduces later.
"""

import logging
from collections.abc import Sequence

from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.checks.digests import Digest, DigestCheck, are_equal
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.model.optimizer_set import list_state_tensors
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.gradients import GradientAverager

log = logging.getLogger("offbeat")

INTERVAL = 50  # all-reduces between two checks
DIGEST_LEAD = 10  # all-reduces from the request for a digest to its comparison
ADVICE = (
    "The script probably does something on some ranks only. Check that all have the same learning "
    "rate, and make the same calls of backward() and step(). If you accumulate gradients, do that "
    "inside no_sync(). If you load or edit weights, do that on all ranks."
)


class ConsistencyCheck:
    """Compares the models of the ranks that ``averager`` connects, and repairs them if it can.

    Without ``is_strict``, a difference is only logged. That is for a script without an optimiser,
    where the method's own node adopts each rank's edits of the weights.
    """

    def __init__(
        self,
        parameters: LoopParameters,
        connection: GroupConnection,
        averager: GradientAverager,
        is_strict: bool,
    ) -> None:
        self._is_strict = is_strict
        self._parameters = parameters
        self._connection = connection
        self._transport = connection.transport
        self._averager = averager
        self._check = DigestCheck(parameters, connection, "allreduce", ADVICE)
        self._all_reduces = 0
        self._wants_digest = False
        self._digest: Digest | None = None
        # Exchanged but not yet compared: each rank's digest, and whether it missed the clipping.
        self._reports: list[tuple[Digest | None, bool]] = []

    def count_all_reduce(self) -> None:
        """Count an all-reduce, and exchange the digests if due. ``finish_step`` compares them."""
        self._all_reduces += 1
        self._wants_digest |= (self._all_reduces + DIGEST_LEAD) % INTERVAL == 0
        if self._all_reduces % INTERVAL == 0:
            self._exchange()

    def finish_step(self, optimizers: Sequence[Optimizer]) -> None:
        """Compare the exchanged digests, and take a new digest if that is due.

        Raises:
            ConfigError: On all ranks, if their models differ for a reason that cannot be undone.
        """
        reports, self._reports = self._reports, []
        digests = [digest for digest, _ in reports if digest is not None]
        late = [was_late for _, was_late in reports]
        if any(late) and not are_equal(digests):
            source = late.index(min(late))  # the first rank that was not late, if there is any
            self._repair(source, optimizers)
        else:
            self._compare(digests)
        if self._wants_digest:
            self._take_digest()

    def check_now(self, optimizers: Sequence[Optimizer]) -> None:
        """Compare the current models, like ``finish_step``. Every rank must call it."""
        self._take_digest()
        self._exchange()
        self.finish_step(optimizers)

    def _take_digest(self) -> None:
        self._wants_digest = False
        self._digest = self._check.take_digest(self._all_reduces)

    def _exchange(self) -> None:
        with self._transport.waiting_for(None):
            self._reports = self._connection.ranks.gather((self._digest, self._averager.was_late))
        self._digest = None

    def _compare(self, digests: Sequence[Digest]) -> None:
        try:
            self._check.compare(digests)
        except ConfigError as error:
            if self._is_strict:
                raise
            self._connection.warn_once("%s", error)

    def _repair(self, source: int, optimizers: Sequence[Optimizer]) -> None:
        """Give all ranks the model and the optimisers' states of the node ``source``."""
        tensors = list(map(get_local, self._parameters.trainable.values()))
        tensors += list_state_tensors(optimizers, self._parameters)
        for tensor in tensors:
            self._transport.broadcast(tensor, source)
        self._averager.looks_for_late_ranks = True
        self._averager.was_late = False
        self._digest = None
        if self._transport.index == source:
            log.warning(
                "allreduce: a rank without a gradient has missed the others' clipping, so all now "
                "continue with the model of rank %d. From here on every step looks for such ranks, "
                "which makes the host wait for its GPU.",
                self._transport.ranks[source],
            )
