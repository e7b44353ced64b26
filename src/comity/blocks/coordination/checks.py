"""The checks of timeouts and callbacks that locks, elections and groups share."""

import inspect
import logging
import math
from collections.abc import Callable
from datetime import timedelta

from comity.blocks._arguments import in_seconds, number

LOG = logging.getLogger("comity")
_NOT_AWAITED = "is not awaited; pass a plain function, which may create or cancel a task"


def time_limit_s(timeout_s: float | timedelta | None) -> float:
    """Return a timeout in seconds, which is infinite for None."""
    return math.inf if timeout_s is None else number("timeout_s", in_seconds(timeout_s))


def check_callback(name: str, callback: object) -> None:
    """Raise `TypeError` unless `callback` is None or a plain function."""
    if inspect.iscoroutinefunction(callback):
        raise TypeError(f"{name} {_NOT_AWAITED}")
    if callback is not None and not callable(callback):
        raise TypeError(f"{name} must be a function, not {callback!r}")


def notify(callback: Callable[..., object] | None, *arguments: object) -> bool:
    """Call a user's callback, if there is one, and log its error. Return whether there was no error."""
    try:
        if callback is not None and inspect.iscoroutine(result := callback(*arguments)):
            result.close()
            LOG.error("the callback %r %s", callback, _NOT_AWAITED)
            return False
    except Exception, SystemExit:  # On a thread, either would end the background work.
        LOG.exception("the callback %r failed", callback)
        return False
    return True
