"""Count the work of a sweep or of an entry's operations, so that it can be bounded without a clock.

The count decides outcomes. Loops therefore report the records that they examine explicitly: counting every read would
make any optimization, and every cache, change what apply computes.
"""

from collections.abc import Sized

EXAMINED_PER_CHANGE = 4  # examining this many records takes about as long as changing one


class Work:
    """The work since the last `restart`. `changes` is the store's undo log.

    Attributes:
        examined: The records that loops have reported, plus the equivalent of the changes that were rolled back.
    """

    def __init__(self, changes: Sized) -> None:
        self._changes = changes
        self._earlier_changes = 0
        self.examined = 0

    def restart(self) -> None:
        self._earlier_changes, self.examined = len(self._changes), 0

    def done(self) -> int:
        """Return the work, in units of one record change."""
        return len(self._changes) - self._earlier_changes + self.examined // EXAMINED_PER_CHANGE
