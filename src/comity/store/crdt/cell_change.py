"""The delta mutators of one cell. `comity.blocks.crdts` uses them too, so they import no command."""

from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, OVERFLOW
from comity.store.crdt.cell import (
    STAMP_LIMIT,
    Deadline,
    Entries,
    Entry,
    Register,
    canonical,
    newest_stamp,
    visible,
)
from comity.store.errors import CommandError


class Change:
    """One operation's pending writes to one cell: the CRDT of a key's own value or of one collection element.

    `entries` is the current state, and (`node`, `counter`) the dot of the write. `stamp` is its hybrid
    timestamp, raised above every timestamp in the cell so that timestamp order respects causality despite
    clock skew.
    """

    __slots__ = ("counter", "entries", "node", "now_ms", "original_entries", "stamp")

    def __init__(self, entries: Entries, node: int, counter: int, stamp: int, now_ms: int) -> None:
        self.original_entries = entries
        self.entries = dict(entries)
        self.node = node
        self.counter = counter
        self.now_ms = now_ms
        self.stamp = min(max(stamp, newest_stamp(entries) + 1), STAMP_LIMIT)

    def delta(self) -> dict[int, Entry]:
        """Return the changed entries as a delta that any replica can join."""
        before = self.original_entries
        return {
            node: entry
            for node, entry in self.entries.items()
            if (known := before.get(node)) is not entry and known != entry
        }

    def remove(self) -> None:
        """Remove all observed writes, by marking each node's writes as removed up to its last one."""
        for node, entry in self.entries.items():
            if entry.alive or entry.floor < entry.last:
                self.entries[node] = Entry(node, entry.last, entry.total, entry.last, entry.total)

    def overwrite(self, value: bytes, expires_ms: int) -> None:
        """Remove all observed writes, and write a value."""
        total = self._own_total()
        self.remove()
        position = 2 * self.counter
        self.entries[self.node] = Entry(
            self.node,
            position - 1,
            total,
            position,
            total,
            0,
            Register(position, self.stamp, value),
            Deadline(position, self.stamp, expires_ms) if expires_ms else None,
        )

    def expire(self, expires_ms: int) -> None:
        """Set the key's expiry time, or clear it with 0."""
        if self.stamp == STAMP_LIMIT and (seen := visible(self.entries, self.now_ms)) is not None:
            self.overwrite(seen[0], expires_ms)  # No stamp can beat the maximum, but an overwrite removes it.
            return
        own = self._own_entry()
        position = 2 * self.counter
        self.entries[self.node] = Entry(
            self.node,
            own.floor,
            own.floor_total,
            position,
            own.total,
            own.counted,
            own.register,
            Deadline(position, self.stamp, expires_ms),
        )

    def increment(self, amount: int) -> None:
        """Add `amount` to the counter. Raise `CommandError` if this node's own sum would overflow 64 bits."""
        if visible(self.entries, self.now_ms) is None:
            self.remove()  # A new counter inherits neither the expired value nor the TTL of an earlier key.
        own = self._own_entry()
        total = own.total + amount
        if not INTEGER_MIN <= total <= INTEGER_MAX:
            raise CommandError(OVERFLOW)
        position = 2 * self.counter
        self.entries[self.node] = Entry(
            self.node,
            own.floor,
            own.floor_total,
            position,
            total,
            position,
            own.register,
            own.deadline,
        )

    def _own_total(self) -> int:
        """Return this node's running sum of increments, or 0 if all its writes have been removed."""
        own = self.entries.get(self.node)
        return own.total if own is not None and own.floor < own.last else 0

    def _own_entry(self) -> Entry:
        """Return this node's entry, or a new one with a sum of 0 if the old one has no live data."""
        before = 2 * self.counter - 1
        own = self.entries.get(self.node)
        if own is None or own.floor >= own.last or not own.alive:
            return Entry(self.node, before, 0, before, 0)
        return canonical(own)
