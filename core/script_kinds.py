"""The two kinds of training script, and the properties in which their runs differ."""

from enum import StrEnum


class ScriptKind(StrEnum):
    """How a script was written. The value is its option's name, and its key in a study."""

    PORTED = "script"  # around a DistributedOptimizer
    UNCHANGED = "ddp"  # for torchrun and DistributedDataParallel

    @property
    def option(self) -> str:
        """The option of the commands that takes such a script."""
        return f"--{self.value}"

    @property
    def wraps_optimizer(self) -> bool:
        """Whether the script itself names a method, and records its evaluations."""
        return self is ScriptKind.PORTED

    @property
    def has_global_ranks(self) -> bool:
        """Whether its process group spans all machines, with the variables of torchrun.

        The machines on one host then share its GPUs and its files, as the ranks of one node do.
        """
        return self is ScriptKind.UNCHANGED

    @property
    def draws_own_batches(self) -> bool:
        """Whether every rank takes every step, on batches that offbeat does not deal."""
        return self is ScriptKind.UNCHANGED

    @property
    def keeps_state(self) -> bool:
        """Whether offbeat saves its state, so that one machine can stop, restart and rejoin.

        Otherwise all ranks restart together, from the script's own checkpoints.
        """
        return self is ScriptKind.PORTED

    @property
    def balance(self) -> str:
        """The balance that relieves such a script's slow ranks."""
        return "batch-size" if self.draws_own_batches else "micro-batches"
