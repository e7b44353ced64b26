"""What a group remembers of the requests of one CLIENT ONCE client, from format 8 on.

A sequence alone does not identify a request. Each keyspace may be counted separately, and a new group
inherits the records of the groups that its keys came from. So a receipt holds a digest of the command, and
its reply is replayed only for that command.

A request's scope is the key prefix that selects its keyspace, and a scope's floor is the highest sequence
whose receipt was evicted. The invariant: for every request that was executed here or in a predecessor of this
group, either its receipt is kept, or its sequence is at most the floor of its scope. Floors are per scope so
that a thousand requests to one keyspace do not make sequence 1 look like an old retry in another.
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from zlib import crc32

import msgspec

from comity.store.errors import CommandError

BELOW_WINDOW = (
    b"INDETERMINATE this sequence is older than the answers kept for this client: whether the request was "
    b"carried out before cannot be told; nothing was done now"
)
SEQUENCE_REUSED = (
    b"ERR this client id and sequence were already used for a different request; nothing was done, "
    b"use a new sequence"
)

DIGEST_BYTES = 8
ANY_SCOPE = -1
"""The scope (keyspace prefix hash) of a request without known keys. A sequence number evicted in this scope
counts as evicted in every scope, and vice versa.
"""
MAX_SCOPES = 64
"""The maximum number of scopes for which a client's highest evicted sequence is kept. Beyond it, the lowest
of these sequences is applied to every scope.
"""
INHERITED_WINDOWS = 2
"""A client may keep this many times as many inherited receipts as receipts of its own."""
TRANSACTION_MARK = b"T"
"""Follows the digest in a transaction's receipt, whose reply maps positions of commands to their replies.
Several groups may each hold some of them. Since format 14.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode_by_position = msgspec.msgpack.Decoder(dict[int, bytes]).decode


def digest_of(request: object) -> bytes:
    """Return the digest of a command or of a list of commands."""
    return blake2b(_encode(request), digest_size=DIGEST_BYTES).digest()


def scope_of(keys: Sequence[bytes]) -> int:
    """Return a command's scope, which identifies its keyspace: a hash of its first key's prefix before the
    colon. It is 0 if that key has no colon, and `ANY_SCOPE` if there are no keys.
    """
    if not keys:
        return ANY_SCOPE
    name, colon, _ = keys[0].partition(b":")
    return crc32(name) if colon else 0


class Receipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An executed request. `reply` is in RESP version `protocol`, or None if it was too large to keep."""

    sequence: int
    scope: int
    digest: bytes
    protocol: int
    reply: bytes | None

    def replies_by_position(self) -> dict[int, bytes]:
        """Return the replies that a transaction's receipt still has."""
        return {} if self.reply is None else _decode_by_position(self.reply)


class StoredReceipts(msgspec.Struct, array_like=True, gc=False):
    """The form in which `Receipts` are stored and sent to another group."""

    own: list[Receipt]
    """The requests that this group executed."""
    inherited: list[Receipt]
    """The requests that other groups executed before their keys migrated here."""
    floors: dict[int, int]
    """For each keyspace prefix hash (scope), the highest sequence number whose receipt was evicted."""


