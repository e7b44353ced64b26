"""The interface of protocols that replicate each key separately, without a shared log.

A `KeyedCore` is driven like a `Core` (see `comity.replica.core`), with three differences. It stores its state
in `Cells`, which the host makes durable. Each client request is an `Operation` on one key. Values are opaque
to it: a `RegisterSemantics` or `LatticeSemantics` executes the commands.
"""

import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from comity.replica.core import BaseCore, Codec, CoreContext
from comity.replica.effects import Answered, NodeId, Refused, RequestId, Unknown
from comity.replica.guarantees import Guarantees
from comity.replica.views import View

LINEARIZABLE = "linearizable"
SEQUENTIAL = "sequential"
CAUSAL = "causal"
SESSION = "session"
EVENTUAL = "eventual"

__all__ = [
    "CAUSAL",
    "EVENTUAL",
    "LINEARIZABLE",
    "SEQUENTIAL",
    "SESSION",
    "Answered",
    "Cells",
    "KeyedCore",
    "KeyedProtocol",
    "LatticeSemantics",
    "Operation",
    "RegisterSemantics",
]


class Cells(Protocol):
    """A replica's durable key-value storage, backed by the node's WAL.

    A `put` is visible at once, and durable when `KeyedCore.persisted` reports this turn's write. A message
    that depends on it belongs in `send_durable`. Client keys must be stored with the prefix b"k", by which
    the host lists them. A core's own metadata uses any other first byte.
    """

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if it is absent."""

    def put(self, key: bytes, value: bytes | None) -> None:
        """Store `value`, or delete the key if it is None. All puts of one turn are written atomically."""

    def walk(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (hash, key, value) in order of (hash, key), starting at the 64-bit hash `position`.

        `put` must not be called during the iteration.
        """

    def __len__(self) -> int:
        """Return the number of stored keys."""

    @property
    def full(self) -> bool:
        """Whether the current event-loop iteration has reached its limit on bytes read from and written to
        this storage.

        Work that can be deferred or retried should then wait: even a small message can touch large values.
        """


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """A client's request on one key.

    `payload` holds the commands, which are opaque to the core. `writes` is True if they may change the value.
    `level` is the requested consistency level, one that the keyspace supports. `token` is the session token
    from an earlier `Answered`, or b"". A quorum of 0 means the keyspace's default.
    """

    key: bytes
    payload: Any
    writes: bool
    level: str
    token: bytes = b""
    read_quorum: int = 0
    write_quorum: int = 0
    is_strict: bool = False
    """Whether only the key's own replicas count, even if quorums are sloppy."""
    context: bytes = b""
    """With siblings: which versions of the key the session has read, from an earlier `SiblingsAnswered`."""
    reads_siblings: bool = False
    """With siblings: whether a read shows all values, or a delete looks for them on all replicas."""
    siblings: tuple[bytes | None, ...] = ()
    """With siblings: the values to write in place of the payload's, newest first. None is a tombstone."""
    skipped_nodes: tuple[NodeId, ...] = ()
    """With quorums: the replicas that an eventual read does not ask, unless the key has no others."""


class SiblingsAnswered(Answered, frozen=True):
    """The outcome of a successful operation in a keyspace that keeps concurrent values."""

    context: bytes = b""
    """The operation's context, extended by what it has read or written."""
    siblings: tuple[bytes | None, ...] = ()
    """The values that a read has found, newest first. None is a tombstone."""


class RegisterSemantics(Protocol):
    """The side-effect-free execution of commands on a register that holds bytes."""

    def change(self, payload: Any, value: bytes | None, now_ms: int) -> tuple[bytes | None, bytes]:
        """Execute `payload` on `value` and return (new value, reply). None stands for an absent key.

        If nothing changes, `value` itself is returned. `now_ms` decides expiry. The value records that time,
        so it never runs backwards for a key. A command such as SPOP chooses anew in each call.
        """

    def blind(self, payload: Any) -> bool:
        """Return True if `payload` is a blind write: its result and reply do not depend on the old value.

        Its arguments are not checked. If `change` replies with an error, the old value must be kept.
        """


class LatticeSemantics(Protocol):
    """The execution of commands on a delta-state CRDT, whose values form a join semilattice
    (Almeida 2018).
    """

    def mutate(
        self, payload: Any, state: bytes | None, node: NodeId, counter: int, stamp: int, now_ms: int
    ) -> tuple[bytes | None, bytes]:
        """Execute `payload` and return (delta to join into the state or None, reply).

        (`node`, `counter`) is a unique dot. `stamp` is a 64-bit hybrid logical time above any seen so far.
        """

    def read(self, payload: Any, state: bytes | None, now_ms: int) -> bytes:
        """Execute read-only commands on `state` and return their reply."""

    def join(self, state: bytes | None, delta: bytes) -> bytes:
        """Return the least upper bound of `state` and `delta`. Raises `ValueError` on malformed input.

        The operation is commutative, associative and idempotent.
        """

    def check_seen(self, state: bytes, seen: Mapping[NodeId, int]) -> None:
        """Raise `ValueError` if a state or delta contains a dot beyond the version vector `seen`.

        Later writes of that dot's node could not supersede it.
        """

    def origins(self, state: bytes) -> set[NodeId]:
        """Return the nodes whose dots a state or delta contains."""

    def collect(self, state: bytes) -> bytes | None:
        """Return `state` without its tombstones, or None if nothing remains.

        Only safe once every replica has seen all of the state.
        """

    def worth_collecting(self, state: bytes) -> bool:
        """Return True if `collect` would shrink `state` enough to justify rewriting it."""


