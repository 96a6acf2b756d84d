"""Finds the step that uses an epoch's last batch, so that all ranks can take their mean there."""

from collections.abc import Callable

from offbeat.runtime.distributed.unchanged.loaders import LoaderPass

Gather = Callable[[object], list[object]]


class EpochEnds:
    """Follows the training's passes over its loaders, for as long as all ranks agree on them.

    The ranks compare the length of each pass after its first step. That is a collective call, so
    they make it only where all are sure to: in the run's first step, after a pass that they have
    agreed on, and when the same loader begins again.

    Attributes:
        agreed: The current pass, which has the same length and position on all ranks.
        obstacle: Why the ends of the epochs are not known; "" while they are.
    """

    def __init__(self, gather: Gather) -> None:
        self._gather = gather
        self.agreed: LoaderPass | None = None
        self.obstacle = ""
        self._has_ended = True

    def follow_step(self, current: LoaderPass | None) -> bool:
        """Note that a step on that pass has ended, and return whether the pass is new."""
        agreed = self.agreed
        is_repeated = (
            agreed and current and current is not agreed and current.loader is agreed.loader
        )
        if self.obstacle or not (self._has_ended or is_repeated):
            return False
        if agreed is not None and current is agreed:  # a further step on its last batch
            return False
        places = self._gather(current and (current.length, current.used))
        self.agreed, self._has_ended = None, False
        if None in places:
            self.obstacle = "its batches do not come from a DataLoader"
        elif len(set(places)) > 1:
            self.obstacle = "its ranks' loaders have different lengths"
        else:
            self.agreed = current
        return not self.obstacle

    def take_end(self) -> bool:
        """Return True once after the step that has used the agreed pass's last batch."""
        if self.agreed is None or self._has_ended:
            return False
        self._has_ended = self.agreed.used == self.agreed.length
        return self._has_ended
