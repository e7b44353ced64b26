"""Linearizability of mutex histories in O(n log n).

A process certainly holds the lock from the completion of its acquire to the invocation of its release. These
intervals must not overlap, and they fix the order of the holders; each acquire and release is then linearized
as early as possible. The idea is from Phillip Gibbons and Ephraim Korach, "Testing Shared Memories", SIAM J.
Computing 1997. A lock that is never released is treated as released after everything else. An indeterminate
acquire that ends its process can only cause conflicts, so it is dropped.
"""

import msgspec

from comity.checkers.history import Operation, Outcome, Process
from comity.checkers.linearizability.problem import NEVER, Problem

ACQUIRES = frozenset({"acquire", "lock"})
RELEASES = frozenset({"release", "unlock"})


class Hold(msgspec.Struct, gc=False):
    """One period of holding the lock: the acquire's event indices and fencing token, and the event index of
    the release's invocation (`NEVER` if there is none).
    """

    acquire_invoked: int
    acquire_returned: int
    token: int | None
    release_invoked: int = NEVER


def has_lock_order(problem: Problem) -> bool | None:
    """Return whether the history is linearizable, or None if a process continues after an indeterminate
    operation.
    """
    holds: list[Hold] = []
    held: dict[Process, Hold] = {}
    gone: set[Process] = set()
    operations = sorted((*problem.required, *problem.optional), key=lambda operation: operation.invoked)
    for operation in operations:
        if operation.process in gone:
            return None
        known = operation.outcome is Outcome.OK
        if not known:
            gone.add(operation.process)
        hold = held.get(operation.process)
        if operation.f in RELEASES:
            if hold is not None:
                hold.release_invoked = operation.invoked
                del held[operation.process]
            elif known:
                return False
        elif known:
            if hold is not None:
                return False
            assert operation.completed is not None
            hold = Hold(operation.invoked, operation.completed, _token(operation))
            held[operation.process] = hold
            holds.append(hold)
    holds.sort(key=lambda hold: hold.acquire_returned)
    return _holds_are_sequential(holds)


def _token(operation: Operation) -> int | None:
    """Return the fencing token that an acquire returned, if any."""
    result = operation.result
    return result if isinstance(result, int) and not isinstance(result, bool) else None


def _holds_are_sequential(holds: list[Hold]) -> bool:
    """Return True if the holds can run in this order without overlap and with rising fencing tokens."""
    moment = -1
    token: int | None = None
    for hold in holds:
        moment = max(moment, hold.acquire_invoked)
        if moment >= hold.acquire_returned:
            return False
        if hold.token is not None:
            if token is not None and hold.token <= token:
                return False
            token = hold.token
        # The release is invoked after the acquire completes, so it can take effect immediately.
        moment = hold.release_invoked
    return True
