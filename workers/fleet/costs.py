"""What a worker and a server spend besides gradients and transfers, under the virtual clock."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, TypeVar

from numpy.typing import NDArray
from pydantic import BeforeValidator, Field

from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, Positive, PositiveInt, settings

Amount = TypeVar("Amount", float, NDArray)  # for one node, or for each


@settings
class Costs:
    """Seconds that a fleet's processors spend on a method. They are not emulated on real engines.

    >>> costs = Costs(step_s=0.01, methods={"motef": {"step_s": 0.04}})
    >>> costs.for_method("motef").step_s, costs.for_method("dsgd").step_s
    (0.04, 0.01)

    Args:
        step_s: A gossip node's own step, or a server's update for one result.
        encode_s: Compressing what a node or a worker sends after one job; in asynchronous gossip,
            each message. Like ``decode_s``, it is charged only if the run compresses.
        decode_s: Decoding one compressed message.
        message_s: Sending or receiving one message, at each end.
        byte_s: The same for each of its bytes, such as serialisation and the kernel's copies. In
            gossip the link carries them meanwhile; in an all-reduce it carries the next segment.
        evaluation_s: One evaluation, during which a server handles no result. ``plan`` omits it.
        backward_share: The last share of a gradient's time, during which its all-reduce may
            already run, as in DistributedDataParallel. For "async-allreduce" it needs ``pieces``.
        compute_factor: Multiplies the fleet's compute times, for a method whose gradients include
            more or less work, such as an optimiser's step.
        parameters: The size of the model that these costs were measured for. A run of another
            model then has a note.
        methods: For a method's name, the values that differ from the above.
        spread: By how much the time per job differed between the passes of a calibration: the
            range over the median. It changes no simulation, but smaller differences mean little.
        staging_s: Copying and encoding on the way to the link and from it. It adds to the
            processors' part of each all-reduce, or to the way of a worker's result to its server.
        pieces: The buckets of an all-reduce. Processors handle one while the link carries the
            next, and the last waits for the end of the backward pass. By default none waits.
    """

    step_s: NonNegative = 0.0
    encode_s: NonNegative = 0.0
    decode_s: NonNegative = 0.0
    message_s: NonNegative = 0.0
    byte_s: NonNegative = 0.0
    evaluation_s: NonNegative = 0.0
    backward_share: Annotated[float, Field(ge=0, le=1)] = 0.0
    compute_factor: Positive = 1.0
    parameters: PositiveInt | None = None
    methods: dict[str, dict[str, float]] = Field(default_factory=dict)
    spread: NonNegative | None = None
    staging_s: NonNegative = 0.0
    pieces: Annotated[float, Field(ge=1)] | None = None

    def __post_init__(self) -> None:
        """Check the values of each method."""
        for name in self.methods:
            try:
                self.for_method(name)
            except ConfigError as error:
                raise ConfigError(f"costs.methods.{name}: {error}") from None

    def for_method(self, name: str) -> "Costs":
        """Return the costs of the method with that registered name."""
        table: dict[str, Any] = self.table() | {"methods": {}} | self.methods.get(name, {})
        return Costs(**table)

    def without_compression(self) -> "Costs":
        """Return the costs of a method that sends its vectors as they are."""
        return replace(self, encode_s=0.0, decode_s=0.0)

    def count_sending_s(self, messages: Amount, nbytes: Amount) -> Amount:
        """Return the seconds to send so many messages of ``nbytes`` in all; also for arrays."""
        return messages * self.message_s + nbytes * self.byte_s

    def count_receiving_s(self, messages: Amount, nbytes: Amount) -> Amount:
        """Return the seconds to receive and decode them."""
        return messages * self.decode_s + self.count_sending_s(messages, nbytes)

    def table(self) -> dict[str, Any]:
        """Return the values that are set, as a TOML table."""
        table = {key: value for key, value in vars(self).items() if value}
        if self.compute_factor == 1:
            del table["compute_factor"]
        return table


def _convert_table(given: object) -> object:
    return Costs(**given) if isinstance(given, Mapping) else given


GivenCosts = Annotated[Costs | None, BeforeValidator(_convert_table)]
