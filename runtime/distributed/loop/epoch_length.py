"""The length of ``optimizer.epoch`` if the ranks' own loaders have different lengths."""

from collections.abc import Sequence

from offbeat.runtime.distributed.comm.connection import GroupConnection


def count_epoch_steps(lengths: Sequence[int]) -> int:
    """Return the steps of an epoch: the mean of the ranks' ``lengths``, rounded down."""
    return max(sum(lengths) // len(lengths), int(any(lengths)))


def warn_of_unequal_lengths(connection: GroupConnection, lengths: Sequence[int]) -> None:
    """Warn if a script that takes ``len(loader)`` for the length of an epoch would be wrong."""
    if len(set(lengths)) > 1:
        steps = count_epoch_steps(lengths)
        connection.warn_on_first_rank(
            f"epoch(): the ranks' loaders have {min(lengths)} to {max(lengths)} batches, so an "
            f"epoch has their mean of {steps} steps, and short loaders repeat. Use that number in "
            f"place of len(loader): pass steps={steps}, build the schedule with it, and resume at "
            f"epoch optimizer.count_epochs(loader, steps={steps})."
        )
