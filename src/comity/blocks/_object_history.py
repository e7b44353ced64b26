"""The history of the calls on one replicated object in a simulated cluster."""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any

from comity.blocks.replicated.calls import CopyStoppedError
from comity.checkers import Event, EventType, HistoryError, freeze
from comity.client.errors import NotDoneError, UnknownOutcomeError

MAX_VALUES = 200_000
"""The limit for all arguments and results together. A long string counts as several."""


class ObjectHistory:
    """Passes the events of the object `name` to `add`, until one cannot be recorded."""

    def __init__(self, name: str, add: Callable[[Event], None], now_ns: Callable[[], int]) -> None:
        self.spoiled = ""
        """Why the history is incomplete, or ""."""
        self._name, self._add, self._now_ns = name, add, now_ns
        self._calls = self._values = 0

    def record(self, method: str, arguments: tuple[Any, ...], future: Future[Any]) -> None:
        """Record that a call begins, and later its outcome. A lone argument is stored without a tuple."""
        self._calls += 1
        value = self._frozen(arguments[0] if len(arguments) == 1 else arguments or None)
        if not self.spoiled:
            process = f"{self._name}/{self._calls}"
            invocation = Event(process, EventType.INVOKE, method, self._name, value, self._now_ns())
            self._add(invocation)
            future.add_done_callback(partial(self._complete, invocation))

    def _complete(self, invocation: Event, future: Future[Any]) -> None:
        error = future.exception()
        if isinstance(error, UnknownOutcomeError):
            kind, value = EventType.INFO, invocation.value
        elif isinstance(error, NotDoneError | CopyStoppedError):
            kind, value = EventType.FAIL, invocation.value
        else:
            result = future.result() if error is None else {"error": type(error).__name__}
            kind, value = EventType.OK, self._frozen(result)
        self._add(Event(invocation.process, kind, invocation.f, self._name, value, self._now_ns()))

    def _frozen(self, value: object) -> Any:
        """Return `freeze(value)`, or spoil the history. Counting comes first, as a value may be cyclic."""
        pending = [value]
        while pending and not self.spoiled:
            each = pending.pop()
            if isinstance(each, Mapping | list | tuple | set | frozenset):
                self._values += len(each)
                pending += each.items() if isinstance(each, Mapping) else each
            elif isinstance(each, str | bytes | bytearray):
                self._values += len(each) // 64
            if self._values + self._calls > MAX_VALUES:
                self.spoiled = f"it ends after {MAX_VALUES:,} values"
        try:
            return None if self.spoiled else freeze(value)
        except (HistoryError, RecursionError, TypeError, ValueError) as error:
            self.spoiled = str(error)
            return None
