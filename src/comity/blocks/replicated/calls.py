"""A call on its way from the caller to a copy, and the ways in which it can fail."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from copy import deepcopy
from typing import Any, ClassVar

from comity.client.errors import NotDoneError, UnknownOutcomeError
from comity.observe.trace_context import CallSpan


class CopyStoppedError(Exception):
    """The local copy of a replicated object is closed or cannot continue. The call was not executed."""


class DivergedError(CopyStoppedError):
    """The local copy has stopped, because its state differs from the acknowledged one or another copy's."""


class MissingCodeError(CopyStoppedError):
    """The log needs a method or a class that this process lacks."""


class Call:
    """A write (`encoded`), a read (`read`), or neither, which waits for a snapshot. Thread-safe."""

    __slots__ = (
        "_claim",
        "copy",
        "deadline_s",
        "encoded",
        "fetch",
        "future",
        "lost_s",
        "name",
        "owner",
        "read",
        "span",
    )
    timeout_error: ClassVar[type[Exception]] = NotDoneError

    def __init__(
        self,
        name: str,
        future: Future[Any],
        deadline_s: float,
        encoded: bytes = b"",
        read: Callable[[Any], Any] | None = None,
        owner: object = None,
    ) -> None:
        self.name = name
        self.future = future
        self.deadline_s = deadline_s
        self.lost_s = 0.0
        """How long its method ran in a first try that was left out. The deadline has moved by as much."""
        self.encoded = encoded
        self.read = read
        self.owner = owner
        """Keeps the copy alive while the call waits. A copy that nothing refers to is closed."""
        self.copy: Callable[[Any], Any] = deepcopy
        """Copies what an exception holds."""
        self.fetch: Callable[[Any], Any] = deepcopy
        """Copies the result."""
        self.span: CallSpan | None = None
        self._claim = threading.Lock()
        """Held while the call may be in the log, and for ever once it was reported as not executed."""

    def claim(self) -> bool:
        """Return True if the call may be sent. It then has an unknown outcome until `release`."""
        return self._claim.acquire(blocking=False)

    def release(self) -> None:
        """Record that a claimed call is certainly not executed."""
        self._claim.release()

    def succeed(self, result: object) -> None:
        """Give the caller a result, unless it already has an outcome."""
        self.end_span("")
        with suppress(InvalidStateError):
            self.future.set_result(result)

    def fail(self, error: BaseException) -> None:
        """Give the caller an exception, unless it already has an outcome."""
        self.end_span(type(error).__name__)  # Its message may hold data.
        with suppress(InvalidStateError):
            self.future.set_exception(error)
        self.owner = None  # A stopped copy keeps its last calls.

    def end_span(self, error: str) -> None:
        """End the span, if one is open. This precedes the outcome, so that the caller sees it complete."""
        span, self.span = self.span, None
        if span is not None:
            with suppress(Exception):
                span.end({}, error)

    def abandon(self, reason: str, definite: type[Exception] = NotDoneError) -> None:
        """Fail the call: with `definite` if it can still be withdrawn, and otherwise as unknown."""
        if self.claim():
            self.fail(definite(f"{self.name} was not executed: {reason}"))
        else:
            self.fail(UnknownOutcomeError(f"{self.name} may have been executed, or may still be: {reason}"))
