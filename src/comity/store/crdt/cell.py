"""The basic CRDT: a register and a counter in one join semilattice, with observed-remove resets.

This is a causal delta-state CRDT (Almeida, Shoker & Baquero 2018). Each node's writes are kept in its own
entry, at positions that only that node assigns. A write is undone only by a later one that had *seen* it
(observed-remove, Shapiro et al. 2011): SET and DEL raise each node's floor to the last position they have
seen, and only writes above their node's floor are live.

- Each node has at most one live register. Reads return the one with the highest (stamp, node).
- Each node's running sum of increments is stored at its last position and at its floor, and only the
  difference is live. So a reset removes exactly the increments that it saw and is idempotent, which avoids
  the anomalies of embedded counters (Baquero, Almeida & Lerche 2016).
- The value is that of the register (0 if there is none) plus all live increments.

A node's c-th write (its dot c) has position 2c, and 2c-1 is "just before dot c". A node's floor, total,
register and deadline are each totally ordered by position, so an entry is a lattice and a key is a map of
entries.
"""

from collections.abc import Mapping

import msgspec

from comity.store.compat.arguments import integer
from comity.store.errors import CommandError

POSITION_LIMIT = 1 << 62
"""The exclusive upper bound of a position in a node's write sequence."""
STAMP_LIMIT = (1 << 64) - 1
"""The highest valid timestamp."""

MAX_LATTICE_BYTES = 4 << 20
"""The size limit of one string, and before format 11 of the approximate encoded state of a collection. After
concurrent writes, a key stores and replicates one string per node.
"""

TOO_LARGE_FOR_LATTICES = (
    b"-ERR the value would exceed %d bytes, the limit in a gossip keyspace; use a raft, chain or "
    b"primary-backup keyspace\r\n" % MAX_LATTICE_BYTES
)


