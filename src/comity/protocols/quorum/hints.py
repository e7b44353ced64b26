"""Hints: writes kept for unreachable replicas (Dynamo 4.6). Durable, and bounded in number, size and age."""

from heapq import heappop, heappush
from itertools import islice

import msgspec

from comity.protocols.quorum.local_store import BUILD_PAUSE_NS, LocalStore
from comity.protocols.quorum.versions import EMPTY_COPY, Copy, decode_copy, encode_copy
from comity.replica import NEVER, NodeId
from comity.replica.walks import PAUSE, walk_with_pauses

HINT_KEY_PREFIX = b"h"
MAX_EXPIRED_HINTS_PER_PASS = 1000
"""Limit on the hints that one pass expires for each target, and among those found at startup."""


class Hint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of a hint."""

    expires_ms: int
    """Wall-clock time, because hints survive restarts."""
    cell: bytes
    """The encoded versioned value."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Hint).decode


def hint_key(target: NodeId, key: bytes) -> bytes:
    """Return the storage key of the hint for `target` and `key`."""
    return HINT_KEY_PREFIX + target.to_bytes(8, "big") + key


def _readable(value: bytes | None) -> Hint | None:
    """Decode a stored hint. Return None if it is missing or damaged."""
    try:
        return None if value is None else _decode(value)
    except msgspec.DecodeError:
        return None


