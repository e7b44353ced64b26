"""Classifies errors as definite failures or unknown outcomes.

A mistake in one direction hides lost writes, and in the other reports false violations. So only an error code
that guarantees that nothing was executed counts as a definite failure.
"""

import re

import redis
from redis import exceptions

from comity.formats import phrases

DEFINITE_FAILURES = frozenset(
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
        "REPLACED",
        "TRYAGAIN",
    }
)
"""Error codes that guarantee that the command was not executed."""
TRANSIENT_ERRORS = frozenset(phrases.REJECTION_CODES)
"""Definite failures that may clear up on another node, or after a short wait."""

INDETERMINATE = "INDETERMINATE"
"""The error code for a command that may or may not have been executed."""

_CODE_BY_EXCEPTION: dict[type[Exception], str] = {
    exceptions.BusyLoadingError: "LOADING",
    exceptions.ClusterDownError: "CLUSTERDOWN",
    exceptions.ExecAbortError: "EXECABORT",
    exceptions.MasterDownError: "MASTERDOWN",
    exceptions.OutOfMemoryError: "OOM",
    exceptions.ReadOnlyError: "READONLY",
    exceptions.TryAgainError: "TRYAGAIN",
}
"""Exception classes for which redis-py strips the error code from the message."""
_CODES_WITHOUT_STATUS: dict[type[Exception], str] = {
    exceptions.MovedError: "MOVED",
    exceptions.AskError: "ASK",
    exceptions.AuthenticationError: "NOAUTH",
    exceptions.ClusterCrossSlotError: "CROSSSLOT",
    exceptions.NoPermissionError: "NOPERM",
    exceptions.NoScriptError: "NOSCRIPT",
}
"""More exception classes and their error codes, for redis-py versions whose exceptions have no
`status_code`.
"""
_SCRIPT_LOCATION = re.compile(phrases.SCRIPT_LOCATION)
"""Matches the suffix of an error that a command has raised inside a script."""
_PIPELINE_ERROR_PREFIX = " of pipeline caused error: "
"""redis-py puts the command and these words before the error reply of a command in a pipeline."""


class NotDoneError(redis.ConnectionError):
    """The command was not executed, because no node could serve it in time. It is safe to retry."""

    __repr__ = Exception.__repr__  # That of redis-py leaves out the message.


class UnknownOutcomeError(redis.ConnectionError, redis.TimeoutError):
    """The write may have been executed, or may still be. A pipeline may have been executed in part.

    Retry only if the write is idempotent, or after checking whether it took effect.
    """

    __repr__ = Exception.__repr__


def is_rejection_by_node(error: BaseException) -> bool:
    """Return whether a transient error in reply to a script means that the script had no effect. A script can
    also write, and then return or raise an error with the same code.
    """
    text = str(error)
    return any(phrase in text for phrase in phrases.REJECTIONS) and not _SCRIPT_LOCATION.search(text)


def reply_code(error: BaseException) -> str | None:
    """Return the error code of the reply behind an exception, or None if there was no reply."""
    for kind, code in _CODE_BY_EXCEPTION.items():
        if isinstance(error, kind):
            return code
    status_code = getattr(error, "status_code", None)
    if status_code:
        return str(status_code)
    for kind, code in _CODES_WITHOUT_STATUS.items():
        if isinstance(error, kind):
            return code
    if isinstance(error, redis.ResponseError):
        word = str(error).rpartition(_PIPELINE_ERROR_PREFIX)[2].lstrip("('\"").partition(" ")[0]
        return word if word.isupper() else "ERR"  # redis-py removes ERR from the message.
    return None