class PagedLatticeSemantics(LatticeSemantics, Protocol):
    """A CRDT that stores large states in pages, so that an operation costs only what it touches.

    A paged state refers to local storage that changes in place. It must not be sent, joined or kept, and the
    state that `absorb`, `page` or `sweep` returns must replace it at once.
    """

    slice_count: int
    """The number of slices of a state. An element is in the same slice on every replica."""

    def join_all(self, deltas: Sequence[bytes]) -> bytes:
        """Return the least upper bound of valid deltas."""

    def absorb(self, state: bytes | None, delta: bytes) -> bytes:
        """Join a valid delta into a stored state. This is one edit."""

    def covers(self, state: bytes | None, delta: bytes) -> bool:
        """Return True only if joining a valid delta would not change a stored state."""

    def page(self, state: bytes) -> bytes | None:
        """Page a large state that was stored whole. Return None for any other state."""

    def erase(self, state: bytes) -> None:
        """Delete the pages of a state, if it has any."""

    def page_counts(self, state: bytes) -> tuple[int, int] | None:
        """Return the numbers of (edits, tombstones) of a paged state, or None for another."""

    def sweep(self, state: bytes, last_edit: int, cursor: bytes, limit: int) -> tuple[bytes | None, bytes]:
        """Examine `limit` tombstones of a paged state, and drop those that no edit after `last_edit` changed.

        Return the remaining state, if any, and the next cursor. A pass begins and ends with the cursor b"".
        """

    def read_slices(self, state: bytes, first: int, max_bytes: float) -> tuple[bytes | None, int]:
        """Return about `max_bytes` of a state from the slice `first` on, as a delta unless there is nothing,
        and the next slice (0 at the end). A state that is not paged is returned whole.
        """


class KeyedCore(BaseCore):
    """The replication state machine of one replica in a protocol without a shared log."""

    @property
    def has_unmerged_keys(self) -> bool:
        """Whether clients can read writes that a walk over the stored keys does not find yet."""
        return False

    def merge_all_keys(self) -> None:
        """Put those writes into the stored keys at once, for a tool that has opened a stopped node."""

    def has_caught_up_with(self, peer: NodeId) -> bool:
        """Return whether this replica has the writes that a peer has reported since this one started. The
        default suits a protocol whose quorums make up for a replica that is behind.
        """
        return True

    def unready_reason(self) -> str:
        """Return why this replica's own state keeps it from serving, as in "is catching up", or ""."""
        return ""

    def unwritable_reason(self, level: str) -> str:
        """Like `unready_reason`, for a replica that serves reads but rejects writes at a level."""
        return ""

    @abc.abstractmethod
    def view(self, now_ns: int, view: View) -> None:
        """Adopt a view from the metadata group, unless it is older than the current one."""

    @abc.abstractmethod
    def execute(self, now_ns: int, request: RequestId, operation: Operation) -> None:
        """Start a client operation. Valid on any replica.

        The reply is `Answered`, `Refused` or `Unknown`. The host enforces the timeout through `abandon`.
        """

    @abc.abstractmethod
    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """Cancel a timed-out request. Return `Refused` if it can never take effect, otherwise `Unknown`."""

    @abc.abstractmethod
    def persisted(self, now_ns: int, writes: int) -> None:
        """Note that the first `writes` storage writes since `start` are durable. All calls of `Cells.put` in
        one event-loop iteration count as one write.
        """

    @abc.abstractmethod
    def client_value(self, cell: bytes) -> bytes | None:
        """Extract the client's value from `cell`, the bytes that the protocol stores for a key, or return
        None for a tombstone.

        The node uses this for key listings and digests of the local replica.
        """

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """Merge two session tokens into one that covers the writes of both."""
        return second or first

    @property
    def settled(self) -> int:
        """The epoch of the latest view for which data handoff is complete, so that this replica no longer
        needs the view before it.
        """
        return 0

    @property
    @abc.abstractmethod
    def current(self) -> View:
        """The replica's current view."""


class KeyedProtocol(msgspec.Struct, frozen=True, kw_only=True):
    """The descriptor that registers a per-key replication protocol, exported as its module's `PROTOCOL`.

    - `semantics`: "register" or "lattice", the kind of semantics that `build` expects.
    - `build`: creates a core from (context, options, storage, semantics).
    - `atomic`: whether several commands on one key may be combined into one operation.
    - `majority_settles`: whether a view change completes once a majority of the outgoing nodes, instead of
      all, report that data handoff is complete (`KeyedCore.settled`). The core must then reject every message
      of an earlier epoch.
    - `promise`: returns the guarantees for (options, number of replicas).
    """

    name: str
    summary: str
    options: type[msgspec.Struct]
    codec: Codec
    semantics: str
    build: Callable[[CoreContext, Any, Cells, Any], KeyedCore]
    atomic: bool = True
    majority_settles: bool = False
    promise: Callable[[Any, int], Guarantees] | None = None
    join_tokens: Callable[[bytes, bytes], bytes] | None = None
    """The function with which nodes without a replica merge two session tokens. If None, they reject a
    second, different token.
    """
    members: bool = True
    """Whether the core hands off its data when a view changes the nodes. If False, the nodes never change,
    and `KEYSPACE ALTER` migrates the keys to a new group.
    """
    is_durable: Callable[[Any, bytes], bool] | None = None
    """A function of (core, session token) that tells whether a replica has all writes of the session on disk.
    If None, WAIT knows only the write quorum.
    """
    keys_in: Callable[[Any], list[bytes]] | None = None
    """A function that lists the client keys that the core will look up for a message. If the disk is slow,
    the node fetches them before it delivers the message.
    """
