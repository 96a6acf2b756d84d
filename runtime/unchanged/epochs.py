"""Finds the passes over a loader that are alike on all ranks, whose batches can be resized."""

from offbeat.runtime.unchanged.loaders import LoaderPass
from offbeat.runtime.unchanged.ranks.equalizing import gather_from_all


class EpochEnds:
    """Follows the training's passes over its loaders, for as long as all ranks agree on them.

    The ranks compare the length of each pass after its first step. That is a collective call, so
    they make it only where all are sure to: in the run's first step, after a pass that they have
    agreed on, and when the same loader begins again.

    Attributes:
        agreed: The current pass, which has the same length and position on all ranks.
        obstacle: Why the ends of the epochs are not known; "" while they are.
    """

    def __init__(self) -> None:
        self.agreed: LoaderPass | None = None
        self.obstacle = ""
        self._has_ended = True

    def follow_step(self, current: LoaderPass | None) -> bool:
        """Note the end of a step on that pass, and return whether the ranks have compared it."""
        if self.obstacle or (current is self.agreed and current is not None):
            return False
        is_repeated = current and self.agreed and current.loader is self.agreed.loader
        if not (self._has_ended or is_repeated):
            return False
        places = gather_from_all(current and (current.length, current.used))
        if None in places:
            self.obstacle = "the script's batches do not come from a DataLoader"
        elif len(set(places)) > 1:
            self.obstacle = "the ranks' loaders have different lengths"
        self.agreed, self._has_ended = None if self.obstacle else current, False
        return True

    def take_end(self) -> bool:
        """Return True once, after the step that has used the agreed pass's last batch."""
        if self.agreed is None or self._has_ended:
            return False
        self._has_ended = self.agreed.used == self.agreed.length
        return self._has_ended
