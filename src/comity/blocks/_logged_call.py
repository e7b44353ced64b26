"""Tells clocks and CRDTs that they run in a replicated method, where every copy must get the same result."""

from collections.abc import Callable, Iterator
from contextvars import ContextVar

LOGGED_CALL: ContextVar[Iterator[object] | None] = ContextVar("logged_call", default=None)
"""During a call from the log, it yields seeds that are the same in every copy, and that no other call has."""
FETCHED_VALUES: ContextVar[list[Callable[[], bool]] | None] = ContextVar("fetched_values", default=None)
"""During any method or read, CRDTs hand out plain values, since the state may keep them. For each, this list
gets a function that returns whether it was changed but not assigned back."""
