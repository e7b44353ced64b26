"""What an error says about the command that met it: not done for certain, or unknown.

Wrong in one direction this hides lost writes, in the other it invents violations; so only an error reply that
by its meaning says "not done" counts as that.
"""

from __future__ import annotations

import redis
from redis import exceptions

REFUSALS = frozenset(
    {
        "BUSY",
        "CLUSTERDOWN",
        "EXECABORT",
        "LOADING",
        "MASTERDOWN",
        "MISCONF",
        "NOREPLICAS",
        "OOM",
        "READONLY",
        "TRYAGAIN",
    }
)
"""First words of error replies that promise that nothing was done."""
PASSING = frozenset({"CLUSTERDOWN", "LOADING", "TRYAGAIN"})
"""Those that another node may not give, or the same one soon."""

INDETERMINATE = "INDETERMINATE"
"""First word of the error reply that promises nothing either way."""

_CODES: dict[type[Exception], str] = {
    exceptions.BusyLoadingError: "LOADING",
    exceptions.ClusterDownError: "CLUSTERDOWN",
    exceptions.ExecAbortError: "EXECABORT",
    exceptions.MasterDownError: "MASTERDOWN",
    exceptions.OutOfMemoryError: "OOM",
    exceptions.ReadOnlyError: "READONLY",
    exceptions.TryAgainError: "TRYAGAIN",
}
"""redis-py takes the first word off these replies and gives the exception a class instead."""
_CODES_WITHOUT_STATUS: dict[type[Exception], str] = {
    exceptions.MovedError: "MOVED",
    exceptions.AskError: "ASK",
    exceptions.AuthenticationError: "NOAUTH",
    exceptions.ClusterCrossSlotError: "CROSSSLOT",
    exceptions.NoPermissionError: "NOPERM",
    exceptions.NoScriptError: "NOSCRIPT",
}
"""More such replies, for the versions of redis-py whose exceptions have no `status_code`."""
_IN_PIPELINE = " of pipeline caused error: "
"""redis-py puts the command and these words before the error reply of a command in a pipeline."""


class NotDoneError(redis.ConnectionError):
    """The command was not executed, because no node could serve it in time. It is safe to retry."""


class UnknownOutcomeError(redis.ConnectionError, redis.TimeoutError):
    """The write may have been executed, or may still be. A pipeline may have been executed in part.

    Retry only if the write is idempotent, or after checking whether it took effect.
    """


def reply_code(error: BaseException) -> str | None:
    """The first word of the error reply behind an exception; None when there was no reply at all."""
    for kind, code in _CODES.items():
        if isinstance(error, kind):
            return code
    told = getattr(error, "status_code", None)
    if told:
        return str(told)
    for kind, code in _CODES_WITHOUT_STATUS.items():
        if isinstance(error, kind):
            return code
    if isinstance(error, redis.ResponseError):
        word = str(error).rpartition(_IN_PIPELINE)[2].lstrip("('\"").partition(" ")[0]
        return word if word.isupper() else "ERR"  # redis-py removes ERR from the message.
    return None
