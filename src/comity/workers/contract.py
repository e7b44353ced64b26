"""What a backend is, and how it fails."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

Tell = Callable[[str], None]


def silent(sentence: str) -> None:
    """Tells nobody."""


class BackendMissing(Exception):
    """The backend is not installed, not reached, or has other code; the text says what to do."""


class Declined(Exception):
    """A worker did not begin a call; another may."""


class Unfinished(Exception):
    """Some calls have no result; those of all others have been handed out. lost: (task, why) of each."""

    def __init__(self, lost: Sequence[tuple[Any, str]]) -> None:
        super().__init__(f"{len(lost)} tasks have no result; first error: {lost[0][1]}")
        self.lost = list(lost)


class Workers(Protocol):
    """Processes somewhere."""

    died: tuple[type[BaseException], ...]
    """What a call ends with whose worker died."""

    batch_s: float
    """How long a call should take, to be worth its way; 0 where every task is a call of its own."""

    def room(self) -> int:
        """How many calls may be under way; 0 where there is no worker at the moment."""

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        """Begin a call."""

    def close(self) -> None:
        """End what was started here for the calls, whatever it does."""
