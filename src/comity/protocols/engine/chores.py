"""Marks the backend calls for which no client waits."""

from collections.abc import Callable
from dataclasses import dataclass

from comity.protocols.engine.contract import Engine


@dataclass(frozen=True)
class Chore[Result]:
    """A periodic call. A node runs its chores one at a time, so those of all groups need one connection."""

    call: Callable[[Engine], Result]

    def __call__(self, engine: Engine) -> Result:
        """Make the call."""
        return self.call(engine)
