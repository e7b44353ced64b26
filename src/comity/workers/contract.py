"""The interface and errors of a worker backend."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

Notify = Callable[[str], None]
"""A function that shows a progress message to the user."""


def silent(sentence: str) -> None:
    """Discard a progress message."""


class BackendMissing(Exception):
    """The backend is not installed, is unreachable, or runs a different version of comity."""


class Declined(Exception):
    """A call was not started, and can be resubmitted to another worker."""


class Unfinished(Exception):
    """Some tasks have no result; all other results have been yielded. `lost` holds (task, reason)
    for each.
    """

    def __init__(self, lost: Sequence[tuple[Any, str]]) -> None:
        super().__init__(f"{len(lost)} tasks have no result; first error: {lost[0][1]}")
        self.lost = list(lost)


class Workers(Protocol):
    """A pool of local or remote worker processes."""

    died: tuple[type[BaseException], ...]
    """The exception types with which a call fails when its worker dies."""

    batch_s: float
    """Target duration of a batch, to amortize the overhead of a call; 0 disables batching."""

    def capacity(self) -> int:
        """Return how many calls may be in flight, or 0 if no worker is currently available."""

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        """Start `function(task)` on a worker."""

    def close(self) -> None:
        """Release the workers, stopping any that this object started even if they are busy."""
