"""A candidate of ``offbeat advise``, and what is known of it before it has trained."""

from typing import NamedTuple

from offbeat.runtime.studies.race import ONE_MODEL_METHODS

FINE_COMPRESSORS = "", "int8", "int4"  # the finest first; two bits make the gradients noisier


class Choice(NamedTuple):
    """A method with its settings.

    Attributes:
        method: Its name, or the whole spec string of a user's own entrant.
        compressor: The name of its compressor, if it has one.
        options: Its further options, such as "overlap=true".
        is_balanced: Whether it balances its steps.
        local_steps: The steps of a round, if not 0.
    """

    method: str
    compressor: str = ""
    options: tuple[str, ...] = ()
    is_balanced: bool = False
    local_steps: int = 0

    @property
    def algorithm(self) -> str:
        """The spec string of the method with its compressor and options."""
        options = [f"compressor={self.compressor}"] if self.compressor else []
        options += self.options
        return f"{self.method}({', '.join(options)})" if options else self.method

    @property
    def keeps_loss(self) -> bool:
        """Whether it may be advised without a race, since it takes about DDP's own steps."""
        is_plain = self.method in ONE_MODEL_METHODS and not self.options
        return is_plain and self.compressor in FINE_COMPRESSORS


DDP = {"ddp": Choice("ddp")}
HOOKS = {
    "bf16 hook": Choice("ddp", options=("hook=bf16",)),
    "PowerSGD hook": Choice("ddp", options=("hook=powersgd", "rank=4")),
}
