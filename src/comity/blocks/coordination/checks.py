"""The checks of keyspaces and callbacks that locks, elections and groups share."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable

from comity.blocks._durable_keys import check_keyspace
from comity.client.runtimes import STORE_ERRORS, Runtime

LOG = logging.getLogger("comity")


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


def check_callback(name: str, callback: object) -> None:
    """Raise `TypeError` unless `callback` is None or a plain function."""
    if inspect.iscoroutinefunction(callback):
        raise TypeError(f"{name} is not awaited; pass a plain function, which may create or cancel a task")
    if callback is not None and not callable(callback):
        raise TypeError(f"{name} must be a function, not {callback!r}")


def notify(callback: Callable[..., object] | None, *arguments: object) -> None:
    """Call a user's callback, if there is one, and log its error."""
    try:
        if callback is not None:
            callback(*arguments)
    except (Exception, SystemExit):  # On a thread, either would end the background work.
        LOG.exception("the callback %r failed", callback)
