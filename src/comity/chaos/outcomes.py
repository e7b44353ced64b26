"""What an exception of redis-py says about the command that raised it: refused for certain, or unknown.

Wrong in one direction this hides lost writes, in the other it invents violations; so only an error
reply that by its meaning says "not done" counts as refused, and everything else is unknown.
"""

from __future__ import annotations

import redis
from redis import exceptions

from comity.checkers.history import Outcome
from comity.client.errors import INDETERMINATE, REFUSALS, reply_code

CONFLICT = "Watched variable changed."
"""What redis-py says when EXEC was answered with null: a watched key had changed, nothing was done.

It raises the same class when a connection is lost while keys are watched; then EXEC may have happened.
"""


def outcome_of(error: BaseException) -> Outcome:
    """FAIL when the command was certainly not done, INFO when that is unknown."""
    if isinstance(error, exceptions.WatchError):
        return Outcome.FAIL if str(error) == CONFLICT else Outcome.INFO
    return Outcome.FAIL if reply_code(error) in REFUSALS else Outcome.INFO


def unexpected(error: BaseException) -> str | None:
    """An error reply that a sound server never gives to the workload's commands; None when all is well."""
    if isinstance(error, exceptions.WatchError):
        return None
    code = reply_code(error)
    if code is None or code in REFUSALS or code == INDETERMINATE:
        return None
    return str(error) if str(error).startswith(code) else f"{code} {error}"


def connection_usable(error: BaseException) -> bool:
    """Whether the connection can go on: after an error reply or a conflict, not after silence or loss."""
    if isinstance(error, exceptions.WatchError):
        return str(error) == CONFLICT
    return isinstance(error, redis.ResponseError)
