"""A low-level, thread-safe history recorder."""

import threading
from collections.abc import Callable, Hashable
from typing import Any

from msgspec.structs import replace

from comity.checkers.history import NEMESIS, Event, EventType, History, HistoryBuilder, Process, freeze


class Recorder:
    """Collects the events of concurrent clients in call order. Thread-safe.

    Call `invoke` before sending a request, and `ok`, `fail` or `info` once its outcome is known. Timestamps
    are nanoseconds on the caller's clock; `clock_ns` supplies missing ones, in the order of the events.
    `sink`, such as `JsonLinesWriter.write`, receives each event immediately and in order, so that the history
    survives a crash.

    A process must not be reused after `info`, because its operation may still take effect. `process_of`
    handles this by giving the client a new process ID.
    """

    def __init__(
        self, sink: Callable[[Event], None] | None = None, clock_ns: Callable[[], int] | None = None
    ) -> None:
        self._clock_ns = clock_ns
        self._builder = HistoryBuilder()
        self._sink = sink
        self._lock = threading.Lock()
        self._pending_invocations: dict[Process, Event] = {}
        self._process_by_client: dict[Hashable, int] = {}
        self._client_of: dict[Process, Hashable] = {}
        self._next_process = 0

    def process_of(self, client: Hashable) -> int:
        """Return the current process ID of `client`. A new one is assigned after each `info`."""
        with self._lock:
            process = self._process_by_client.get(client)
            if process is None:
                process = self._process_by_client[client] = self._next_process
                self._client_of[process] = client
                self._next_process += 1
            return process

    def invoke(
        self, process: Process, f: str, key: Any = None, value: Any = None, *, time_ns: int | None = None
    ) -> None:
        """Record that `process` invokes `f`. Raises `HistoryError` if it already has a pending operation."""
        event = Event(process, EventType.INVOKE, f, freeze(key), freeze(value), time_ns)
        with self._lock:
            self._add(event)
            self._pending_invocations[process] = event

    def ok(self, process: Process, value: Any = None, *, time_ns: int | None = None) -> None:
        """Record that the pending operation of `process` succeeded and returned `value`."""
        self._complete(process, EventType.OK, freeze(value), time_ns)

    def fail(self, process: Process, *, time_ns: int | None = None) -> None:
        """Record that the pending operation of `process` did not take effect and never will."""
        self._complete(process, EventType.FAIL, None, time_ns)

    def info(self, process: Process, *, time_ns: int | None = None) -> None:
        """Record that the outcome of the pending operation of `process` is indeterminate."""
        self._complete(process, EventType.INFO, None, time_ns)

    def fault(self, f: str, value: Any = None, *, time_ns: int | None = None) -> None:
        """Record a nemesis event, such as f="kill", value="node 2"."""
        event = Event(NEMESIS, EventType.INFO, f, None, freeze(value), time_ns)
        with self._lock:
            self._add(event)

    def history(self) -> History:
        """Return the history so far. Pending operations are indeterminate in it."""
        with self._lock:
            return self._builder.build()

    def _complete(self, process: Process, kind: EventType, value: Any, time_ns: int | None) -> None:
        with self._lock:
            invocation = self._pending_invocations.get(process)
            if invocation is None:
                self._add(Event(process, kind, "an operation", None, value, time_ns))
                return
            if kind is not EventType.OK:
                value = invocation.value
            self._add(Event(process, kind, invocation.f, invocation.key, value, time_ns))
            del self._pending_invocations[process]
            if kind is EventType.INFO and process in self._client_of:
                self._process_by_client.pop(self._client_of.pop(process), None)

    def _add(self, event: Event) -> None:
        if event.time is None and self._clock_ns is not None:
            event = replace(event, time=self._clock_ns())
        self._builder.add(event)
        if self._sink is not None:
            self._sink(event)
