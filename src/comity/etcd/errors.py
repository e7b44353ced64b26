"""etcd's errors, whose codes and texts its clients match, and their translation from comity's.

Each function returns a new exception, because a shared one would collect the tracebacks of all its uses.
"""

from collections.abc import Callable
from functools import partial

from comity.client.errors import DEFINITE_FAILURES, INDETERMINATE, NotDoneError, reply_code
from comity.etcd.wire.calls import CallError, Code, TimedOutError
from comity.formats import phrases
from comity.formats.etcd_limits import TXN_OPS
from comity.ops.redis_connection import explain_error


def _error(code: Code, text: str) -> Callable[[], CallError]:
    return partial(CallError, code, f"etcdserver: {text}")


empty_key = _error(Code.INVALID_ARGUMENT, "key is not provided")
key_not_found = _error(Code.INVALID_ARGUMENT, "key not found")
value_provided = _error(Code.INVALID_ARGUMENT, "value is provided")
lease_provided = _error(Code.INVALID_ARGUMENT, "lease is provided")
too_many_operations = _error(Code.INVALID_ARGUMENT, "too many operations in txn request")
duplicate_key = _error(Code.INVALID_ARGUMENT, "duplicate key given in txn request")
invalid_sort_option = _error(Code.INVALID_ARGUMENT, "invalid sort option")
compacted = _error(Code.OUT_OF_RANGE, "mvcc: required revision has been compacted")
future_revision = _error(Code.OUT_OF_RANGE, "mvcc: required revision is a future revision")
no_space = _error(Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
too_many_requests = _error(Code.RESOURCE_EXHAUSTED, "too many requests")
lease_not_found = _error(Code.NOT_FOUND, "requested lease not found")
lease_exists = _error(Code.FAILED_PRECONDITION, "lease already exists")
lease_too_long = _error(Code.OUT_OF_RANGE, "too large lease TTL")
login_failed = _error(Code.INVALID_ARGUMENT, "authentication failed, invalid user ID or password")
logins_disabled = _error(Code.FAILED_PRECONDITION, "authentication is not enabled")
no_login = _error(Code.INVALID_ARGUMENT, "user name is empty")
"""At this and at `invalid_token`, etcd's Go client logs in again and repeats the call."""
invalid_token = _error(Code.UNAUTHENTICATED, "invalid auth token")
permission_denied = _error(Code.PERMISSION_DENIED, "permission denied")
no_leader = _error(Code.UNAVAILABLE, "no leader")
"""The call was not executed."""
timed_out: Callable[[], CallError] = TimedOutError
_needs_newer_format = partial(
    CallError,
    Code.INVALID_ARGUMENT,
    f"comity: a transaction can have over {TXN_OPS} operations only once the cluster's upgrade is finalized; "
    "nothing was changed; see `comity upgrade status`",
)
"""The front counts operations itself, so the map refuses them only while its format has a lower limit."""

_ERROR_BY_CODE: dict[str, Callable[[], CallError]] = {
    "REVFUTURE": future_revision,
    "REVNOLEASE": lease_not_found,
    "REVLEASEEXISTS": lease_exists,
    "REVTTL": lease_too_long,
    "REVNOTFOUND": key_not_found,
    "REVNONAME": empty_key,
    "REVVALUEGIVEN": value_provided,
    "REVLEASEGIVEN": lease_provided,
    "REVDUPLICATE": duplicate_key,
    "REVTOOMANY": _needs_newer_format,
    "OOM": no_space,
    INDETERMINATE: timed_out,
}


class RefusedError(CallError):
    """The front cannot use the cluster until the operator does what `reason` says."""

    def __init__(self, reason: str) -> None:
        super().__init__(Code.UNAVAILABLE, f"comity: {reason}")
        self.reason = reason


class CompactedError(CallError):
    """A revision is older than `revision`, the oldest that the map has."""

    def __init__(self, revision: int) -> None:
        super().__init__(Code.OUT_OF_RANGE, compacted().message)
        self.revision = revision


class BusyError(CallError):
    """A large deletion was not executed, because the map still sweeps an earlier one."""

    def __init__(self) -> None:
        super().__init__(Code.RESOURCE_EXHAUSTED, too_many_requests().message)


class DiskError(CallError):
    """A node cannot write to its disk. It gives up its leaderships, so another one may take the write."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, no_leader().message)


def translate(error: Exception) -> CallError:
    """Return etcd's error for an error reply, or for the failure of a call whose outcome is known."""
    if isinstance(error, RefusedError):
        return RefusedError(error.reason)
    code = reply_code(error)
    if code == "REVCOMPACTED":
        return CompactedError(int(str(error).split()[1]))
    if code == "REVBUSY":
        return BusyError()
    if code == "MISCONF":
        return DiskError()
    if code == "REVLOADING":
        return CallError(Code.UNAVAILABLE, f"comity: {error}")
    if code == "REVLIMIT":
        return CallError(Code.INVALID_ARGUMENT, f"comity: {error}")
    if code in _ERROR_BY_CODE:
        return _ERROR_BY_CODE[code]()
    if phrases.REPLY_DROPPED in str(error):
        return timed_out()
    if code in ("NOPERM", "NOAUTH", "WRONGPASS"):
        return RefusedError(f"the cluster rejects the front's own user: {explain_error(error)}")
    if code is None or code in DEFINITE_FAILURES or isinstance(error, NotDoneError):
        return no_leader()
    return CallError(Code.UNKNOWN, f"comity: {error}")
