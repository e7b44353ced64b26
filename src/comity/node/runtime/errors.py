"""Error replies for failed commands. -INDETERMINATE means that the command may have taken effect."""

from __future__ import annotations

from comity.formats import resp
from comity.formats.versions import REQUIRES_FINALIZE

NO_QUORUM = b"-CLUSTERDOWN no quorum: nothing was done; try again, or see comity status\r\n"
INDETERMINATE = (
    b"-INDETERMINATE no answer within the deadline; the command may have been or may yet be carried out\r\n"
)
REPLY_NOT_STORED = b"-INDETERMINATE the command was carried out once, but its answer is no longer kept\r\n"
REPLY_LOST = b"-INDETERMINATE the reply was lost with another node; the command may have been executed\r\n"
PARTLY_EXECUTED = (
    b"-INDETERMINATE the command was executed on some keys; on the others it failed or is still pending\r\n"
)
OVERLOADED = b"-TRYAGAIN too many commands are waiting on this node: nothing was done; try again later\r\n"
NOT_A_MEMBER = b"-CLUSTERDOWN this node is not a member of the cluster: nothing was done; use another one\r\n"
DISK_STALLED = b"-CLUSTERDOWN the disk of this node is stalled: nothing was done; use another node\r\n"
LOADING = b"-LOADING comity is starting: its write-ahead log is not open yet\r\n"
LOADING_ERROR = "LOADING this node has not loaded the list of keyspaces yet"
NOT_NEGOTIATED = resp.error("LOADING this new cluster has not chosen its format yet: nothing was done")
OLD_COPY = resp.error(
    "CLUSTERDOWN this node runs on an old copy of its data directory: nothing was done; use another node"
)
LOADING_REPLIES = (LOADING, NOT_NEGOTIATED, resp.error(LOADING_ERROR))
STOPPING = b"-TRYAGAIN this node is stopping: nothing was done; use another one\r\n"
TAKES_WORK = b"-TRYAGAIN this node is stopping, and the script takes a job: nothing was done\r\n"
"""Why a run is discarded; see `WorkerGrace`. No client gets it."""
MOVED = b"-TRYAGAIN this keyspace is not what it was: nothing was done; try again\r\n"
"""The reply to a proxied command whose keys the receiving replica does not serve. The sender routes it
again. Unlike Redis Cluster's MOVED, it names no other node.
"""
KEY_MOVED = resp.error("TRYAGAIN this key has just moved: nothing was done; try again")
"""The reply to a command that an external backend has refused because a migration has fenced it."""
REPLICA_BEHIND = b"-TRYAGAIN this node has much to catch up with: nothing was done; ask another one\r\n"
"""The reply of a lagging replica to a proxied command. The proxying node then tries another replica."""
CONTENDED = b"-TRYAGAIN too many other metadata changes are running: nothing was done; try again\r\n"
"""The reply to a catalogue change whose last attempt met a conflict."""
HELD = b"-TRYAGAIN these keys are on their way to another group: nothing was done; try again\r\n"
"""An internal signal that a command cannot run yet, for example because its keys are migrating or locked by a
transaction. The command waits and is retried instead of failing.
"""
PARK_TIMEOUT = (
    b"-TRYAGAIN timed out waiting for keys that are migrating or locked by a transaction: nothing "
    b"was done; try again\r\n"
)
CONTENTION_ERROR = (
    b"-TRYAGAIN the transaction kept conflicting with other transactions: nothing was done; try "
    b"again later\r\n"
)
NOT_CAUGHT_UP = b"-TRYAGAIN this node could not get the current list of keys: nothing was done\r\n"
NOT_RECORDED = (
    b"-TRYAGAIN the command could not be recorded in the cluster's metadata: nothing was done; try again, or "
    b"see comity status\r\n"
)
INTERNAL_ERROR = b"-ERR internal error: nothing was done; see this node's log, and please report the bug\r\n"
REPLICA_DAMAGED = b"-CLUSTERDOWN this node's replica is damaged: nothing was done; use another node\r\n"
MALFORMED_RELAY = b"-ERR malformed relay\r\n"
BACKEND_DOWN_PREFIX = b"-CLUSTERDOWN the engine of '"
"""The start of the error for a command that an external backend has not served in time."""
BACKEND_UNKNOWN_PREFIX = b"-INDETERMINATE external backend of keyspace '"
"""The start of the error for a write that an external backend may have stored."""
TRANSIENT_PREFIXES = (b"-TRYAGAIN", b"-CLUSTERDOWN", b"-LOADING", b"-MISCONF", b"-BUSY ")
"""The codes of the errors that depend on the state of the cluster, not on the command."""
TIMEOUT_PREFIXES = (b"-CLUSTERDOWN", b"-INDETERMINATE", b"-TRYAGAIN")
"""The codes of the errors with which a request can end at its deadline."""
NOT_EXECUTED_PREFIXES = (*TRANSIENT_PREFIXES, b"-OOM", b"-NOPERM", b"-NOAUTH", b"-READONLY", b"-REPLACED")
"""The codes of the errors with which a node rejects a command before it reaches the log."""
FORMAT_TOO_OLD = resp.error(f"ERR this {REQUIRES_FINALIZE}")
"""The reply to a command that needs a newer cluster format than the current one."""
