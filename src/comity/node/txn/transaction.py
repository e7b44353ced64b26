"""The state that a transaction keeps through all its stages and attempts."""

from collections.abc import Callable, Collection, Sequence
from functools import partial

import msgspec

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.request import ClientRequest
from comity.node.runtime.disk_reads import Fetch
from comity.store.commands.once_receipts import RequestId
from comity.store.scripts.effects import Read
from comity.store.scripts.overlay import LACKS_DATA, STOPS_BEFORE_SCOUTING, Overlay
from comity.store.scripts.variables import Undo

QueuedCommands = list[tuple[CommandInfo, list[bytes]]]
ResolvedCommands = list[list[bytes] | bytes]
"""The commands of a MULTI. Those whose reply is already known are replaced by it."""
Watched = dict[tuple[int, bytes], tuple[int, int]]
"""See `Connection.multi.watches`."""
DatabaseKey = tuple[int, bytes]
"""A key, as (database, name)."""


class Transaction(msgspec.Struct, eq=False):
    """An EXEC, a script, a WATCH, or a command whose keys are in several groups."""

    request: ClientRequest
    """The request through which the client is answered."""
    command: list[bytes]
    """The client's command, which goes back to its queue if it has to be routed again."""
    execute: Callable[[Overlay], bytes] = lambda _: b""
    """Runs the transaction on an overlay, which buffers its writes, and returns the reply."""
    footprint: frozenset[object] = frozenset()
    """On a replica: the declared keys and the connection number. Empty if any key may be accessed."""
    multi: tuple[QueuedCommands, Watched] | None = None
    """For EXEC, the state of the connection that has to be restored along with `command`."""
    watches: Sequence[tuple[int, Read]] = ()
    """The watched keys, each with its database, and with the version that it had at WATCH."""
    database: int = 0
    """On fetched keys: the database in which the execution starts."""
    keys: Sequence[DatabaseKey] = ()
    """On fetched keys: the keys that each attempt fetches first."""
    reserved_keys: Collection[bytes] = ()
    """The keys that `TxnWaitQueue` has reserved for it. This node's other transactions wait for them."""
    accessed_keys: Collection[bytes] = ()
    """On fetched keys: the keys of the latest execution, for which a retry queues too. On a replica: the
    declared keys of a long script.
    """
    is_optimistic: bool = False
    """On fetched keys: whether it may share an attempt, and read local replicas, which may lag."""
    timestamp: int = 0
    """Its place in the cluster's queue of cross-shard transactions; see `commit.claims`."""
    is_in_round: bool = False
    """Whether it has had to wait, and shares that place with others; see `commit.wait_queue`."""
    lockouts: int = 0
    """The number of attempts that have met a lock although they had claimed their keys."""
    changed_groups: tuple[int, ...] = ()
    """For each attempt that another write has invalidated, the group in which that happened."""
    last_groups: Sequence[int] = ()
    """All groups of the last such attempt."""
    once: tuple[RequestId, DatabaseKey] | None = None
    """For CLIENT ONCE: the request, and the key whose group keeps the reply; see `once_receipts`."""
    reply: bytes = b""
    """The reply from the latest execution, which is sent once its writes have been applied."""
    unknown_reply: bytes = b""
    """The error with which an external backend has left the commit's outcome unknown."""
    conflicts: int = 0
    """The number of earlier attempts that a conflict has aborted."""
    is_outstanding: bool = False
    """Whether the connection counts the command as outstanding. Until then, the reply must be immediate."""
    is_pipelined: bool = False
    """Whether the script was taken from its connection's queue behind another; see `ReplyOrder`."""
    is_attempt: bool = False
    """Whether this is one attempt of a blocking command, which makes its own retries."""
    is_repeatable: bool = False
    """Whether this is a plain read, whose client is never told of an unknown outcome."""
    is_long: bool = False
    """Whether the transaction has to run in slices; see `long_scripts`."""
    is_given_up: bool = False
    """On a replica: whether it was answered at its deadline, although it is still queued or in flight."""
    is_caught_up: bool = False
    """Whether this node has caught up with the metadata group since the command arrived."""
    unrecorded_flushes: Sequence[tuple[str, int, str]] = ()
    """The flushes of the latest run that have to be recorded before the next; see
    `dispatch.flushes.destructive`.
    """
    is_replica_current: bool = False
    """Whether the replica has applied every write that was acknowledged before the command arrived."""
    fetch: Fetch | None = None
    """The records that were fetched for the transaction from a slow disk."""
    stops: int = 0
    """The number of runs that were stopped for lack of data."""
    may_use_stand_ins: bool = True
    """False once a fetch has failed that may have included needless keys; see `StandIns`."""
    audit_records: Sequence[str] = ()
    """The `Overlay.audit_records` of the latest execution."""
    undos: list[Undo] = []
    """See `Overlay.undos`."""
    on_release: Callable[[], None] | None = None
    """Frees the memory and the keys that the current stage holds for the transaction."""

    def discard_run(self) -> None:
        """Take back what the latest execution has done to the variables of function libraries."""
        while self.undos:
            self.undos.pop()()

    def decide_to_scout(self, overlay: Overlay) -> bool:
        """Count a run that has lacked data. Return whether another should find out what else is needed."""
        if overlay.abort_reason != LACKS_DATA:
            return False
        self.stops += 1
        return self.stops > STOPS_BEFORE_SCOUTING

    def release(self) -> None:
        """Call `on_release`, at most once. `ReplyOrder` does so however the transaction ends."""
        if self.fetch is not None:
            self.fetch.release()
            self.fetch = None
        if (on_release := self.on_release) is not None:
            self.on_release = None
            on_release()


class Backlog:
    """The total size of the unanswered transactions in one place, for backpressure."""

    size_bytes = 0

    def add(self, txn: Transaction) -> None:
        """Count a transaction until it is released."""
        self.size_bytes += txn.request.size
        txn.on_release = partial(self._remove, txn.request.size)

    def _remove(self, size: int) -> None:
        self.size_bytes -= size
