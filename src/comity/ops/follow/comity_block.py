"""The write block of a comity cluster, which lasts until it is lifted, also across restarts."""

from collections.abc import Callable
from typing import Any

import msgspec

from comity.keyspaces.catalogue import WriteState
from comity.ops.follow.source import PartlyBlockedError, WritesNotBlockedError
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.stores import reserved_keyspaces

Call = Callable[..., Any]
"""Sends a command, given as bytes, to any node. It returns the reply, which may be an error."""
WRITES = b"COMITY.WRITES"


def write_state(call: Call) -> WriteState:
    """Return who may write to a cluster. Raise an error reply."""
    reply = call(WRITES, b"STATUS")
    if is_error(reply):
        raise reply
    return msgspec.json.decode(reply, type=WriteState)


def is_blocked(call: Call) -> bool:
    """Return whether a cluster has a write block. A server that cannot tell counts as having none."""
    reply = call(WRITES, b"STATUS")
    return not is_error(reply) and msgspec.json.decode(reply, type=WriteState).is_blocked


def block(call: Call, source_name: str = "", *, spares_stores: bool = False) -> None:
    """Block writes. Once this returns, a new recovery point has every write that will ever take effect.

    A follower that is about to claim the cluster gives its `source_name`. One that copies no etcd store
    `spares_stores`, which format 17 cannot do.
    Raises `WritesNotBlockedError`, after lifting the block unless it was there before.
    """
    was_blocked = is_blocked(call)
    if spares_stores and reserved_keyspaces(call):
        reply = call(WRITES, b"BLOCKREDIS")
    else:
        reply = call(WRITES, b"BLOCK", *([source_name.encode()] if source_name else []))
    if not is_error(reply):
        return
    reason = str(reply)
    if reason.startswith("INDETERMINATE") and not was_blocked and is_error(call(WRITES, b"LIFT")):
        reason += "; writes may be blocked on some nodes until you run `comity cutover --lift URL`"
        raise PartlyBlockedError(reason.removeprefix("INDETERMINATE "))
    raise WritesNotBlockedError(reason.removeprefix("INDETERMINATE "))


def lift(call: Call) -> bool:
    """End a write block, and return whether there was one. Raise an error reply."""
    was_blocked = write_state(call).is_blocked
    if is_error(reply := call(WRITES, b"LIFT")):
        raise reply
    return was_blocked