class Receipts:
    """One client's executed requests (receipts) in one group, and the highest sequence numbers whose receipts
    were evicted.
    """

    __slots__ = ("floors", "inherited_receipts", "own_receipts", "reply_bytes")

    def __init__(self, stored: StoredReceipts | None = None) -> None:
        stored = stored or StoredReceipts([], [], {})
        self.own_receipts = {(receipt.sequence, receipt.scope): receipt for receipt in stored.own}
        """Requests that this group executed, oldest first."""
        self.inherited_receipts = {
            (receipt.sequence, receipt.digest): receipt for receipt in stored.inherited
        }
        """Requests that other groups executed. They answer retries and never reject a different command."""
        self.floors = stored.floors
        """For each keyspace prefix hash (scope), the highest sequence number whose receipt was evicted."""
        self.reply_bytes = sum(len(receipt.reply or b"") for receipt in self)
        """Bytes of all replies."""

    def __iter__(self) -> Iterator[Receipt]:
        return chain(self.inherited_receipts.values(), self.own_receipts.values())

    def stored(self) -> StoredReceipts:
        """Return a copy for storage, unaffected by later changes."""
        return StoredReceipts(
            list(self.own_receipts.values()), list(self.inherited_receipts.values()), self.floors.copy()
        )

    def find(self, sequence: int, scope: int, digest: bytes) -> Receipt | None:
        """Return the receipt of exactly this request, or None."""
        receipt = self.own_receipts.get((sequence, scope))
        if receipt is not None and receipt.digest == digest:
            return receipt
        return self.inherited_receipts.get((sequence, digest))

    def highest_evicted_sequence(self, scope: int) -> int:
        """Return the highest sequence number in the keyspace `scope` whose request may have been executed
        although its receipt was evicted.
        """
        floors = self.floors
        if scope == ANY_SCOPE:
            return max(floors.values(), default=0)
        return max(floors.get(scope, 0), floors.get(ANY_SCOPE, 0))

    def check_new(self, sequence: int, scope: int) -> None:
        """Raise `CommandError` if this sequence number was already used, or is too old to tell."""
        if (sequence, scope) in self.own_receipts:
            raise CommandError(SEQUENCE_REUSED)
        if sequence <= self.highest_evicted_sequence(scope):
            raise CommandError(BELOW_WINDOW)

    def add(self, receipt: Receipt, window: int, max_bytes: int) -> None:
        """Record a request that this group has just executed. Keep at most `window` receipts of the group's
        own, and `max_bytes` of replies.
        """
        own, key = self.own_receipts, (receipt.sequence, receipt.scope)
        if key in own:
            self._evict(own.pop(key))
        own[key] = receipt
        self.reply_bytes += len(receipt.reply or b"")
        if len(own) > window:
            self._evict(own.pop(next(iter(own))))
        if self.reply_bytes > max_bytes:
            self.drop_replies(max_bytes)

    def inherit(self, other: StoredReceipts, window: int, max_bytes: int) -> None:
        """Merge in the client's receipts from a group whose keys have migrated here. The same receipts may
        arrive more than once.
        """
        for scope, floor in other.floors.items():
            self._raise_floor(scope, floor)
        for receipt in (*other.inherited, *other.own):
            if (held := self.find(receipt.sequence, receipt.scope, receipt.digest)) is None:
                self.inherited_receipts[receipt.sequence, receipt.digest] = receipt
                self.reply_bytes += len(receipt.reply or b"")
            elif receipt.digest[DIGEST_BYTES:] == TRANSACTION_MARK and receipt.reply != held.reply:
                self._join(held, receipt)
        if (excess := len(self.inherited_receipts) - INHERITED_WINDOWS * window) > 0:
            self._evict_inherited(excess)
        if self.reply_bytes > max_bytes:
            self.drop_replies(max_bytes)

    def _join(self, held: Receipt, other: Receipt) -> None:
        """Add another group's replies to the receipt of the same transaction."""
        replies = held.replies_by_position()
        if replies and other.protocol != held.protocol:
            return  # The other group has only watched keys for a retry.
        reply = _encode(other.replies_by_position() | replies)
        joined = msgspec.structs.replace(held, protocol=other.protocol, reply=reply)
        self.reply_bytes += len(reply) - len(held.reply or b"")
        if self.own_receipts.get((held.sequence, held.scope)) is held:
            self.own_receipts[held.sequence, held.scope] = joined
        else:
            self.inherited_receipts[held.sequence, held.digest] = joined

    def _evict_inherited(self, count: int) -> None:
        """Evict `count` receipts that came from other groups, each time the lowest sequence number of the
        keyspace with the most. Sequence numbers of different keyspaces are not comparable.
        """
        scopes: dict[int, list[Receipt]] = {}
        for receipt in sorted(self.inherited_receipts.values(), key=lambda each: -each.sequence):
            scopes.setdefault(receipt.scope, []).append(receipt)
        for _ in range(count):
            receipt = max(scopes.values(), key=len).pop()
            self._evict(self.inherited_receipts.pop((receipt.sequence, receipt.digest)))

    def _evict(self, receipt: Receipt) -> None:
        self.reply_bytes -= len(receipt.reply or b"")
        self._raise_floor(receipt.scope, receipt.sequence)

    def _raise_floor(self, scope: int, sequence: int) -> None:
        floors = self.floors
        if sequence > floors.get(scope, 0):
            floors[scope] = sequence
        while len(floors) > MAX_SCOPES:
            lowest = min((each for each in floors if each != ANY_SCOPE), key=floors.__getitem__)
            floors[ANY_SCOPE] = max(floors.pop(lowest), floors.get(ANY_SCOPE, 0))

    def drop_replies(self, max_bytes: int, spared: Receipt | None = None) -> None:
        """Drop the oldest replies other than that of `spared`, but keep their receipts."""
        self._drop_replies_of(self.inherited_receipts, max_bytes, spared)
        self._drop_replies_of(self.own_receipts, max_bytes, spared)

    def _drop_replies_of[Key](
        self, receipts: dict[Key, Receipt], max_bytes: int, spared: Receipt | None
    ) -> None:
        for key, receipt in receipts.items():
            if self.reply_bytes <= max_bytes:
                return
            if receipt.reply is not None and receipt is not spared:
                self.reply_bytes -= len(receipt.reply)
                receipts[key] = msgspec.structs.replace(receipt, reply=None)
