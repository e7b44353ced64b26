"""The checks of keyspaces, timeouts and callbacks that locks, elections and groups share."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Callable
from datetime import timedelta

from comity.blocks._arguments import in_seconds, number
from comity.blocks._durable_keys import check_keyspace
from comity.client.runtimes import STORE_ERRORS, Runtime

LOG = logging.getLogger("comity")
_NOT_AWAITED = "is not awaited; pass a plain function, which may create or cancel a task"


async def require_safe_keyspace(runtime: Runtime, key: str) -> None:
    """Raise `ValueError` unless the keyspace of `key` is linearizable, and keeps a key until it expires."""
    steps = check_keyspace(key, has_ttl=True)
    try:
        command = next(steps)
        while True:
            try:
                reply = await runtime.execute(*command)
            except STORE_ERRORS as error:
                command = steps.throw(error)
            else:
                command = steps.send(reply)
    except StopIteration as end:
        level = end.value
    if level not in (None, "linearizable"):
        raise ValueError(f"the keyspace of {key!r} is {level}; use a linearizable one")


def time_limit_s(timeout_s: float | timedelta | None) -> float:
    """Return a timeout in seconds, which is infinite for None."""
    return math.inf if timeout_s is None else number("timeout_s", in_seconds(timeout_s))


def check_callback(name: str, callback: object) -> None:
    """Raise `TypeError` unless `callback` is None or a plain function."""
    if inspect.iscoroutinefunction(callback):
        raise TypeError(f"{name} {_NOT_AWAITED}")
    if callback is not None and not callable(callback):
        raise TypeError(f"{name} must be a function, not {callback!r}")


def notify(callback: Callable[..., object] | None, *arguments: object) -> None:
    """Call a user's callback, if there is one, and log its error."""
    try:
        if callback is not None and inspect.iscoroutine(result := callback(*arguments)):
            result.close()
            LOG.error("the callback %r %s", callback, _NOT_AWAITED)
    except (Exception, SystemExit):  # On a thread, either would end the background work.
        LOG.exception("the callback %r failed", callback)
