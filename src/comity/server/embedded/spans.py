"""Adds an embedded store's calls to the caller's `comity.blocks.Trace`."""

from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from comity.formats.calls import Command, CommandError, argument_bytes
from comity.observe.trace_context import ACTIVE_SPAN


def traced(commands: Sequence[Command], replies: Future[list[Any]]) -> Future[list[Any]]:
    """Open a span if a trace is active, and return a future that gets the replies once it has ended."""
    if (caller := ACTIVE_SPAN.get()) is None:
        return replies
    name = argument_bytes(commands[-1][0]).upper().decode(errors="replace")
    if len(commands) > 1:
        name = "transaction" if name == "EXEC" else "pipeline"
    span = caller.begin_call(f"comity {name}", None)
    result: Future[list[Any]] = Future()
    result.set_running_or_notify_cancel()

    def end(_: object) -> None:
        error = replies.exception()
        with suppress(Exception):  # A tracing error must never fail the call.
            span.end({}, _first_error(error or replies.result()))
        if error is None:
            result.set_result(replies.result())
        else:
            result.set_exception(error)

    replies.add_done_callback(end)
    return result


def _first_error(reply: object) -> str:
    """Return only its code or class, as its text may hold data."""
    if isinstance(reply, list):
        return next(filter(None, map(_first_error, reply)), "")
    if isinstance(reply, CommandError):
        return reply.prefix
    return type(reply).__name__ if isinstance(reply, BaseException) else ""
