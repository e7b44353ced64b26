"""Takes back what discarded runs have done to the variables of a function library."""

from collections.abc import Callable
from functools import partial

MAX_SAVED_VALUES = 2000
"""The most variables and table entries that are saved before a call. Each call pays for copying them."""

Undo = Callable[[], None]


class VariableHistory:
    """The order of the runs that have changed one library's variables.

    A run is undone only once all later ones are, because they have built on it.
    """

    def __init__(self) -> None:
        self._count = self._latest = 0
        """The number of runs so far, and that of the latest one whose changes stand."""
        self._discarded: dict[int, tuple[int, Undo]] = {}
        """For each discarded run that lies under a later one: the run before it, and how to return there."""

    @property
    def has_remains(self) -> bool:
        """Whether the variables still have the changes of a discarded run, because a later one stands."""
        return bool(self._discarded)

    def record(self, restore: Undo) -> Undo:
        """Add a run whose changes `restore` reverts. Return the function to call if it is discarded."""
        self._count += 1
        before, self._latest = self._latest, self._count
        return partial(self._discard, self._latest, before, restore)

    def _discard(self, run: int, before: int, restore: Undo) -> None:
        self._discarded[run] = before, restore
        while self._latest in self._discarded:
            self._latest, restore = self._discarded.pop(self._latest)
            restore()