class Register(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value of a node's last SET, with its position and hybrid logical timestamp."""

    position: int
    stamp: int
    value: bytes


class Deadline(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The expiry time (Unix milliseconds, 0 for never) that a node last set, with its position and
    timestamp.
    """

    position: int
    stamp: int
    expires_ms: int


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One node's contribution to the CRDT state of a key."""

    node: int
    floor: int
    """The position in this node's write sequence up to which its writes have been removed."""
    floor_total: int
    """The node's running sum of increments at `floor`, which no longer counts towards the value."""
    last: int
    """The position of the node's last write."""
    total: int
    """The node's running sum of increments, up to and including its last write."""
    counted: int = 0
    """The position of the node's last increment, or 0 if none is live."""
    register: Register | None = None
    deadline: Deadline | None = None

    @property
    def alive(self) -> bool:
        """Whether the entry has live data, rather than being only a tombstone."""
        return bool(self.counted or self.register is not None or self.deadline is not None)


Entries = Mapping[int, Entry]
"""The entry of each node, by node ID."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Entry])


def encode(entries: Entries) -> bytes:
    """Encode a state canonically, so that equal states have equal bytes."""
    if len(entries) == 1:
        return _encoder.encode([*entries.values()])
    return _encoder.encode([entries[node] for node in sorted(entries)])


def decode(state: bytes | None) -> dict[int, Entry]:
    """Decode a state, which is empty for None. Raise `ValueError` if it is malformed."""
    if state is None:
        return {}
    try:
        return validate_entries(_decoder.decode(state))
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"not a lattice value: {error}") from None


def removal_of(state: bytes) -> dict[int, Entry]:
    """Return the delta that removes all writes of a valid encoded state."""
    return {
        entry.node: Entry(entry.node, entry.last, entry.total, entry.last, entry.total)
        for entry in _decoder.decode(state)
        if entry.floor < entry.last
    }


def tombstone_after(state: bytes, delta: Entries) -> bytes | None:
    """Return the encoded join of a valid encoded state and a delta, or None unless all its writes are
    removed.
    """
    joined = {**delta}
    for entry in _decoder.decode(state):
        other = joined.get(entry.node)
        if other is None or other.floor < entry.last:
            joined[entry.node] = entry if other is None else join_entries(entry, other)
    for entry in joined.values():
        if entry.floor < entry.last:
            return None
    return encode(joined)


def validate_entries(found: list[Entry]) -> dict[int, Entry]:
    """Return entries by node ID. Raise `ValueError` if one violates the position or timestamp invariants."""
    entries = {found[0].node: found[0]} if len(found) == 1 else {entry.node: entry for entry in found}
    for entry in entries.values():
        floor, last = entry.floor, entry.last
        if not (entry.node > 0 and 0 <= floor <= last < POSITION_LIMIT):
            raise ValueError(f"not a lattice value: node {entry.node} from {floor} to {last}")
        for part in (entry.register, entry.deadline):
            if part is not None and not (floor < part.position <= last and 0 <= part.stamp <= STAMP_LIMIT):
                raise ValueError(
                    f"not a lattice value: invalid position {part.position} or stamp {part.stamp}"
                )
        if entry.counted and not floor < entry.counted <= last:
            raise ValueError(f"not a lattice value: invalid counter position {entry.counted}")
    return entries


def canonical(entry: Entry) -> Entry:
    """Return an entry in normal form: without the value, expiry time and increments that were removed, that
    is, written at or below its `floor`.
    """
    floor, last, total = entry.floor, entry.last, entry.total
    if last < floor:
        last, total = floor, entry.floor_total
    register, deadline = entry.register, entry.deadline
    return Entry(
        entry.node,
        floor,
        entry.floor_total,
        last,
        total,
        entry.counted if entry.counted > floor else 0,
        register if register is not None and register.position > floor else None,
        deadline if deadline is not None and deadline.position > floor else None,
    )


def join_entries(left: Entry, right: Entry) -> Entry:
    """Return the least upper bound of two entries of one node, taking each part at its highest position."""
    # An entry whose floor covers the other's last write subsumes it.
    if right.floor >= left.last:
        return right
    if left.floor >= right.last or left == right:
        return left
    floor = left if left.floor >= right.floor else right
    last = left if left.last >= right.last else right
    return canonical(
        Entry(
            left.node,
            floor.floor,
            floor.floor_total,
            last.last,
            last.total,
            max(left.counted, right.counted),
            _later_register(left.register, right.register),
            _later_deadline(left.deadline, right.deadline),
        )
    )


def _later_register(left: Register | None, right: Register | None) -> Register | None:
    if left is None or right is None:
        return left or right
    return left if left.position >= right.position else right


def _later_deadline(left: Deadline | None, right: Deadline | None) -> Deadline | None:
    if left is None or right is None:
        return left or right
    return left if left.position >= right.position else right


def join(left: Entries, right: Entries) -> dict[int, Entry]:
    """Return the least upper bound of two states."""
    joined = dict(left)
    for node, entry in right.items():
        mine = joined.get(node)
        if mine is None or entry.floor >= mine.last:
            joined[node] = entry
        else:
            joined[node] = join_entries(mine, entry)
    return joined


def winning_register(entries: Entries) -> Register | None:
    """Return the SET that wins under last-writer-wins: the unremoved one with the highest (timestamp, node
    ID), or None.
    """
    best: tuple[int, int, Register] | None = None
    for node, entry in entries.items():
        register = entry.register
        if register is not None and (best is None or (register.stamp, node) > best[:2]):
            best = (register.stamp, node, register)
    return None if best is None else best[2]


def expiry_ms(entries: Entries) -> int:
    """Return the key's expiry time (0 for never), last writer wins. A SET without a TTL counts as "never"."""
    last_word = (-1, 0, -1, 0)
    for node, entry in entries.items():
        if entry.register is not None:
            last_word = max(last_word, (entry.register.stamp, node, 0, 0))
        if entry.deadline is not None:
            last_word = max(last_word, (entry.deadline.stamp, node, 1, entry.deadline.expires_ms))
    return last_word[3]


def newest_stamp(entries: Entries) -> int:
    """Return the highest timestamp in a state, or -1 if there is none."""
    newest = -1
    for entry in entries.values():
        for part in (entry.register, entry.deadline):
            if part is not None and part.stamp > newest:
                newest = part.stamp
    return newest


def content(entries: Entries) -> bytes | None:
    """Return the string value of a state, ignoring expiry, or None if the key does not exist."""
    counts = [entry.total - entry.floor_total for entry in entries.values() if entry.counted]
    register = winning_register(entries)
    if not counts:
        return None if register is None else register.value
    if register is None:
        return b"%d" % sum(counts)
    try:
        base = integer(register.value)
    except CommandError:
        # A concurrent SET stored a non-integer. The increments are kept and count again if an integer wins.
        return register.value
    return b"%d" % (base + sum(counts))


def lasting_string(entries: Entries) -> bytes | None:
    """Return the value of a state whose only live data is one SET without a TTL. Otherwise return None."""
    value = None
    for entry in entries.values():
        if entry.counted or entry.deadline is not None:
            return None
        if entry.register is not None:
            if value is not None:
                return None
            value = entry.register.value
    return value


def visible(entries: Entries, now_ms: int) -> tuple[bytes, int] | None:
    """Return (string, expiry time) as clients see it at `now_ms`, or None if the key is missing or
    expired.
    """
    data = content(entries)
    if data is None:
        return None
    expires_ms = expiry_ms(entries)
    return None if 0 < expires_ms <= now_ms else (data, expires_ms)


def without_tombstones(entries: Entries) -> dict[int, Entry]:
    """Return a state without its tombstone entries.

    This is safe once the state is causally stable: every later delta has seen the removals too, so it merges
    the same way without them. A node whose entry was dropped starts a new one just before its next dot, above
    every floor stored anywhere.
    """
    return {node: entry for node, entry in entries.items() if entry.alive}
