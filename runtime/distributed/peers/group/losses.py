"""Lets the machines of an unchanged script agree on which of them are lost. It does no I/O.

A machine that suspects another stops listening to it. It passes on what the lost machine has last
sent to all, and then reports all that it suspects. Each report adds to the receiver's suspicions.
A loss is *settled* once all other machines have reported the same set. By then, a message that any
survivor has had from a lost machine has reached all of them, so all compute the same results.
"""

from collections.abc import Iterable


class Losses:
    """What the machine ``me`` knows, among so many ``machines``.

    Attributes:
        suspected: The machines to which it no longer listens.
        settled: Those of them on which all survivors have agreed.
    """

    def __init__(self, me: int, machines: int) -> None:
        self._machines = machines
        self._awaited = set(range(machines)) - {me}
        self._reports: dict[int, frozenset[int]] = {}
        self._silent: set[int] = set()
        self.suspected: frozenset[int] = frozenset()
        self.settled: frozenset[int] = frozenset()

    def suspect(self, machines: Iterable[int], is_silent: bool) -> None:
        """Add machines. Those that have fallen silent may be training on by themselves."""
        self._silent |= set(machines) if is_silent else set()
        self.suspected |= frozenset(machines)

    def add_report(self, sender: int, suspected: Iterable[int]) -> None:
        """Note what another machine suspects."""
        self._reports[sender] = frozenset(suspected)

    def excuse(self, machine: int) -> None:
        """Stop waiting for the reports of a machine that has finished and gone."""
        self._awaited.discard(machine)

    def settle(self) -> bool:
        """Return True once, when all survivors have reported what this one suspects."""
        others = self._awaited - self.suspected
        if self.suspected == self.settled:
            return False
        if any(self._reports.get(other) != self.suspected for other in others):
            return False
        self.settled = self.suspected
        self._silent.clear()
        return True

    @property
    def left(self) -> int:
        """The number of machines that it does not suspect, with itself."""
        return self._machines - len(self.suspected)

    @property
    def silent(self) -> int:
        """The number of machines that have fallen silent since the last agreement."""
        return len(self._silent)