class Hints:
    """The hints stored on this node, with an in-memory index.

    Hints lie among all other keys, so after a start a search rebuilds the index in steps. Meanwhile, lookups
    also ask the storage, and the limits count only the hints that were found so far.
    """

    def __init__(self, copies: LocalStore) -> None:
        self.copies = copies
        """This replica's store of versioned values."""
        self.options = copies.options
        self.disk = copies.disk
        self.report = copies.report
        self.by_target: dict[NodeId, dict[bytes, tuple[int, int]]] = {}
        """Index of the stored hints: target -> key -> (expiry in ms, size in bytes). No inner dict
        is empty.
        """
        self.count = 0
        self.size_bytes = 0
        self.is_searching = self.options.sloppy
        """Whether stored hints may be missing from the index. Only sloppy quorums store any."""
        self.search_deadline_ns = NEVER
        self._search_position = 0
        self._recovered_count = 0
        """How many hints from before the start have entered the index. They may exceed the limits."""
        self._recovered_by_expiry: list[tuple[int, NodeId, bytes]] = []
        """A heap of the (expiry in ms, target, key) of the hints that the search has found. `by_target` has
        them in storage order instead. Some may have been delivered or renewed since.
        """

    def search_step(self, now_ns: int) -> None:
        """Index the hints among the next stored keys. Keys with equal hashes stay in one step."""
        cells, before = self.disk.cells, self._search_position
        for count, (position, cell_key, value) in enumerate(walk_with_pauses(cells, before)):
            is_full = count >= self.options.build_keys or (count and cells.full)
            if (is_full or cell_key == PAUSE) and position > before:
                self._search_position, self.search_deadline_ns = position, now_ns + BUILD_PAUSE_NS
                return
            before = position
            if cell_key[:1] == HINT_KEY_PREFIX and len(cell_key) >= 9 and (hint := _readable(value)):
                target, key = int.from_bytes(cell_key[1:9], "big"), cell_key[9:]
                if key not in self.by_target.get(target, ()):
                    self.index(target, key, hint)
                    self._recovered_count += 1
                    heappush(self._recovered_by_expiry, (hint.expires_ms, target, key))
        self.is_searching, self.search_deadline_ns = False, NEVER

    def index(self, target: NodeId, key: bytes, hint: Hint) -> None:
        """Add a stored hint to the index and the totals, replacing any earlier entry."""
        self.unindex(target, key)
        self.by_target.setdefault(target, {})[key] = (hint.expires_ms, len(hint.cell))
        self.count += 1
        self.size_bytes += len(hint.cell) + len(key)

    def unindex(self, target: NodeId, key: bytes) -> None:
        """Remove a hint from the index and the totals, if present."""
        held = self.by_target.get(target, {})
        removed = held.pop(key, None)
        if removed is not None:
            self.count -= 1
            self.size_bytes -= removed[1] + len(key)
            if not held:
                del self.by_target[target]

    def get(self, target: NodeId, key: bytes) -> Copy:
        """Return the copy of `key` kept for `target`, or `EMPTY_COPY`."""
        is_indexed = key in self.by_target.get(target, ())
        if not (is_indexed or self.is_searching):
            return EMPTY_COPY
        hint = _readable(self.disk.cells.get(hint_key(target, key)))
        # `expire` sees only the index, and an expired hint could bring back a deleted key.
        if hint is None or (not is_indexed and hint.expires_ms <= self.copies.stamps.wall_ms()):
            return EMPTY_COPY
        return decode_copy(hint.cell)

    def merged_for_key(self, key: bytes) -> Copy:
        """Return the merge of the hints for `key` across all targets."""
        copy = EMPTY_COPY
        members = self.copies.placement.view.everyone() if self.is_searching else ()
        for target in dict.fromkeys([*self.by_target, *members]):
            copy = self.copies.merge(copy, self.get(target, key))
        return copy

    def store(self, target: NodeId, key: bytes, copy: Copy) -> bool:
        """Store a hint for `target`, merged with any existing one.

        Return False if there is no existing hint and a new one would exceed the limits.
        """
        held = self.get(target, key)
        merged = self.copies.merge(held, copy)
        if held.entries and merged.entries == held.entries:
            return True
        cell, options = encode_copy(merged), self.options
        if not held.entries and (
            self.count >= options.hint_entries or self.size_bytes + len(cell) + len(key) > options.hint_bytes
        ):
            self.report.count("hints_refused")
            return False
        if held.entries and key not in self.by_target.get(target, ()):
            self._recovered_count += 1
        hint = Hint(self.copies.stamps.wall_ms() + options.hint_expiry_ns // 1_000_000, cell)
        self.disk.put(hint_key(target, key), _encode(hint))
        self.index(target, key, hint)
        self.report.count("hints_held")
        return True

    def drop(self, target: NodeId, key: bytes) -> None:
        """Delete the hint for `target` and `key` from storage and from the index."""
        self.disk.put(hint_key(target, key), None)
        self.unindex(target, key)

    def expire(self) -> None:
        """Drop a bounded number of expired hints. Their writes are lost unless some replica has them, from
        which anti-entropy can spread them.
        """
        now_ms = self.copies.stamps.wall_ms()
        for target in list(self.by_target):
            for key, (expires_ms, _) in list(
                islice(self.by_target[target].items(), MAX_EXPIRED_HINTS_PER_PASS)
            ):
                if expires_ms > now_ms:
                    break  # The rest arrived later, or were recovered at startup.
                self.drop(target, key)
                self.report.count("hints_expired")
        for _ in range(MAX_EXPIRED_HINTS_PER_PASS):
            if not self._recovered_by_expiry or self._recovered_by_expiry[0][0] > now_ms:
                break
            _, target, key = heappop(self._recovered_by_expiry)
            entry = self.by_target.get(target, {}).get(key)
            if entry is not None and entry[0] <= now_ms:
                self.drop(target, key)
                self.report.count("hints_expired")

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        held = sum(map(len, self.by_target.values()))
        if held != self.count or self.size_bytes < 0 or bool(self.size_bytes) != bool(held):
            return f"{self.count} hints of {self.size_bytes} bytes are counted, but {held} are held"
        limit = self.options.hint_entries + self._recovered_count
        return "" if held <= limit else f"{held} hints exceed hint_entries"

    def find_storage_violation(self) -> str:
        """Scan the store and describe any mismatch with the hint count, or return ""."""
        if self.is_searching:
            return ""
        stored = sum(cell_key[:1] == HINT_KEY_PREFIX for _, cell_key, _ in self.disk.cells.walk())
        return "" if stored == self.count else f"{self.count} hints are counted, {stored} are stored"
