"""Classifies a redis-py exception as a definite failure or an unknown outcome.

A wrong classification either hides lost writes or reports false violations. Only an error reply that means
"not executed" therefore counts as a failure, and everything else is unknown.
"""

import redis
from redis import exceptions

from comity.checkers.history import Outcome
from comity.client.errors import DEFINITE_FAILURES, INDETERMINATE, reply_code

WATCH_CONFLICT_MESSAGE = "Watched variable changed."
"""The message of `WatchError` when EXEC returned null because a watched key changed.

redis-py also raises `WatchError` when the connection is lost while keys are watched. EXEC may then have run.
"""


def outcome_of(error: BaseException) -> Outcome:
    """Return the Jepsen outcome FAIL if the command was definitely not executed, and INFO if that
    is unknown.
    """
    if isinstance(error, exceptions.WatchError):
        return Outcome.FAIL if str(error) == WATCH_CONFLICT_MESSAGE else Outcome.INFO
    return Outcome.FAIL if reply_code(error) in DEFINITE_FAILURES else Outcome.INFO


def unexpected_error_text(error: BaseException) -> str | None:
    """Return the error's text if it is an error reply that a correct server never sends to a test workload,
    otherwise None.
    """
    if isinstance(error, exceptions.WatchError):
        return None
    code = reply_code(error)
    if code is None or code in DEFINITE_FAILURES or code == INDETERMINATE:
        return None
    return str(error) if str(error).startswith(code) else f"{code} {error}"


def connection_usable(error: BaseException) -> bool:
    """Return whether the connection can be reused: after an error reply or a WATCH conflict, but not after
    a timeout or disconnect.
    """
    if isinstance(error, exceptions.WatchError):
        return str(error) == WATCH_CONFLICT_MESSAGE
    return isinstance(error, redis.ResponseError)
